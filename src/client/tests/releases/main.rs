//! Programs that were written for earlier releases still compile.
//!
//! `generate` derives a module from the sources of each release. If one of them stops compiling, restore the item in
//! the library rather than changing the module.

// The modules only need to compile, and they follow the style of their releases.
#![allow(dead_code, deprecated, unused_imports, clippy::all, clippy::pedantic)]

mod release_00c7b759;
mod release_23df20b;
mod release_382ab7a2;
mod release_95dcbec2;
mod release_baf826c1;
mod release_bf958dff;
mod release_deefe304;

/// The names that the signatures in the generated modules use.
mod prelude {
    pub(crate) use std::collections::{BTreeMap, HashMap};
    pub(crate) use std::ffi::OsString;
    pub(crate) use std::path::{Path, PathBuf};
    pub(crate) use std::sync::Arc;
    pub(crate) use std::time::Duration;

    pub(crate) use remuda_client::endpoints::*;
    pub(crate) use remuda_client::execution::{RegistryLogin, *};
    pub(crate) use remuda_client::jobs::*;
    pub(crate) use remuda_client::pipe::*;
    pub(crate) use remuda_client::wire::agent::v1::*;
    pub(crate) use remuda_client::wire::image::ImageName;
    pub(crate) use remuda_client::wire::v1::{self, CallFailure, JobOutcome, RenewalResult, ResponseHeader};
    pub(crate) use remuda_client::{Standing, *};
    pub(crate) use tonic::transport::Channel;
    pub(crate) use tonic::{Code, Request, Status};
}

#[test]
fn every_release_has_a_module() {
    let releases = include_str!("../../../../tests/releases").lines().filter(|line| !line.starts_with('#'));
    for commit in releases.filter_map(|line| line.split_whitespace().next()) {
        let declaration = format!("\nmod release_{commit};");
        assert!(include_str!("main.rs").contains(&declaration), "run `generate`, and declare the module of {commit}");
    }
}

#[test]
fn a_selector_is_shown_as_it_was_written() {
    use remuda_client::wire::selector::{parse, shown};
    assert_eq!(shown(&parse("os=linux").unwrap()), "os=linux");
}
