//! Tests that an out-of-memory kill appears in every receipt until one is accepted and in none afterwards, even if the
//! response is lost.
//!
//! The tests write the kill directly into the worker's record. A real kill would require root and the kernel log, which
//! all tests on a machine share.

use std::sync::atomic::Ordering;

use remuda_wire::v1;
use remuda_wire::v1::worker::State;

use crate::fake::{AgentProcess, Rig, eventually};
use crate::worker::state::Assignment;

const WORKER_NAME: &str = "pools/ci/workers/w-1";

/// Starts an agent with these failpoints, and records an out-of-memory kill for its worker.
async fn start_agent_with_oom_kill(rig: &Rig, failpoints: &str) -> AgentProcess {
    let directory = rig.home.path().join("state/oom");
    let agent = AgentProcess::start(rig, failpoints);
    rig.registry.until("a session", |memory| !memory.heartbeats.is_empty()).await;
    // Use a count above that of any real host, so that unrelated kills are not attributed to the worker.
    let host = u64::from(u32::MAX);
    let boot_id = crate::os::process::boot_id().unwrap();
    let record = serde_json::json!({ "boot_id": boot_id, "host": host, "jobs": { "1": 1 }, "run": 0 });
    std::fs::create_dir_all(&directory).unwrap();
    crate::os::record::write_unsynced(&directory.join("ci.w-1.json"), &record).unwrap();
    agent
}

/// Returns the number of out-of-memory kills that the agent reported for the worker, in the first receipt of the
/// cleaning run `run_token` or a later one.
async fn reported_kills(rig: &Rig, run_token: u64) -> Option<u64> {
    rig.registry.until("a report", |memory| memory.accepted.iter().any(|accepted| *accepted >= run_token)).await;
    let memory = rig.registry.memory.lock();
    let report = memory.reports.iter().find(|report| report.run >= run_token).unwrap();
    report.receipt.as_ref().unwrap().measures.as_ref().unwrap().oom_kills_worker
}

/// Makes the fake registry lease the worker and then end that lease. Returns the fencing token of the cleaning run that
/// follows.
fn lease_and_return(rig: &Rig) -> u64 {
    let epoch = rig.registry.lease(WORKER_NAME, b"s");
    rig.registry.change(|memory| {
        let run = memory.assign(WORKER_NAME, "RETURNED");
        memory.assignments.get_mut(WORKER_NAME).unwrap().run.as_mut().unwrap().epoch = epoch;
        run
    })
}

/// Waits for the agent to crash, and starts a new one.
async fn restart_after_crash(rig: &Rig, agent: AgentProcess) -> AgentProcess {
    let agent = parking_lot::Mutex::new(agent);
    eventually("the agent dies", || agent.lock().ended().is_some()).await;
    rig.lag(false);
    let next = AgentProcess::start(rig, "");
    rig.registry.until("another session", |memory| memory.opens.iter().any(|open| open.incarnation > 1)).await;
    next
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_kill_is_not_reported_again_after_a_lost_response() {
    let rig = Rig::new(1).await;
    rig.replicas[0].faults.lose_reports.store(usize::MAX, Ordering::SeqCst);
    let agent = start_agent_with_oom_kill(&rig, "").await;
    assert_eq!(reported_kills(&rig, rig.registry.assign(WORKER_NAME)).await, Some(1));
    assert_eq!(reported_kills(&rig, lease_and_return(&rig)).await, Some(0));
    agent.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_kill_is_not_reported_again_after_an_agent_crash() {
    let rig = Rig::new(1).await;
    rig.replicas[0].faults.lags_with_report.store(true, Ordering::SeqCst);
    let agent = start_agent_with_oom_kill(&rig, "agent.report.after_answer=abort*1").await;
    assert_eq!(reported_kills(&rig, rig.registry.assign(WORKER_NAME)).await, Some(1));
    let agent = restart_after_crash(&rig, agent).await;
    assert_eq!(reported_kills(&rig, lease_and_return(&rig)).await, Some(0));
    agent.stop();
}

#[test]
fn only_a_clean_state_or_a_lease_implies_an_accepted_receipt() {
    let passed = |state: State, run| {
        Assignment::passed(&v1::Assignment { state: state.into(), token: 9, run, ..Default::default() })
    };
    for state in [State::Ready, State::Available, State::Busy] {
        assert_eq!(passed(state, None), Some(9), "{state:?}");
    }
    for state in [State::Maintenance, State::Lost, State::Retired, State::Unspecified] {
        assert_eq!(passed(state, None), None, "{state:?}");
    }
    assert_eq!(passed(State::Cleaning, Some(v1::RunAssignment { run: 9, epoch: 8, ..Default::default() })), Some(8));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_from_an_unsent_receipt_is_reported_in_the_next_one() {
    let rig = Rig::new(1).await;
    let agent = start_agent_with_oom_kill(&rig, "agent.report.before_send=abort*1").await;
    let run = lease_and_return(&rig);
    let agent = restart_after_crash(&rig, agent).await;
    assert_eq!(reported_kills(&rig, run + 1).await, Some(1));
    agent.stop();
}
