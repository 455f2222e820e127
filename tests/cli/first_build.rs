//! Tests building in a directory whose name has spaces, and rebuilding after an update.
//!
//! The tests run the real `.ci/native` with the real compilers. Small stub sources replace RocksDB and jemalloc, which
//! take minutes to build, and a fake `cargo` reports their location.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::Machine;

/// The stub source files for the native crates, with paths relative to `crates/`.
const SOURCES: [(&str, &str); 8] = [
    ("librocksdb-sys-1/rocksdb_lib_sources.txt", "a.cc\nb.cc\nutil/build_version.cc\n"),
    ("librocksdb-sys-1/rocksdb/a.cc", "int a() { return sizeof(std::uint64_t); }"),
    ("librocksdb-sys-1/rocksdb/b.cc", "int b() { return 2; }"),
    ("librocksdb-sys-1/build_version.cc", "int version() { return 3; }"),
    ("tikv-jemalloc-sys-1+2/configure/configure", "test \"$CFLAGS\" = -g0"),
    ("tikv-jemalloc-sys-1+2/jemalloc/src/a.c", "int _rjem_a(void) { return 4; }"),
    ("tikv-jemalloc-sys-1+2/jemalloc/src/b.c", "int _rjem_b(void) { return 5; }"),
    ("tikv-jemalloc-sys-1+2/jemalloc/src/zone.c", "#error Only for macOS."),
];
const CARGO: &str = r#"#!/bin/sh
[ "$1" != metadata ] || printf '{"manifest_path":"%s"}\n' "$HOME"/crates/*/Cargo.toml
"#;

/// Creates a home directory with a clone of the repository in it, both with spaces in their names. Returns the clone's
/// path.
fn clone(machine: &Machine) -> Result<PathBuf> {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").context("cargo, or .ci/test, says where the package is")?;
    let root = Path::new(&package).parent().context("the package is a folder of the workspace")?;
    let home = machine.path("John's home");
    let clone = home.join("my \"clone\"");
    fs::create_dir_all(clone.join(".ci"))?;
    for name in [".ci/native", "Cargo.lock"] {
        fs::copy(root.join(name), clone.join(name))?;
    }
    for (name, text) in SOURCES {
        let path = home.join("crates").join(name);
        fs::create_dir_all(path.parent().context("it is below `crates`")?)?;
        fs::write(path, text)?;
    }
    for package in ["librocksdb-sys-1", "tikv-jemalloc-sys-1+2"] {
        fs::write(home.join("crates").join(package).join("Cargo.toml"), "")?;
    }
    fs::write(machine.path("bin/cargo"), CARGO)?;
    machine.ok("chmod +x bin/cargo")?;
    Ok(clone)
}

/// Wraps shell commands so that they run in the clone with the test's home directory.
fn in_clone(lines: &str) -> String {
    let clean = "unset ROCKSDB_COMPILE ROCKSDB_LIB_DIR XDG_CACHE_HOME CC CXX";
    format!("{clean}; export HOME=\"$PWD/John's home\"; cd \"$HOME\"/my* && {{ {lines}\n}}")
}

#[test]
fn native_libraries_build_in_paths_with_spaces() -> Result<()> {
    let machine = Machine::bare()?;
    let clone = clone(&machine)?;
    machine.ok(&in_clone(".ci/native"))?;
    let config = fs::read_to_string(clone.join(".cargo/config.toml"))?;
    for (key, library) in [("ROCKSDB_LIB_DIR", "/librocksdb.a"), ("JEMALLOC_OVERRIDE", "")] {
        let line = config.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = \"")?.strip_suffix('"'));
        let path = format!("{}{library}", line.with_context(|| format!("no {key} in {config}"))?);
        ensure!(fs::metadata(&path).is_ok_and(|file| file.len() > 100), "{key}: no library {path:?}");
    }
    let names = machine.ok(&in_clone("nm --demangle --defined-only \"$HOME\"/.cache/remuda/native/*/*.a"))?;
    for name in ["a()", "b()", "version()", "_rjem_a", "_rjem_b"] {
        ensure!(names.contains(&format!(" T {name}\n")), "no {name} in {names}");
    }
    Ok(())
}

#[test]
fn native_libraries_are_rebuilt_only_when_their_inputs_change() -> Result<()> {
    let machine = Machine::bare()?;
    clone(&machine)?;
    machine.ok(&in_clone(".ci/native"))?;
    for (same, change) in [
        (true, r"sed -i 's/^ *# .*/& More words./; s/^compile_.*() {/&\n  # A comment./' .ci/native"),
        (true, "sed -i 's/^version = \"4/&2/' Cargo.lock"),
        (true, "export LC_ALL=C.UTF-8"),
        (true, "export CXX='env c++'"),
        (false, "sed -i 's/ -O1 / -O2 /' .ci/native"),
        (false, "sed -i 's/units=8/units=9/' .ci/native"),
        (false, "sed -i '/^name = \"librocksdb-sys\"/{n;s/\"0/\"9/}' Cargo.lock"),
    ] {
        let said = machine.types(&in_clone(&format!("cp -r .ci Cargo.lock \"$HOME\"; {change}; .ci/native there")))?;
        ensure!(said.status.code() == Some(i32::from(!same)), "{change}: {said:?}");
        machine.ok(&in_clone("cp -r \"$HOME\"/.ci \"$HOME\"/Cargo.lock ."))?;
    }
    Ok(())
}
