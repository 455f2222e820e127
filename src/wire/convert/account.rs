//! Converts accounts and account requests to and from protobuf. These messages carry only the SHA-256 hash of an access
//! token, never the token itself.

use remuda_registry::account::{Account, Role, Scope};
use remuda_registry::command::NewAccount;
use remuda_registry::limits::ACCOUNT_POOLS_MAX;
use remuda_registry::{AccountId, LogTime, Millis, SecretHash};

use super::agent::parse_agent_id;
use super::{Violations, timestamp};
use crate::{name, v1};

/// Validates a `CreateAccount` request and returns the new account, recording `actor` as its creator.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn create_account_from_proto(request: &v1::CreateAccountRequest, actor: &str) -> Result<NewAccount, Violations> {
    let mut found = Violations::default();
    let account = found.take("name", name::account(&request.name));
    let is_user_account = account.as_ref().is_none_or(|account| account.agent().is_none());
    found.require(
        is_user_account,
        "name",
        "must not be an agent's account name; an agent creates its account when it joins",
    );

    let role = role_from_proto(request.role());
    found.require(role.is_some(), "role", "must be VIEWER, CLIENT, OPERATOR, ADMIN, JOIN or HOSTS");

    found.require(!request.pools.is_empty(), "pools", "must not be empty; use `*` for all pools");
    let most = ACCOUNT_POOLS_MAX;
    found.require(request.pools.len() <= most, "pools", format!("must have at most {most} entries"));
    for (at, pattern) in request.pools.iter().enumerate().filter(|(_, pattern)| !name::is_pool_pattern(pattern)) {
        let form = "must be a pool id, or a prefix of one followed by `*`";
        found.add(format!("pools[{at}]"), format!("{form}, not {pattern:?}"));
    }

    let secret = parse_token_hash(&request.secret_sha256);
    found.require(secret.is_some(), "secret_sha256", INVALID_HASH_MESSAGE);

    let lifetime = found.duration("lifetime", request.lifetime.as_ref());
    found.require(lifetime != Some(Millis(0)), "lifetime", "must be above zero");
    let uses_allowed = role == Some(Role::Join) && request.uses != Some(0);
    found.require(
        request.uses.is_none() || uses_allowed,
        "uses",
        "must be above zero, and is allowed only with role JOIN",
    );

    if !request.team.is_empty() {
        found.take("team", name::pool_id(&request.team));
    }

    let made = account.zip(role).zip(secret).map(|((account, role), secret)| NewAccount {
        account,
        secret: SecretHash(secret),
        role,
        pools: Scope(request.pools.iter().map(|pattern| pattern.as_str().into()).collect()),
        lifetime,
        uses: request.uses,
        join: None,
        actor: actor.into(),
    });
    found.finish(made)
}

/// Validates an `EnrolAgent` request and returns the agent's new account. The pools and creator are left empty, because
/// they are inherited from the account that the agent joins with.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn enrol_agent_from_proto(request: &v1::EnrolAgentRequest) -> Result<NewAccount, Violations> {
    let mut found = Violations::default();
    let agent = found.take("agent_id", parse_agent_id(&request.agent_id));
    let key = parse_token_hash(&request.key_sha256);
    found.require(key.is_some(), "key_sha256", INVALID_HASH_MESSAGE);
    let made = agent.zip(key).map(|(agent, key)| NewAccount {
        account: AccountId::of_agent(&agent),
        secret: SecretHash(key),
        role: Role::Agent,
        pools: Scope::default(),
        lifetime: None,
        uses: None,
        join: None,
        actor: "".into(),
    });
    found.finish(made)
}

/// The validation message for an invalid token hash.
pub(super) const INVALID_HASH_MESSAGE: &str = "must have 32 bytes, not all of them zero";

/// Parses a 32-byte token hash. Returns `None` if the length is wrong or if all bytes are zero, which is how a removed
/// account is marked.
pub(super) fn parse_token_hash(bytes: &[u8]) -> Option<[u8; 32]> {
    let hash: [u8; 32] = bytes.try_into().ok()?;
    (hash != [0; 32]).then_some(hash)
}

/// Converts the role of a user-created account. Returns `None` if the role is unspecified or is the agent role, which
/// users cannot assign.
fn role_from_proto(role: v1::Role) -> Option<Role> {
    match role {
        v1::Role::Viewer => Some(Role::Viewer),
        v1::Role::Client => Some(Role::Client),
        v1::Role::Operator => Some(Role::Operator),
        v1::Role::Admin => Some(Role::Admin),
        v1::Role::Join => Some(Role::Join),
        v1::Role::Hosts => Some(Role::Hosts),
        v1::Role::Agent | v1::Role::Unspecified => None,
    }
}

