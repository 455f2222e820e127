//! Tests how the CLI parses and displays values. Inputs may be too large, copied from tables, left empty by CI, or read
//! from files and pipes. Output must suit `jq` and other time zones, and must escape terminal control sequences in text
//! from jobs, hooks and other users.

use anyhow::{Context as _, Result, ensure};

use remuda_testbed::http;
use remuda_tests::support::machine::{Machine, until};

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
    ensure!(json["worker"]["uses"].is_null(), "empty fields other than lists must be omitted: {json}");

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
    let log = http::get(admin, "/log")?.1;
    ensure!(log.contains("later \\u202eesrever"), "the reason is not in the log: {log}");
    shown.extend([log, http::get(admin, "/metrics")?.1]);
    for text in &shown {
        ensure!(!text.contains(is_terminal_control), "{text:?}");
        ensure!(!text.lines().any(|line| line == "worker  mine"), "a value injected a line into the output: {text}");
    }
    ensure!(shown[1].contains("\\u{1b}]0;title"), "the escaped control sequence is missing: {}", shown[1]);
    Ok(())
}
