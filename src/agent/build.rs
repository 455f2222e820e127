//! Build script that hashes the agent's sources, so that the agent can recognize a supervisor from the same build.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;

fn main() -> std::io::Result<()> {
    // The supervisor also contains the worker's side of file transfers.
    let mut directories = vec![PathBuf::from("."), PathBuf::from("../transfer")];
    for directory in &directories {
        println!("cargo::rerun-if-changed={}", directory.display());
    }

    let mut sources = Vec::new();
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                sources.push(path);
            }
        }
    }
    sources.sort();

    let mut hasher = DefaultHasher::new();
    std::env::var_os("PROFILE").hash(&mut hasher);
    for source in sources {
        std::fs::read(&source)?.hash(&mut hasher);
        source.hash(&mut hasher);
    }
    println!("cargo::rustc-env=REMUDA_AGENT_SOURCES={:016x}", hasher.finish());
    Ok(())
}
