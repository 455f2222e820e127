//! The host of the health scenarios: a real agent whose measurements, probed service and cleaning hook the harness
//! controls.
//!
//! The agent runs in a mount namespace of its own, where files of the harness cover `/proc/stat` and `/proc/meminfo`.
//! Its state directory is a tmpfs that the harness can shrink. The results therefore do not depend on how busy the real
//! machine is.
//!
//! Each defect affects the whole host, but only the pool of its scenario has a threshold, probe or hook that notices
//! it.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use remuda_wire::v1;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::config::{agent_state, millis, seconds, worker_directory};
use super::fabric::{CLIENTS, address};
use super::sandbox::{run_tool, scratch_directory};
use super::{ClusterConfig, Process};
use crate::history::observations::Leftovers;
use crate::plan::scenarios::{LEASE_MAX, QUARANTINE_STREAK, Scenario};

/// The number of the host's agent. It is higher than that of any agent of the main pool.
pub(super) const AGENT: u64 = 9;
/// The port of the probed service, in the harness's own network namespace.
const SERVICE_PORT: u16 = 7600;
const MIB: u64 = 1 << 20;

/// A measurement's value on a healthy and on a defective host, and the threshold between them.
struct Levels {
    healthy: u64,
    threshold: u64,
    defective: u64,
}

impl Levels {
    fn value(&self, healthy: bool) -> u64 {
        if healthy { self.healthy } else { self.defective }
    }
}

// The defective values still pass the default thresholds, which the other scenarios' pools use.
const RUNNABLE_TASKS: Levels = Levels { healthy: 2, threshold: 4, defective: 9 };
const MEMORY_BYTES: Levels = Levels { healthy: 4_096 * MIB, threshold: 1_024 * MIB, defective: 512 * MIB };
const DISK_BYTES: Levels = Levels { healthy: 4_096 * MIB, threshold: 1_024 * MIB, defective: 900 * MIB };

/// Prepares the agent's mount namespace and starts the agent. `$1` is the directory of [`control_file`], and `$2` holds
/// the disks.
///
/// A copy of a replica's mount would keep its filesystem alive across a power cut, and the cgroups of jobs would
/// outlive the sandbox, so both are unmounted.
const LAUNCH: &str = r#"set -e
mount --bind "$1/stat" /proc/stat
mount --bind "$1/meminfo" /proc/meminfo
for disk in "$2"/disk-*; do if mountpoint -q "$disk"; then umount --lazy "$disk"; fi; done
umount --all --lazy --types cgroup2
shift 2
exec "$@""#;

fn control_directory() -> PathBuf {
    scratch_directory().join("health")
}

fn control_file(name: &str) -> PathBuf {
    control_directory().join(name)
}

/// Creates the healthy host and returns its agent, which is not started yet.
pub(super) fn create(config: &ClusterConfig, namespace: &str) -> Result<Process> {
    let state = agent_state(AGENT);
    fs::create_dir_all(&state)?;
    fs::create_dir_all(control_directory())?;
    run_tool(&format!("mount -t tmpfs -o mode=755 remuda-jepsen {}", state.display()))?;
    for scenario in [Scenario::Cpu, Scenario::Memory, Scenario::Disk] {
        set_healthy(scenario, true)?;
    }

    let name = "agent-health".to_owned();
    let mut settings = config.agent_settings(AGENT);
    for scenario in Scenario::all() {
        for worker in scenario.workers() {
            settings.push_str(&format!("[[workers]]\npool = {:?}\nname = {worker:?}\n", scenario.pool()));
        }
    }
    config.write(&name, &settings)?;

    let mut arguments = ["--mount", "sh", "-c", LAUNCH, "launch"].map(str::to_owned).to_vec();
    arguments.extend(
        [control_directory(), scratch_directory(), config.remuda.clone()].map(|path| path.display().to_string()),
    );
    let settings_file = config.settings_file(&name).display().to_string();
    arguments.extend(["agent", "--config", &settings_file, "--exit-with-parent"].map(str::to_owned));
    Ok(Process::new(name, namespace, Path::new("unshare"), arguments, &config.logs))
}

/// Introduces the scenario's defect, or repairs it. The change is in effect when this function returns.
pub(crate) fn set_healthy(scenario: Scenario, healthy: bool) -> Result<()> {
    match scenario {
        Scenario::Cpu => overwrite("stat", &format!("cpu0 0\nprocs_running {:9}\n", RUNNABLE_TASKS.value(healthy))),
        Scenario::Memory => {
            let kibibytes = MEMORY_BYTES.value(healthy) / 1_024;
            overwrite("meminfo", &format!("MemAvailable: {kibibytes:9} kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n"))
        }
        Scenario::Disk => {
            run_tool(&format!("mount -o remount,size={} {}", DISK_BYTES.value(healthy), agent_state(AGENT).display()))
        }
        Scenario::Probe | Scenario::Timeout | Scenario::Outage | Scenario::Hook => {
            let marker = control_file(&scenario.pool());
            Ok(if healthy { fs::remove_file(marker) } else { fs::write(marker, "") }?)
        }
        Scenario::Leftovers | Scenario::LeaseRules | Scenario::FailingJobs | Scenario::Outlier => {
            bail!("the scenario {scenario:?} has no host defect")
        }
    }
}

/// Replaces a bind-mounted file's contents with text of the same length. The agent never sees the file truncated.
fn overwrite(name: &str, text: &str) -> Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(control_file(name))?;
    Ok(file.write_all(text.as_bytes())?)
}

