//! Tests that loading a state detects corrupt and misordered rows.

use std::collections::BTreeMap;

use super::Group;
use crate::model::lease::JobOutcome;
use crate::store::row;
use crate::store::state::{LoadError, State};

#[test]
fn corruption_of_any_row_is_detected_on_load() {
    let mut group = Group::with_worker();
    let (id, epoch) = group.acquire("j1");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the holder's return is accepted");
    group.report("w1");

    let load = |rows: &BTreeMap<Vec<u8>, Vec<u8>>| {
        State::load(rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into())))
    };
    let whole = load(&group.rows).expect("the complete set of rows loads");
    assert_eq!(whole.digest(), group.state.digest());
    whole.check().expect("the digest matches the rows as they would be written");

    let mut events = 0;
    for (key, value) in &group.rows {
        if row::events_revision(key).is_some() {
            let decoded = row::decode_events(value).expect("a row of events decodes");
            events += decoded.len();
            assert_eq!(row::count_events(value), Ok((decoded.len() as u32, decoded[0].at)));
        }
        // The applied revision is not part of the digest. The server stores and compares it separately.
        for at in (0..value.len()).filter(|_| key[0] != row::Table::Applied as u8) {
            let mut rows = group.rows.clone();
            rows.get_mut(key).expect("the row exists")[at] ^= 1;
            let loaded = load(&rows);
            assert!(
                loaded.is_err() || loaded.is_ok_and(|state| state.digest() != group.state.digest()),
                "{key:?} {at}"
            );
        }
    }
    assert!(events > 5, "{events} events");
}

#[test]
fn loading_runs_out_of_key_order_fails() {
    type Row = (Box<[u8]>, Box<[u8]>);
    let group = Group::with_workers();
    let mut rows: Vec<Row> = group.rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into())).collect();
    let load = |rows: &[Row]| State::load(rows.iter().cloned());
    let runs = row::Table::Run as u8;
    let first = rows.partition_point(|(key, _)| key[0] < runs);
    assert!(rows[first..first + 2].iter().all(|(key, _)| key[0] == runs), "each worker was cleaned once");
    assert_eq!(load(&rows).expect("the complete set of rows loads").digest(), group.state.digest());
    rows.swap(first, first + 1);
    assert!(
        matches!(load(&rows), Err(LoadError::Malformed { table, .. }) if table == runs),
        "runs that are out of order must be rejected"
    );
    rows.reverse();
    assert!(
        matches!(load(&rows), Err(LoadError::Malformed { table, .. }) if table == runs),
        "a run that precedes its return must be rejected"
    );
}
