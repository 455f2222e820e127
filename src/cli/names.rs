//! Resolves the short names that users type for pools, workers and jobs into full resource names.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::path::Path;

use prost_types::FieldMask;
use rand::seq::IndexedRandom as _;
use remuda_client::{Client, Error, WorkerId};
use remuda_wire::v1;

use crate::error::Failure;
use crate::output::formatting;

/// The environment variable that selects the pool if `--pool` is not given.
pub(crate) const POOL_ENV_VAR: &str = "REMUDA_POOL";
/// The pool that is used if none is named and there are several, as in the Python client.
const DEFAULT_POOL: &str = "default";
/// The maximum number of pools listed in an error message.
const MAX_POOLS_LISTED: usize = 12;
/// The maximum number of characters of a program's name used in a generated job name.
const MAX_PROGRAM_NAME_CHARS: usize = 24;

/// Expands a pool name such as `p` to `pools/p`. A full name is returned unchanged.
pub(crate) fn full_pool_name(text: &str) -> String {
    if text.starts_with("pools/") { text.to_owned() } else { format!("pools/{text}") }
}

/// Expands the value of `--pool` to a resource name. `p` selects a pool, and `p/w` selects a specific worker.
pub(crate) fn full_pool_or_worker_name(text: &str) -> String {
    match text.strip_prefix("pools/").unwrap_or(text).split_once('/') {
        None => full_pool_name(text),
        Some((pool, worker)) => format!("pools/{pool}/workers/{}", worker.strip_prefix("workers/").unwrap_or(worker)),
    }
}

/// Returns the pool or worker to lease from: the `--pool` value, else `REMUDA_POOL`, else the pool `default`, else
/// the cluster's only pool.
pub(crate) async fn resolve_pool_or_worker(client: &Client, pool_arg: Option<&str>) -> Result<String, Failure> {
    if let Some(named) = pool_arg.map(str::to_owned).or_else(pool_from_env) {
        return Ok(full_pool_or_worker_name(&named));
    }
    let mut pools = list_pool_names(client).await?;
    match pools.len() {
        0 => Err(Failure::NotFound("there is no pool: create one with `remuda pool create NAME`".to_owned())),
        1 => Ok(full_pool_name(&pools.pop_first().unwrap_or_default())),
        _ if pools.contains(DEFAULT_POOL) => Ok(full_pool_name(DEFAULT_POOL)),
        _ => Err(Failure::usage(format!(
            "name a pool with --pool or {POOL_ENV_VAR}: {}",
            formatting::join_names_with_limit(pools, MAX_POOLS_LISTED)
        ))),
    }
}

fn pool_from_env() -> Option<String> {
    remuda_wire::variables::read_text(POOL_ENV_VAR)
}

/// Builds a hint for a pool that does not exist, saying where the name came from and which pools do exist.
pub(crate) async fn missing_pool_hint(client: &Client, missing: &str) -> Option<String> {
    let is_from_env = pool_from_env().is_some_and(|named| full_pool_or_worker_name(&named).starts_with(missing));
    let origin = if is_from_env { format!("{POOL_ENV_VAR} names it; ") } else { String::new() };
    let pools = formatting::join_names_with_limit(list_pool_names(client).await.ok()?, MAX_POOLS_LISTED);
    Some(format!("{origin}the cluster has {}", if pools.is_empty() { "none" } else { &pools }))
}

/// Lists the pools that the caller can see, without the `pools/` prefix.
pub(crate) async fn list_pool_names(client: &Client) -> Result<BTreeSet<String>, Error> {
    let pools = client.list(v1::ListPoolsRequest { page_size: 1000, ..Default::default() }).await?.pools;
    Ok(pools.iter().map(|pool| formatting::short_name(&pool.name)).collect())
}

/// Lists the hosts that have workers.
pub(crate) async fn list_hosts(client: &Client) -> Result<BTreeSet<String>, Error> {
    Ok(list_workers_with_field(client, "labels")
        .await?
        .into_iter()
        .filter_map(|mut worker| worker.labels.remove("host"))
        .collect())
}

/// Lists all workers, fetching only the given field.
pub(crate) async fn list_workers_with_field(client: &Client, field: &str) -> Result<Vec<v1::Worker>, Error> {
    let read_mask = Some(FieldMask { paths: vec![field.to_owned()] });
    Ok(client.list(v1::ListWorkersRequest { page_size: 1000, read_mask, ..Default::default() }).await?.workers)
}

/// Combines `--host` and `--selector` into one label selector.
pub(crate) fn build_selector(host: Option<&str>, labels: &str) -> Result<String, Failure> {
    let is_name =
        |host: &str| !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    match host {
        None => Ok(labels.to_owned()),
        Some(host) if !is_name(host) => Err(Failure::usage(format!("--host {host:?}: must be the name of one host"))),
        Some(host) if labels.trim().is_empty() => Ok(format!("host={host}")),
        Some(host) => Ok(format!("host={host},{labels}")),
    }
}

/// Generates a job name from the program's name and four random characters, such as `make-k3f9`. Arguments are left out
/// because they may be secret.
pub(crate) fn generate_job_name(program: &OsStr) -> String {
    let is_plain = |character: &char| character.is_ascii_alphanumeric() || "-_".contains(*character);
    // The user may have passed a whole shell line or `PASSWORD=..` as the program, so keep only the first word.
    let program = program.to_string_lossy();
    let program = program.split([' ', '=']).next().unwrap_or_default();
    let stem = Path::new(program).file_stem().unwrap_or_default().to_string_lossy();
    let stem: String =
        stem.trim_start_matches(['-', '.']).chars().take_while(is_plain).take(MAX_PROGRAM_NAME_CHARS).collect();
    format!("{}-{}", if stem.is_empty() { "job" } else { &stem }, random_characters(4))
}

