//! The verdicts and findings that checkers produce.

use serde::{Deserialize, Serialize};

/// The verdict of a checker or of a whole run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Validity {
    /// No violation was found, and enough was checked.
    Valid,
    /// No violation was found, but too little was checked to call the run valid.
    Unknown,
    /// A violation was found.
    Invalid,
}

impl Validity {
    /// Returns the process exit code for this verdict, which scripts rely on.
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Valid => 0,
            Self::Invalid => 1,
            Self::Unknown => 2,
        }
    }
}

/// The result of one checker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// The checker's name.
    pub(crate) checker: String,
    /// The checker's verdict.
    pub(crate) validity: Validity,
    /// The number of items that the checker examined.
    pub(crate) judged: u64,
    /// Descriptions of the first violations.
    pub(crate) violations: Vec<String>,
    /// The number of further violations that are not listed.
    pub(crate) more: u64,
    /// Descriptions of the coverage that was missing for a valid verdict.
    pub(crate) missing: Vec<String>,
}

/// The maximum number of violations listed per finding. An invalid run can have a million.
const VIOLATIONS_MAX: usize = 50;

impl Finding {
    /// Creates a finding that is invalid if there are violations, and otherwise unknown if coverage is missing.
    pub(crate) fn new(checker: &str, judged: u64, mut violations: Vec<String>, missing: Vec<String>) -> Self {
        let validity = match (violations.is_empty(), missing.is_empty()) {
            (false, _) => Validity::Invalid,
            (true, false) => Validity::Unknown,
            (true, true) => Validity::Valid,
        };
        let more = violations.len().saturating_sub(VIOLATIONS_MAX) as u64;
        violations.truncate(VIOLATIONS_MAX);
        Self { checker: checker.to_owned(), validity, judged, violations, more, missing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_violation_outweighs_what_is_missing() {
        let text = || vec!["x".to_owned()];
        assert_eq!(Finding::new("c", 1, text(), text()).validity, Validity::Invalid);
        assert_eq!(Finding::new("c", 1, vec![], text()).validity, Validity::Unknown);
        assert_eq!(Finding::new("c", 1, vec![], vec![]).validity, Validity::Valid);
        assert!(Validity::Invalid > Validity::Unknown && Validity::Unknown > Validity::Valid);
        assert_eq!([Validity::Valid, Validity::Invalid, Validity::Unknown].map(Validity::exit_code), [0, 1, 2]);
    }
}
