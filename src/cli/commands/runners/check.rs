//! The `remuda runners check` command, which tests the CI server's token, leases one worker, inspects it as a runner
//! would, and reports what is missing.
//!
//! It never registers a runner, because that runner could take a real job.

use remuda_client::execution::Output;
use remuda_client::{Acquire, Client, JobReport, Lease};
use remuda_runners::{EngineSettings, Provider, RunnerProgram};
use remuda_wire::convert::root::root_source;
use remuda_wire::v1::PoolSpec;

use super::frontend::upload_software;
use crate::commands::leases;
use crate::commands::remote::exit_status::shell_status;
use crate::error::Failure;
use crate::output::{self, formatting, waiting};

const CHECK_SCRIPT: &str = include_str!("check.sh");
/// The maximum number of bytes of the check script's output to read.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

pub(super) const LOOPBACK_ADVICE: &str = "jobs with their own network cannot reach the host's loopback interface: use \
    a server address that other machines can reach, or set the pool's root.network=host";

/// The result of one test that `remuda runners check` performs, such as whether a required program is installed.
struct CheckResult {
    name: String,
    passed: bool,
    detail: String,
}

impl CheckResult {
    fn new(name: &str, found: Result<String, String>) -> Self {
        Self { name: name.to_owned(), passed: found.is_ok(), detail: found.unwrap_or_else(|why| why).trim().to_owned() }
    }

    /// Returns `true` if no job can run when this check fails. Other failures only affect some jobs.
    fn is_required(&self, program: &RunnerProgram) -> bool {
        ["server", "runner", "network"].contains(&&*self.name) || (self.name == "docker" && program.needs_docker)
    }

    /// Returns advice for fixing a failed check.
    fn remedy(&self, spec: &PoolSpec, pool: &str, program: &RunnerProgram) -> String {
        if let Some(limitation) = program.limitation.as_ref().filter(|limitation| limitation.name == self.name) {
            return limitation.remedy.to_owned();
        }

        let has_root = spec.root.as_ref().is_some_and(|root| !root_source(root).is_empty());
        let install = if has_root {
            "install it on the hosts, or with the pool's root.prepare"
        } else {
            "install it on the hosts"
        };

        match &*self.name {
            "server" | "runner" => String::new(),
            "fresh root" => format!("remuda pool update {pool} --set root.from=host"),
            "caches" => format!("remuda pool update {pool} --set cache_bytes=20GiB"),
            "network" if has_root && program.has_loopback_server() => LOOPBACK_ADVICE.to_owned(),
            "network" if program.has_loopback_server() => {
                "jobs reach only the loopback ports in their agent's host_ports: add the server's port".to_owned()
            }
            "network" => {
                "workers must be able to reach the server and trust its CA; pass any proxy settings with --env"
                    .to_owned()
            }
            "docker" | "sudo" if !has_root => {
                "needs a separate root file system for each job: set the pool's root.from".to_owned()
            }
            "docker" => {
                "for `container:`, `services:` and `docker build`: start dockerd in the pool's root.start".to_owned()
            }
            "node-tls" => "actions need the server's CA: add it to the system trust store on the workers, or pass \
                --env NODE_EXTRA_CA_CERTS=FILE"
                .to_owned(),
            "node" => format!("actions such as checkout need it: {install}"),
            _ => install.to_owned(),
        }
    }
}

pub(super) async fn check_runner_setup(
    client: &Client,
    provider: &Provider,
    settings: &EngineSettings,
    spec: &PoolSpec,
) -> Result<(), Failure> {
    let program = provider.program();
    let pool = formatting::short_name(&settings.pool);

    let mut findings = Vec::new();
    if !program.server.is_empty() {
        findings.push(CheckResult::new("server", provider.connect().await.map_err(|error| error.to_string())));
    }
    let root = spec.root.as_ref().map(|root| format!("from {}", root_source(root))).filter(|from| from != "from ");
    findings.push(CheckResult::new("fresh root", root.ok_or_else(|| "jobs cannot install anything".to_owned())));
    let size = formatting::format_size(spec.cache_bytes);
    let caches = (spec.cache_bytes > 0).then(|| format!("{size} for each worker, used only by jobs with a job key"));
    findings.push(CheckResult::new("caches", caches.ok_or_else(|| "each job starts without caches".to_owned())));

    let wait = waiting::wait_timeout(None, leases::DEFAULT_WAIT_TIMEOUT);
    let acquire = Acquire { job: "runners-check".parse()?, wait, ..settings.acquire.clone() };
    let lease =
        waiting::acquire_with_status(client, &acquire, 1, async |asked| client.acquire_reachable(asked, |_| ()).await)
            .await?;
    // Return the worker even if the inspection fails.
    let on_worker = inspect_worker(client, &lease, settings, &program).await;
    client.begin_return(lease.key(), JobReport::NotStarted).await?;
    findings.extend(on_worker?);
    findings.extend(program.limitation.iter().map(|limit| CheckResult::new(limit.name, Err(limit.detail.clone()))));

    let mut lines = vec![format!("As a job on {}:", formatting::short_name(lease.worker().as_str()))];
    for finding in &findings {
        let word = match (finding.passed, finding.is_required(&program)) {
            (true, _) => "ok",
            (false, true) => "FAILED",
            (false, false) => "missing",
        };
        lines.push(format!("{word:<8} {:<11} {}", finding.name, finding.detail));
        let remedy = Some(finding.remedy(spec, &pool, &program)).filter(|remedy| !finding.passed && !remedy.is_empty());
        lines.extend(remedy.map(|remedy| format!("{:20} -> {remedy}", "")));
    }
    lines.iter().try_for_each(|line| output::print_line(&remuda_daemon::escape::line(line.trim_end())))?;

    match findings.iter().any(|finding| finding.is_required(&program) && !finding.passed) {
        true => Err(Failure::Unhealthy("runners cannot work until the failed checks are fixed".to_owned())),
        false => Ok(()),
    }
}

