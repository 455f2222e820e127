//! Tests container images against Debian's `docker-registry`, with Podman as the reference for their contents.
//!
//! Each test has its own network namespace without a way out, so none can contact a public registry. `helpers.sh`
//! describes the registries and the shell functions.

mod access;
mod contents;
mod faults;

use anyhow::{Context as _, Result, ensure};

use crate::fixture::root_host::RootHost;

/// Runs a script with the helpers defined, and compares its output. Skips it if this machine lacks a tool.
fn shows(lines: &str, expected: &str) -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let support_check = "type docker-registry podman skopeo umoci bsdtar python3 openssl curl jq";
    if !host.machine.types(support_check)?.status.success() {
        ensure!(std::env::var_os("CI").is_none(), "may not be skipped here: {support_check}");
        eprintln!("skipped: the image tests need the tools that `.ci/deps integration` installs");
        return Ok(());
    }
    let package = std::env::var("CARGO_MANIFEST_DIR").context("the tests' directory is unknown")?;
    let helpers = include_str!("images/helpers.sh");
    host.shows_apart(&format!("FIXTURES={package}/cli/images\n{helpers}\n{lines}"), expected)
}

#[test]
fn every_command_that_leases_a_worker_takes_an_image() -> Result<()> {
    let lines = r#"cluster 2; mkdir ~/shop; cd ~/shop; git init -q; echo x > README; push ci:1 base 'file version one'; image=$OPEN/ci:1
        remuda run --job first --image $image . -- cat /version README 2>&1 | sed "s/$(cat ~/digest)/DIGEST/"
        remuda jobs first | grep -o "image .*" | sed "s/  */ /; s/$(cat ~/digest)/DIGEST/"
        echo cached; remuda run --wait 20s --image $OPEN/ci@$(cat ~/digest) -- cat /version
        remuda run --wait 20s --image $image -- git 2>&1 | grep -o '^hint: the image lacks that program'
        echo detached; remuda run -d --job night --wait 20s --image $image -- cat /version; remuda logs -f night
        echo acquired; remuda acquire --wait 20s --image $image -- remuda exec -- cat /version
        all_free; remuda acquire --count 2 --image $image > /dev/null 2>&1
        for worker in w-1 w-2; do remuda exec $worker -- cat /version; remuda return $worker > /dev/null; done
        echo shell; when '[ -e ended ]' | (script -qec "remuda shell --wait 20s --image $image -- cat /version" /dev/null; touch ended) | grep -ao 'one\b'
        echo runner; all_free; remuda runners command --count 1 --image $image -- sh -c 'cat /version; sleep 999' 2> /dev/null &
        runners=$!; when 'remuda logs $(remuda jobs -o json | jq -r ".jobs[] | select(.state == \"STATE_RUNNING\") | .jobId") | grep one'
        kill $runners; wait $runners; echo done"#;
    let expected = "remuda: pulling localhost:5000/ci:1 ({})\nremuda: pulled localhost:5000/ci:1@DIGEST\none\nx\n\
        image localhost:5000/ci:1@DIGEST\ncached\none\nhint: the image lacks that program\ndetached\nnight\none\nacquired\none\none\none\nshell\none\nrunner\ndone\n";
    shows(lines, expected)
}

#[test]
fn pool_builds_its_template_on_an_image() -> Result<()> {
    let lines = r#"cluster 1 "registry_auth_file = \"$HOME/.docker/config.json\""; basic_registry; login $BASIC
        push --env FROM_IMAGE=yes ci:1 base 'file version one'
        set_root root.image=$BASIC/ci:1 'root.prepare=["sh", "-c", "echo prepared $FROM_IMAGE > /p"]' 'root.start=["touch", "/started"]'
        job 'cat /version /p; ls /started; echo $FROM_IMAGE'; fact root | sed "s/$(cat ~/digest)/DIGEST/"
        echo "a job's image has neither prepare nor start, nor the host's login"
        in_image $OPEN/ci:1 'ls /p /started 2> /dev/null; cat /version'; refused $BASIC/ci:1
        echo "a moved tag"; push ci:1 base 'file version two'; kill_agent TERM; agent; when "job 'cat /version' | grep two"
        echo "a missing image"; all_free; set_root root.image=$OPEN/ci:2; fact root | grep -o 'failed: .*'; job 'cat /version'
        echo "back to a directory"; set_root root.from=$HOME/system root.prepare=[]; job 'ls /version 2> /dev/null; id -un'"#;
    let expected = "one\nprepared yes\n/started\nyes\nlocalhost:5002/ci:1@DIGEST as of {}\n\
        a job's image has neither prepare nor start, nor the host's login\none\n125 IMAGE_ACCESS_DENIED\na moved tag\n\
        a missing image\nfailed: root.image: cannot pull localhost:5000/ci:2: the registry has no such image (HTTP 404 MANIFEST_UNKNOWN)\ntwo\n\
        back to a directory\nroot\n";
    shows(lines, expected)
}

