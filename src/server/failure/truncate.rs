//! Truncates error text so that it fits in HTTP/2 headers.
//!
//! gRPC clients accept about 8 KiB of headers. Beyond that, the caller sees a protocol error instead of the reason, and
//! far beyond it the whole connection fails. Errors echo caller input, so every text needs a bound.

use tonic_types::FieldViolation;

/// The maximum number of invalid fields that are listed individually.
pub(super) const MAX_LISTED_FIELDS: usize = 20;
/// The maximum size of the message, which can appear up to four times in one status.
pub(super) const MAX_MESSAGE_BYTES: usize = 700;
/// The maximum size of one metadata value.
pub(super) const MAX_METADATA_VALUE_BYTES: usize = 500;
/// The maximum total size of all field violations.
const MAX_TOTAL_VIOLATION_BYTES: usize = 2_000;
/// The maximum size of one violation's field name or description.
const MAX_VIOLATION_TEXT_BYTES: usize = 250;
/// The part of a message that is reserved for the number of omitted violations.
const OMITTED_COUNT_BYTES: usize = 40;
/// The marker appended to truncated text.
const TRUNCATION_MARKER: &str = " ..";

/// Redacts any secret in `text`, and truncates it so that its percent-encoded form takes at most `bytes`.
pub(super) fn truncate_text(text: &str, bytes: usize) -> String {
    let text = &*remuda_wire::redact::redact_secrets(text);

    let mut taken = 0;
    let end = text.char_indices().find(|(_, character)| {
        // Other characters are encoded as `%XX` for each byte.
        taken += if character.is_ascii_alphanumeric() || "-_.,:;/'()[]=".contains(*character) {
            1
        } else {
            3 * character.len_utf8()
        };
        taken > bytes
    });
    end.map_or_else(|| text.to_owned(), |(end, _)| format!("{}{TRUNCATION_MARKER}", &text[..end]))
}

/// Builds an error message that says what is wrong with each invalid field, as far as they fit, followed by the number
/// of omitted ones.
pub(super) fn describe_violations(all: &[FieldViolation]) -> String {
    let mut message = String::from("invalid fields: ");
    for (index, violation) in all.iter().enumerate() {
        let separator = if index == 0 { "" } else { "; " };
        let longer = format!("{message}{separator}{}: {}", violation.field, violation.description);
        let fitting = truncate_text(&longer, MAX_MESSAGE_BYTES - OMITTED_COUNT_BYTES);
        if fitting != longer && index > 0 {
            return format!("{message}; and {} more", all.len() - index);
        }
        message = fitting;
    }
    message
}

/// Keeps as many of a request's validation errors as fit into the headers, and appends the number of omitted ones to
/// the last.
pub(super) fn truncate_violations(all: Vec<FieldViolation>) -> Vec<FieldViolation> {
    let count = all.len();
    let mut left = MAX_TOTAL_VIOLATION_BYTES;
    let mut kept = Vec::new();
    for violation in all.into_iter().take(MAX_LISTED_FIELDS) {
        let field = truncate_text(&violation.field, MAX_VIOLATION_TEXT_BYTES);
        let description = truncate_text(&violation.description, MAX_VIOLATION_TEXT_BYTES);
        let bytes = field.len() + description.len();
        if bytes > left && !kept.is_empty() {
            break;
        }
        left = left.saturating_sub(bytes);
        kept.push(FieldViolation { field, description, ..violation });
    }
    let more = count - kept.len();
    if let Some(last) = kept.last_mut().filter(|_| more > 0) {
        last.description.push_str(&format!(" (and {more} more fields are invalid)"));
    }
    kept
}