async fn inspect_worker(
    client: &Client,
    lease: &Lease,
    settings: &EngineSettings,
    program: &RunnerProgram,
) -> Result<Vec<CheckResult>, Failure> {
    crate::commands::root::prepare_root(client, lease, &settings.root).await?;
    if let Some(files) = settings.software.files()? {
        upload_software(client, lease, files).await?;
    }

    let (host, port) = program.server_address();
    let env = [
        ("RUNNER_SERVER", program.server.clone()),
        ("RUNNER_HOST", host),
        ("RUNNER_PORT", port.to_string()),
        ("RUNNER_NEEDS", program.needs.join(" ")),
    ];
    let mut env = settings.env.clone().into_iter().chain(env.map(|(name, value)| (name.to_owned(), value))).collect();
    let command = settings.software.script_command(CHECK_SCRIPT, &mut env);

    let execution = client.execution(lease.key())?.merging_output();
    execution.start(command, env, false).await?;
    let mut attachment = execution.attach();
    let mut script_output = Vec::new();
    let mut failure = None;
    while let Some(output) = attachment.next().await {
        match output? {
            Output::Stdout(data) | Output::Stderr(data) if script_output.len() < MAX_OUTPUT_BYTES => {
                script_output.extend(data)
            }
            Output::Exit(exit) if shell_status(&exit) != 0 => failure = Some(exit.failure),
            _ => {}
        }
    }

    let script_output = String::from_utf8_lossy(&script_output);
    if let Some(failure) = failure {
        return Ok(vec![CheckResult::new("runner", Err(format!("{script_output}{failure}")))]);
    }

    let finding = |line: &str| match line.splitn(3, '\t').collect::<Vec<_>>()[..] {
        ["runner", "ok", detail] => Some(CheckResult::new("runner", check_version(detail, program.min_version))),
        [name, "ok", detail] => Some(CheckResult::new(name, Ok(detail.to_owned()))),
        [name, _, detail] => Some(CheckResult::new(name, Err(detail.to_owned()))),
        _ => None,
    };
    Ok(script_output.lines().filter_map(finding).collect())
}

/// Returns the runner program's `--version` output unchanged, or an error if it names a version older than `minimum`.
fn check_version(output: &str, minimum: [u32; 3]) -> Result<String, String> {
    let parse = |word: &str| {
        let numbers: Option<Vec<u32>> = word.split('.').take(3).map(|number| number.parse().ok()).collect();
        <[u32; 3]>::try_from(numbers?).ok()
    };
    let version = output.split(|c: char| !c.is_ascii_digit() && c != '.').find_map(parse);
    let [major, minor, patch] = minimum;
    match version {
        Some(version) if version < minimum => {
            Err(format!("{} is too old: upgrade to {major}.{minor}.{patch} or later", output.trim()))
        }
        _ => Ok(output.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_version_that_is_known_to_be_too_old_fails() {
        for (output, minimum, passes) in [
            ("buildkite-agent version 3.99.0+9876.abc", [3, 103, 0], false),
            ("buildkite-agent version 3.103.0, build 10001", [3, 103, 0], true),
            ("act_runner version v0.2.11", [0, 2, 12], false),
            ("gitea-runner version v1.0.0", [0, 2, 12], true),
            ("act_runner version dev", [0, 2, 12], true),
        ] {
            assert_eq!(check_version(output, minimum).is_ok(), passes, "{output}");
        }
    }
}
