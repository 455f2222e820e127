//! Runs the legs of a benchmark. A leg measures one operation with one number of clients.
//!
//! ```text
//!   cycle, watch   each call is a whole cycle
//!   acquire        rounds: [acquire every worker] return them, wait until all are back    only the part in
//!   return         rounds: acquire every worker, [return them], wait until all are back   brackets is measured
//!   renew          [renew] one lease per client
//!   get, list      [read]
//! ```

use std::sync::Arc;
use std::time::Duration;

use remuda_measure::{Arrival, Call, Load, LoadResult, Tally};

use super::pool;
use super::processors::Processors;
use super::report::Leg;
use super::watching::Watchers;
use super::work::{Shared, Stock, noted};
use crate::args::Benchmark;
use crate::failure::Failure;

/// The time limit for the unmeasured part of a round. It is far longer than acquiring or returning every worker takes.
const UNMEASURED: Duration = Duration::from_secs(600);

/// Runs one leg. Returns its measurements and a description of each guarantee that was violated.
pub(super) async fn leg(
    work: &Shared,
    operation: Benchmark,
    load: Load,
    watchers: usize,
) -> Result<(Leg, Vec<String>), Failure> {
    let tally = Arc::new(Tally::default());
    let (mut broken, mut processors) = (Vec::new(), Processors::new());
    let result = match operation {
        Benchmark::Cycle => processors.during(work, cycles(work, &tally, load)).await,
        Benchmark::Watch => {
            let watching = Watchers::open(work, watchers, &tally).await?;
            let result = processors.during(work, watching.during(work, &tally, load)).await;
            broken = watching.close(work).await;
            result
        }
        Benchmark::Acquire => rounds(work, &tally, load, true, &mut processors).await?,
        Benchmark::Return => rounds(work, &tally, load, false, &mut processors).await?,
        Benchmark::Renew => renewals(work, &tally, load, &mut processors).await?,
        Benchmark::Get => {
            let reads = reads(&tally, load, work, "get", |work, call| async move { work.get(call).await });
            processors.during(work, reads).await
        }
        Benchmark::List => {
            let reads = reads(&tally, load, work, "list", |work, call| async move { work.list(call.caller).await });
            processors.during(work, reads).await
        }
    };
    let processor = processors.per_call(result.made);
    Ok((Leg { processor, ..Leg::of(operation.name(), load, result, &tally) }, broken))
}

async fn cycles(work: &Shared, tally: &Arc<Tally>, load: Load) -> LoadResult {
    let (work, tally) = (Arc::clone(work), Arc::clone(tally));
    load.run(move |call| {
        let (work, tally) = (Arc::clone(&work), Arc::clone(&tally));
        async move {
            let (_, job) = work.job();
            work.cycle(&tally, call, job).await;
        }
    })
    .await
}

async fn reads<R, F>(tally: &Arc<Tally>, load: Load, work: &Shared, name: &'static str, read: R) -> LoadResult
where
    R: Fn(Shared, Call) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let (work, tally) = (Arc::clone(work), Arc::clone(tally));
    load.run(move |call| {
        let (read, tally) = (read(Arc::clone(&work), call), Arc::clone(&tally));
        async move {
            // The tally has already counted any failure by its reason.
            let _ = noted(&tally, name, call.due, read.await);
        }
    })
    .await
}

/// Repeatedly acquires all workers and returns them. Measures the acquires if `measure_acquires` is set, and otherwise
/// the returns.
async fn rounds(
    work: &Shared,
    tally: &Arc<Tally>,
    load: Load,
    acquires: bool,
    processors: &mut Processors,
) -> Result<LoadResult, Failure> {
    let unmeasured = Arc::new(Tally::default());
    let (acquiring, returning) = if acquires { (tally, &unmeasured) } else { (&unmeasured, tally) };
    let all = work.workers.len() as u64;
    let mut sum = LoadResult { took: Duration::ZERO, made: 0, not_begun: 0 };
    loop {
        let time = load.time.saturating_sub(sum.took);
        let left = load.count.map_or(all, |count| count.saturating_sub(sum.made).min(all));
        if time.is_zero() || left == 0 || sum.not_begun > 0 {
            return Ok(sum);
        }
        let whole = Load { arrival: Arrival::Closed, time: UNMEASURED, count: Some(left), ..load };
        let measured = Load { time, count: Some(left), ..load };
        let stock = Arc::new(Stock::default());
        let first = take(work, acquiring, if acquires { measured } else { whole }, &stock);
        let first = if acquires { processors.during(work, first).await } else { first.await };
        let held = Some(stock.len());
        let then = if acquires { Load { count: held, ..whole } } else { Load { count: held, ..measured } };
        let second = put_back(work, returning, then, &stock);
        let second = if acquires { second.await } else { processors.during(work, second).await };
        // Return any leases that were still held when the measured time ran out.
        put_back(work, &unmeasured, Load { count: Some(stock.len()), ..whole }, &stock).await;
        let part = if acquires { first } else { second };
        sum.took += part.took;
        sum.made += part.made;
        sum.not_begun += part.not_begun;
        work.settle().await?;
        pool::all_available(work, work.workers.len()).await?;
    }
}

async fn take(work: &Shared, tally: &Arc<Tally>, load: Load, stock: &Arc<Stock>) -> LoadResult {
    let (work, tally, stock) = (Arc::clone(work), Arc::clone(tally), Arc::clone(stock));
    load.run(move |call| {
        let (work, tally, stock) = (Arc::clone(&work), Arc::clone(&tally), Arc::clone(&stock));
        async move {
            let (_, job) = work.job();
            if let Ok(taken) = noted(&tally, "acquire", call.due, work.acquire(call.caller, job).await) {
                stock.put(taken);
            }
        }
    })
    .await
}

async fn put_back(work: &Shared, tally: &Arc<Tally>, load: Load, stock: &Arc<Stock>) -> LoadResult {
    let (work, tally, stock) = (Arc::clone(work), Arc::clone(tally), Arc::clone(stock));
    load.run(move |call| {
        let (work, tally, stock) = (Arc::clone(&work), Arc::clone(&tally), Arc::clone(&stock));
        async move {
            if let Some(taken) = stock.take() {
                // A failed return is counted here and retried between rounds.
                let _ = noted(&tally, "return", call.due, work.give_back(call.caller, taken).await);
            }
        }
    })
    .await
}

/// Measures renewals, with each client repeatedly renewing one lease.
async fn renewals(
    work: &Shared,
    tally: &Arc<Tally>,
    load: Load,
    processors: &mut Processors,
) -> Result<LoadResult, Failure> {
    let mut held = Vec::new();
    for caller in 0..load.callers {
        let taken = work.acquire(caller, work.job().1).await;
        held.push(taken.map_err(|why| Failure::other(format!("cannot acquire a lease to renew: {why}")))?);
    }
    let held = Arc::new(held);
    let result = {
        let (renewing, tally, held) = (Arc::clone(work), Arc::clone(tally), Arc::clone(&held));
        let load = load.run(move |call| {
            let (work, tally, held) = (Arc::clone(&renewing), Arc::clone(&tally), Arc::clone(&held));
            async move {
                let renewed = work.renew(call.caller, &held[call.caller]).await;
                // The tally has already counted any failure by its reason.
                let _ = noted(&tally, "renew", call.due, renewed);
            }
        });
        processors.during(work, load).await
    };
    for (caller, taken) in Arc::into_inner(held).into_iter().flatten().enumerate() {
        // A failed return is retried after the leg.
        let _ = work.give_back(caller, taken).await;
    }
    Ok(result)
}
