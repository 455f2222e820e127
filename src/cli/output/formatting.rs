//! Formats names, times, durations and sizes for display, and lays them out as tables and key-value lists.

use std::sync::LazyLock;
use std::time::Duration;

use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use jiff::tz::{Offset, TimeZone};
pub(crate) use remuda_daemon::display::{format_count, short_name};
use remuda_daemon::escape;
use remuda_wire::v1;

pub(crate) fn format_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    render_table(&build_table(Some(header), rows))
}

fn build_table(header: Option<&[&str]>, rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if let Some(header) = header {
        table.set_header(header.iter().copied());
    }
    for row in rows {
        table.add_row(row.iter().map(|cell| escape::line(cell)));
    }
    table
}

fn render_table(table: &Table) -> String {
    table.to_string().lines().map(|l| l.trim().to_owned()).collect::<Vec<_>>().join("\n")
}

/// A table that is formatted a few rows at a time. Each column is at least as wide as in the earlier parts.
#[derive(Default)]
pub(crate) struct TableInParts {
    widths: Vec<u16>,
}

impl TableInParts {
    /// Formats further rows. Only the first part gets the header.
    pub(crate) fn format(&mut self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
        let mut table = build_table(self.widths.is_empty().then_some(header), rows);

        self.widths.resize(self.widths.len().max(table.column_count()), 0);
        for (width, needed) in self.widths.iter_mut().zip(table.column_max_content_widths()) {
            *width = needed.max(*width);
        }
        for (column, width) in table.column_iter_mut().zip(&self.widths) {
            let padded = width.saturating_add(column.padding_width());
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(padded)));
        }
        render_table(&table)
    }
}

pub(crate) fn key_value_list(rows: Vec<(&str, String)>) -> String {
    let width = rows.iter().map(|(k, _)| k.len()).max().unwrap_or(0);
    // Align the continuation lines of a multi-line value with its first line.
    let continuation = format!("\n{:width$}  ", "");
    let value = |text: &str| escape::lines(text.trim_end()).replace('\n', &continuation);
    let set = rows.iter().filter(|(_, v)| !v.is_empty());
    set.map(|(k, v)| format!("{k:width$}  {}", value(v))).collect::<Vec<_>>().join("\n")
}

/// Converts a protobuf enum name for display: `STATE_AVAILABLE` with the prefix `STATE_` becomes `Available`.
pub(crate) fn enum_label(name: &str, prefix: &str) -> String {
    let rest = name.strip_prefix(prefix).unwrap_or(name);
    if rest == "UNSPECIFIED" {
        return String::new();
    }
    let mut words = rest.split('_').map(|w| {
        let (first, rest) = w.split_at(w.len().min(1));
        format!("{first}{}", rest.to_lowercase())
    });
    let first = words.next().unwrap_or_default();
    words.fold(first, |text, w| text + &w)
}

pub(crate) fn format_worker_state(state: v1::worker::State) -> String {
    enum_label(state.as_str_name(), "STATE_")
}

pub(crate) fn format_duration(duration: Option<prost_types::Duration>) -> String {
    let Some(duration) = duration.and_then(|d| Duration::try_from(d).ok()) else { return String::new() };
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    humantime::format_duration(Duration::from_millis(millis)).to_string()
}

/// Formats a timestamp in the local time zone. The UTC offset is included, because the output may be read in another
/// zone.
pub(crate) fn format_time(at: Option<prost_types::Timestamp>) -> String {
    static LOCAL_ZONE: LazyLock<TimeZone> = LazyLock::new(local_time_zone);
    let at = at.and_then(|t| jiff::Timestamp::new(t.seconds, t.nanos).ok());
    at.map(|at| format_time_in_zone(at, &LOCAL_ZONE)).unwrap_or_default()
}

/// Returns the system's time zone. Unless `TZ` is set, this reads its file directly, because [`TimeZone::system`] first
/// lists the whole time zone database, which takes longer than most commands' calls.
fn local_time_zone() -> TimeZone {
    let from_file = || TimeZone::tzif("Local", &std::fs::read("/etc/localtime").ok()?).ok();
    std::env::var_os("TZ").is_none().then(from_file).flatten().unwrap_or_else(TimeZone::system)
}

