//! Parses and formats resource names and IDs. It does not check whether a resource exists.
//!
//! A name is a path of collections and IDs, such as `pools/{pool}/workers/{worker}/returns/{return}`. The registry
//! stores only the IDs, so every name that crosses the API is parsed or formatted here.
//!
//! # Invariants
//! * Any name accepted by a parser such as [`worker`] is reproduced byte for byte by the matching formatter, such as
//!   [`worker_name`].

use std::sync::Arc;

use remuda_registry::{AccountId, PoolId, Token, WorkerId};

/// Length limits for names and IDs.
pub mod limits {
    /// The maximum length of a pool or worker ID. It is the length of a DNS label, so that IDs can be used as host
    /// names.
    pub const ID_BYTES_MAX: usize = 63;
    /// The maximum length of a job ID. It leaves room for the URL-like IDs of CI systems.
    pub const JOB_BYTES_MAX: usize = 128;
    /// The maximum length of an agent ID.
    pub const AGENT_BYTES_MAX: usize = 64;
    /// The minimum length of an agent ID. Shorter IDs could collide by accident.
    pub const AGENT_BYTES_MIN: usize = 8;
    /// The maximum length of a request ID, which fits a UUID, or a client ID with a sequence number.
    pub const REQUEST_BYTES_MAX: usize = 36;
}

/// The error returned when a resource name or ID is malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{found:?} is not {expected}")]
pub struct NameError {
    /// The invalid input, truncated to a readable length.
    pub found: String,
    /// A description of the expected format.
    pub expected: &'static str,
}

/// The scope of a list or watch request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Parent {
    /// All pools and workers.
    All,
    /// A single pool.
    Pool(PoolId),
    /// A single worker.
    Worker(WorkerId),
}

const POOL_FORMAT: &str = "`pools/{pool}` with an id of the form [a-z]([a-z0-9-]{0,61}[a-z0-9])?";
const WORKER_FORMAT: &str = "`pools/{pool}/workers/{worker}` with ids of the form [a-z]([a-z0-9-]{0,61}[a-z0-9])?";
const POOL_OR_WORKER_FORMAT: &str =
    "`pools/{pool}` or `pools/{pool}/workers/{worker}` with ids of the form [a-z]([a-z0-9-]{0,61}[a-z0-9])?";
const RETURN_FORMAT: &str = "`pools/{pool}/workers/{worker}/returns/{return}` with a decimal number at its end";
const ACCOUNT_FORMAT: &str =
    "the name of an account: an id of the form [a-z]([a-z0-9-]{0,61}[a-z0-9])?, or agents/{agent}";
const PARENT_FORMAT: &str = "empty, `pools/-`, `pools/{pool}` or `pools/{pool}/workers/{worker}`";
const ID_FORMAT: &str = "an id of the form [a-z]([a-z0-9-]{0,61}[a-z0-9])?";

fn invalid_name_error(text: &str, expected: &'static str) -> NameError {
    const MAX_QUOTED_INPUT_BYTES: usize = 80;
    NameError { found: text[..text.floor_char_boundary(MAX_QUOTED_INPUT_BYTES)].to_owned(), expected }
}

/// Returns `true` if `text` is a valid pool or worker ID: `[a-z]([a-z0-9-]{0,61}[a-z0-9])?`.
pub fn is_id(text: &str) -> bool {
    let bytes = text.as_bytes();
    let word = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    (1..=limits::ID_BYTES_MAX).contains(&bytes.len())
        && bytes.first().is_some_and(u8::is_ascii_lowercase)
        && bytes.last().is_some_and(word)
        && bytes.iter().all(|b| word(b) || *b == b'-')
}

/// Parses a pool ID that has no `pools/` prefix, as used in `CreatePool`.
///
/// # Errors
/// Fails if `text` is not a valid ID.
pub fn pool_id(text: &str) -> Result<PoolId, NameError> {
    if is_id(text) { Ok(PoolId::from(text)) } else { Err(invalid_name_error(text, ID_FORMAT)) }
}

/// Parses an account name, which is either an ID or `agents/{agent}`.
///
/// # Errors
/// Fails if `text` has neither form.
pub fn account(text: &str) -> Result<AccountId, NameError> {
    let agent = text.strip_prefix("agents/").is_some_and(|agent| crate::convert::agent::parse_agent_id(agent).is_ok());
    if agent || is_id(text) { Ok(AccountId::from(text)) } else { Err(invalid_name_error(text, ACCOUNT_FORMAT)) }
}

/// Returns `true` if `text` is a pool ID, or a prefix of one followed by `*`.
pub fn is_pool_pattern(text: &str) -> bool {
    let word = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let begins = |start: &str| start.len() < limits::ID_BYTES_MAX && start.bytes().all(word);
    is_id(text) || text.strip_suffix('*').is_some_and(begins)
}

/// Parses a pool name of the form `pools/{pool}`.
///
/// # Errors
/// Fails if `text` does not have that form.
pub fn pool(text: &str) -> Result<PoolId, NameError> {
    let id = text.strip_prefix("pools/").filter(|id| is_id(id));
    id.map(PoolId::from).ok_or_else(|| invalid_name_error(text, POOL_FORMAT))
}

/// Parses a worker name of the form `pools/{pool}/workers/{worker}`.
///
/// # Errors
/// Fails if `text` does not have that form.
pub fn worker(text: &str) -> Result<WorkerId, NameError> {
    match text.strip_prefix("pools/").and_then(|ids| ids.split_once("/workers/")) {
        Some((pool, worker)) if is_id(pool) && is_id(worker) => Ok(WorkerId::new(pool, worker)),
        _ => Err(invalid_name_error(text, WORKER_FORMAT)),
    }
}

