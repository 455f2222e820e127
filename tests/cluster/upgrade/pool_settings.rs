//! Tests that pool settings survive the clients of earlier releases, and an upgrade from their replicas.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::clients::{start, with_each};
use super::releases;
use crate::fixture::cli::Terminal;
use remuda_tests::support::program;

const EVERY_SETTING: &str = include_str!("every_setting.toml");
const NO_SETTING: &str = "[[pool]]\nname = \"both\"\n";

async fn apply(terminal: &Terminal, directory: &Path, text: &str) -> Result<String> {
    let file = directory.join("pools.toml");
    std::fs::write(&file, text)?;
    terminal.ok(&["pool", "apply", "-f", &file.display().to_string()]).await
}

async fn settings(terminal: &Terminal, pool: &str) -> Result<Value> {
    Ok(terminal.json(&["pool", "get", pool]).await?["pool"]["spec"].clone())
}

#[test]
fn apply_of_an_earlier_release_keeps_the_settings_that_it_does_not_know() {
    let programs = releases::before("0.4.0").into_iter().filter_map(|release| release.program());
    with_each(programs, async |old_program| {
        let set = start(program::path(), None).await?;
        let new = Terminal::with(program::path(), set.ports.client(1), set.directory())?;
        let old = Terminal::with(old_program, set.ports.client(1), set.directory())?;
        let defaults = settings(&new, "both").await?;

        let without_root = EVERY_SETTING.split("[pool.root]").next().unwrap();
        for file in [without_root, EVERY_SETTING] {
            apply(&new, set.directory(), file).await?;
            let mut expected = settings(&new, "both").await?;

            // The earliest releases cannot print a pool file, or cannot read back the root that they have printed.
            let exported = old.run(&["pool", "get", "both", "--toml"]).await?;
            let edited = exported.out.replace(NO_SETTING, &format!("{NO_SETTING}max_uses = 7\n"));
            if exported.status == 0 {
                match apply(&old, set.directory(), &edited).await {
                    Ok(_) => expected["maxUses"] = "7".into(),
                    Err(error) => ensure!(file == EVERY_SETTING && !edited.contains("image"), error),
                }
            }
            let after = settings(&new, "both").await?;
            ensure!(after == expected, "applying\n{edited}\nchanged {expected} to {after}");

            apply(&old, set.directory(), NO_SETTING).await?;
            let after = settings(&new, "both").await?;
            ensure!(after["lease"] == defaults["lease"], "a known setting was not reset: {after}");
            let newer = ["/hosts", "/root", "/cacheBytes", "/shareBy", "/makeWay", "/limits"];
            for path in newer.into_iter().chain(["/faults/advisoryDeclarations", "/breaker/suspendProbes"]) {
                ensure!(after.pointer(path) == expected.pointer(path), "{path} was erased: {after}");
            }
        }

        apply(&new, set.directory(), NO_SETTING).await?;
        ensure!(settings(&new, "both").await? == defaults, "the current release must reset every setting");
        Ok(())
    });
}

/// Unlike earlier releases, this one tells the cluster which settings it knows.
#[test]
fn apply_of_release_0_4_0_keeps_what_it_exported_and_resets_what_a_file_omits() {
    with_each(releases::program_of("0.4.0").into_iter(), async |old_program| {
        let set = start(program::path(), None).await?;
        let new = Terminal::with(program::path(), set.ports.client(1), set.directory())?;
        let old = Terminal::with(old_program, set.ports.client(1), set.directory())?;
        let defaults = settings(&new, "both").await?;

        apply(&new, set.directory(), EVERY_SETTING).await?;
        let mut with_edit = settings(&new, "both").await?;
        with_edit["maxUses"] = "7".into();
        let exported = old.ok(&["pool", "get", "both", "--toml"]).await?;
        let edited = exported.replace(NO_SETTING, &format!("{NO_SETTING}max_uses = 7\n"));

        for (file, expected) in [(edited.as_str(), with_edit), (NO_SETTING, defaults)] {
            apply(&old, set.directory(), file).await?;
            let after = settings(&new, "both").await?;
            ensure!(after == expected, "applying\n{file}\ngave {after} instead of {expected}");
        }
        Ok(())
    });
}

#[test]
fn a_client_of_release_0_5_0_keeps_the_settings_of_level_8() {
    with_each(releases::program_of("0.5.0").into_iter(), async |old_program| {
        let set = start(program::path(), None).await?;
        let new = Terminal::with(program::path(), set.ports.client(1), set.directory())?;
        let old = Terminal::with(old_program, set.ports.client(1), set.directory())?;
        let flags = async || {
            let spec = settings(&new, "both").await?;
            Ok::<_, anyhow::Error>([
                spec["lease"]["uniqueJobIds"] == true,
                spec["cleaning"]["waitForProcesses"] == true,
            ])
        };

        let file = format!("{NO_SETTING}lease.unique_job_ids = true\ncleaning.wait_for_processes = true\n");
        apply(&new, set.directory(), &file).await?;
        apply(&old, set.directory(), NO_SETTING).await?;
        old.ok(&["pool", "update", "both", "--set", "lease={ttl='1m'}", "--set", "cleaning={attempts=2}"]).await?;
        ensure!(flags().await? == [true; 2], "the old client has erased a setting");

        apply(&new, set.directory(), NO_SETTING).await?;
        ensure!(flags().await? == [false; 2], "the new client could not reset the settings");
        Ok(())
    });
}

#[test]
fn pools_of_an_earlier_release_get_derived_timeouts() {
    const SLOW_POOL: &str = r#"[[pool]]
        name = "both"
        lease.stop_grace = "30s"
        cleaning.hooks.clean.command = ["prune"]
        health.probes = [{ name = "db", timeout = "30s", tcp = { port = 1 } }]"#;

    let programs = releases::all().into_iter().filter_map(|release| release.program());
    with_each(programs, async |old_program| {
        let mut set = start(old_program, None).await?;
        let terminal = Terminal::with(program::path(), set.ports.client(1), set.directory())?;
        apply(&terminal, set.directory(), SLOW_POOL).await?;

        set.replicas[0].kill()?;
        set.replicas[0].program = program::path().to_owned();
        set.replicas[0].start("")?;
        terminal.ok(&["cluster", "finish-upgrade"]).await?;

        apply(&terminal, set.directory(), &SLOW_POOL.replace("both", "new")).await?;
        let upgraded = settings(&terminal, "both").await?;
        let created = settings(&terminal, "new").await?;
        ensure!(upgraded["health"]["checkTimeout"] == "92s", "the probe has too little time: {upgraded}");
        for table in ["lease", "cleaning", "health"] {
            ensure!(upgraded[table] == created[table], "{upgraded} differs from {created}");
        }
        Ok(())
    });
}

#[test]
fn only_a_client_that_names_its_release_resets_keep_results_with_its_table() {
    with_each(releases::program_of("0.3.0").into_iter(), async |old_program| {
        let set = start(program::path(), None).await?;
        let new = Terminal::with(program::path(), set.ports.client(1), set.directory())?;
        let old = Terminal::with(old_program, set.ports.client(1), set.directory())?;
        new.ok(&["pool", "update", "both", "--set", "hosts.keep_results=4m"]).await?;

        for (terminal, expected) in [(&old, "240s".into()), (&new, Value::Null)] {
            terminal.ok(&["pool", "update", "both", "--set", "hosts={max=5}"]).await?;
            let hosts = settings(&new, "both").await?["hosts"].clone();
            ensure!(hosts["max"] == 5 && hosts["keepResults"] == expected, "{hosts}");
        }
        Ok(())
    });
}
