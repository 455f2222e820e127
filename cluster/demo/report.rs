//! Collects the results of a demo's checks and prints them.

/// The results of all checks, each with its description.
#[derive(Default)]
pub(crate) struct Verdict {
    lines: Vec<(bool, String)>,
}

impl Verdict {
    /// Records the result of one check.
    pub(crate) fn says(&mut self, passed: bool, line: impl Into<String>) {
        self.lines.push((passed, line.into()));
    }

    /// Returns the number of checks.
    pub(crate) fn len(&self) -> usize {
        self.lines.len()
    }

    /// Returns `true` if every check passed.
    pub(crate) fn all_passed(&self) -> bool {
        self.lines.iter().all(|(passed, _)| *passed)
    }

    /// Prints the result of every check. Returns `true` if all passed.
    pub(crate) fn print(&self) -> bool {
        heading("Checks");
        for (passed, line) in &self.lines {
            println!("  {} {line}", if *passed { "ok    " } else { "FAILED" });
        }
        let all = self.all_passed();
        println!("\n{}", if all { "All checks passed." } else { "Some checks failed." });
        all
    }
}

/// Prints a section heading.
pub(crate) fn heading(text: &str) {
    println!("\n== {text}");
}
