//! Runs the legs of a benchmark. A leg measures one operation with one number of clients.
//!
//! ```text
//!   cycle, watch   each call is a whole cycle
//!   acquire        rounds: [acquire every worker] return them, wait until all are back    only the part in
//!   return         rounds: acquire every worker, [return them], wait until all are back   brackets is measured
//!   renew          [renew] one lease per client
//!   get, list      [read]
//!   idle           [wait for a second]
//! ```

use std::sync::Arc;
use std::time::Duration;

use remuda_measure::{Arrival, Call, Load, LoadResult, Tally};

use super::cpu::CpuMeter;
use super::pool;
use super::report::MeasurementReport;
use super::watching::EventWatchers;
use super::workload::{LeaseQueue, SharedWorkload, record_outcome};
use crate::args::Benchmark;
use crate::error::Failure;

/// The time limit for the unmeasured phase of a benchmark: giving all workers back in the `acquire` benchmark, or
/// leasing them all in the `return` benchmark. It is far longer than either takes.
const UNTIMED_PHASE_TIMEOUT: Duration = Duration::from_secs(600);

/// Measures one operation with one number of clients. Returns the results and a description of each consistency
/// guarantee that was violated.
pub(super) async fn run_measurement(
    workload: &SharedWorkload,
    operation: Benchmark,
    load: Load,
    watchers: usize,
) -> Result<(MeasurementReport, Vec<String>), Failure> {
    let tally = Arc::new(Tally::default());
    let mut broken = Vec::new();
    let mut cpu = CpuMeter::new();

    let result = match operation {
        Benchmark::Cycle => cpu.measure(workload, measure_lease_cycles(workload, &tally, load)).await,
        Benchmark::Watch => {
            let watching = EventWatchers::open(workload, watchers, &tally).await?;
            let result = cpu.measure(workload, watching.run_load(workload, &tally, load)).await;
            broken = watching.close(workload).await;
            result
        }
        Benchmark::Acquire => measure_acquires_or_returns(workload, &tally, load, true, &mut cpu).await?,
        Benchmark::Return => measure_acquires_or_returns(workload, &tally, load, false, &mut cpu).await?,
        Benchmark::Renew => measure_renewals(workload, &tally, load, &mut cpu).await?,
        Benchmark::Get => {
            let reads = measure_reads(&tally, load, workload, "get", |workload, call| async move {
                workload.get_worker(call).await
            });
            cpu.measure(workload, reads).await
        }
        Benchmark::List => {
            let reads = measure_reads(&tally, load, workload, "list", |workload, call| async move {
                workload.list_workers(call.caller).await
            });
            cpu.measure(workload, reads).await
        }
        Benchmark::Idle => {
            let load = Load { callers: 1, arrival: Arrival::Closed, ..load };
            let seconds = measure_reads(&tally, load, workload, "idle", |_, _| async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok(())
            });
            cpu.measure(workload, seconds).await
        }
    };

    let processor = cpu.cpu_time_per_call(result.made);
    Ok((
        MeasurementReport { processor, ..MeasurementReport::from_tally(operation.name(), load, result, &tally) },
        broken,
    ))
}

/// Runs `load`, and gives each call its own references to the workload and the tally.
async fn run_load<F: Future<Output = ()> + Send + 'static>(
    workload: &SharedWorkload,
    tally: &Arc<Tally>,
    load: Load,
    make_call: impl Fn(SharedWorkload, Arc<Tally>, Call) -> F + Clone + Send + 'static,
) -> LoadResult {
    let (workload, tally) = (Arc::clone(workload), Arc::clone(tally));
    load.run(move |call| make_call(Arc::clone(&workload), Arc::clone(&tally), call)).await
}

async fn measure_lease_cycles(workload: &SharedWorkload, tally: &Arc<Tally>, load: Load) -> LoadResult {
    let cycle = async |workload: SharedWorkload, tally: Arc<Tally>, call| {
        workload.run_lease_cycle(&tally, call, workload.next_job_name().1).await;
    };
    run_load(workload, tally, load, cycle).await
}

async fn measure_reads<R, F>(
    tally: &Arc<Tally>,
    load: Load,
    workload: &SharedWorkload,
    name: &'static str,
    read: R,
) -> LoadResult
where
    R: Fn(SharedWorkload, Call) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    run_load(workload, tally, load, move |workload, tally, call| {
        let read = read(workload, call);
        async move {
            // The tally has already counted any failure by its reason.
            let _ = record_outcome(&tally, name, call.due, read.await);
        }
    })
    .await
}

