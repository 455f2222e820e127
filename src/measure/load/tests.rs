//! Tests the load generator against a simulated system that stalls.

use parking_lot::Mutex;

use super::*;
use crate::Tally;

/// Runs `load` and records the latency and number of each call. The call numbered `slow` takes 300 ms, and the others
/// return immediately.
async fn run_with_one_stall(load: Load, slow: u64) -> (LoadResult, Tally, Vec<u64>) {
    let made = Arc::new((Tally::default(), Mutex::new(Vec::new())));
    let shared = Arc::clone(&made);
    let result = load
        .run(move |call: Call| {
            let shared = Arc::clone(&shared);
            async move {
                if call.number == slow {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                }
                shared.0.succeeded("x", call.due.elapsed());
                shared.1.lock().push(call.number);
            }
        })
        .await;
    let (tally, numbers) = Arc::try_unwrap(made).expect("every call has finished");
    (result, tally, numbers.into_inner())
}

fn load(callers: usize, arrival: Arrival, millis: u64, count: Option<u64>) -> Load {
    Load { callers, arrival, time: Duration::from_millis(millis), count }
}

#[test]
fn call_n_is_due_n_periods_after_the_start() {
    let schedule = OpenLoopSchedule { began: Instant::now(), per_second: 250.0 };
    assert_eq!(schedule.due_time(0), schedule.began);
    assert_eq!(schedule.due_time(3) - schedule.began, Duration::from_millis(12));
    assert_eq!(schedule.due_time(250_000_000) - schedule.began, Duration::from_secs(1_000_000));
    assert_eq!(schedule.calls_due_within(Duration::from_secs(2)), 500);
    assert_eq!(schedule.calls_due_within(Duration::from_millis(1)), 1, "the first is due at once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_shows_in_every_call_that_was_due_in_it() {
    // At 200 calls per second, about 40 calls are due early enough in the stall to wait more than 100 ms.
    let (result, tally, numbers) = run_with_one_stall(load(1, Arrival::Open(200.0), 1_000, None), 20).await;
    assert_eq!((result.made, result.not_begun, numbers.len()), (200, 0, 200));
    let latency = tally.summaries(result.took)[0].latency.unwrap();
    assert!(latency.p90_us > 100_000, "a tenth of all calls fell into the pause: {latency:?}");
    assert!(latency.max_us >= 300_000, "{latency:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_loop_shows_a_pause_once_per_caller() {
    let (result, tally, _) = run_with_one_stall(load(1, Arrival::Closed, 10_000, Some(200)), 20).await;
    assert_eq!((result.made, result.not_begun), (200, 0));
    assert!(result.took >= Duration::from_millis(300) && result.took < Duration::from_secs(10), "{result:?}");
    let latency = tally.summaries(result.took)[0].latency.unwrap();
    assert!(latency.p90_us < 100_000 && latency.max_us >= 300_000, "{latency:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_is_made_once() {
    for arrival in [Arrival::Closed, Arrival::Open(5_000.0)] {
        let (result, tally, mut numbers) = run_with_one_stall(load(8, arrival, 10_000, Some(1_000)), u64::MAX).await;
        numbers.sort_unstable();
        assert_eq!(numbers, (0..1_000).collect::<Vec<_>>(), "{arrival:?}");
        assert_eq!((result.made, tally.count("x")), (1_000, 1_000));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_loop_keeps_to_its_rate() {
    let (result, ..) = run_with_one_stall(load(4, Arrival::Open(100.0), 500, None), u64::MAX).await;
    assert_eq!(result.made, 50);
    assert!(result.took >= Duration::from_millis(490), "the last of 50 calls is due after 490 ms: {result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_calls_that_could_not_start() {
    let work = |_| async { tokio::time::sleep(Duration::from_millis(50)).await };
    let result = load(1, Arrival::Open(1_000.0), 100, None).run(work).await;
    assert_eq!(result.made + result.not_begun, 100);
    assert!(result.not_begun >= 90, "one caller has time for only four calls: {result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_loop_ends_in_time() {
    let result = load(3, Arrival::Closed, 100, None).run(|_| tokio::time::sleep(Duration::from_millis(10))).await;
    assert!(result.took >= Duration::from_millis(100) && result.took < Duration::from_secs(5), "{result:?}");
    assert!(result.made >= 3, "{result:?}");
}
