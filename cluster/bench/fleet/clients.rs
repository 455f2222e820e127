//! Measures how the agents and clients of a release spread their connections over the replicas.

use std::collections::HashSet;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use procfs::process::FDTarget;
use remuda_testbed::settings;

use super::Figures;
use crate::process::{Process, start_daemon, until};
use crate::replicas::Replicas;

/// The number of agents during the rolling restart.
const AGENTS: u32 = 300;
/// How long after the rolling restart the agents are counted. They return to their first replica within two minutes.
const TIME_AFTER_RESTART: Duration = Duration::from_secs(125);
/// The number of jobs whose connections are counted.
const JOBS: u32 = 12;
/// How long the jobs run before their connections are counted, which covers two renewals.
const JOB_AGE: Duration = Duration::from_secs(30);
/// The timeout for agents to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Restarts each replica in turn under simulated agents, and measures the share of them on the busiest one.
pub(super) fn busiest_share_after_restart(replicas: &mut Replicas) -> Result<Figures> {
    let agents = AGENTS.to_string();
    // Earlier releases open this many connections for each replica, which makes one for each agent.
    let connections = (AGENTS / 3).to_string();
    let mut command = replicas.client_command();
    command.args(["bench", "get", "--clients", "1", "--rate", "1", "--duration", "1h", "--keep"]);
    command.args(["--workers", &agents, "--agents", &agents, "--connections", &connections]);
    let fleet = Process::start("the agents", &mut command, &replicas.directory().join("agents.log"))?;
    count_agents(replicas)?;
    for replica in 0..3 {
        replicas.restart(replica)?;
        count_agents(replicas)?;
    }
    sleep(TIME_AFTER_RESTART);
    let busiest = count_agents(replicas)?.into_iter().fold(0.0, f64::max);
    fleet.kill();
    let figure = format!("Share of {AGENTS} agents on one replica, {TIME_AFTER_RESTART:?} after a rolling restart");
    Ok(vec![(figure, format!("{:.0}%", busiest * 100.0 / f64::from(AGENTS)))])
}

/// Waits until all agents are connected, and returns their number on each replica.
fn count_agents(replicas: &Replicas) -> Result<[f64; 3]> {
    until("all agents to connect", CONNECT_TIMEOUT, || {
        // A replica has no such series until its first agent connects.
        let counts = [0, 1, 2]
            .map(|replica| replicas.figure(replica, r#"remuda_watchers{stream="assignments"}"#).unwrap_or(0.0));
        ensure!(counts.iter().sum::<f64>() == f64::from(AGENTS), "{counts:?}");
        Ok(counts)
    })
}

/// Runs jobs with `remuda run` on a real agent, and measures how many connections to replicas each keeps.
pub(super) fn connections_per_job(replicas: &mut Replicas) -> Result<Figures> {
    replicas.run_cli(&["pool", "create", "jobs"])?;
    let config = format!("cgroup = \"off\"\ncontainment = \"off\"\n{}", settings::workers("jobs", 1..=JOBS));
    start_daemon(replicas.set.add_agent(&config)?, &[])?;

    let directory = replicas.directory();
    let start_job = |number| {
        let mut command = replicas.client_command();
        command.current_dir(directory).args(["run", "--pool", "jobs", "--wait", "1m", "--", "sleep", "60"]);
        Process::start("a job", &mut command, &directory.join(format!("job-{number}.log")))
    };
    let mut jobs = (0..JOBS).map(start_job).collect::<Result<Vec<_>>>()?;
    sleep(JOB_AGE);
    let sockets = procfs::net::tcp()?.into_iter();
    let to_replicas: HashSet<u64> = sockets
        .filter(|socket| replicas.set.endpoints.contains(&socket.remote_address.to_string()))
        .map(|socket| socket.inode)
        .collect();
    let mut connections = 0;
    for job in &mut jobs {
        job.ensure_running()?;
        for file in procfs::process::Process::new(job.id().try_into()?)?.fd()?.flatten() {
            connections += u32::from(matches!(file.target, FDTarget::Socket(inode) if to_replicas.contains(&inode)));
        }
    }
    let figure = format!("Connections to replicas per `remuda run`, {JOB_AGE:?} after its start");
    Ok(vec![(figure, format!("{:.1}", f64::from(connections) / f64::from(JOBS)))])
}