/// Parses `pools/{pool}` or `pools/{pool}/workers/{worker}`, and returns the pool ID and the worker ID, if there is
/// one.
///
/// # Errors
/// Fails if `text` has neither form.
pub fn pool_or_worker(text: &str) -> Result<(PoolId, Option<Arc<str>>), NameError> {
    let worker = |_| worker(text).map(|worker| (worker.pool, Some(worker.name)));
    pool(text).map(|pool| (pool, None)).or_else(worker).map_err(|_| invalid_name_error(text, POOL_OR_WORKER_FORMAT))
}

/// Parses the resource name of a worker's return to its pool, `pools/{pool}/workers/{worker}/returns/{return}`, into
/// the worker ID and the return ID.
///
/// # Errors
/// Fails if `text` does not have that form, or if the number has a sign or a leading zero.
pub fn return_(text: &str) -> Result<(WorkerId, Token), NameError> {
    let refused = || invalid_name_error(text, RETURN_FORMAT);
    let (of, number) = text.rsplit_once("/returns/").ok_or_else(refused)?;
    let worker = worker(of).map_err(|_| refused())?;
    let token = number.parse::<u64>().ok().filter(|token| token.to_string() == number).ok_or_else(refused)?;
    Ok((worker, Token(token)))
}

/// Parses the `parent` field that sets the scope of a list or watch request.
///
/// # Errors
/// Fails unless `text` is empty, `pools/-`, a pool name or a worker name.
pub fn parent(text: &str) -> Result<Parent, NameError> {
    if text.is_empty() || text == "pools/-" {
        return Ok(Parent::All);
    }
    pool(text)
        .map(Parent::Pool)
        .or_else(|_| worker(text).map(Parent::Worker))
        .map_err(|_| invalid_name_error(text, PARENT_FORMAT))
}

/// Formats a pool's resource name, `pools/{pool}`.
pub fn pool_name(pool: &PoolId) -> String {
    format!("pools/{pool}")
}

/// Formats a worker's resource name, `pools/{pool}/workers/{worker}`.
pub fn worker_name(worker: &WorkerId) -> String {
    ["pools/", worker.pool.as_str(), "/workers/", &worker.name].concat()
}

/// Formats the resource name of the record of a worker being given back and cleaned:
/// `pools/{pool}/workers/{worker}/returns/{return}`. `token` is the record's ID.
pub fn return_name(worker: &WorkerId, token: Token) -> String {
    format!("{}/returns/{token}", worker_name(worker))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        let id = WorkerId::new("ci", "w-1");
        assert_eq!(worker(&worker_name(&id)), Ok(id.clone()));
        assert_eq!(pool(&pool_name(&id.pool)), Ok(id.pool.clone()));
        assert_eq!(return_(&return_name(&id, Token(7))), Ok((id.clone(), Token(7))));
        assert_eq!(parent(""), Ok(Parent::All));
        assert_eq!(parent("pools/-"), Ok(Parent::All));
        assert_eq!(parent("pools/ci"), Ok(Parent::Pool(id.pool.clone())));
        assert_eq!(parent("pools/ci/workers/w-1"), Ok(Parent::Worker(id.clone())));
        assert_eq!(pool_or_worker("pools/ci"), Ok((id.pool.clone(), None)));
        assert_eq!(pool_or_worker("pools/ci/workers/w-1"), Ok((id.pool, Some(id.name))));
        assert!(pool_or_worker("pools/ci/workers/").is_err());
    }

    #[test]
    fn malformed_names_are_refused() {
        let long = "a".repeat(64);
        for id in ["", "A", "1a", "-a", "a-", "a_b", "a b", "ä", "a/b", "a\0", long.as_str()] {
            assert!(pool_id(id).is_err(), "{id:?}");
            assert!(pool(&format!("pools/{id}")).is_err(), "{id:?}");
            assert!(worker(&format!("pools/ci/workers/{id}")).is_err(), "{id:?}");
            assert!(worker(&format!("pools/{id}/workers/w")).is_err(), "{id:?}");
        }
        for name in ["ci", "pools", "pools/", "/pools/ci", "pools/ci/", "pool/ci", "pools/ci/workers", "Pools/ci"] {
            assert!(pool(name).is_err(), "{name:?}");
            assert!(worker(name).is_err(), "{name:?}");
        }
        for number in ["", "-1", "+1", "01", "1x", "18446744073709551616", "1/"] {
            assert!(return_(&format!("pools/ci/workers/w/returns/{number}")).is_err(), "{number:?}");
        }
        assert!(parent("pools/*").is_err());
        assert!(parent("pools/ci/workers/w/returns/1").is_err());
    }

    #[test]
    fn account_names_are_ids_or_agent_names() {
        for good in ["a", "ci-bot", "agents/agent-01"] {
            assert_eq!(account(good).map(|id| id.to_string()).as_deref(), Ok(good));
        }
        for bad in ["", "A", "a_b", "agents/", "agents/short", "agent/agent-01", "agents/agent-01/x"] {
            assert!(account(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn pool_pattern_is_an_id_or_a_wildcard_prefix() {
        assert!(["ci", "*", "gpu-*", "g*"].into_iter().all(is_pool_pattern));
        assert!(!["", "**", "*ci", "gpu-", "GPU*", "pools/ci", "a b*"].into_iter().any(is_pool_pattern));
    }

    #[test]
    fn the_longest_id_is_accepted() {
        assert!(is_id(&"a".repeat(limits::ID_BYTES_MAX)));
        assert!(is_id("a"));
    }

    #[test]
    fn name_error_truncates_long_input() {
        let refused = pool(&"ä".repeat(1000)).unwrap_err();
        assert!(refused.found.len() <= 80);
    }
}