/// The agent checks a pool's tag every five minutes and when it starts, so each step restarts it. No job runs before a
/// change has been reported.
#[test]
fn restarted_agent_checks_the_pools_tag_and_reports_failures() -> Result<()> {
    let lines = r#"cluster; push ci:1 base 'file version one'; set_root root.image=$FAULTY/ci:1
        restart_until() { kill_agent TERM; agent; when "remuda pool get default --toml | grep '^# root on.*$1'"; free; }
        report() { fact root | grep -o '; [^;]*: .*'; job 'cat /version'; }
        fault 503; restart_until 'possibly outdated'; report
        push ci:1 base 'file version two'; fault no-blobs; restart_until 'new root failed'; report
        push ci:1 base 'random r 200000; file version two'; fault stall; restart_until 'being built'
        fault; when "remuda pool get default --toml | grep 'up to date'"; fact root | grep -c $(cat ~/digest); report"#;
    let expected = "; its tag could not be checked: the registry is failing (HTTP 503)\none\n\
        ; a new one has failed: root.image: cannot pull localhost:5003/ci:1: the registry is failing (HTTP 503)\none\n1\ntwo\n";
    shows(lines, expected)
}

#[test]
fn jobs_return_to_their_images_worker_and_caches() -> Result<()> {
    let lines = r#"cluster 3; push py:1 base 'file v 1'; push py:2 base 'file v 2'
        remuda acquire --wait 20s --image $OPEN/py:1 > /dev/null 2>&1; first=$(remuda exec -- hostname)
        second=$(in_image $OPEN/py:2 hostname --wait-clean); remuda return > /dev/null
        for round in 1 2; do
            [ $(in_image $OPEN/py:2 hostname --wait-clean) = $second ] && [ $(in_image $OPEN/py:1 hostname --wait-clean) = $first ] && echo warm
        done
        cached() { in_image $OPEN/py:$1 'mkdir -p ~/.cache; cat /v >> ~/.cache/seen; xargs < ~/.cache/seen' --pool default/w-1 --job-label job-key=k; }
        cached 1; cached 2; push py:1 base 'file v moved'; cached 1"#;
    shows(lines, "warm\nwarm\n1\n2\n1 moved\n")
}

#[test]
fn network_none_leaves_only_the_loopback() -> Result<()> {
    let lines = r#"cluster; push ci:1 base; set_root root.network=host
        probe='wget -qO /dev/null 127.0.0.1:5000/v2/ 2> /dev/null && printf reached || printf unreachable; httpd -h /etc -p 127.0.0.1:1234 -f & echo " $(ip -o link | cut -d : -f 2 | xargs)"
            until wget -qO- localhost:1234/hostname 2> /dev/null; do sleep 0.05; done'
        job "$probe"; job "$probe" --network none; in_image $OPEN/ci:1 "$probe" --network none
        echo "the pool's setting applies while its new template fails"
        set_root root.network=none 'root.prepare=["false"]'; fact root | grep -c 'has failed'; job "$probe"; in_image $OPEN/ci:1 "$probe"
        echo "so does its allowlist"; set_root 'root.allowed_images=["a.io"]'; refused $OPEN/ci:1
        set_root root.prepare=[]; fact root | grep -o 'no network'
        echo "a plain pool"; set_root root.from=; remuda run --network none -- echo ran 2>&1 | grep -v hint; refused $OPEN/ci:1"#;
    let isolated = "unreachable lo\nw-1\n";
    let expected = format!(
        "reached lo\nw-1\n{isolated}{isolated}the pool's setting applies while its new template fails\n1\n{isolated}{isolated}\
        so does its allowlist\n125 IMAGE_NOT_ALLOWED\nno network\na plain pool\n\
        error: pool default has no fresh roots, so its jobs cannot choose an image or a network\nreason: ROOT_UNAVAILABLE\n\
        125 ROOT_UNAVAILABLE\n"
    );
    shows(lines, &expected)
}

#[test]
fn released_agent_never_runs_a_job_in_the_wrong_root() -> Result<()> {
    let root = std::path::PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("..");
    let found = std::process::Command::new(root.join(".ci/releases")).args(["find", "382ab7a2"]).output()?;
    if !found.status.success() {
        ensure!(std::env::var_os("CI").is_none(), "{}", String::from_utf8_lossy(&found.stderr));
        eprintln!("skipped: release 382ab7a2 is not on this machine");
        return Ok(());
    }
    let lines = r#"cluster; push ci:1 base 'file version one'; set_root cleaning.attempts=1
        echo "a downgrade before the first command"; remuda acquire --wait 20s --image $OPEN/ci:1 > /dev/null 2>&1
        kill_agent; AGENT_PROGRAM=$RELEASE agent; when 'remuda exec -- echo ran >> ran 2> said; grep "File exists" said'; cat ran
        remuda return > /dev/null 2>&1; when '[ "$(fact state)" = Maintenance ]'
        echo "a pool without the new settings"; set_root 'root.allowed_images=[]'; free; job 'echo ran'
        refused $OPEN/ci:1; remuda run --wait 20s --network none -- echo ran 2>&1 | grep ^reason
        for setting in root.network=none root.image=$OPEN/ci:1; do
            remuda pool update default --set root.network=own --set $setting > /dev/null
            when '[ "$(fact state)" = Maintenance ]'; remuda run --wait 0s -- echo ran 2>&1 | grep ^reason
        done
        echo "the upgrade"; kill_agent TERM; agent; when 'remuda worker resume w-1'
        when 'fact root | grep sha256:'; job 'cat /version'"#;
    let expected = "a downgrade before the first command\na pool without the new settings\nran\n125 AGENT_TOO_OLD\n\
        reason: AGENT_TOO_OLD\nreason: NO_AVAILABLE_WORKER\nreason: NO_AVAILABLE_WORKER\nthe upgrade\none\n";
    shows(&format!("RELEASE={}/remuda\n{lines}", String::from_utf8(found.stdout)?.trim()), expected)
}