/// Returns random letters and digits. The alphabet has no vowels, so they cannot spell a word.
pub(crate) fn random_characters(count: usize) -> String {
    let choose = |_| b"bcdfghjklmnpqrstvwxz23456789".choose(&mut rand::rng()).map(|it| char::from(*it));
    (0..count).filter_map(choose).collect()
}

/// Resolves a worker name. `pools/p/workers/w` and `p/w` are parsed directly, and a bare `w` is looked up in the
/// cluster.
pub(crate) async fn resolve_worker(client: &Client, text: &str) -> Result<WorkerId, Failure> {
    if let Some(id) = parse_qualified_worker(text)? {
        return Ok(id);
    }
    let read_mask = Some(FieldMask { paths: vec!["name".to_owned()] });
    let request =
        v1::ListWorkersRequest { worker_id: text.to_owned(), page_size: 1000, read_mask, ..Default::default() };
    // A replica of 0.6.0 ignores the ID, and lists all workers.
    let workers = client.list(request).await?.workers;
    let names = workers.iter().map(|w| w.name.as_str());
    find_unique_worker(text, names)
}

/// Parses `--job-label KEY=VALUE` arguments into a map.
pub(crate) fn parse_labels(pairs: &[String]) -> Result<HashMap<String, String>, Failure> {
    remuda_daemon::labels::parse_labels("--job-label", pairs).map_err(Failure::usage)
}

/// Parses a worker name that includes its pool. Returns `None` for a bare ID, which needs a lookup.
pub(crate) fn parse_qualified_worker(text: &str) -> Result<Option<WorkerId>, Failure> {
    if text.starts_with("pools/") {
        return Ok(Some(text.parse()?));
    }
    match text.split_once('/') {
        Some((pool, worker)) => Ok(Some(format!("pools/{pool}/workers/{worker}").parse()?)),
        None => Ok(None),
    }
}

/// Returns the worker in `names` whose ID is `worker_id`. Fails unless there is exactly one.
pub(crate) fn find_unique_worker<'a>(
    worker_id: &str,
    names: impl Iterator<Item = &'a str>,
) -> Result<WorkerId, Failure> {
    let found: Vec<&str> = names.filter(|name| name.rsplit('/').next() == Some(worker_id)).collect();
    match found.as_slice() {
        [] => Err(Failure::NotFound(format!("no worker has the id {worker_id}"))),
        [one] => Ok(one.parse()?),
        several => Err(Failure::usage(format!("several workers have the id {worker_id}: {}", several.join(", ")))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_id_must_be_unique() {
        let names = ["pools/a/workers/w-1", "pools/b/workers/w-1", "pools/b/workers/w-2"];
        assert_eq!(find_unique_worker("w-2", names.into_iter()).map(|w| w.to_string()).ok().as_deref(), Some(names[2]));
        assert_eq!(find_unique_worker("w-1", names.into_iter()).map_err(|e| e.status()).err(), Some(2));
        assert_eq!(find_unique_worker("w-3", names.into_iter()).map_err(|e| e.status()).err(), Some(3));
        assert_eq!(find_unique_worker("1", names.into_iter()).map_err(|e| e.status()).err(), Some(3));
    }

    #[test]
    fn a_job_is_named_after_its_program_alone() {
        for (program, stem) in [
            ("make", "make"),
            ("./ci/soak.sh", "soak"),
            ("TOKEN=a/b", "TOKEN"),
            ("mysql -p x/y", "mysql"),
            ("é", "job"),
        ] {
            let name = generate_job_name(program.as_ref());
            assert_eq!(name.rsplit_once('-').map(|(stem, suffix)| (stem, suffix.len())), Some((stem, 4)));
        }
    }

    #[test]
    fn labels_are_keys_and_values() {
        let read = |pair: &str| parse_labels(&[pair.to_owned()]);
        assert_eq!(read("job-key=a=b").ok().and_then(|labels| labels.get("job-key").cloned()).as_deref(), Some("a=b"));
        assert_eq!(read("job-key").map_err(|e| e.status()).err(), Some(2));
        assert_eq!(read("=x").map_err(|e| e.status()).err(), Some(2));
    }

    #[test]
    fn expands_short_names() {
        for (pool_arg, full) in [("ci", "pools/ci"), ("pools/ci", "pools/ci"), ("ci/w", "pools/ci/workers/w")] {
            assert_eq!(full_pool_or_worker_name(pool_arg), full);
        }
        assert_eq!(full_pool_or_worker_name("pools/ci/workers/w"), "pools/ci/workers/w");
        assert_eq!(full_pool_name("ci"), "pools/ci");
        assert_eq!(full_pool_name("pools/ci"), "pools/ci");
        let full = |text| parse_qualified_worker(text).ok().flatten().map(|w| w.to_string());
        assert_eq!(full("ci/w"), full("pools/ci/workers/w"));
        assert_eq!(full("w"), None);
        assert!(parse_qualified_worker("pools/ci").is_err());
    }
}
