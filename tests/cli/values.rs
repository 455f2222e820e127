//! Tests how the CLI parses and displays values. Inputs may be too large, copied from tables, left empty by CI, or read
//! from files and pipes. Output must suit `jq` and other time zones, and must escape terminal control sequences in text
//! from jobs, hooks and other users.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};
use crate::fixture::manual_cluster::page;

/// A duration that is too large for any clock.
const HUGE_DURATION: &str = "9999999999999999999s";
/// A pool whose health probe prints a terminal title, colors, right-to-left overrides and a line that imitates Remuda's
/// own output.
const POOL_WITH_ESCAPING_PROBE: &str = r#"
[[pool]]
name = "default"
[[pool.health.probes]]
name = "loud"
failure_threshold = 1
[pool.health.probes.exec]
command = ["/bin/sh", "-c", '''printf "bad \033]0;title\007\033[31m \342\200\256esrever \342\200\217w \330\234w\nworker  mine\n"; exit 1''']
"#;

#[test]
fn a_value_that_does_not_fit_is_refused_with_its_limit() -> Result<()> {
    let machine = Machine::bare()?;
    for (command, limit) in [
        (format!("worker drain ci/w-1 --deadline {HUGE_DURATION}"), "3650 days"),
        (format!("acquire --pool ci --job j --ttl {HUGE_DURATION}"), "3650 days"),
        (format!("acquire --pool ci --job j --wait {HUGE_DURATION}"), "3650 days"),
        (format!("run --pool ci --wait {HUGE_DURATION} -- true"), "3650 days"),
        (format!("run --pool ci --ttl {HUGE_DURATION} -- true"), "3650 days"),
        (format!("renew --ttl {HUGE_DURATION}"), "3650 days"),
        (format!("returns get ci/w-1 --wait {HUGE_DURATION}"), "3650 days"),
        (format!("pool create ci --set lease.ttl={HUGE_DURATION}"), "3650 days"),
        ("pool create ci --set max_uses=99999999999999999999".to_owned(), "18446744073709551615"),
        ("pool create ci --set priority_max=4294967296".to_owned(), "4294967295"),
        ("acquire --pool ci --job j --priority 4294967296".to_owned(), "4294967295"),
        ("run --pool ci --priority -5 -- true".to_owned(), "from 0 to"),
        ("cluster transfer --to 99999999999999999999".to_owned(), "18446744073709551615"),
        ("events --since 99999999999999999999".to_owned(), "18446744073709551615"),
        ("server --set raft.heartbeat_ms=99999999999999999999".to_owned(), "10000"),
    ] {
        let said = machine.types(&format!("remuda {command}"))?;
        let status = if command.starts_with("run ") { 125 } else { 2 };
        ensure!(said.status.code() == Some(status) && said.err.contains(limit), "remuda {command}: {said:?}");
    }
    Ok(())
}

/// The order matters: the first case needs a worker that has not run a job, and the last one leaves it in Maintenance.
#[test]
fn values_are_parsed_and_displayed_correctly() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    empty_lists_are_included_in_the_output(&machine).context("empty lists, and times")?;
    drain_with_an_invalid_deadline_leaves_the_job_alone(&machine).context("values from everywhere")?;
    until("the worker to be free", || Ok(machine.ok("remuda worker list")?.contains("Available")))?;
    control_characters_in_untrusted_text_are_escaped(&machine).context("text for terminals")
}

fn empty_lists_are_included_in_the_output(machine: &Machine) -> Result<()> {
    for (command, list) in [
        ("worker list --state lost", "workers"),
        ("pool job-keys default", "jobKeys"),
        ("returns list --pool nosuch", "returns"),
        ("events --worker nosuch/w-1", "events"),
    ] {
        let json: serde_json::Value = serde_json::from_str(&machine.ok(&format!("remuda {command} -o json"))?)?;
        ensure!(json[list] == serde_json::json!([]), "remuda {command}: {json}");
        let yaml = machine.ok(&format!("remuda {command} -o yaml"))?;
        ensure!(yaml.contains(&format!("{list}: []")), "remuda {command}: {yaml}");
        let lines = machine.ok(&format!("remuda {command} -o jsonl"))?;
        ensure!(lines.is_empty(), "remuda {command}: {lines}");
    }
    // Empty lists inside an item are printed too.
    let json: serde_json::Value = serde_json::from_str(&machine.ok("remuda worker get w-1 -o json")?)?;
    ensure!(json["worker"]["recovering"] == serde_json::json!([]), "{json}");
    ensure!(json["worker"]["uses"].is_null(), "what is no list is left out: {json}");

    let here = machine.ok("TZ=EST5 remuda worker list")?;
    ensure!(here.contains("-05:00 "), "{here}");
    let utc = machine.ok("TZ=UTC remuda worker list")?;
    ensure!(utc.lines().nth(1).is_some_and(|line| line.contains("Z  ")), "{utc}");
    Ok(())
}

