//! Decides what `remuda run` reports to the cluster and to its caller. These functions do no I/O.

use remuda_wire::v1::JobOutcome;

use crate::commands::remote::exit_status::{JobExit, job_exit_code, shell_status};
use crate::commands::remote::forward::JobEnd;
use crate::error::Failure;

/// The event that determines the exit status of `remuda run`.
pub(super) enum Conclusion {
    /// The job exited, and its worker was returned.
    Exited(JobExit),
    /// The job exited by itself, but its worker could not be returned. The lease has ended or will expire.
    ExitedUnreturned(JobExit, Failure),
    /// This signal interrupted the job or the wait for its worker's return.
    Signalled(i32),
    /// The worker could not be returned, and either the caller depends on its cleaning or the job may be unfinished.
    ReturnFailed(Failure),
    /// Remuda could not run the job to its end. The return may have failed too.
    RunFailed { failure: Failure, return_failure: Option<Failure> },
}

/// Returns the outcome and the exit code that the cluster should record. `end` is `None` if Remuda itself failed.
pub(super) fn job_result(end: Option<&JobEnd>) -> (JobOutcome, Option<u8>) {
    let status = end.and_then(JobEnd::status);
    let has_timed_out = status.is_some_and(|status| status.exceeded_timeout.is_some());

    // A job whose reader has left, as `| head` does, usually dies of SIGPIPE. That is not the job's failure.
    let output_closed = matches!(end, Some(JobEnd::Exited(exit)) if exit.output_closed);
    let succeeded = (output_closed && !has_timed_out) || status.is_some_and(|status| shell_status(status) == 0);

    let outcome = if succeeded { JobOutcome::Success } else { JobOutcome::Failure };
    (outcome, status.and_then(job_exit_code))
}

/// Chooses the first failure, or else the first signal, or else the job's exit. `returned` holds the signal that
/// interrupted the wait for the return, if any.
///
/// A failed return does not replace the result of a job that has ended by itself, unless the caller `waits_clean`.
pub(super) fn conclude(
    end: Result<JobEnd, Failure>,
    returned: Result<Option<i32>, Failure>,
    waits_clean: bool,
) -> Conclusion {
    match (end, returned) {
        (Ok(JobEnd::Exited(exit)), Err(failure @ Failure::Return(_)))
            if !waits_clean && exit.status.stopped == Some(false) =>
        {
            Conclusion::ExitedUnreturned(exit, failure)
        }
        (Err(failure), returned) => Conclusion::RunFailed { failure, return_failure: returned.err() },
        (Ok(_), Err(failure)) => Conclusion::ReturnFailed(failure),
        (Ok(JobEnd::Signalled(signal, _)), Ok(_)) | (Ok(JobEnd::Exited(_)), Ok(Some(signal))) => {
            Conclusion::Signalled(signal)
        }
        (Ok(JobEnd::Exited(exit)), Ok(None)) => Conclusion::Exited(exit),
    }
}

#[cfg(test)]
mod tests {
    use remuda_client::{Error, WorkerReturnError};
    use remuda_wire::agent::v1::ExitStatus;

    use super::*;

    fn status(code: i32) -> ExitStatus {
        ExitStatus { code, ..Default::default() }
    }

    fn exited(status: ExitStatus, output_closed: bool) -> JobEnd {
        JobEnd::Exited(JobExit { status, output_closed, missing: 0 })
    }

    #[test]
    fn the_cluster_records_the_jobs_own_result() {
        let timed_out = ExitStatus { exceeded_timeout: Some(Default::default()), ..status(124) };
        let not_started = ExitStatus { failure: "NOT_FOUND: x".into(), ..status(0) };

        for (case, end, outcome, code) in [
            ("success", Some(exited(status(0), false)), JobOutcome::Success, Some(0)),
            ("failure", Some(exited(status(3), false)), JobOutcome::Failure, Some(3)),
            ("closed output", Some(exited(status(141), true)), JobOutcome::Success, Some(141)),
            ("closed output and timeout", Some(exited(timed_out, true)), JobOutcome::Failure, Some(124)),
            ("not started", Some(exited(not_started, false)), JobOutcome::Failure, None),
            ("signal before the exit", Some(JobEnd::Signalled(2, None)), JobOutcome::Failure, None),
            ("signal after the exit", Some(JobEnd::Signalled(2, Some(status(0)))), JobOutcome::Success, Some(0)),
            ("lost job", None, JobOutcome::Failure, None),
        ] {
            assert_eq!(job_result(end.as_ref()), (outcome, code), "{case}");
        }
    }

    #[test]
    fn failures_take_precedence_over_signals_and_signals_over_the_exit() {
        let exit = || Ok(exited(status(3), false));
        let signal = || Ok(JobEnd::Signalled(2, None));
        let failure = || Failure::other("failed");

        for (end, returned, expected) in [
            (exit(), Ok(None), "exit 3"),
            (exit(), Ok(Some(15)), "signal 15"),
            (exit(), Err(failure()), "return failed"),
            (signal(), Ok(None), "signal 2"),
            (signal(), Ok(Some(15)), "signal 2"),
            (signal(), Err(failure()), "return failed"),
            (Err(failure()), Ok(None), "run failed"),
            (Err(failure()), Ok(Some(15)), "run failed"),
            (Err(failure()), Err(failure()), "both failed"),
        ] {
            let actual = match conclude(end, returned, false) {
                Conclusion::Exited(exit) | Conclusion::ExitedUnreturned(exit, _) => {
                    format!("exit {}", exit.status.code)
                }
                Conclusion::Signalled(signal) => format!("signal {signal}"),
                Conclusion::ReturnFailed(_) => "return failed".to_owned(),
                Conclusion::RunFailed { return_failure: None, .. } => "run failed".to_owned(),
                Conclusion::RunFailed { return_failure: Some(_), .. } => "both failed".to_owned(),
            };
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn a_failed_return_keeps_only_the_status_of_a_job_that_ended_by_itself() {
        for (stopped, waits_clean, keeps_status) in
            [(Some(false), false, true), (Some(false), true, false), (Some(true), false, false), (None, false, false)]
        {
            let end = exited(ExitStatus { stopped, ..status(0) }, false);
            let failure = WorkerReturnError::Refused(Error::agent_unreachable("silent".to_owned()));
            let conclusion = conclude(Ok(end), Err(failure.into()), waits_clean);
            assert_eq!(matches!(conclusion, Conclusion::ExitedUnreturned(..)), keeps_status, "{stopped:?}");
        }
    }
}
