//! Tests returning a worker by its name and its job's id.

use remuda_client::wire::v1::{self, JobOutcome, r#return::Result as Verdict};
use remuda_client::{Client, ReturnOptions, ReturnedWorker, WorkerReturnError};
use tonic::Code;

use crate::WORKER;
use crate::fake::{Replica, error, header};

async fn return_job(replica: &Replica, options: ReturnOptions) -> Result<ReturnedWorker, WorkerReturnError> {
    let client = Client::new([replica.url()]).unwrap().held_by("scheduler");
    client.return_worker_by_job(&WORKER.parse().unwrap(), &"j".parse().unwrap(), options).await
}

fn returned(epoch: u64) -> v1::ReturnWorkerToPoolResponse {
    v1::ReturnWorkerToPoolResponse { header: header(4), return_name: "r".into(), epoch, ..Default::default() }
}

#[tokio::test]
async fn no_attempt_has_an_epoch_that_the_caller_does_not_know() {
    let replica = Replica::start().await;
    replica.scripts.return_by_job.set(|_, index| match index {
        0 => Err(error(Code::Unavailable, "NO_LEADER", "unknown")),
        _ => Ok(returned(7)),
    });

    let options = ReturnOptions::default().outcome(JobOutcome::Failure).exit_code(3).work_stopped(true).no_wait();
    let result = return_job(&replica, options).await.unwrap();

    assert_eq!((result.epoch, result.finished), (7, None));
    let expected = v1::ReturnWorkerToPoolRequest {
        worker: WORKER.into(),
        job_id: "j".into(),
        outcome: JobOutcome::Failure.into(),
        exit_code: Some(3),
        epoch: 0,
        work_stopped: true,
        wait: None,
        actor: "scheduler".into(),
    };
    assert_eq!(replica.scripts.return_by_job.seen(), [expected.clone(), expected]);
}

#[tokio::test]
async fn the_holder_sends_its_epoch_and_confirms_the_end_of_its_work() {
    let replica = Replica::start().await;
    replica.scripts.return_by_job.set(|request, _| Ok(returned(request.epoch)));
    let client = Client::new([replica.url()]).unwrap();
    let key = crate::key(WORKER);
    let _lease = client.hold(key.clone());

    for options in [ReturnOptions::default().epoch(6), ReturnOptions::default()] {
        client.return_worker_by_job(&key.worker, &key.job, options.no_wait()).await.unwrap();
    }
    let sent: Vec<_> = replica.scripts.return_by_job.seen().iter().map(|it| (it.epoch, it.work_stopped)).collect();
    assert_eq!(sent, [(6, false), (7, true)]);
}

#[tokio::test]
async fn default_waits_for_the_verdict_and_confirms_nothing() {
    let replica = Replica::start().await;
    replica.scripts.return_by_job.set(|request, _| Ok(returned(request.epoch)));
    replica.scripts.get_return.set(|_, index| {
        let verdict = [Verdict::Unspecified, Verdict::Accepted, Verdict::Maintenance][index];
        let ret = v1::Return { result: verdict.into(), ..Default::default() };
        Ok(v1::GetReturnResponse { header: header(5), ret: Some(ret) })
    });

    let clean = return_job(&replica, ReturnOptions::default().epoch(5)).await.unwrap();
    assert_eq!((clean.epoch, clean.finished.unwrap().result()), (5, Verdict::Accepted));
    assert!(!replica.scripts.return_by_job.seen()[0].work_stopped);

    let dirty = return_job(&replica, ReturnOptions::default().epoch(6)).await;
    assert!(matches!(dirty, Err(WorkerReturnError::Maintenance { .. })), "{dirty:?}");
}

#[tokio::test]
async fn errors_say_whether_the_return_may_have_happened() {
    let replica = Replica::start().await;
    replica.scripts.return_by_job.set(|_, index| match index {
        0 => Err(error(Code::FailedPrecondition, "LEASE_ENDED", "absent")),
        1 => Err(error(Code::NotFound, "JOB_NOT_FOUND", "absent")),
        2 => Err(error(Code::Unavailable, "NO_LEADER", "unknown")),
        _ => Err(error(Code::Unauthenticated, "TOKEN_EXPIRED", "absent")),
    });
    let next_error = async || return_job(&replica, ReturnOptions::default().epoch(5)).await.unwrap_err();

    assert!(matches!(next_error().await, WorkerReturnError::Stale(_)));
    assert!(matches!(next_error().await, WorkerReturnError::Refused(_)));
    assert!(matches!(next_error().await, WorkerReturnError::Unfinished { committed: false, .. }));
}