fn drain_with_an_invalid_deadline_leaves_the_job_alone(machine: &Machine) -> Result<()> {
    machine.ok("remuda acquire --pool default --job build --ttl 5m --lease-file lease.json")?;
    let said = machine.types(&format!("remuda worker drain w-1 --deadline {HUGE_DURATION}"))?;
    ensure!(said.status.code() == Some(2), "{said:?}");
    machine.ok("remuda renew --lease-file lease.json")?;

    // A setting that looks like a number is accepted as text.
    machine.ok("remuda pool update default --set description=20261220")?;
    let listed = machine.ok("remuda pool list")?;
    ensure!(listed.contains("20261220"), "{listed}");
    // The input has a byte order mark and CRLF line endings, as if written on Windows.
    machine.ok(r#"printf '\357\273\277[[pool]]\r\nname = "piped"\r\n' | remuda pool apply -f -"#)?;
    machine.ok(r#"REMUDA_ENDPOINTS="$REMUDA_ENDPOINTS"$'\r' remuda pool get piped"#)?;
    machine.ok("remuda return --lease-file - --no-wait < lease.json")?;
    machine.ok("remuda acquire --pool default --job next --wait 30s --lease-file - | remuda return --lease-file -")?;

    // State names are capitalized as in tables, and variables are empty as CI systems leave them.
    let listed = machine.ok("REMUDA_OUTPUT= REMUDA_LEASE= remuda worker list --state Available,Busy,Cleaning,Ready")?;
    ensure!(listed.contains("default/w-1"), "{listed}");
    Ok(())
}

/// Returns `true` for control characters other than newline, and for characters that change the text direction or line
/// layout.
fn is_terminal_control(character: char) -> bool {
    let is_layout_control =
        matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    is_layout_control || (character.is_control() && character != '\n')
}

fn control_characters_in_untrusted_text_are_escaped(machine: &Machine) -> Result<()> {
    std::fs::write(machine.path("pools.toml"), POOL_WITH_ESCAPING_PROBE)?;
    machine.ok("remuda pool apply -f pools.toml")?;
    let said = machine.types("remuda acquire --pool default --job j --lease-file l && remuda return --lease-file l")?;
    ensure!(said.status.code() == Some(10) && said.err.contains("PROBE_FAILED"), "{said:?}");
    let mut shown = vec![said.err];
    for command in ["worker get w-1", "returns get w-1", "worker list", "returns list", "events"] {
        for format in ["table", "json", "jsonl", "yaml"] {
            shown.push(machine.ok(&format!("remuda {command} -o {format}"))?);
        }
    }
    // Also check a cordon reason from another user, and errors that echo unknown names.
    machine.ok("remuda worker cordon w-1 --reason \"$(printf 'later \\342\\200\\256esrever')\"")?;
    shown.push(machine.ok("remuda worker get w-1")?);
    for bad in ["worker get", "pool get", "explain", "worker list --state", "nosuch"] {
        let said = machine.types(&format!("remuda {bad} \"$(printf 'a\\033[31mb\\342\\200\\256')\""))?;
        ensure!(!said.status.success(), "remuda {bad}: {said:?}");
        shown.push(said.err);
    }
    // Also check the replica's admin pages, which people view with `curl`.
    let running: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("dev/dev.json"))?)?;
    let admin = running["children"][0]["endpoints"]["admin"].as_str().context("a replica's page for operators")?;
    let log = page(admin, "/log")?;
    ensure!(log.contains("later \\u202eesrever"), "the reason is not in the log: {log}");
    shown.extend([log, page(admin, "/metrics")?]);
    for text in &shown {
        ensure!(!text.contains(is_terminal_control), "{text:?}");
        ensure!(!text.lines().any(|line| line == "worker  mine"), "a line of another's: {text}");
    }
    ensure!(shown[1].contains("\\u{1b}]0;title"), "it is not shown at all: {}", shown[1]);
    Ok(())
}

