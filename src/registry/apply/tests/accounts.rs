//! Tests the limits on accounts, and which join accounts can admit a removed agent.

use super::Group;
use crate::command::{Command, NewAccount};
use crate::frame::Request;
use crate::id::{AccountId, SecretHash};
use crate::limits;
use crate::model::account::{Role, Scope};
use crate::model::pool::PoolSpec;
use crate::refusal::{Refusal, RefusalCode};
use crate::time::LogTime;

pub(super) fn create(name: &str, role: Role) -> Command {
    Command::CreateAccount(Box::new(NewAccount {
        account: AccountId::from(name),
        secret: SecretHash([1; 32]),
        role,
        pools: Scope::all(),
        lifetime: None,
        uses: None,
        join: None,
        actor: "test".into(),
    }))
}

#[test]
fn agent_accounts_leave_room_for_other_accounts() {
    let mut group = Group::new(PoolSpec::default());
    group.ok(Command::RaiseFeatureLevel { level: limits::FEATURE_LEVEL });
    let join = |number: usize| create(&format!("agents/agent-{number}"), Role::Agent);
    for number in 0..limits::ACCOUNTS_MAX {
        group.ok(join(number));
    }
    let refused = group.run(join(limits::ACCOUNTS_MAX));
    assert_eq!(refused, Err(Refusal::TooManyAccounts { limit: limits::ACCOUNTS_MAX as u64 }));
    group.ok(create("admin", Role::Admin));
    group.wait(limits::AGENT_ACCOUNT_KEPT);
    group.ok(join(limits::ACCOUNTS_MAX));
    let left = group.state.accounts_after(&AccountId::from("")).count();
    assert_eq!(left, 2, "those that had expired made room");
}

#[test]
fn removed_agent_cannot_rejoin_with_older_join_account() {
    let mut group = Group::new(PoolSpec::default());
    group.ok(Command::RaiseFeatureLevel { level: limits::FEATURE_LEVEL });
    let agent = AccountId::from("agents/a1");
    let old = AccountId::from("old");
    let new = AccountId::from("new");
    let join = |by: &AccountId| {
        let Command::CreateAccount(account) = create("agents/a1", Role::Agent) else { unreachable!("it makes one") };
        Command::CreateAccount(Box::new(NewAccount { join: Some(by.clone()), ..*account }))
    };
    group.ok(create("old", Role::Join));
    group.ok(join(&old));
    group.now = 1_000;
    // A join account created in the same entry as the removal does not count as older.
    let requests = [Command::RemoveAccount { account: agent.clone() }, create("new", Role::Join)];
    let results = group.apply(requests.map(Request::unmarked).into());
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let removed = group.state.account(&agent).expect("its removal is remembered");
    assert_eq!(removed.expires_at, Some(LogTime(group.now) + limits::AGENT_ACCOUNT_KEPT));
    assert_eq!(group.run(join(&old)), Err(Refusal::JoinSpent { account: old }));
    group.ok(join(&new));
}

#[test]
fn account_scope_allows_longest_pool_name_plus_wildcard() {
    let mut group = Group::new(PoolSpec::default());
    group.ok(Command::RaiseFeatureLevel { level: limits::FEATURE_LEVEL });
    let with = |bytes: usize| {
        let Command::CreateAccount(account) = create("bot", Role::Client) else { unreachable!("it makes one") };
        let pools = Scope(vec!["p".repeat(bytes).into()]);
        Command::CreateAccount(Box::new(NewAccount { pools, ..*account }))
    };
    let refused = group.run(with(limits::NAME_BYTES_MAX + 2)).map_err(|refusal| refusal.code());
    assert_eq!(refused, Err(RefusalCode::Invalid));
    group.ok(with(limits::NAME_BYTES_MAX + 1));
}
