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
fn is_obeyed(letter: char) -> bool {
    letter.is_control()
        || matches!(letter,
            // Directional marks, which change the direction of the adjacent text.
            '\u{61c}' | '\u{200e}' | '\u{200f}'
            // Line and paragraph separators, and bidirectional embeddings, overrides and isolates.
            | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
            // Deprecated shaping controls, and invisible interlinear annotations.
            | '\u{206a}'..='\u{206f}' | '\u{fff9}'..='\u{fffb}')
}

fn escape(text: &str, keep: fn(char) -> bool, number: fn(u32) -> String) -> Cow<'_, str> {
    let hidden = |letter: char| is_obeyed(letter) && !keep(letter);
    if !text.contains(hidden) {
        return Cow::Borrowed(text);
    }
    let mut made = String::with_capacity(text.len() + 16);
    for letter in text.chars() {
        if hidden(letter) { made.push_str(&number(letter.into())) } else { made.push(letter) }
    }
    Cow::Owned(made)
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
    escape(text, |letter| matches!(letter, '\n' | '\t'), |number| format!("\\u{{{number:x}}}"))
}

/// Escapes a log event so that it fits on one line. An event that was valid JSON remains valid JSON.
pub fn event(text: &str) -> Cow<'_, str> {
    escape(
        text,
        |letter| letter == '\t',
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
    escape(document, |letter| letter == '\n', |number| format!("\\u{number:04x}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRICKS: &str = "a\u{1b}[31mred\u{7}\u{9b}2J\u{202e}cba\u{2066}\u{7f}\rb";

    #[test]
    fn what_would_be_obeyed_is_escaped() {
        for escaped in [line(TRICKS), lines(TRICKS), event(TRICKS), json(TRICKS)] {
            assert!(!escaped.contains(is_obeyed), "{escaped:?}");
        }
        // These are exactly the characters with the Unicode property `Bidi_Control`.
        let turning = ['\u{61c}', '\u{200e}', '\u{200f}'].into_iter().chain('\u{202a}'..='\u{202e}');
        for sign in turning.chain('\u{2066}'..='\u{2069}').chain(['\u{206e}', '\u{fffa}']) {
            let number = u32::from(sign);
            assert_eq!(line(&format!("a{sign}b")), format!("a\\u{{{number:x}}}b"));
            assert_eq!(json(&format!("\"{sign}\"")), format!("\"\\u{number:04x}\""));
        }
        assert_eq!(line("a\n\tb\u{1b}"), "a\\n\\tb\\u{1b}");
        assert_eq!(lines("a\n\tb\u{1b}"), "a\n\tb\\u{1b}");
    }

    #[test]
    fn all_else_stays() {
        for text in ["", "w-1", "C:\\temp \"x\"", "naïve, e\u{301}, हिन्दी, 日本語\u{3000}, עברית, 👩\u{200d}🔧"]
        {
            assert!(matches!(line(text), Cow::Borrowed(same) if same == text));
        }
    }
}