/// Starts the HTTP service that the pools probe. It runs until the runtime shuts down.
pub(super) async fn start_service() -> Result<()> {
    let listener =
        TcpListener::bind((address(CLIENTS), SERVICE_PORT)).await.context("cannot start the probed service")?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream));
        }
    });
    Ok(())
}

/// Responds to `GET /POOL` according to the health of that pool's scenario.
async fn respond(mut stream: TcpStream) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
    let pool = request.split(' ').nth(1).unwrap_or_default().trim_start_matches('/');
    let defective = control_file(pool).exists();
    if defective && pool == Scenario::Timeout.pool() {
        // Hold the connection open until the agent gives up.
        return lines.next_line().await.map(drop);
    }
    let status = if defective { "503 Service Unavailable" } else { "200 OK" };
    writer.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").as_bytes()).await
}

/// Returns the settings of a scenario's pool.
pub(super) fn pool(scenario: Scenario) -> Result<v1::PoolSpec> {
    let mut lease = v1::LeaseSettings { ttl: seconds(5), stop_grace: millis(200), ..Default::default() };
    let mut cleaning = v1::CleaningSettings { backoff: millis(100), attempts: 2, ..Default::default() };
    let mut health = v1::HealthSettings::default();
    // The scenarios break the same workers all the time, so the limits that would call for an operator are out of
    // reach.
    let maintenance = v1::MaintenanceSettings {
        retry_after: seconds(1),
        retry_after_max: seconds(1),
        retries: Some(100),
        probation: Some(0),
        flaps: Some(0),
        ..Default::default()
    };
    let faults = v1::FaultSettings { worker_jobs: Some(QUARANTINE_STREAK), ..Default::default() };

    match scenario {
        Scenario::Cpu => health.runnable_per_cpu_permille = Some(u32::try_from(RUNNABLE_TASKS.threshold * 1_000)?),
        Scenario::Memory => health.memory_available_bytes = Some(MEMORY_BYTES.threshold),
        Scenario::Disk => health.disk_free_bytes = Some(DISK_BYTES.threshold),
        Scenario::Probe | Scenario::Outage => health.probes.push(service_probe(scenario)),
        Scenario::Timeout => {
            health.probes.push(service_probe(scenario));
            health.check_timeout = seconds(1);
        }
        Scenario::Hook => {
            let marker = control_file(&scenario.pool()).display().to_string();
            let command = ["test", "!", "-e", &marker].map(str::to_owned).to_vec();
            let clean = Some(v1::CleaningHook { command, ..Default::default() });
            cleaning.hooks = Some(v1::CleaningHooks { clean, ..Default::default() });
        }
        Scenario::LeaseRules => {
            lease.max = Some(LEASE_MAX.try_into()?);
            lease.ttl = lease.max;
        }
        Scenario::Leftovers | Scenario::FailingJobs | Scenario::Outlier => {}
    }

    Ok(v1::PoolSpec {
        lease: Some(lease),
        cleaning: Some(cleaning),
        health: Some(health),
        maintenance: Some(maintenance),
        faults: Some(faults),
        ..Default::default()
    })
}

/// Returns a probe that does not give up on a silent service before `health.check_timeout` ends it.
fn service_probe(scenario: Scenario) -> v1::Probe {
    let (timeout, failure_threshold) = if scenario == Scenario::Timeout { (1, 100) } else { (10, 1) };
    let http =
        v1::HttpProbe { host: address(CLIENTS), port: SERVICE_PORT.into(), path: format!("/{}", scenario.pool()) };
    v1::Probe {
        name: "service".into(),
        action: Some(v1::probe::Action::Http(http)),
        timeout: seconds(timeout),
        failure_threshold,
        ..Default::default()
    }
}

/// A job that leaves a file in its working directory, one in `$TMPDIR`, and a daemon that ignores SIGTERM.
pub(crate) struct UntidyJob {
    /// The epoch of the job's lease, which makes the names of its files and its daemon's argument unique.
    pub(crate) epoch: u64,
}

impl UntidyJob {
    /// How long a client waits for the job to start.
    pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(4);
    /// The number of files that the job leaves.
    pub(crate) const FILES: usize = 2;

    /// Returns the job's command. The daemon starts last, so its presence shows that the files exist.
    pub(crate) fn command(&self) -> Vec<String> {
        let script =
            r#"set -e; trap '' TERM; echo >"$1"; echo >"$TMPDIR/$1"; setsid sleep "$2" </dev/null >/dev/null 2>&1 &"#;
        ["sh", "-c", script, "job", &self.file_name(), &self.sleep_argument()].map(str::to_owned).to_vec()
    }

    fn file_name(&self) -> String {
        format!("artifact-{}", self.epoch)
    }

    fn sleep_argument(&self) -> String {
        format!("86400.{}", self.epoch)
    }

    /// Inspects the host, without asking the agent, for what the job has left on `worker`.
    pub(crate) fn leftovers(&self, worker: &str) -> Result<Leftovers> {
        let mut leftovers = Leftovers::default();
        let command_line = format!("sleep\0{}\0", self.sleep_argument());
        for entry in fs::read_dir("/proc")?.flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            if fs::read(entry.path().join("cmdline")).is_ok_and(|found| found == command_line.as_bytes()) {
                leftovers.processes.push(pid);
            }
        }
        let mut directories = vec![worker_directory(AGENT, worker)];
        while let Some(directory) = directories.pop() {
            // The agent may remove a directory at any moment.
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    directories.push(entry.path());
                } else if entry.file_name() == *self.file_name() {
                    leftovers.files.push(entry.path());
                }
            }
        }
        Ok(leftovers)
    }
}