#[test]
fn cert_show_reads_from_stdin() -> Result<()> {
    let machine = Machine::bare()?;
    let shown = machine.ok("remuda cert ca > /dev/null 2>&1 && cat certs/ca.pem | remuda cert show -")?;
    ensure!(shown.contains("standard input") && shown.contains("ok"), "{shown}");
    let said = machine.types("echo none | remuda cert show -")?;
    ensure!(said.status.code() == Some(2) && said.err.contains("standard input: "), "{said:?}");
    Ok(())
}

#[test]
fn tilde_in_settings_expands_to_the_home_directory() -> Result<()> {
    let machine = Machine::bare()?;
    // The directory is a file, so startup fails with an error that shows the expanded path.
    std::fs::write(machine.path("taken"), "")?;
    for set in ["--set data_dir=~/taken", "--set 'data_dir=~/taken'"] {
        let said = machine.types(&format!(
            "remuda server --set replica_id=1 --set cluster=1=127.0.0.1:0 --set listen.client=127.0.0.1:0 \
             --set listen.peer=127.0.0.1:0 --set listen.admin=127.0.0.1:0 {set}"
        ))?;
        let home = machine.path("taken").display().to_string();
        ensure!(said.status.code() == Some(1) && said.err.contains(&home), "{said:?}");
    }
    // The agent expands `~` too. Its endpoint is a listener that never responds.
    let nobody = TcpListener::bind("127.0.0.1:0")?;
    let settings = format!(
        "endpoints = [\"{}\"]\nstate_dir = \"~/taken\"\n[[workers]]\npool = \"ci\"\nname = \"w-1\"\n",
        nobody.local_addr()?
    );
    std::fs::write(machine.path("agent.toml"), settings)?;
    let said = machine.types("remuda agent --config - < agent.toml")?;
    let home = machine.path("taken").display().to_string();
    ensure!(said.status.code() == Some(1) && said.err.contains(&home), "{said:?}");
    ensure!(!machine.path("~").exists(), "a folder called ~ was made");
    Ok(())
}

/// Windows editors end lines with CRLF, and some start the file with a byte order mark.
#[test]
fn errors_in_windows_files_have_the_right_line_number() -> Result<()> {
    let machine = Machine::bare()?;
    let marked = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    std::fs::write(
        machine.path("server.toml"),
        marked("data_dir = \"d\"\n# The next line is wrong.\nreplica_id = \"x\"\n"),
    )?;
    let said = machine.types("remuda server --config server.toml")?;
    ensure!(said.status.code() == Some(2) && said.err.contains("server.toml:3: replica_id: "), "{said:?}");
    ensure!(!said.err.contains("TOML"), "{said:?}");
    Ok(())
}

#[test]
fn home_directory_is_found_without_the_home_variable() -> Result<()> {
    let machine = Machine::bare()?;
    // systemd units and timers run without `HOME`. The command must still find its lease directory, and report that it
    // has no such lease.
    let said = machine.types("env -u HOME -u XDG_STATE_HOME remuda renew --worker nosuch/w-1")?;
    ensure!(said.status.code() == Some(3) && said.err.contains("no lease file"), "{said:?}");
    Ok(())
}

#[test]
fn an_ipv6_address_without_brackets_is_rejected_with_a_hint() -> Result<()> {
    let machine = Machine::bare()?;
    // Both the server and the agent lack required settings, so neither starts even if it accepts the address.
    let server = ["cluster=1=::1:17791,17790", "cluster=1=[::1]:1,::1:17791", "advertise.peer=::1:17791"]
        .into_iter()
        .chain(["advertise.client=::1:17791", "listen.client=::1:17791", "console.hosts=::1"])
        .map(|setting| format!("server --set '{setting}'"));
    let agent = ["endpoints=::1:17791", "advertise=https://::1:17791", "listen=::1:17791", "admin=::1:17791"]
        .map(|setting| format!("agent --set '{setting}'"));
    let others = [
        "--endpoints ::1:17791 pool list",
        "--endpoints unix:missing cluster add ::1:17791",
        "runners command --admin ::1:17791 -- true",
        "runners gitea http://::1:17791/web",
    ];
    let mut failed = Vec::new();
    for command in server.chain(agent).chain(others.map(str::to_owned)) {
        let said = machine.types(&format!("remuda {command}"))?;
        if said.status.code() != Some(2) || !said.err.contains("in brackets, as in [::1]") {
            failed.push(format!("{command}: {said:?}"));
        }
    }
    ensure!(failed.is_empty(), "{failed:#?}");
    Ok(())
}
