//! Tests sending a project with `remuda run .`: ignored files, worktrees, submodules, symlinks, and files that change
//! or become directories. A reference in parentheses names the bug report against another tool that a case is based on.

use anyhow::Result;

use crate::fixture::machine::Machine;

#[test]
fn the_worker_gets_what_git_sees() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "ignored, and added by force (nektos/act#1158)",
            "echo build/ > .gitignore; mkdir -p build/d; touch build/d/keep build/junk; git add -f build/d/keep; commit
            remuda run . -- find build -type f",
            "build/d/keep\n",
        ),
        (
            "git's other ignore files (nektos/act#1000)",
            "echo private >> .git/info/exclude; echo '*.swp' > ../ignored; git config core.excludesFile $PWD/../ignored
            touch private a.swp fresh; remuda run . -- ls",
            "README\nfresh\n",
        ),
        (
            "exceptions in .remudaignore (skypilot-org/skypilot#8812)",
            "printf '*.json\\n!config.json\\n!.env\\n' > .remudaignore; echo .env > .gitignore
            touch a.json config.json .env; commit; touch b.json; remuda run . -- sh -c 'echo .env* *'",
            ".env README config.json\n",
        ),
        (
            "worktrees (nektos/act#6074)",
            "git worktree add -q ../other; (cd ../other; touch only; remuda run . -- ls -A)
            git worktree add -q .inner/w; remuda run . -- sh -c 'find . -name .git -o -name README | sort'",
            "README\nonly\n./.inner/w/README\n./README\n",
        ),
        (
            "submodules (nektos/act#428)",
            "git clone -q . ../lib; git -c protocol.file.allow=always submodule add -q $PWD/../lib lib; commit
            echo edited > lib/README; touch lib/new; remuda run . -- sh -c 'cat lib/README; ls -A lib'
            cd lib; remuda run . -- ls -A",
            "edited\nREADME\nnew\nREADME\nnew\n",
        ),
        (
            "a sparse checkout (openclaw/crabbox#1093)",
            "mkdir a b; touch a/f b/f; commit; remuda run . -- true; git sparse-checkout set a
            remuda run . -- sh -c 'find . -type f | sort'",
            "./README\n./a/f\n",
        ),
        (
            "a link to its own folder (skypilot-org/skypilot#814)",
            "ln -s . loop; ln -s missing dangling; remuda run . -- readlink loop dangling",
            ".\nmissing\n",
        ),
        (
            "a pipe (tilt-dev/tilt#3107)",
            "touch pipe; commit; rm pipe; mkfifo pipe; remuda run . -- ls",
            "warning: pipe: skipped because it is not a regular file, symlink or directory\nREADME\n",
        ),
        (
            "a member of a workspace (sgeisler/cargo-remote#14)",
            "mkdir -p crates/a; touch crates/a/f crates/a/x.tmp; echo '*.tmp' > .gitignore
            remuda run crates/a -- sh -c 'pwd; ls; cat ../../README'",
            "{}/work/crates/a\nf\nx\n",
        ),
        ("no git", "rm -rf .git; mkdir empty; touch -- '-a b'; remuda run . -- ls", "-a b\nREADME\nempty\n"),
    ])
}

