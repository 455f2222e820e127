//! Formats names, numbers and durations for the report. Checkers and faults without a description here are shown by
//! name.

use remuda_tests::guarantees::history::Condition;

/// The guarantee that each checker verifies.
const GUARANTEES: [(&str, &str); 33] = [
    ("single_holder", "A worker has at most one holder."),
    ("one_door", "A worker is on offer only after it was cleaned and checked."),
    ("fenced", "A lease or a run that has ended has no effect any more."),
    ("acked_is_durable", "What was acknowledged is kept."),
    ("exactly_once", "A request that is sent again is done once."),
    ("no_lost_worker", "No worker is lost."),
    ("linearizable", "Every answer is true at its place in one order."),
    ("faithful_events", "Watchers are sent every event, once and in order."),
    ("honest_answer", "A replica without a quorum claims no success."),
    ("same_state", "Replicas that applied the same log have the same state."),
    ("resumed_return", "A new leader resumes a return at the step that it had reached."),
    ("observed_clean", "A worker counts as clean once it was seen to be clean."),
    ("access_ends", "Every replica rejects removed accounts, and only those."),
    ("in_turn", "In a shared pool the team with the fewest goes first, within its limits."),
    ("witness", "Every answer is true at the revision that it names."),
    ("wgl", "There is an order in which all answers are true, whatever revisions say."),
    ("details", "Leases last as long as was said, and workers are as they were shown."),
    ("acceptance", "Only clean and healthy workers return to their pool, and its rules and metrics hold."),
    (
        "scripts",
        "Reboots, declarations, selectors and operators' actions have the documented effect on workers and grants.",
    ),
    ("by_job", "A return by worker and job ends only the lease that its caller means."),
    ("obligations", "A declaration or an order keeps its worker out of service until it is revoked."),
    ("secrets", "A wrong secret neither renews nor returns a lease."),
    ("handover", "Unless a holder is paused or cut off, it has stopped before its resource is cleaned."),
    ("recovers", "Once faults stop, every healthy worker is back in service within a minute."),
    ("progress", "The cluster commits writes while a healthy majority exists."),
    (
        "consensus",
        "Votes survive power cuts, replaced leaders serve no stale reads, and only committed entries are applied.",
    ),
    ("jobs", "The list of ended jobs says what became of each lease."),
    ("receipts", "A worker counts as clean only by a receipt that says so."),
    ("resource", "Workers' hosts work for their newest holder, not for earlier ones, and come clean."),
    ("members", "A replica that lost its disk gets a new id, and votes only after catching up."),
    ("lineage", "A restored cluster has what was acknowledged before the backup, and gives out nothing twice."),
    ("session", "What a client reads is never older than what it read before."),
    ("coverage", "Enough was seen, no process ended by itself, and the cluster recovered."),
];

/// Short descriptions of the faults.
const FAULTS: [(&str, &str); 40] = [
    ("kill-leader", "kill -9 of the leader"),
    ("kill-follower", "kill -9 of a follower"),
    ("pause-leader", "the leader is suspended for longer than an election"),
    ("isolate-leader", "the leader is cut off from the other replicas, not from clients"),
    ("deaf-leader", "the leader hears no other replica"),
    ("mute-leader", "no other replica hears the leader"),
    ("bad-links", "packets between replicas come late, twice or never"),
    ("power-one", "one replica loses its power"),
    ("power-all", "all replicas lose their power at once"),
    ("transfer", "leadership is handed over"),
    ("kill-agent", "kill -9 of an agent"),
    ("part-clients", "clients reach one replica only"),
    ("clock-jump", "the leader's wall clock is an hour ahead"),
    ("clock-strobe", "the leader's wall clock jumps to and fro"),
    ("disk-full", "the leader's disk is full"),
    ("zombie-agent", "an agent is suspended until its session ends, then resumed"),
    ("wipe", "a replica comes back without its data, and another takes its place"),
    ("old-disk", "a replica comes back with an older state of its disk"),
    ("replace-leader", "another machine takes the leader's place"),
    ("resize", "two replicas are added and removed"),
    ("move-all", "all replicas move to other addresses"),
    ("kill-changing", "the leader dies while a replica is added"),
    ("roll", "all replicas change to the other release"),
    ("restore", "all disks are destroyed, and a backup is restored"),
    ("recover", "the cluster is recovered from one disk, and the other machines boot with their old data"),
    ("isolate-follower", "a follower is cut off from the other replicas, not from clients"),
    ("pause-follower", "a follower is suspended, and resumes with stale state"),
    ("lag-follower", "a follower learns of every change late, and keeps serving clients"),
    ("firewall-leader", "a firewall blocks the leader's ports, but not its outgoing connections"),
    ("mtu-leader", "the leader's links lose large packets"),
    ("mtu-follower", "a follower's links lose large packets"),
    ("freeze-leader", "the leader is suspended for more than ten seconds"),
    ("freeze-follower", "a follower is suspended for more than ten seconds"),
    ("starve-leader", "the leader runs for 30 ms in every 330"),
    ("slow-disk-election", "the leader is killed and restarted while all disks are slow"),
    ("slow-link-election", "the leader is killed while round trips between replicas take 300 ms"),
    ("power-after-vote", "a follower loses its power just after it has voted"),
    ("power-before-sync", "the leader loses its power with entries that only its followers have synced"),
    ("late-acks", "acknowledgements reach a leader after it was replaced"),
    ("late-append", "a leader's entries reach a follower after a later term has overwritten them"),
];

