//! A strict PEM parser that returns either all sections of a file or the line number of an error.
//!
//! Other libraries skip what they do not understand, such as a section that begins on the line where another ends
//! because two files were concatenated without a final newline. A CA would then be silently missing from the trusted
//! set.
//!
//! Any text may surround the sections, as `openssl` writes it there. Line breaks within a section do not matter.

use rustls::pki_types::pem::PemObject;

const BEGIN_MARKER: &str = "-----BEGIN ";
const END_MARKER: &str = "-----END ";
const DASHES: &str = "-----";

/// One section of a PEM file, from its `-----BEGIN` line to its `-----END` line.
#[derive(Debug)]
pub(crate) struct PemSection<'a> {
    /// The line on which the section begins, counted from 1.
    pub(crate) line: usize,
    /// The section's label, such as `CERTIFICATE`.
    pub(crate) label: &'a str,
    body: &'a str,
}

/// Splits `text` into its PEM sections.
///
/// # Errors
/// Fails if a section lacks its `-----BEGIN` or `-----END` line.
pub(crate) fn parse_sections(text: &str) -> Result<Vec<PemSection<'_>>, String> {
    let mut found = Vec::new();
    let mut rest = text;
    let mut line = 1;
    loop {
        let begin = rest.find(BEGIN_MARKER);
        let end = rest.find(END_MARKER);
        let Some(offset) = begin.into_iter().chain(end).min() else { return Ok(found) };
        line += count_newlines(&rest[..offset]);
        if begin != Some(offset) {
            return Err(format!("line {line}: this END line has no matching BEGIN line"));
        }
        let section = rest[offset + BEGIN_MARKER.len()..].split_once(DASHES).and_then(|(label, after)| {
            let (body, after) = after.split_once(DASHES)?;
            let after = after.strip_prefix(&format!("END {label}{DASHES}"))?;
            Some((PemSection { line, label, body }, after))
        });
        let (section, after) =
            section.ok_or_else(|| format!("line {line}: this BEGIN line has no matching END line"))?;
        line += count_newlines(&rest[offset..rest.len() - after.len()]);
        rest = after;
        found.push(section);
    }
}

/// Returns the number of newlines in `text`.
fn count_newlines(text: &str) -> usize {
    text.bytes().filter(|byte| *byte == b'\n').count()
}

impl PemSection<'_> {
    /// Returns `true` if the section is encrypted with a passphrase.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.label.starts_with("ENCRYPTED") || self.body.trim_start().starts_with("Proc-Type:")
    }

    /// Decodes the section as if it had the given `label`, which lets callers accept alternative labels.
    ///
    /// # Errors
    /// Fails if the section is damaged.
    pub(crate) fn decode<T: PemObject>(&self, label: &str) -> Result<T, String> {
        let is_invalid = |one: char| !one.is_whitespace() && !one.is_ascii_alphanumeric() && !"+/=".contains(one);
        if let Some(offset) = self.body.find(is_invalid) {
            let line = self.line + count_newlines(&self.body[..offset]);
            let invalid = self.body[offset..].chars().next();
            return Err(format!("line {line}: unexpected character {:?}", invalid.unwrap_or_default()));
        }
        let body: String = self.body.split_whitespace().collect();
        let text = format!("{BEGIN_MARKER}{label}{DASHES}\n{body}\n{END_MARKER}{label}{DASHES}\n");
        T::from_pem_slice(text.as_bytes()).map_err(|_| self.damaged_message())
    }

    /// Returns the error message for a damaged section.
    pub(crate) fn damaged_message(&self) -> String {
        format!("line {}: the PEM section that begins here is damaged", self.line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sections of `text` formatted as `LINE LABEL`, or the parse error.
    fn found(text: &str) -> Vec<String> {
        let found =
            parse_sections(text).map(|all| all.iter().map(|one| format!("{} {}", one.line, one.label)).collect());
        found.unwrap_or_else(|why| vec![why])
    }

    #[test]
    fn parses_every_section_or_reports_the_line() {
        let one = "-----BEGIN A-----\nYWJj\n-----END A-----";
        assert_eq!(found(""), [""; 0]);
        assert_eq!(found(&format!("{one}\n{one}\n")), ["1 A", "4 A"]);
        assert_eq!(found(&format!("{one}{one}")), ["1 A", "3 A"], "the first file had no trailing newline");
        assert_eq!(found(&format!("subject=CN = a\r\n\u{feff}{}", one.replace('\n', "\r\n"))), ["2 A"]);
        assert_eq!(found(&one.replace('\n', " ")), ["1 A"]);
        assert_eq!(found(&one[1..]), ["line 3: this END line has no matching BEGIN line"]);
        assert_eq!(found(&one[..20]), ["line 1: this BEGIN line has no matching END line"]);
        assert_eq!(found(&format!("\n{}{one}", &one[..24])), ["line 2: this BEGIN line has no matching END line"]);
        assert_eq!(found(&one.replace("END A", "END B")), ["line 1: this BEGIN line has no matching END line"]);
    }
}