#[test]
fn second_run_syncs_local_changes() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "deleted and renamed (skypilot-org/skypilot#8096)",
            "echo out/ > .gitignore; touch old gone; commit; remuda run . -- sh -c 'mkdir out; touch out/cache stray'
            rm gone; git mv old renamed; remuda run . -- sh -c 'find . -type f | sort'",
            "./.gitignore\n./README\n./out/cache\n./renamed\n",
        ),
        (
            "a folder becomes a file, and a folder again (skypilot-org/skypilot#5056)",
            "mkdir x; touch x/f; commit; remuda run . -- touch x/by-job
            rm -r x; echo file > x; remuda run . -- cat x; rm x; mkdir x; echo back > x/g; remuda run . -- cat x/g",
            "file\nback\n",
        ),
        (
            "a folder becomes a link to another (syncthing/syncthing#2571)",
            "mkdir A B; touch A/a B/a B/b; commit; remuda run . -- true
            rm -r A; ln -s B A; remuda run . -- sh -c 'readlink A; ls B'",
            "B\na\nb\n",
        ),
        (
            "the same size and time (moby/buildkit#2592)",
            "for text in AAA BBB BBB; do
                echo $text > f; touch -t 202001010000 f; remuda run . -- sh -c 'cat f; cp -p f g; echo JOB > f; touch -r g f'
            done",
            "AAA\nBBB\nBBB\n",
        ),
        (
            "a file that grows meanwhile (mholt/archiver#387)",
            "head -c 20M /dev/zero > log; while :; do echo x >> log; done & remuda run . -- true 2> /dev/null; echo $?
            kill $!; wait; remuda run . -- cat log | cmp - log",
            "0\n",
        ),
        (
            "a job has closed its folders",
            "mkdir d; echo 1 > d/f; remuda run . -- chmod 0 d/f d; echo 2 > d/f; remuda run . -- cat d/f",
            "2\n",
        ),
    ])
}

/// Shell helpers that run `remuda` with a clock that is off by `$skew` seconds, and give edited files matching
/// timestamps.
const SKEWED_CLOCK_HELPERS: &str = r#"
edit() { echo "$2" >> $1; touch -d "$skew seconds" $1; }
run() { LD_PRELOAD=$library FAKETIME=$skew FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 remuda ${how:-run} . "$@"; }
"#;

#[test]
fn make_and_cargo_rebuild_changed_files_despite_clock_skew() -> Result<()> {
    let Some(library) = remuda_tests::wall::library() else {
        anyhow::ensure!(std::env::var_os("CI").is_none(), "libfaketime is missing");
        eprintln!("skipped: libfaketime is missing");
        return Ok(());
    };
    let make = r#"printf 'all: a.o b.o\n%%.o: %%.c\n\t@echo $@; cp $< $@\n' > Makefile; echo '*.o' > .gitignore
        edit a.c; edit b.c; run -- make -s; echo .; run -- make -s; echo .
        edit b.c; run -- make -s; echo .; commit; edit a.c; run -- make -s; echo .
        git checkout -q a.c; touch -d 2001-01-01 a.c; run -- make -s; echo .; touch b.c; run -- make -s"#;
    let cargo = r#"printf '[workspace]\nresolver = "2"\nmembers = ["a", "b"]\n' > Cargo.toml; echo target > .gitignore
        for name in a b; do
            mkdir -p $name/src; edit $name/src/lib.rs
            printf '[package]\nname = "%s"\nversion = "1.0.0"\nedition = "2021"\n' $name > $name/Cargo.toml
        done
        build() { run -e PATH="$tools:/usr/bin:/bin" -- cargo build --offline 2>&1 | awk '!/Finished|Locking/ { print $2 }' | sort; echo .; }
        how=exec; remuda acquire > /dev/null 2>&1
        build; build; edit b/src/lib.rs 'pub fn b() {}'; build; build; remuda return > /dev/null"#;
    let sysroot = std::process::Command::new("rustc").args(["--print", "sysroot"]).output()?.stdout;
    let tools = format!("{}/bin", String::from_utf8(sysroot)?.trim());
    // The Rust toolchain may be in a home directory that other users cannot read. Jobs that can read it get no caches,
    // so the Cargo case holds a single lease.
    for (containment, lines, expected) in [
        ("strongest", make, "a.o\nb.o\n.\n.\nb.o\n.\na.o\n.\na.o\n.\n"),
        ("namespaces", cargo, "a\nb\n.\n.\nb\n.\n.\n"),
    ] {
        let machine = Machine::with_dev_in(&[("REMUDA_AGENT__CONTAINMENT", containment)], &["--workers", "1"])?;
        for skew in ["+3600", "-3600"] {
            let lines =
                format!("skew={skew} library='{}' tools='{tools}'{SKEWED_CLOCK_HELPERS}{lines}", library.display());
            machine.shows(&[(skew, &lines, expected)])?;
        }
    }
    Ok(())
}