fn find(list: &[(&'static str, &'static str)], name: &str) -> Option<&'static str> {
    list.iter().find(|(known, _)| *known == name).map(|(_, words)| *words)
}

/// Returns the guarantee that a checker verifies, or its name if there is no description.
pub(super) fn promise(judge: &str) -> &str {
    find(&GUARANTEES, judge).unwrap_or(judge)
}

/// Returns a fault's description, or an empty string if there is none.
pub(super) fn fault(name: &str) -> &'static str {
    find(&FAULTS, name).unwrap_or_default()
}

/// Returns the display name of a worker state.
pub(super) fn state(state: Condition) -> &'static str {
    match state {
        Condition::Cleaning => "Cleaning",
        Condition::Ready => "Ready",
        Condition::Available => "Available",
        Condition::Busy => "Busy",
        Condition::Maintenance => "Maintenance",
        Condition::Lost => "Lost",
        Condition::Retired => "Retired",
    }
}

/// Converts a camel-case or snake-case name to lowercase words separated by spaces.
pub(super) fn spaced(name: &str) -> String {
    let mut text = String::with_capacity(name.len() + 4);
    for character in name.chars() {
        if character.is_ascii_uppercase() {
            text.push(' ');
        }
        text.push(if character == '_' { ' ' } else { character.to_ascii_lowercase() });
    }
    text.trim().to_owned()
}

/// Formats a number with thousands separators, such as `61,240`.
pub(super) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Returns a natural sort key, under which `w2` comes before `w10`.
pub(super) fn order(name: &str) -> String {
    let digit = |character: char| character.is_ascii_digit();
    let mut key = String::with_capacity(name.len() + 16);
    let mut rest = name;
    while let Some(index) = rest.find(digit) {
        let (before, number) = rest.split_at(index);
        let end = number.find(|character| !digit(character)).unwrap_or(number.len());
        key.push_str(&format!("{before}{:0>20}", &number[..end]));
        rest = &number[end..];
    }
    key + rest
}

/// Formats a count with a singular or plural noun, such as `1 fault` or `12 faults`.
pub(super) fn counted(number: u64, one: &str) -> String {
    format!("{} {one}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Formats nanoseconds with three significant digits and a suitable unit.
pub(super) fn duration(nanos: u64) -> String {
    let (value, unit) = match nanos {
        0 => return "0 s".into(),
        1..1_000_000 => (nanos as f64 / 1e3, "µs"),
        1_000_000..1_000_000_000 => (nanos as f64 / 1e6, "ms"),
        1_000_000_000..120_000_000_000 => (nanos as f64 / 1e9, "s"),
        _ => return format!("{} min {} s", nanos / 60_000_000_000, nanos / 1_000_000_000 % 60),
    };
    match value {
        0.0..10.0 => format!("{value:.2} {unit}"),
        10.0..100.0 => format!("{value:.1} {unit}"),
        _ => format!("{value:.0} {unit}"),
    }
}

/// Formats a time since the start of the run, in seconds.
pub(super) fn format_time(nanos: u64) -> String {
    format!("{:.1} s", nanos as f64 / 1e9)
}

/// Escapes text for use in HTML or XML.
pub(super) fn escape_html(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            '\'' => safe.push_str("&#39;"),
            // XML forbids other control characters, and the standalone charts are XML.
            other if other.is_control() && !matches!(other, '\n' | '\t') => safe.push('\u{fffd}'),
            other => safe.push(other),
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_their_units() {
        assert_eq!([0, 999, 1_000, 61_240, 1_234_567].map(count), ["0", "999", "1,000", "61,240", "1,234,567"]);
        assert_eq!(duration(812_400_000), "812 ms");
        assert_eq!(duration(1_240_000_000), "1.24 s");
        assert_eq!(duration(420_000), "420 µs");
        assert_eq!(duration(125_000_000_000), "2 min 5 s");
        assert_eq!(spaced("disksThatRefused"), "disks that refused");
        assert!(order("a-2-w10") > order("a-2-w9") && order("a-10-w1") > order("a-2-w10") && order("w") < order("w1"));
        assert_eq!((counted(1, "fault"), counted(12, "fault")), ("1 fault".into(), "12 faults".into()));
    }
}
