//! Describes the CPUs, memory and devices that are assigned to a worker, and the resources that a job has used.

use std::collections::HashMap;
use std::time::Duration;

use remuda_wire::agent::v1::JobUsage;
use remuda_wire::share;

use crate::output::formatting::{format_elapsed_time, format_size};

/// Describes the CPUs, memory and devices that are assigned to a worker, and removes the annotations that list them.
/// Returns an empty string if there are no such annotations.
pub(crate) fn take_share(annotations: &mut HashMap<String, String>) -> String {
    let memory = |bytes: String| format!("memory {}", bytes.parse().map_or(bytes.clone(), format_size));
    let parts = [
        annotations.remove(share::CPUS).map(|cpus| format!("CPUs {cpus}")),
        annotations.remove(share::MEMORY_BYTES).map(memory),
        annotations.remove(share::DEVICES).map(|devices| format!("devices {devices}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Describes the CPU time and peak memory of a job that has run for `elapsed`.
pub(crate) fn describe_usage(usage: &JobUsage, elapsed: Duration) -> String {
    let cpu_time = usage.cpu_time.and_then(|time| Duration::try_from(time).ok()).unwrap_or_default();
    let mut text = format!("CPU {}", format_elapsed_time(cpu_time));
    // The average of a shorter job would mostly reflect the time that it took to start.
    if elapsed >= Duration::from_secs(1) {
        let limit = if usage.cpus > 0 { format!(" of {}", usage.cpus) } else { String::new() };
        text += &format!(" ({:.1}{limit} CPUs on average)", cpu_time.div_duration_f64(elapsed));
    }
    if let Some(peak) = usage.peak_memory_bytes {
        text += &format!(", peak memory {}", format_size(peak));
        if usage.memory_limit_bytes > 0 {
            text += &format!(" of {}", format_size(usage.memory_limit_bytes));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_names_only_what_is_known() {
        let cpu_time = Some(prost_types::Duration { seconds: 724, nanos: 0 });
        let peak_memory_bytes = Some(3_200_000_000);
        let limited = JobUsage { cpu_time, peak_memory_bytes, cpus: 8, memory_limit_bytes: 16_000_000_000 };
        let elapsed = Duration::from_secs(119);
        assert_eq!(
            describe_usage(&limited, elapsed),
            "CPU 12m4s (6.1 of 8 CPUs on average), peak memory 3.2 GB of 16.0 GB"
        );
        let unlimited = JobUsage { cpus: 0, memory_limit_bytes: 0, ..limited };
        assert_eq!(describe_usage(&unlimited, elapsed), "CPU 12m4s (6.1 CPUs on average), peak memory 3.2 GB");
        let short = JobUsage { cpu_time: Some(Default::default()), peak_memory_bytes: None, ..limited };
        assert_eq!(describe_usage(&short, Duration::ZERO), "CPU 0.0s");
    }
}
