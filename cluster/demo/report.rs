//! Collects the results of a demo's checks and prints them.

/// The lines of the verdict.
#[derive(Default)]
pub(crate) struct Verdict {
    lines: Vec<(bool, String)>,
}

impl Verdict {
    /// Adds a line.
    pub(crate) fn says(&mut self, holds: bool, line: impl Into<String>) {
        self.lines.push((holds, line.into()));
    }

    /// Returns the number of checks.
    pub(crate) fn len(&self) -> usize {
        self.lines.len()
    }

    /// Returns `true` if every check passed.
    pub(crate) fn all_passed(&self) -> bool {
        self.lines.iter().all(|(passed, _)| *passed)
    }

    /// Prints all lines; true if all hold.
    pub(crate) fn print(&self) -> bool {
        heading("Checks");
        for (holds, line) in &self.lines {
            println!("  {} {line}", if *holds { "ok    " } else { "FAILED" });
        }
        let all = self.all_passed();
        println!("\n{}", if all { "All checks passed." } else { "Some checks failed." });
        all
    }
}

/// A heading.
pub(crate) fn heading(text: &str) {
    println!("\n== {text}");
}
