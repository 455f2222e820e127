//! Table output for fleet-wide views: waiting jobs, per-minute pool statistics, problems that need attention, worker
//! history and events.
//!
//! The tables for individual workers and pools are in `tables`.

use remuda_wire::v1;

use crate::output::formatting::{
    format_duration, format_rough_duration, format_start_time, format_table, format_time, format_worker_state,
    short_name,
};
use crate::output::tables::{Tabular, format_event};
use crate::output::{handover, terminal, waiting};

impl Tabular for v1::ListWaitersResponse {
    fn table(&self) -> String {
        let row = |w: &v1::Waiter| {
            let fits = w.fits.as_ref().map_or(0, |fits| fits.busy + fits.cleaning + fits.available);
            let why = match &w.held_back_by {
                None if w.hosts_starting > 0 => format!("{} before it, hosts starting: {}", w.ahead, w.hosts_starting),
                _ if w.stuck => "waits in vain".to_owned(),
                Some(_) => w.reason.clone(),
                None => format!("{} before it", w.ahead),
            };
            vec![
                short_name(&w.pool),
                w.place.to_string(),
                w.job_id.clone(),
                w.holder.clone(),
                format_time(w.queued_at),
                format_time(w.expires_at),
                describe_request(w),
                fits.to_string(),
                why,
            ]
        };
        let header = ["POOL", "PLACE", "JOB", "ASKED BY", "SINCE", "UNTIL", "WANTS", "WORKERS IN USE", "ABOUT"];
        format_table(&header, self.waiters.iter().map(row))
    }

    fn format_for_terminal(&self) -> String {
        if self.waiters.is_empty() {
            return "No jobs are waiting.".to_owned();
        }
        let row = |w: &v1::Waiter| {
            vec![
                w.job_id.clone(),
                short_name(&w.pool),
                format_start_time(w.queued_at),
                w.holder.clone(),
                describe_request(w),
                waiting::explain_wait(w),
            ]
        };
        let mut waiters: Vec<_> = self.waiters.iter().collect();
        waiters.sort_by_key(|waiter| waiting::queue_sort_key(waiter));
        terminal::fit_to_terminal_width(&format_table(
            &["JOB", "POOL", "SINCE", "BY", "WANTS", "WHY"],
            waiters.into_iter().map(row),
        ))
    }
}

/// Describes what a job is waiting for, such as `os=linux, 3 at once`. Returns an empty string if any worker will do.
fn describe_request(waiter: &v1::Waiter) -> String {
    let several = if waiter.count > 1 { format!("{} at once", waiter.count) } else { String::new() };
    let parts = [short_name(&waiter.worker), waiter.selector.clone(), several];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

impl Tabular for v1::ListPoolMinutesResponse {
    fn table(&self) -> String {
        let row = |m: &v1::PoolMinute| {
            let waits = [
                format_duration(m.acquire_wait_p50),
                format_duration(m.acquire_wait_p99),
                format_duration(m.return_p50),
                format_duration(m.return_p99),
            ];
            let numbers = [m.free, m.free_least, m.waiting].map(|number| number.to_string());
            [format_time(m.at)].into_iter().chain(numbers).chain(waits).collect::<Vec<_>>()
        };
        let header = ["MINUTE", "FREE", "FEWEST", "WAITING", "WAIT P50", "WAIT P99", "RETURN P50", "RETURN P99"];
        format_table(&header, self.minutes.iter().map(row))
    }
}

impl Tabular for v1::ListNeedsResponse {
    fn table(&self) -> String {
        let row = |n: &v1::Need| {
            vec![
                short_name(&n.pool),
                n.kind.clone(),
                n.subject.clone(),
                n.count.to_string(),
                format_start_time(n.since),
                if n.kind == handover::NEED_KIND { handover::describe_need(n) } else { n.detail.clone() },
            ]
        };
        format_table(&["POOL", "KIND", "SUBJECT", "COUNT", "SINCE", "DETAIL"], self.needs.iter().map(row))
    }

    fn format_for_terminal(&self) -> String {
        let row = |verdict: &v1::PoolVerdict| {
            let wait = verdict.oldest_wait.map(|wait| format_rough_duration(Some(wait))).unwrap_or_default();
            vec![short_name(&verdict.pool), verdict.status.clone(), verdict.reason.clone(), wait]
        };

        let mut sections = Vec::new();
        if !self.verdicts.is_empty() {
            sections.push(format_table(&["POOL", "STATUS", "REASON", "OLDEST WAIT"], self.verdicts.iter().map(row)));
        }
        if self.needs.is_empty() {
            sections.push("Nothing needs attention.".to_owned());
        } else {
            sections.extend([self.table(), "Run `remuda explain KIND` to see what to do.".to_owned()]);
        }
        sections.join("\n\n")
    }
}

impl Tabular for v1::GetWorkerHistoryResponse {
    fn table(&self) -> String {
        let row = |p: &v1::HistoryPart| {
            let about = if p.job_id.is_empty() { &p.return_name } else { &p.job_id };
            let state = format_worker_state(p.state()) + if p.estimated { " (estimated)" } else { "" };
            vec![state, format_time(p.at), format_time(p.until), about.clone()]
        };
        format_table(&["STATE", "SINCE", "UNTIL", "ABOUT"], self.parts.iter().map(row))
    }
}

impl Tabular for v1::ListEventsResponse {
    fn table(&self) -> String {
        self.events.iter().map(format_event).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_marks_waiters_that_can_never_be_served() {
        let waiter = |stuck, ahead| v1::Waiter {
            pool: "pools/ci".into(),
            place: 1,
            job_id: "j1".into(),
            selector: "gpu=h100".into(),
            count: 3,
            holder: "alice@laptop".into(),
            stuck,
            ahead,
            ..Default::default()
        };
        let table =
            v1::ListWaitersResponse { waiters: vec![waiter(true, 0), waiter(false, 3)], ..Default::default() }.table();
        for text in ["gpu=h100, 3 at once", "alice@laptop", "waits in vain", "3 before it"] {
            assert!(table.contains(text), "{table}");
        }
    }
}
