//! Tests that repeated jobs find their downloads and build output, and that caches do not fill the disk.
//!
//! Cache isolation between jobs is tested in `tests/cluster/leases/caches.rs`.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

#[test]
fn the_next_job_of_a_project_finds_its_caches() -> Result<()> {
    Machine::with_dev(&["--workers", "3"])?.shows(&[
        (
            "two projects in turn, each on a worker of its own",
            "cp -r . ../blog; remuda run . --wait-clean --pool default/w-1 -- true; remuda run ../blog --wait-clean --pool default/w-2 -- true
            for turn in 1 2 3 4 5 6; do for project in . ../blog; do
                remuda run $project --wait-clean -- sh -c 'mkdir -p ~/.cache/tool; echo >> ~/.cache/tool/runs; wc -l < ~/.cache/tool/runs'
            done; done | paste -sd ' '",
            "1 1 2 2 3 3 4 4 5 5 6 6\n",
        ),
        (
            "caches stay, and credentials go",
            "remuda run . --wait-clean -- sh -c 'cd; mkdir -p .cargo/registry .m2/repository .npm .ssh
                touch .cargo/registry/a .cargo/credentials.toml .m2/repository/b .m2/settings.xml .npm/c .npmrc .ssh/id .netrc'
            remuda run . --wait-clean -- sh -c 'cd; touch .cargo/mine .m2/mine && find . -type f ! -path \"./.cache/remuda/*\" | sort'",
            "./.cargo/mine\n./.cargo/registry/a\n./.m2/mine\n./.m2/repository/b\n./.npm/c\n",
        ),
        (
            "another clone of the repository, as each job of a CI system makes one",
            "echo built > .gitignore; cp -r . ../clone
            git remote add origin git@git.example:web/shop.git; remuda run . --wait-clean -- touch built
            cd ../clone; git remote add origin https://job:secret@git.example/web/shop; remuda run . --wait-clean -- ls",
            "README\nbuilt\n",
        ),
        (
            "a job with a key and no project has its caches, and an empty folder",
            "run() { remuda run --wait-clean --job-label job-key=nightly -- sh -c \"$1\"; }
            run 'mkdir ~/.npm; touch ~/.npm/kept here'; run 'ls . ~/.npm'",
            ".:\n\n{}/.npm:\nkept\n",
        ),
        (
            "--no-cache replaces them",
            "echo '*.o' > .gitignore; remuda run . --wait-clean -- touch a.o; remuda run . --wait-clean --no-cache -- sh -c 'ls; touch b.o'; remuda run . --wait-clean -- ls",
            "README\nREADME\nb.o\n",
        ),
        (
            "the next line of a script finds the worker clean, unless that takes over a second",
            "remuda pool update default --set 'cleaning.hooks.post_clean.command=[\"sleep\", \"0.4\"]' > /dev/null
            began=${EPOCHREALTIME/./}; remuda run . -- true; took=$((${EPOCHREALTIME/./} - began))
            [ $took -ge 1000000 ] || remuda worker list | grep Cleaning; echo done",
            "done\n",
        ),
    ])
}

#[test]
fn caches_come_back_at_the_same_paths() -> Result<()> {
    // Like CMake or a virtual environment, the job records its resolved paths and uses them the next time.
    let recorded_paths = r#"echo build > .gitignore
        record='mkdir -p build ~/.cache; pwd -P > build/work; (cd ~/.cache; pwd -P) > build/cache; echo kept > ~/.cache/file'
        remuda run . --wait-clean -- sh -c "$record"
        for turn in 1 2; do remuda run . --wait-clean -- sh -c 'cat "$(cat build/work)/README" "$(cat build/cache)/file"'; done"#;
    // A container that one job leaves behind must not find another cache at its path.
    let paths_on_host = r#"cp -r . ../blog; remuda acquire --wait 20s --job-label job-key=shop > /dev/null 2>&1
        path=$(remuda exec . -- pwd -P); cat $path/README; remuda return > /dev/null
        [ "$(remuda run ../blog --wait-clean -- sh -c "test -e $path || pwd -P")" ] && echo different; ls $path 2> /dev/null"#;
    let package_managers = r#"print='echo $UV_LINK_MODE ${pnpm_config_store_dir#$HOME} ${npm_config_store_dir#$HOME}'
        echo "$print" > print; remuda run . -- sh print; touch pnpm-lock.yaml; remuda run . -- sh print"#;
    // Jobs see host paths if the agent is not root, or if it gives them extra groups.
    let is_root = rustix::process::geteuid().is_root();
    let all_groups: &[&'static str] = if is_root { &["", "64000"] } else { &[""] };
    for groups in all_groups {
        let machine = Machine::with_dev_in(&[("REMUDA_AGENT__GROUPS", groups)], &["--workers", "1"])?;
        if !machine.has_namespaces()? {
            return Ok(());
        }
        let pnpm_stores = "copy /.cache/pnpm/store\ncopy /.cache/pnpm/store /.cache/pnpm/store\n";
        machine.shows(&[
            ("paths that a build has recorded", recorded_paths, "x\nkept\nx\nkept\n"),
            ("uv and pnpm", package_managers, pnpm_stores),
        ])?;
        if !is_root || !groups.is_empty() {
            machine.shows(&[(
                "the path is valid on the host only during the lease",
                paths_on_host,
                "x\ndifferent\n",
            )])?;
        }
    }
    Ok(())
}

#[test]
fn caches_stay_within_their_size_limit() -> Result<()> {
    let helpers = "fill() { remuda run --wait-clean --job-label job-key=$1 -- sh -c \"mkdir -p ~/.cache/$2; head -c $3 /dev/urandom > ~/.cache/$2/f\"; }
        has() { remuda run --wait-clean --job-label job-key=$1 -- sh -c 'echo $(ls ~/.cache 2> /dev/null)'; }
        below() { when \"[ \\$(find ~/dev -name f -path '*/kept/*' | wc -l) -le $1 ]\"; }";
    let lines = format!(
        "{helpers}
        remuda pool update default --set cache_bytes=5MiB > /dev/null
        fill old a 2M; fill new b 2M; has old; fill newest c 2M; below 2; has new; has old; has newest
        fill newest huge 6M; below 2; has newest; has old
        remuda pool update default --set cache_bytes=0 > /dev/null; has newest; below 0; has old"
    );
    // The pool requires three quarters of the free space. The worker stays in service, but has less than twice the
    // required space.
    let low_disk_script = format!(
        "{helpers}
        remuda pool update default --set cache_bytes=5MiB > /dev/null; fill old a 1M; has old
        remuda pool update default --set health.disk_free_bytes=$(($(df -B1 --output=avail ~ | tail -n 1) * 3 / 4)) > /dev/null
        has old; has old; remuda worker list | grep -c Maintenance"
    );
    Machine::with_dev(&["--workers", "1"])?.shows(&[
        ("what was unused longest goes", &lines, "a\n\na\nc\nc\na\n\n\n"),
        ("a disk that is short", &low_disk_script, "a\na\n\n0\n"),
    ])
}