/// Repeatedly acquires all workers and returns them. Measures the acquires if `measure_acquires` is set, and otherwise
/// the returns.
async fn measure_acquires_or_returns(
    workload: &SharedWorkload,
    tally: &Arc<Tally>,
    load: Load,
    measure_acquires: bool,
    cpu: &mut CpuMeter,
) -> Result<LoadResult, Failure> {
    let unmeasured = Arc::new(Tally::default());
    let (acquiring, returning) = if measure_acquires { (tally, &unmeasured) } else { (&unmeasured, tally) };
    let all = workload.workers.len() as u64;
    let mut sum = LoadResult { took: Duration::ZERO, made: 0, not_begun: 0 };

    loop {
        let time = load.time.saturating_sub(sum.took);
        let left = load.count.map_or(all, |count| count.saturating_sub(sum.made).min(all));
        if time.is_zero() || left == 0 || sum.not_begun > 0 {
            return Ok(sum);
        }

        let whole = Load { arrival: Arrival::Closed, time: UNTIMED_PHASE_TIMEOUT, count: Some(left), ..load };
        let measured = Load { time, count: Some(left), ..load };
        let leases = Arc::new(LeaseQueue::default());
        let first = acquire_workers(workload, acquiring, if measure_acquires { measured } else { whole }, &leases);
        let first = if measure_acquires { cpu.measure(workload, first).await } else { first.await };

        let held = Some(leases.len());
        let then = if measure_acquires { Load { count: held, ..whole } } else { Load { count: held, ..measured } };
        let second = return_workers(workload, returning, then, &leases);
        let second = if measure_acquires { second.await } else { cpu.measure(workload, second).await };
        // Return any leases that were still held when the measured time ran out.
        return_workers(workload, &unmeasured, Load { count: Some(leases.len()), ..whole }, &leases).await;

        let part = if measure_acquires { first } else { second };
        sum.took += part.took;
        sum.made += part.made;
        sum.not_begun += part.not_begun;

        workload.return_unresolved_leases().await?;
        pool::wait_until_available(workload, workload.workers.len()).await?;
    }
}

async fn acquire_workers(
    workload: &SharedWorkload,
    tally: &Arc<Tally>,
    load: Load,
    leases: &Arc<LeaseQueue>,
) -> LoadResult {
    let leases = Arc::clone(leases);
    run_load(workload, tally, load, move |workload, tally, call| {
        let leases = Arc::clone(&leases);
        async move {
            let (_, job) = workload.next_job_name();
            if let Ok(lease) = record_outcome(&tally, "acquire", call.due, workload.acquire(call.caller, job).await) {
                leases.push(lease);
            }
        }
    })
    .await
}

async fn return_workers(
    workload: &SharedWorkload,
    tally: &Arc<Tally>,
    load: Load,
    leases: &Arc<LeaseQueue>,
) -> LoadResult {
    let leases = Arc::clone(leases);
    run_load(workload, tally, load, move |workload, tally, call| {
        let leases = Arc::clone(&leases);
        async move {
            if let Some(lease) = leases.pop() {
                // A failed return is counted here and retried between rounds.
                let _ = record_outcome(&tally, "return", call.due, workload.return_lease(call.caller, lease).await);
            }
        }
    })
    .await
}

/// Measures renewals, with each client repeatedly renewing one lease.
async fn measure_renewals(
    workload: &SharedWorkload,
    tally: &Arc<Tally>,
    load: Load,
    cpu: &mut CpuMeter,
) -> Result<LoadResult, Failure> {
    let mut held = Vec::new();
    for caller in 0..load.callers {
        let lease = workload.acquire(caller, workload.next_job_name().1).await;
        held.push(lease.map_err(|why| Failure::other(format!("cannot acquire a lease to renew: {why}")))?);
    }

    let held = Arc::new(held);
    let result = {
        let held = Arc::clone(&held);
        let load = run_load(workload, tally, load, move |workload, tally, call| {
            let held = Arc::clone(&held);
            async move {
                let renewed = workload.renew(call.caller, &held[call.caller]).await;
                // The tally has already counted any failure by its reason.
                let _ = record_outcome(&tally, "renew", call.due, renewed);
            }
        });
        cpu.measure(workload, load).await
    };

    for (caller, lease) in Arc::into_inner(held).into_iter().flatten().enumerate() {
        // A failed return is retried after the leg.
        let _ = workload.return_lease(caller, lease).await;
    }
    Ok(result)
}
