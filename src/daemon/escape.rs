//! Escapes untrusted text for terminals and logs, such as the output of jobs and hooks, file names and user-supplied
//! reasons.
//!
//! Terminals interpret control characters, and characters that change the text direction or hide text can make one
//! string look like another. These characters are replaced by their code points. All other text is kept, in every
//! script.
//!
//! Do not escape the input of programs, which must receive every character unchanged.

use std::borrow::Cow;

/// Returns `true` if a terminal or editor would interpret the character instead of displaying it.
fn is_control_or_format(character: char) -> bool {
    character.is_control()
        || matches!(character,
            // Directional marks, which change the direction of the adjacent text.
            '\u{61c}' | '\u{200e}' | '\u{200f}'
            // Line and paragraph separators, and bidirectional embeddings, overrides and isolates.
            | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
            // Deprecated shaping controls, and invisible interlinear annotations.
            | '\u{206a}'..='\u{206f}' | '\u{fff9}'..='\u{fffb}')
}

fn escape(text: &str, keep: fn(char) -> bool, format_escape: fn(u32) -> String) -> Cow<'_, str> {
    let needs_escape = |character: char| is_control_or_format(character) && !keep(character);
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if needs_escape(character) {
            escaped.push_str(&format_escape(character.into()))
        } else {
            escaped.push(character)
        }
    }
    Cow::Owned(escaped)
}

/// Escapes `text` for display within a single line. Line breaks and tabs become `\n` and `\t`, and other control
/// characters become escapes such as `\u{1b}`.
pub fn line(text: &str) -> Cow<'_, str> {
    escape(
        text,
        |_| false,
        |number| match number {
            0x09 => "\\t".to_owned(),
            0x0a => "\\n".to_owned(),
            0x0d => "\\r".to_owned(),
            _ => format!("\\u{{{number:x}}}"),
        },
    )
}

/// Escapes multi-line `text`, keeping its line breaks and tabs.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |character| matches!(character, '\n' | '\t'), |number| format!("\\u{{{number:x}}}"))
}

/// Escapes a log event so that it fits on one line. An event that was valid JSON remains valid JSON.
pub fn event(text: &str) -> Cow<'_, str> {
    escape(
        text,
        |character| character == '\t',
        |number| match number {
            0x0a => "\\n".to_owned(),
            0x0d => "\\r".to_owned(),
            _ => format!("\\u{number:04x}"),
        },
    )
}

/// Escapes the control characters in a JSON document. Its meaning does not change, because they can only occur inside
/// strings.
pub fn json(document: &str) -> Cow<'_, str> {
    escape(document, |character| character == '\n', |number| format!("\\u{number:04x}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MALICIOUS_TEXT: &str = "a\u{1b}[31mred\u{7}\u{9b}2J\u{202e}cba\u{2066}\u{7f}\rb";

    #[test]
    fn escapes_control_and_format_characters() {
        for escaped in [line(MALICIOUS_TEXT), lines(MALICIOUS_TEXT), event(MALICIOUS_TEXT), json(MALICIOUS_TEXT)] {
            assert!(!escaped.contains(is_control_or_format), "{escaped:?}");
        }
        // These are exactly the characters with the Unicode property `Bidi_Control`.
        let bidi_controls = ['\u{61c}', '\u{200e}', '\u{200f}'].into_iter().chain('\u{202a}'..='\u{202e}');
        for character in bidi_controls.chain('\u{2066}'..='\u{2069}').chain(['\u{206e}', '\u{fffa}']) {
            let number = u32::from(character);
            assert_eq!(line(&format!("a{character}b")), format!("a\\u{{{number:x}}}b"));
            assert_eq!(json(&format!("\"{character}\"")), format!("\"\\u{number:04x}\""));
        }
        assert_eq!(line("a\n\tb\u{1b}"), "a\\n\\tb\\u{1b}");
        assert_eq!(lines("a\n\tb\u{1b}"), "a\n\tb\\u{1b}");
    }

    #[test]
    fn leaves_ordinary_text_unchanged() {
        for text in ["", "w-1", "C:\\temp \"x\"", "naïve, e\u{301}, हिन्दी, 日本語\u{3000}, עברית, 👩\u{200d}🔧"]
        {
            assert!(matches!(line(text), Cow::Borrowed(same) if same == text));
        }
    }
}
