"""Tests the comparison on rustdoc's real output for small crates. A new Rust version can change that format."""

import subprocess
from pathlib import Path

import pytest

from compare import breaks
from items import Workspace
from surface import public_paths

RUSTDOC = Path(__file__).with_name("rustdoc")

# Each case has the released source, the current source, and the one path that the comparison must report.
BREAKING_CHANGES = {
    "renamed function": ("pub fn old() {}", "pub fn new() {}", "old()"),
    "hidden function removed": ("#[doc(hidden)] pub fn old() {}", "", "old()"),
    "added parameter": ("pub fn run() {}", "pub fn run(count: u8) {}", "run()"),
    "function no longer const": ("pub const fn run() {}", "pub fn run() {}", "run()"),
    "stricter bound": ("pub fn run<T>(job: T) {}", "pub fn run<T>(job: T) where T: Send {}", "run()"),
    "field made private": ("pub struct Job { pub id: u8 }", "pub struct Job { id: u8 }", "Job::id"),
    "field of another type": ("pub struct Job(pub Vec<u8>);", "pub struct Job(pub Vec<u16>);", "Job::0"),
    "removed variant": ("pub enum State { Free, Leased }", "pub enum State { Free }", "State::Leased"),
    "removed derive": ("#[derive(Clone)] pub struct Job;", "pub struct Job;", "Job (impl Clone for Job)"),
    "type no longer Sync": ("pub struct Job(u8);", "pub struct Job(std::cell::Cell<u8>);", "Job (impl Sync for Job)"),
    "new required method": ("pub trait Run {}", "pub trait Run { fn stop(); }", "Run"),
    "receiver made mutable": (
        "pub struct Job; impl Job { pub fn run(&self) {} }",
        "pub struct Job; impl Job { pub fn run(&mut self) {} }",
        "Job::run()",
    ),
    "removed re-export": (
        "pub mod jobs { pub struct Job; } pub use jobs::*;",
        "pub mod jobs { pub struct Job; }",
        "Job",
    ),
    "removed re-export of variants": (
        "pub enum State { Free } pub use State::*;",
        "pub enum State { Free }",
        "Free",
    ),
}

COMPATIBLE_CHANGES = {
    "renamed parameter": ("pub fn run(n: u8) {}", "pub fn run(count: u8) {}"),
    "function made const": ("pub fn run() {}", "pub const fn run() {}"),
    "bound moved to a where clause": ("pub fn run<T: Send>(job: T) {}", "pub fn run<T>(job: T) where T: Send {}"),
    "new method with a default": ("pub trait Run {}", "pub trait Run { fn stop() {} }"),
    "method given a default": ("pub trait Run { fn stop(); }", "pub trait Run { fn stop() {} }"),
    "moved and re-exported": ("pub fn old() {}", "mod jobs { pub fn new() {} } pub use jobs::new as old;"),
    "renamed type with an alias": (
        "pub struct Old; pub fn run(job: Old) {}",
        "pub struct New; #[doc(hidden)] #[deprecated] pub type Old = New; pub fn run(job: New) {}",
    ),
}


def document(directory, source, *flags):
    command = [RUSTDOC, "-", "--edition=2024", "--crate-type=lib", "--crate-name=sample", "--out-dir", directory]
    subprocess.run([*command, *flags], input=source, text=True, check=True)
    return Workspace(directory)


def broken_paths(directory, released_source, current_source):
    released = document(directory / "released", released_source)
    current = document(directory / "current", current_source)
    return [path for path, _ in breaks(released, current)]


@pytest.mark.parametrize("change", BREAKING_CHANGES)
def test_reports_a_breaking_change(tmp_path, change):
    released, current, path = BREAKING_CHANGES[change]
    assert broken_paths(tmp_path, released, current) == [f"sample::{path}"]


@pytest.mark.parametrize("change", COMPATIBLE_CHANGES)
def test_accepts_a_compatible_change(tmp_path, change):
    assert broken_paths(tmp_path, *COMPATIBLE_CHANGES[change]) == []


def test_missing_output_does_not_count_as_an_empty_api(tmp_path):
    with pytest.raises(SystemExit, match="no output of rustdoc"):
        Workspace(tmp_path)


def test_the_surface_has_only_what_other_crates_can_name(tmp_path):
    source = """
        mod jobs {
            pub struct Job { pub id: u8, pub(crate) secret: u8 }
            impl Job { pub fn run() {} fn prepare() {} }
            pub fn unreachable() {}
        }
        pub use jobs::Job;
        #[doc(hidden)] #[derive(Clone)] pub enum State { Free }
    """
    paths = public_paths(document(tmp_path, source, "--document-private-items"))
    assert paths == {f"sample::{path}" for path in ("Job", "Job::id", "Job::run()", "State", "State::Free")}
