//! Turns the error output of a cloud provider program into a log entry and a short summary for `remuda needs`. Anything
//! that looks like a secret is removed from both.

use remuda_wire::convert::limits::REASON_MAX;
use serde::Deserialize as _;

/// The minimum length at which a word of letters and digits is treated as a secret and redacted.
const MIN_SECRET_LENGTH: usize = 40;
/// The most characters of one error that are logged, which keeps the entry below journald's limit for a line.
const MAX_LOGGED_CHARACTERS: usize = 32_000;
/// The marker that replaces the omitted middle of a long text.
const ELLIPSIS: [char; 3] = ['.'; 3];

/// Logs a provider's error in full, and returns a short summary of it. `action` says what failed.
pub(crate) fn log_and_summarize(action: &str, problem: &str) -> String {
    tracing::error!("{action}: {}", shorten(&sanitize(problem), MAX_LOGGED_CHARACTERS, MAX_LOGGED_CHARACTERS / 2));
    summarize(action, problem)
}

/// Shortens a provider's error to a message that is small enough to report to the cluster. `action` says what failed.
pub(crate) fn summarize(action: &str, problem: &str) -> String {
    let whole = format!("{action}: {}", sanitize(problem));
    match api_message(problem).filter(|_| whole.chars().count() > REASON_MAX) {
        // A cloud's message starts with the cause, whereas a chain of wrapped errors ends with it.
        Some(message) => shorten(&format!("{action}: {}", sanitize(&message)), REASON_MAX, 0),
        None => shorten(&whole, REASON_MAX, REASON_MAX * 2 / 3),
    }
}

/// Extracts the last `message` field from a JSON API response that is quoted in a provider's error. The last one is the
/// most specific.
fn api_message(problem: &str) -> Option<String> {
    let (_, rest) = problem.rsplit_once("\"message\":")?;
    String::deserialize(&mut serde_json::Deserializer::from_str(rest)).ok().filter(|message| !message.is_empty())
}

/// Joins the lines of a text, and removes separator lines, control characters and secrets.
fn sanitize(text: &str) -> String {
    let lines = text.lines().filter(|line| line.contains(char::is_alphanumeric));
    let words = lines.flat_map(|line| line.split(|it: char| it.is_whitespace() || it.is_control()));
    words.filter(|word| !word.is_empty()).map(redact).collect::<Vec<_>>().join(" ")
}

fn redact(text: &str) -> String {
    let is_encoded = |character: char| character.is_ascii_alphanumeric() || "+/=".contains(character);
    let pieces = text.split_inclusive(|character| !is_encoded(character)).map(|piece| {
        let rest = piece.trim_start_matches(is_encoded);
        let word = &piece[..piece.len() - rest.len()];
        // A long path has short components.
        let is_secret = word.len() >= MIN_SECRET_LENGTH && word.matches('/').count() * 16 < word.len();
        if is_secret { format!("[redacted]{rest}") } else { piece.to_owned() }
    });
    pieces.collect()
}

/// Cuts a text to `limit` characters, keeping its start and its last `tail` characters.
fn shorten(text: &str, limit: usize, tail: usize) -> String {
    let characters: Vec<char> = text.chars().collect();
    if characters.len() <= limit {
        return text.to_owned();
    }
    let head = &characters[..limit - tail - ELLIPSIS.len()];
    head.iter().chain(&ELLIPSIS).chain(&characters[characters.len() - tail..]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_found_in_any_line() {
        let rule = "-".repeat(80);
        let url = "/subscriptions/1/groups".repeat(12);
        let advice = "Request an increase. ".repeat(20);
        let body =
            format!("{{\n  \"error\": {{\n    \"message\": \"The \\\"cores\\\" quota is used up. {advice}\"\n  }}\n}}");

        for (problem, start) in [
            (
                format!("PUT {url}\n{rule}\nRESPONSE 409\n{rule}\n{body}\n{rule}\n"),
                "no: The \"cores\" quota is used up.",
            ),
            (format!("denied\n{rule}\n"), "no: denied"),
            ("denied\r\n\tRequest ID: 7\r\n".to_owned(), "no: denied Request ID: 7"),
        ] {
            let summary = summarize("no", &problem);
            assert!(summary.starts_with(start) && !summary.contains("--") && summary.len() <= REASON_MAX, "{summary}");
        }
    }

    #[test]
    fn reported_errors_are_short_and_hide_secrets() {
        let path = "/usr/local/share/providers/settings/production/key";
        let problem = format!("token remuda_ci_{} in {path}\x1b[0m", "5e".repeat(32));
        assert_eq!(summarize("no", &problem), format!("no: token remuda_ci_[redacted] in {path} [0m"));
        let long = summarize("no", &format!("{} the cause", "\u{e9} ".repeat(500)));
        assert!(
            long.chars().count() == REASON_MAX && long.starts_with("no: ") && long.ends_with("the cause"),
            "{long}"
        );
    }
}