/// Formats a start time as an age on a terminal, and as a timestamp otherwise.
pub(crate) fn format_start_time(at: Option<prost_types::Timestamp>) -> String {
    if crate::output::terminal::stdout_is_terminal() { format_age(at) } else { format_time(at) }
}

/// Formats the time elapsed since `at`, according to this machine's clock.
pub(crate) fn format_age(at: Option<prost_types::Timestamp>) -> String {
    at.map(|at| format_rough_seconds(jiff::Timestamp::now().as_second().saturating_sub(at.seconds))).unwrap_or_default()
}

/// Formats a duration approximately, using a single unit.
pub(crate) fn format_rough_duration(duration: Option<prost_types::Duration>) -> String {
    duration.map(|duration| format_rough_seconds(duration.seconds)).unwrap_or_default()
}

/// Formats seconds using a single unit. Negative values, which clock skew can cause, are shown as zero.
fn format_rough_seconds(seconds: i64) -> String {
    match seconds.max(0) {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

pub(crate) fn format_seconds(duration: Duration) -> String {
    format!("{:.*} s", if duration.as_millis() < 100 { 2 } else { 1 }, duration.as_secs_f64())
}

/// Formats a duration in whole seconds, or in tenths of a second if it is under ten seconds.
pub(crate) fn format_elapsed_time(duration: Duration) -> String {
    if duration < Duration::from_secs(10) {
        return format!("{:.1}s", duration.as_secs_f64());
    }
    humantime::format_duration(Duration::from_secs(duration.as_secs())).to_string().replace(' ', "")
}

pub(crate) fn format_size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().si().to_string()
}

/// Joins up to `limit` names with commas, followed by the number of names left out.
pub(crate) fn join_names_with_limit(names: impl IntoIterator<Item = String>, limit: usize) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(limit).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

pub(crate) fn format_labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> String {
    let mut pairs: Vec<_> = labels.into_iter().map(|(k, v)| format!("{k}={v}")).collect();
    pairs.sort();
    pairs.join(",")
}

fn format_time_in_zone(at: jiff::Timestamp, zone: &TimeZone) -> String {
    let at = at.to_zoned_datetime(zone.clone());
    let form = if at.offset() == Offset::UTC { "%Y-%m-%d %H:%M:%SZ" } else { "%Y-%m-%d %H:%M:%S%:z" };
    at.strftime(form).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_prefixes_from_enum_and_resource_names() {
        assert_eq!(enum_label("STATE_AVAILABLE", "STATE_"), "Available");
        assert_eq!(enum_label("OUTCOME_TIMED_OUT", "OUTCOME_"), "TimedOut");
        assert_eq!(enum_label("STATE_UNSPECIFIED", "STATE_"), "");
        assert_eq!(short_name("pools/ci/workers/w-1"), "ci/w-1");
    }

    #[test]
    fn later_parts_of_a_table_keep_its_columns() {
        let mut table = TableInParts::default();
        let mut part = |name: &str| table.format(&["NAME", "N"], [vec![name.to_owned(), "1".to_owned()]]);

        assert_eq!(part("abcdef"), "NAME    N\nabcdef  1");
        assert_eq!([part("a"), part("abcdefgh"), part("a")], ["a       1", "abcdefgh  1", "a         1"]);
    }

    #[test]
    fn ages_use_one_unit_and_are_never_negative() {
        assert_eq!([-9, 119, 120, 7200, 200_000].map(format_rough_seconds), ["0s", "119s", "2m", "2h", "2d"]);
    }

    #[test]
    fn timestamps_include_utc_offset() {
        let at = jiff::Timestamp::new(1_797_800_399, 0).unwrap();
        assert_eq!(format_time_in_zone(at, &TimeZone::UTC), "2026-12-20 20:59:59Z");
        assert_eq!(format_time_in_zone(at, &TimeZone::fixed(Offset::constant(-5))), "2026-12-20 15:59:59-05:00");
    }
}
