//! Prints a list of returns page by page, because the whole list can take hundreds of megabytes.

use remuda_daemon::escape;
use remuda_wire::v1::{ListReturnsResponse, ResponseHeader, Return};
use serde_json::Value;

use super::formatting::{TableInParts, format_duration, format_start_time, format_time, short_name};
use super::streams::{print_line, write_stdout};
use super::tables::{describe_return_result, format_return_result};
use super::{Format, print_json_lines, print_value, terminal, to_compact_json, to_json, to_pretty_json, to_yaml};
use crate::error::Failure;

/// The field that holds the returns. It is the last one of the document.
const ITEMS_FIELD: &str = "returns";

/// Prints the pages of a list as one table or document.
pub(crate) struct ReturnsPrinter {
    format: Format,
    header: Option<ResponseHeader>,
    table: TableInParts,
    has_begun: bool,
}

impl ReturnsPrinter {
    pub(crate) fn new(format: Format, header: Option<ResponseHeader>) -> Self {
        Self { format, header, table: TableInParts::default(), has_begun: false }
    }

    /// Prints the next returns of the list.
    pub(crate) fn print(&mut self, returns: Vec<Return>) -> Result<(), Failure> {
        if returns.is_empty() {
            return Ok(());
        }
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        let page = ListReturnsResponse { header: self.header.take(), returns, ..Default::default() };

        match self.format {
            Format::Table => print_line(&self.format_rows(&page.returns)),
            Format::Jsonl => print_json_lines(&to_json(&page), Some(ITEMS_FIELD)),
            Format::Json => write_stdout(json_part(&to_json(&page), is_first)?.as_bytes()),
            Format::Yaml => write_stdout(yaml_part(to_json(&page), is_first)?.as_bytes()),
        }
    }

    /// Completes the output.
    pub(crate) fn finish(mut self) -> Result<(), Failure> {
        match (self.format, self.has_begun) {
            (Format::Table, false) => print_line(&self.format_rows(&[])),
            (format, false) => {
                let empty = ListReturnsResponse { header: self.header, ..Default::default() };
                print_value(format, &to_json(&empty), Some(ITEMS_FIELD))
            }
            (Format::Json, true) => print_line(JSON_END),
            (Format::Table | Format::Jsonl | Format::Yaml, true) => Ok(()),
        }
    }

    fn format_rows(&mut self, returns: &[Return]) -> String {
        if terminal::stdout_is_terminal() {
            let header = ["WORKER", "JOB", "SINCE", "TOOK", "CAUSE", "RESULT"];
            terminal::fit_to_terminal_width(&self.table.format(&header, returns.iter().map(terminal_row)))
        } else {
            let header = ["WORKER", "EPOCH", "JOB", "CAUSE", "RESULT", "TOOK", "BEGAN", "STEPS"];
            self.table.format(&header, returns.iter().map(full_row))
        }
    }
}

/// The text that follows the last return in JSON.
const JSON_END: &str = "\n  ]\n}";

/// Formats a page as JSON that continues the earlier pages, and lacks [`JSON_END`].
fn json_part(page: &Value, is_first: bool) -> Result<String, Failure> {
    let text = to_pretty_json(page)?;
    let open = text.strip_suffix(JSON_END).expect("the page ends with its returns");
    if is_first {
        return Ok(open.to_owned());
    }

    let (_, items) = open.split_once('[').expect("a later page holds only its returns");
    Ok(format!(",{items}"))
}

/// Formats a page as YAML that continues the earlier pages.
fn yaml_part(mut page: Value, is_first: bool) -> Result<String, Failure> {
    let items = page.as_object_mut().and_then(|fields| fields.remove(ITEMS_FIELD)).unwrap_or_default();
    let mut text = if is_first { format!("{}\n{ITEMS_FIELD}:\n", to_yaml(&page)?) } else { String::new() };

    for item in items.as_array().into_iter().flatten() {
        let yaml = serde_saphyr::to_string(&[item]).map_err(|error| Failure::other(error.to_string()))?;
        // The YAML serializer does not escape bidirectional control characters, but JSON does.
        text += &if escape::lines(&yaml) == yaml { yaml } else { format!("- {}\n", to_compact_json(item)) };
    }
    Ok(text)
}

fn full_row(ret: &Return) -> Vec<String> {
    let steps: Vec<_> = ret.steps.iter().map(|step| step.name.to_lowercase()).collect();
    vec![
        short_name(&ret.worker),
        if ret.epoch == 0 { String::new() } else { ret.epoch.to_string() },
        ret.job_id.clone(),
        ret.cause.clone(),
        format_return_result(ret),
        format_duration(ret.took),
        format_time(ret.began_at),
        steps.join(" "),
    ]
}

fn terminal_row(ret: &Return) -> Vec<String> {
    vec![
        short_name(&ret.worker),
        ret.job_id.clone(),
        format_start_time(ret.began_at),
        format_duration(ret.took),
        ret.cause.to_lowercase(),
        describe_return_result(ret),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_add_up_to_the_document_of_the_whole_list() {
        let ret = |evidence: &str| Return { evidence: evidence.to_owned(), ..Default::default() };
        let returns = ["[plain]", "two\nlines\n\n", "a\u{202e}b", "last\n"].map(ret);
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        let page = |header, returns: &[Return]| {
            to_json(&ListReturnsResponse { header, returns: returns.to_vec(), ..Default::default() })
        };
        let whole = page(header.clone(), &returns);
        let (first, second) = (page(header, &returns[..2]), page(None, &returns[2..]));

        let json = json_part(&first, true).unwrap() + &json_part(&second, false).unwrap() + JSON_END;
        assert_eq!(json, to_pretty_json(&whole).unwrap());

        let yaml = yaml_part(first, true).unwrap() + &yaml_part(second, false).unwrap();
        assert_eq!(escape::lines(&yaml), yaml);
        assert_eq!(crate::yaml::parse_documents(&yaml), [whole], "{yaml}");
    }
}
