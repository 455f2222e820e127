//! Tests sending a project with `remuda run .`: ignored files, worktrees, submodules, symlinks, and files that change
//! or become directories. A reference in parentheses names the bug report against another tool that a case is based on.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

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

#[test]
fn only_the_first_sync_of_a_lease_deletes_what_jobs_created() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "a build directory that is not ignored, and directories that the caller deletes",
            "mkdir -p a/deep b; touch a/deep/f b/f; commit; remuda acquire -- sh -c '
                remuda exec . -- sh -c \"mkdir build; touch build/cache b/made; echo job > README\"; remuda cp README :copied
                rm -r a b; remuda exec . -- sh -c \"find * | sort; cat README\"'",
            "README\nb\nb/made\nbuild\nbuild/cache\ncopied\nx\n",
        ),
        (
            "the next lease names what it deletes",
            "remuda run . -- mkdir -p build/deep; typed 'remuda run . -- ls'",
            "default/w-1: {}; deleted build/ (not ignored)\nREADME\n",
        ),
        (
            "without git, everything is sent and .gitignore still protects build products",
            "rm -rf .git; echo '*.o' > .gitignore; touch local.o
            remuda run . -- sh -c 'touch built.o stray; mkdir venv; echo \"*\" > venv/.gitignore'; remuda run . -- ls",
            "README\nbuilt.o\nlocal.o\nvenv\n",
        ),
    ])
}

#[test]
fn make_regenerates_a_committed_file_whose_source_was_edited() -> Result<()> {
    let setup = r#"printf 'p.c: p.y\n\t@cp p.y p.c\np.y: p.in\n\t@cp p.in p.y\n' > Makefile; echo old | tee p.in p.y > p.c
        edit() { echo $2 > $1; touch -d "$3 seconds ago" $1; }; touch -d '99 seconds ago' p.*
        build() { remuda run . -- sh -c 'make -s; cat p.c'; }
        "#;
    let cases = [
        ("on a cold worker, and after the job has regenerated it", "commit; edit p.y new 5; build; build; build", "new\nnew\nnew\n"),
        ("the generated file was edited last", "commit; edit p.y new 9; edit p.c by-hand 5; build", "by-hand\n"),
        ("a chain of edits", "commit; edit p.c a 9; edit p.y b 7; edit p.in new 5; build", "new\n"),
        ("a staged edit", "commit; edit p.y new 5; git add p.y; build", "new\n"),
        ("no git", "rm -rf .git; edit p.y new 5; build", "new\n"),
        ("a fresh clone has no order", "edit p.y new 5; commit; build", "old\n"),
        (
            "in a submodule",
            "commit; git clone -q . ../lib; git -c protocol.file.allow=always submodule add -q $PWD/../lib lib; commit
            cd lib; touch -d '99 seconds ago' p.*; edit p.y new 5; cd ..; remuda run . -- sh -c 'make -sC lib; cat lib/p.c'",
            "new\n",
        ),
    ];
    let scripts = cases.map(|case| format!("{setup}{}", case.1));
    let cases: Vec<_> = cases.iter().zip(&scripts).map(|(case, script)| (case.0, &**script, case.2)).collect();
    Machine::with_dev(&["--workers", "1"])?.shows(&cases)
}

#[test]
fn notes_explain_how_a_job_differs_from_a_local_command() -> Result<()> {
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        (
            "links that leave the project",
            "touch ../shared; mkdir d; ln -s ../../shared d/out; ln -s ../README d/in; remuda run . -- true
            rm d/out; ln -s $PWD/README absolute; remuda run . -- true",
            "warning: d/out: links to ../../shared, which is absolute or outside the project{}\n\
             warning: absolute: links to /{}\n",
        ),
        (
            "a formatter's changes, unless they are fetched",
            r#"touch a b; typed 'remuda run . --fetch b -- sh -c "echo 1 | tee b > README; rm a; touch new"' | tail -n +2"#,
            "default/w-1: README, a changed only on the worker; --fetch copies files back\ndefault/w-1: b fetched\n",
        ),
        (
            "a job fails with the files of an earlier one",
            r#"echo config.h > .gitignore
            typed 'remuda run . -- sh -c "touch config.h; false"; remuda run . -- true; remuda run . -- false
                remuda run . --no-cache -- false' | grep -v 'without .git'"#,
            "default/w-1: the job reused config.h from an earlier job; --no-cache starts afresh\n",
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
