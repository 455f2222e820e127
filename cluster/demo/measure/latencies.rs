//! Summarizes measured times.

use std::time::Duration;

/// Returns the given percentile, in thousandths, of the sorted `times`, using the nearest-rank method.
pub(crate) fn percentile(times: &[Duration], permille: usize) -> Option<&Duration> {
    times.get((times.len() * permille).div_ceil(1000).saturating_sub(1))
}

/// Sorts `times` and formats their median, 99th percentile, minimum and maximum.
pub(crate) fn format_latencies(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let ms = |permille| percentile(times, permille).map_or(0.0, |time| time.as_secs_f64() * 1e3);
    let p50 = ms(500);
    let p99 = ms(990);
    let least = ms(0);
    let most = ms(1000);
    format!("p50 {p50:.1} ms, p99 {p99:.1} ms, least {least:.1} ms, most {most:.1} ms ({} times)", times.len())
}
