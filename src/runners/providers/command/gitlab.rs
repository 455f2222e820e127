//! Support for `gitlab-runner run-single` as the command of `remuda runners command`.
//!
//! That program exits with 0 whatever its job's result, sleeps for minutes if its token is rejected, and ignores
//! `image:` with the shell executor. Treated like any other command, it would make all of these look like success.

use std::collections::HashMap;
use std::path::Path;

use reqwest::{Method, StatusCode, Url};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::http::{CiServerError, HttpClient};
use crate::software::JOB_ENVIRONMENT_SCRIPT;
use crate::source::{JobResult, Limitation, RunnerProgram, RunnerReport};

/// The machine ID that this process sends to GitLab when it verifies a runner token. It appears in GitLab's list of the
/// machines that use the runner.
const SYSTEM_ID: &str = "r_remuda_check";

/// The script that makes GitLab's runner store its `cache:` archives in a directory that workers keep between jobs.
const CACHE_SCRIPT: &str = r#"export RUNNER_CACHE_DIR="${RUNNER_CACHE_DIR-$HOME/.cache/gitlab}""#;
/// The script that makes the shell executor fail a job that asks for an image. The runner sets `CI_JOB_IMAGE` for it.
const IMAGE_GUARD_SCRIPT: &str = r#"guard='if [ -n "${CI_JOB_IMAGE-}" ]; then echo "This runner uses the shell executor, which cannot run the image $CI_JOB_IMAGE. Use the Remuda driver for the custom executor."; exit 1; fi'
export RUNNER_PRE_BUILD_SCRIPT="${RUNNER_PRE_BUILD_SCRIPT-$guard}""#;

/// The settings of a `gitlab-runner run-single` command, as far as its arguments and `--env` reveal them.
pub(super) struct GitlabRunner {
    server: Option<(HttpClient, Url)>,
    token: Option<String>,
    uses_shell_executor: bool,
}

impl GitlabRunner {
    /// Extracts the settings of a `gitlab-runner run-single` command from its arguments and environment. Returns `None`
    /// if `argv` is any other command.
    pub(super) fn recognize(argv: &[String], env: &HashMap<String, String>) -> Option<Self> {
        let program = Path::new(argv.first()?).file_name()?.to_str()?;
        if !program.starts_with("gitlab-runner") || !argv.iter().any(|argument| argument == "run-single") {
            return None;
        }
        // A configuration file on the worker replaces the flags and variables.
        let has_config_file = flag_value(argv, &["--config", "-c"]).is_some();
        let setting = |flags: &[&str], variable: &str| {
            flag_value(argv, flags).or_else(|| env.get(variable).map(String::as_str)).filter(|_| !has_config_file)
        };
        // Plain HTTP is allowed, because the runner sends the same token to the same URL.
        let server = setting(&["--url", "-u"], "CI_SERVER_URL").and_then(|url| HttpClient::for_url(url, true).ok());
        Some(Self {
            server,
            token: setting(&["--token", "-t"], "CI_SERVER_TOKEN").map(str::to_owned),
            uses_shell_executor: setting(&["--executor"], "RUNNER_EXECUTOR") == Some("shell"),
        })
    }

    /// Returns `program` with the details of GitLab's runner filled in: its server's URL, its need for `git`, and the
    /// limitations of the shell executor if it uses that.
    pub(super) fn describe(&self, program: RunnerProgram) -> RunnerProgram {
        let shell_limitation = Limitation {
            name: "images",
            detail: "the shell executor fails jobs with `image:` and does not start `services:`".to_owned(),
            remedy: "use the driver for GitLab's custom executor, which is described in docs/guides/ci.md#gitlab",
        };
        RunnerProgram {
            server: self.server.as_ref().map(|(_, url)| url.to_string()).unwrap_or_default(),
            needs: &["git"],
            limitation: self.uses_shell_executor.then_some(shell_limitation),
            ..program
        }
    }

    /// Wraps the runner's command in a shell that sets defaults, some of which depend on the job's home directory.
    pub(super) fn wrap_command(&self, argv: &[String]) -> Vec<String> {
        let guard = if self.uses_shell_executor { IMAGE_GUARD_SCRIPT } else { "" };
        let script = format!("{JOB_ENVIRONMENT_SCRIPT}{CACHE_SCRIPT}\n{guard}\nexec \"$@\"");
        ["sh".to_owned(), "-c".to_owned(), script, "runner".to_owned()].into_iter().chain(argv.to_vec()).collect()
    }

    /// Fails if GitLab rejects the runner's token. Any other problem is only logged, because the workers may be able to
    /// reach a server that this machine cannot.
    pub(super) async fn verify_token(&self) -> Result<(), CiServerError> {
        let (Some((http, url)), Some(token)) = (&self.server, &self.token) else { return Ok(()) };
        let url = format!("{}/api/v4/runners/verify", url.as_str().trim_end_matches('/'));
        let request = http.request(Method::POST, &url).json(&json!({ "token": token, "system_id": SYSTEM_ID }));
        match http.send::<IgnoredAny>(request, "", token).await {
            Ok(_) => Ok(()),
            Err(error) if error.has_status(StatusCode::FORBIDDEN) && error.is_refusal => {
                Err(error.with_advice("CI_SERVER_TOKEN or --token must be the authentication token of a GitLab runner"))
            }
            Err(error) => {
                tracing::warn!("cannot verify the runner's token: {}", remuda_daemon::escape::line(&error.message));
                Ok(())
            }
        }
    }
}

/// Interprets a line of the runner's log. The output of jobs goes to GitLab and does not appear there.
pub(super) fn parse_log_line(line: &str) -> Option<RunnerReport> {
    let reports = [
        ("Checking for jobs... forbidden", RunnerReport::Rejected),
        ("Job failed: canceled", RunnerReport::JobEnded(JobResult::Cancelled)),
        ("Job failed", RunnerReport::JobEnded(JobResult::Failed)),
        ("Job succeeded", RunnerReport::JobEnded(JobResult::Succeeded)),
    ];
    reports.into_iter().find(|(text, _)| line.contains(text)).map(|(_, report)| report)
}

/// Returns the last value that `argv` gives to one of `flags`, as either `FLAG VALUE` or `FLAG=VALUE`.
fn flag_value<'a>(argv: &'a [String], flags: &[&str]) -> Option<&'a str> {
    argv.iter().enumerate().rev().find_map(|(index, argument)| match argument.split_once('=') {
        Some((flag, value)) if flags.contains(&flag) => Some(value),
        _ if flags.contains(&argument.as_str()) => argv.get(index + 1).map(String::as_str),
        _ => None,
    })
}