fn role_to_proto(role: Role) -> v1::Role {
    match role {
        Role::Viewer => v1::Role::Viewer,
        Role::Client => v1::Role::Client,
        Role::Operator => v1::Role::Operator,
        Role::Admin => v1::Role::Admin,
        Role::Agent => v1::Role::Agent,
        Role::Join => v1::Role::Join,
        Role::Hosts => v1::Role::Hosts,
    }
}

/// Converts an account and its team to protobuf. `now` and `wall_ms` are the current time on the cluster's replicated
/// clock and on the wall clock, and are used to convert the expiry of an agent's account to wall-clock time.
pub fn account_to_proto(id: &AccountId, (account, team): (&Account, &str), now: LogTime, wall_ms: u64) -> v1::Account {
    // Expired accounts are listed too, so `at` may be earlier than `now`.
    let wall = |at: LogTime| (wall_ms + at.since(now).0).saturating_sub(now.since(at).0);
    v1::Account {
        name: id.to_string(),
        role: role_to_proto(account.role).into(),
        pools: account.pools.0.iter().map(ToString::to_string).collect(),
        expires_at: account.expires_wall_ms().or(account.expires_at.map(wall)).and_then(timestamp),
        uses: account.uses,
        created_by: account.actor.to_string(),
        created_at: timestamp(account.made.wall_ms),
        team: if team == id.as_str() { String::new() } else { team.to_owned() },
    }
}

/// Converts the account in a create command to its protobuf form.
pub(super) fn new_account_to_proto(new: &NewAccount) -> v1::Account {
    v1::Account {
        name: new.account.to_string(),
        role: role_to_proto(new.role).into(),
        pools: new.pools.0.iter().map(ToString::to_string).collect(),
        expires_at: None,
        uses: new.uses,
        created_by: new.actor.to_string(),
        created_at: None,
        team: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_every_invalid_account_field() {
        let wrong = v1::CreateAccountRequest {
            name: "agents/agent-01".into(),
            role: v1::Role::Agent.into(),
            pools: vec!["ci".into(), "A*".into()],
            secret_sha256: vec![1],
            lifetime: Some(prost_types::Duration::default()),
            uses: Some(1),
            team: String::new(),
        };
        let found = create_account_from_proto(&wrong, "admin").expect_err("the request is invalid").0;
        let fields: Vec<_> = found.iter().map(|violation| violation.field.as_str()).collect();
        assert_eq!(fields, ["name", "role", "pools[1]", "secret_sha256", "lifetime", "uses"]);

        let right = v1::CreateAccountRequest {
            name: "ci-bot".into(),
            role: v1::Role::Client.into(),
            pools: vec!["ci".into()],
            secret_sha256: vec![1; 32],
            ..Default::default()
        };
        let made = create_account_from_proto(&right, "admin").expect("the request is valid");
        assert_eq!((made.role, &*made.actor, made.lifetime), (Role::Client, "admin", None));

        let zeros = v1::CreateAccountRequest { secret_sha256: vec![0; 32], ..right };
        let found = create_account_from_proto(&zeros, "admin").expect_err("an all-zero hash marks a removed account").0;
        assert_eq!(found[0].field, "secret_sha256");
        let zeros = v1::EnrolAgentRequest { agent_id: "agent-01".into(), key_sha256: vec![0; 32] };
        assert_eq!(enrol_agent_from_proto(&zeros).expect_err("it would count as removed").0[0].field, "key_sha256");
    }

    #[test]
    fn converts_expiry_to_wall_clock_time() {
        let mut account = Account {
            secret: SecretHash::default(),
            role: Role::Client,
            pools: Scope::all(),
            expires_at: Some(LogTime(9_000)),
            uses: None,
            actor: "admin".into(),
            made: Default::default(),
            extensions: Default::default(),
        };
        let shown = |account: &Account| {
            account_to_proto(&"ci".into(), (account, ""), LogTime(5_000), 100_000).expires_at.map(|at| at.seconds)
        };
        assert_eq!(shown(&account), Some(9), "a token expires when its lifetime has passed since its creation");
        account.role = Role::Agent;
        assert_eq!(shown(&account), Some(104));
        account.expires_at = Some(LogTime(1_000));
        assert_eq!(shown(&account), Some(96), "it has expired");
    }
}
