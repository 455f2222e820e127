//! Tests that check the documentation against the code: its commands must parse, its settings and metrics must exist,
//! and its links must resolve.
//!
//! Each test reports the page and line of every problem that it finds. Commands are only parsed, never run.

mod commands;
mod examples;
mod links;
mod names;
mod pages;
mod reference;

/// Panics with the list of problems, unless it is empty.
fn assert_no_problems(found: &[String]) {
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}
