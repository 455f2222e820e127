//! Prints the pool's four headline metrics next to their targets.

use anyhow::{Context as _, Result};

use crate::answers::PoolStats;
use crate::report::Verdict;

/// The target for the 99th percentile of the duration of returns, in milliseconds.
const LATENCY_TARGET_MS: f64 = 2000.0;

/// Prints the table and checks the three rates. Latency depends on the machine's load, so it cannot fail the demo.
pub(super) fn print(stats: &PoolStats, verdict: &mut Verdict) -> Result<()> {
    let row = |name: &str, measured: &str, target: &str, met: bool| {
        println!("   {name:<17} {measured:<31} {target:<11} {}", if met { "met" } else { "MISSED" });
    };
    println!("\n{:<20} {:<31} Target", "Metrics", format!("Over the {} jobs of step 2", stats.leases));
    let rates = [
        ("Return success", stats.return_success_permille, "100 %", stats.return_success_permille == 1000),
        ("Health pass rate", stats.health_pass_permille, "above 95 %", stats.health_pass_permille > 950),
        ("Worker reuse", stats.reuse_permille, "above 80 %", stats.reuse_permille > 800),
    ];
    for (name, permille, target, met) in rates {
        let measured = format!("{} %", f64::from(permille) / 10.0);
        row(name, &measured, target, met);
        verdict.says(met, format!("{} is {measured}, and the target is {target}", name.to_lowercase()));
    }

    let p50 = milliseconds(&stats.return_p50)?;
    let p99 = milliseconds(&stats.return_p99)?;
    row("Return latency", &format!("p50 {p50:.0} ms, p99 {p99:.0} ms"), "below 2 s", p99 <= LATENCY_TARGET_MS);
    Ok(())
}

/// Parses a protobuf JSON duration such as `0.025s`.
fn milliseconds(duration: &str) -> Result<f64> {
    let seconds = duration.strip_suffix('s').and_then(|number| number.parse::<f64>().ok());
    Ok(1000.0 * seconds.with_context(|| format!("unexpected duration {duration:?}"))?)
}
