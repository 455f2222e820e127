//! Helpers for writing the reference pages in Markdown.

/// A Markdown page under construction.
pub(super) struct Page(String);

impl Page {
    /// Starts a page with a title and an introduction.
    pub(super) fn new(title: &str, about: &str) -> Self {
        let note = "<!-- `make reference` writes this page from the code. Change the text there. -->";
        Self(format!("{note}\n\n# {title}\n\n{about}\n"))
    }

    /// Starts a section. `depth` is the heading level, which is 2 for top-level sections.
    pub(super) fn section(&mut self, depth: usize, title: &str) {
        self.paragraph(&format!("{} {title}", "#".repeat(depth)));
    }

    /// Adds a paragraph of Markdown, unless `text` is empty.
    pub(super) fn paragraph(&mut self, text: &str) {
        if !text.is_empty() {
            self.0.push_str(&format!("\n{text}\n"));
        }
    }

    /// Adds a table whose cells are Markdown. Columns that are empty in every row are omitted.
    pub(super) fn table<const N: usize>(&mut self, headers: [&str; N], rows: &[[String; N]]) {
        if rows.is_empty() {
            return;
        }
        let used: Vec<usize> = (0..N).filter(|column| rows.iter().any(|row| !row[*column].is_empty())).collect();
        let line = |cells: &dyn Fn(usize) -> String| {
            let cells: Vec<_> = used.iter().map(|column| cells(*column).replace('|', "\\|")).collect();
            format!("| {} |\n", cells.join(" | "))
        };
        self.0.push('\n');
        self.0.push_str(&line(&|column| headers[column].to_owned()));
        self.0.push_str(&line(&|_| "---".to_owned()));
        for row in rows {
            self.0.push_str(&line(&|column| row[column].clone()));
        }
    }

    pub(super) fn finish(self) -> String {
        self.0
    }
}

/// Formats `text` as inline code. Returns an empty string if `text` is empty.
pub(super) fn inline_code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

/// Formats a list of choices as comma-separated inline code.
pub(super) fn format_choices<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    words.into_iter().map(inline_code).collect::<Vec<_>>().join(", ")
}

/// Turns a doc comment or help string into a one-line sentence, escaping Markdown characters outside code spans.
pub(super) fn to_markdown_sentence(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let parts = text.split('`').enumerate();
    let escaped = parts.map(|(at, part)| if at % 2 == 0 { escape_markdown(part) } else { part.to_owned() });
    let text = capitalize(&escaped.collect::<Vec<_>>().join("`"));
    if text.is_empty() || text.ends_with(['.', ':', '?']) { text } else { text + "." }
}

/// Capitalizes the first letter of `text`, unless it starts with a name such as gRPC.
pub(super) fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    match (chars.next(), chars.next()) {
        (Some(first), second) if !second.is_some_and(char::is_uppercase) => {
            first.to_uppercase().chain(text.chars().skip(1)).collect()
        }
        _ => text.to_owned(),
    }
}

fn escape_markdown(text: &str) -> String {
    text.replace('\\', "\\\\").replace('*', "\\*").replace('<', "\\<")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_escapes_markdown_outside_code_spans() {
        assert_eq!(
            to_markdown_sentence("host:port, or\n  `a|b*` of <FILE> * 2"),
            "Host:port, or `a|b*` of \\<FILE> \\* 2."
        );
        assert_eq!(to_markdown_sentence("gRPC for peers."), "gRPC for peers.");
        assert_eq!(to_markdown_sentence(""), "");
    }

    #[test]
    fn tables_leave_out_empty_columns_and_escape_bars() {
        let mut page = Page::new("T", "About.");
        page.table(
            ["a", "b", "c"],
            &[[inline_code("x|y"), String::new(), "1".into()], ["2".into(), String::new(), "3".into()]],
        );
        assert!(page.finish().ends_with("\n| a | c |\n| --- | --- |\n| `x\\|y` | 1 |\n| 2 | 3 |\n"));
    }
}
