//! Tests when trims are due and which rows they remove.

use super::{Group, acquire, numbered};
use crate::command::{Command, TrimTable};
use crate::id::{ClientId, PoolId, RequestId, Revision};
use crate::limits;
use crate::model::failure_policy::{JobKey, JobKeyId};
use crate::model::pool::PoolSpec;
use crate::model::request::{OutcomeRow, Record};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::store::state::State;
use crate::time::{LogTime, Millis};

fn add_outcome(state: &mut State, number: usize, ends: LogTime) {
    let record = Record::Cancelled;
    let revision = Revision(1);
    let row = OutcomeRow { identity: None, not_after: ends, lives_until: ends, record, revision };
    state.put_outcome(&RequestId::Named(number.to_string().into()), row);
}

fn add_client(state: &mut State, number: usize, ends: LogTime) {
    state.change_client(&ClientId::from(number.to_string()), |row| row.lives_until = ends);
}

fn add_job_key(state: &mut State, number: usize, ends: LogTime) {
    let id: JobKeyId = (PoolId::from("ci"), number.to_string().into());
    let row = JobKey { lives_until: ends, ..JobKey::default() };
    state.index.add_job_key(&id, &row);
    state.job_keys.put(id, row);
}

#[test]
fn only_expired_rows_are_trimmed_and_in_batches() {
    type Add = fn(&mut State, usize, LogTime);
    let kinds: [(TrimTable, Add); 3] =
        [(TrimTable::Outcomes, add_outcome), (TrimTable::Outcomes, add_client), (TrimTable::JobKeys, add_job_key)];
    for (table, add) in kinds {
        let mut group = Group::new(PoolSpec::default());
        // Disable the checks, because the test adds more job keys than a pool may have.
        group.checked = false;
        let batch = limits::TRIM_ROWS_MAX;
        let old = LogTime(100_000);
        let slack_over = old + limits::TRIM_SLACK;
        (0..batch).for_each(|number| add(&mut group.state, number, old));
        add(&mut group.state, batch, slack_over + Millis(1));

        let trim = || Command::Trim { table };
        let advance_to = |group: &mut Group, to: LogTime| {
            group.now = to.0;
            group.ok(Command::Tick);
        };

        advance_to(&mut group, slack_over);
        assert_eq!(crate::due(&group.state), [], "{table:?}: a trim must not be due yet");
        advance_to(&mut group, slack_over + Millis(1));
        assert_eq!(crate::due(&group.state), [trim()], "{table:?}: the newest row has not ended");

        advance_to(&mut group, slack_over + Millis(2));
        assert_eq!(group.ok(trim()), Outcome::Trimmed { rows: batch as u32 });
        add(&mut group.state, batch + 1, LogTime(group.now));
        assert_eq!(group.ok(trim()), Outcome::Trimmed { rows: 1 });
        assert_eq!(group.run(trim()), Err(Refusal::NothingOwed), "{table:?}: a row must be kept until it has expired");
    }
}

#[test]
fn client_with_waiting_request_is_not_trimmed() {
    let mut group = Group::new(PoolSpec::default());
    let mark = numbered(&group, 1, 0);
    group.marked(mark, acquire("j", Millis::mins(30))).expect("the request is queued");
    group.now += Millis::mins(2).0;
    let trim = Command::Trim { table: TrimTable::Outcomes };
    assert_eq!(group.ok(trim.clone()), Outcome::Trimmed { rows: 1 });
    assert_eq!(group.run(trim), Err(Refusal::NothingOwed));
    assert!(group.state.client(&"client".into()).is_some());
}
