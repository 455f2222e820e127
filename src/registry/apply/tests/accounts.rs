//! Tests the limits on accounts, repeated requests to create one, and which join accounts can admit a removed agent.

use super::Group;
use crate::command::{Command, NewAccount};
use crate::frame::Request;
use crate::id::{AccountId, SecretHash};
use crate::limits;
use crate::model::account::{Role, Scope};
use crate::model::pool::PoolSpec;
use crate::refusal::{Refusal, RefusalCode};
use crate::time::{LogTime, Millis};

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
    let join = |number: usize| create(&format!("agents/agent-{number}"), Role::Agent);
    for number in 0..limits::ACCOUNTS_MAX {
        group.ok(join(number));
    }
    let refused = group.run(join(limits::ACCOUNTS_MAX));
    assert_eq!(refused, Err(Refusal::TooManyAccounts { limit: limits::ACCOUNTS_MAX as u64 }));
    group.ok(create("admin", Role::Admin));
    group.wait(limits::AGENT_ACCOUNT_KEPT);
    group.ok(join(limits::ACCOUNTS_MAX));
    assert_eq!(group.state.accounts.len(), 2, "those that had expired made room");
}

#[test]
fn other_accounts_have_their_own_limit() {
    let mut group = Group::new(PoolSpec::default());
    group.checked = false;
    group.ok(create_bot(|bot| bot.lifetime = Some(Millis::secs(1))));
    for number in 1..limits::ACCOUNTS_RESERVED {
        group.ok(create(&format!("user-{number}"), Role::Client));
    }

    let refusal = group.run(create("late", Role::Viewer)).expect_err("the limit is reached");
    assert_eq!(refusal.to_string(), "the cluster has reached its limit of 1000 accounts for people and programs");

    // Agents and their invites keep all of their room.
    group.ok(create("invite", Role::Join));
    for number in 1..limits::ACCOUNTS_MAX {
        group.ok(create(&format!("agents/agent-{number}"), Role::Agent));
    }
    assert!(group.run(create("another-invite", Role::Join)).is_err());

    group.reload();
    group.wait(Millis::secs(1));
    assert!(group.run(create("agents/late", Role::Agent)).is_err(), "an expired client makes no room for an agent");
    group.ok(create("late", Role::Viewer));
    assert!(group.run(create("later", Role::Viewer)).is_err());
    group.state.check().unwrap();
}

#[test]
fn removed_agent_cannot_rejoin_with_older_join_account() {
    let mut group = Group::new(PoolSpec::default());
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
    let removed = group.state.account(&agent).expect("the removed account still has a row");
    assert_eq!(removed.expires_at, Some(LogTime(group.now) + limits::AGENT_ACCOUNT_KEPT));
    assert_eq!(group.run(join(&old)), Err(Refusal::JoinSpent { account: old }));
    group.ok(join(&new));
}

#[test]
fn account_scope_allows_longest_pool_name_plus_wildcard() {
    let mut group = Group::new(PoolSpec::default());
    let with = |bytes: usize| {
        let Command::CreateAccount(account) = create("bot", Role::Client) else { unreachable!("it makes one") };
        let pools = Scope(vec!["p".repeat(bytes).into()]);
        Command::CreateAccount(Box::new(NewAccount { pools, ..*account }))
    };
    let refused = group.run(with(limits::NAME_BYTES_MAX + 2)).map_err(|refusal| refusal.code());
    assert_eq!(refused, Err(RefusalCode::Invalid));
    group.ok(with(limits::NAME_BYTES_MAX + 1));
}

/// Builds the command that creates the client account `bot`, after `change` has edited the request.
fn create_bot(change: impl FnOnce(&mut NewAccount)) -> Command {
    let Command::CreateAccount(mut account) = create("bot", Role::Client) else {
        unreachable!("it creates an account")
    };
    change(&mut account);
    Command::CreateAccount(account)
}

#[test]
fn revoked_tokens_cannot_create_their_account_again() {
    let mut group = Group::new(PoolSpec::default());
    let with_token = |byte: u8| create_bot(|bot| bot.secret = SecretHash([byte; 32]));
    for byte in [1, 2] {
        group.ok(with_token(byte));
        group.ok(Command::RemoveAccount { account: "bot".into() });
    }
    group.reload();
    for byte in [1, 2] {
        assert_eq!(group.run(with_token(byte)), Err(Refusal::TokenRevoked { account: "bot".into() }));
    }
    group.ok(with_token(3));
}

#[test]
fn expired_token_stays_invalid_after_its_account_is_deleted_to_make_room() {
    let mut group = Group::new(PoolSpec::default());
    let brief = || create_bot(|bot| bot.lifetime = Some(Millis::secs(1)));
    let refused = Err(Refusal::TokenRevoked { account: "bot".into() });
    group.ok(brief());
    group.wait(Millis::secs(1));
    assert_eq!(group.run(brief()), refused);
    group.checked = false;
    for number in 0..limits::ACCOUNTS_RESERVED {
        group.ok(create(&format!("user-{number}"), Role::Client));
    }
    group.checked = true;
    assert!(group.state.account(&"bot".into()).is_none(), "the expired account was deleted");
    assert_eq!(group.run(brief()), refused);
}

#[test]
fn repeated_creation_must_match_the_existing_account() {
    let mut group = Group::new(PoolSpec::default());
    let original = |change: fn(&mut NewAccount)| {
        create_bot(|bot| {
            bot.lifetime = Some(Millis::hours(24));
            change(bot);
        })
    };

    group.ok(original(|_| {}));
    group.wait(Millis::mins(1));
    group.ok(original(|_| {}));

    let changes: [fn(&mut NewAccount); 5] = [
        |bot| bot.role = Role::Viewer,
        |bot| bot.pools = Scope(vec!["ci".into()]),
        |bot| bot.lifetime = Some(Millis::hours(48)),
        |bot| bot.lifetime = None,
        |bot| bot.uses = Some(1),
    ];
    let refused = Err(Refusal::AccountExists { account: "bot".into() });
    for change in changes {
        assert_eq!(group.run(original(change)), refused, "{:?}", original(change));
    }

    let Command::CreateAccount(account) = original(|_| {}) else { unreachable!("it creates an account") };
    assert_eq!(group.run(Command::CreateTeamAccount { account, team: "web".into() }), refused);
}
