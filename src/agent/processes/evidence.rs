//! Collects a short summary of what a cleaning step observed, for its receipt.
//!
//! # Invariants
//!
//! * The text is at most 1 KiB and is sorted by keyword. Longer text is cut at a character boundary and ends in `...`.
//! * The output of a command follows the first line, and is never cut again.

use std::collections::BTreeMap;

/// The maximum size in bytes of the text that reports one cleaning step's observations.
pub(crate) const MAX_EVIDENCE_BYTES: usize = 1024;

mod limits {
    /// The maximum number of examples kept per kind of observation. Further occurrences are only counted.
    pub(super) const MAX_EXAMPLES: usize = 6;
    /// The maximum length of one example, in bytes.
    pub(super) const MAX_EXAMPLE_BYTES: usize = 120;
}

/// A cleaning step's observations, as keywords with counts and examples.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StepEvidence {
    /// An optional sentence that is shown before the keywords.
    sentence: String,
    observations: BTreeMap<String, ProcessObservation>,
    /// The last lines that the step's command printed.
    output: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ProcessObservation {
    count: u64,
    examples: Vec<String>,
}

impl StepEvidence {
    /// Adds `count` to the total for the kind of observation that `keyword` names. A count of zero records nothing.
    pub(crate) fn count(&mut self, keyword: &str, count: u64) {
        if count > 0 {
            self.observations.entry(keyword.to_owned()).or_default().count += count;
        }
    }

    /// Counts one occurrence of the kind of observation that `keyword` names, with an example.
    pub(crate) fn note(&mut self, keyword: &str, example: impl Into<String>) {
        let seen = self.observations.entry(keyword.to_owned()).or_default();
        seen.count += 1;
        let example = truncate(&example.into(), limits::MAX_EXAMPLE_BYTES).to_owned();
        if seen.examples.len() < limits::MAX_EXAMPLES && !seen.examples.contains(&example) {
            seen.examples.push(example);
        }
    }

    /// Sets the summary sentence, replacing any previous one.
    pub(crate) fn set_summary(&mut self, sentence: String) {
        self.sentence = sentence;
    }

    /// Records how the step's command ended, and the last lines that it printed.
    pub(crate) fn set_command_result(&mut self, summary: String, output: String) {
        self.sentence = summary;
        self.output = output;
    }

    /// Adds the observations in `other` to these. Its summary and output, if any, replace the earlier ones.
    pub(crate) fn merge(&mut self, other: StepEvidence) {
        if !other.sentence.is_empty() {
            self.set_command_result(other.sentence, other.output);
        }
        for (keyword, seen) in other.observations {
            let mine = self.observations.entry(keyword).or_default();
            mine.count += seen.count;
            let room = limits::MAX_EXAMPLES.saturating_sub(mine.examples.len());
            mine.examples.extend(seen.examples.into_iter().take(room));
        }
    }

    /// Formats the step's observations as `keyword=count [example, example]; ...`.
    pub(crate) fn text(&self) -> String {
        let observations = self.observations.iter().map(|(keyword, seen)| match seen.examples.as_slice() {
            [] => format!("{keyword}={}", seen.count),
            examples => format!("{keyword}={} [{}]", seen.count, examples.join(", ")),
        });
        let sentence = Some(self.sentence.clone()).filter(|sentence| !sentence.is_empty());
        let text = sentence.into_iter().chain(observations).collect::<Vec<_>>().join("; ");
        with_output(&text, &self.output)
    }
}

/// Builds the report text of a cleaning step or probe: the `summary` line followed by its command's `output`. The
/// summary is truncated if the text would exceed `MAX_EVIDENCE_BYTES`.
pub(crate) fn with_output(summary: &str, output: &str) -> String {
    let output = if output.is_empty() { String::new() } else { format!("\n{output}") };
    let room = MAX_EVIDENCE_BYTES.saturating_sub(output.len());
    if summary.len() <= room {
        return format!("{summary}{output}");
    }

    let ellipsis = " ...";
    format!("{}{ellipsis}{output}", truncate(summary, room.saturating_sub(ellipsis.len())))
}

/// A cleaning step's results so far.
#[derive(Debug, Default)]
pub(crate) struct StepTally {
    /// The step's observations.
    pub(crate) evidence: StepEvidence,
    /// The number of processes, mounts or files that the step removed.
    pub(crate) removed: u64,
    /// The number of items that could not be removed.
    pub(crate) left: u64,
    /// Whether another of this agent's workers may be responsible for something that the step found.
    pub(crate) shared: bool,
    /// Whether the root that a `root` step has found is up to date.
    pub(crate) root: Option<remuda_wire::v1::RootStatus>,
}

/// Truncates `text` to at most `bytes` bytes, at a character boundary.
pub(crate) fn truncate(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_is_sorted_counted_and_bounded() {
        let mut evidence = StepEvidence::default();
        evidence.count("removed", 3);
        evidence.count("nothing", 0);
        evidence.note("left", "a");
        evidence.note("left", "b");
        assert_eq!(evidence.text(), "left=2 [a, b]; removed=3");
        for number in 0..100 {
            evidence.note(&format!("word-{number}"), "\u{e4}".repeat(200));
        }
        let text = evidence.text();
        assert!(text.len() <= 1024 && text.ends_with(" ..."), "{}", text.len());
    }
}
