//! Determines which user ID ranges can be used for jobs, and the order in which they are tried.
//!
//! Low IDs are preferred, because old archive formats have only 21 bits for the owner: `tar --format=ustar`, Automake's
//! `dist` and Maven's assemblies fail for IDs above 2,097,151. Other software uses parts of the low range:
//!
//! ```text
//!       1 .. 65,535      the host's own users and services
//!  65,536 .. 99,999      unused                                                        tried first
//! 100,000 ..             rootless containers: useradd assigns 65,536 IDs per user, from here upwards
//! 786,432 .. 999,423     rootless containers of the eleventh and later users           tried second
//! 1,000,000 ..           LXD and Incus containers
//! 1,879,048,192 .. 2^31  unused                                                        tried last
//! ```
//!
//! A Kubernetes node assigns 65,536 IDs to each pod, from 65,536 upwards, and records them only in the pod's directory.
//! On such a node the last zone is tried first, even if the agent already has a range elsewhere.
//!
//! In a user namespace only the mapped IDs exist. In most containers, these are the IDs below 65,536.
//!
//! # Invariants
//!
//! * A range is chosen only if this process can use all of its IDs.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;

use remuda_daemon::io_errors::if_present;
use serde::{Deserialize, Serialize};

use crate::sandbox::user_names;

/// The size of a user ID range that the agent picks itself. It is about four times the maximum number of workers.
const AUTOMATIC_RANGE_SIZE: u32 = 1 << 12;
/// The size of a user ID range that starts at the `uids_from` setting.
const CONFIGURED_RANGE_SIZE: u32 = 1 << 16;
/// The first user ID that does not fit in the header of a ustar archive.
const TAR_HEADER_UID_LIMIT: u64 = 1 << 21;
/// The regions of the user ID space from which the agent picks a range for its jobs, in order of preference.
const PREFERRED_UID_REGIONS: [Range<u32>; 3] = [65_536..98_304, 786_432..999_424, 0x7000_0000..0x8000_0000];
/// The region from which to pick user IDs for jobs if IDs above 65,535 are not mapped. It lies near the top of the
/// range that useradd assigns to regular users.
const LOW_UID_REGION: Range<u32> = 45_056..57_344;

/// The kubelet's directory of pods. Each pod's ID mappings are in a file in its subdirectory.
const KUBELET_PODS_DIR: &str = "/var/lib/kubelet/pods";
/// The prefix of the `kubelet` user's line in /etc/subuid. If that line exists, pods get their IDs only from its range.
const KUBELET_SUBUID_PREFIX: &str = "kubelet:";
/// The IDs that a Kubernetes node may eventually assign to pods. The range covers more pods than any node runs.
const POD_ID_RANGE: Range<u64> = 65_536..PREFERRED_UID_REGIONS[2].start as u64;

/// A contiguous range of user IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdRange {
    pub(super) first: u32,
    /// The number of IDs. Records from older releases omit it, which means the size of a `uids_from` range.
    #[serde(default = "configured_range_size")]
    pub(super) count: u32,
}

/// Returns the size of a user ID range that starts at the `uids_from` setting.
pub(super) fn configured_range_size() -> u32 {
    CONFIGURED_RANGE_SIZE
}

impl IdRange {
    /// Returns the user ID range for a `uids_from` setting of `first`.
    pub(super) fn from(first: u32) -> Self {
        Self { first, count: CONFIGURED_RANGE_SIZE }
    }

    pub(super) fn range(self) -> Range<u64> {
        u64::from(self.first)..u64::from(self.first) + u64::from(self.count)
    }

    pub(super) fn contains(self, number: u32) -> bool {
        self.range().contains(&u64::from(number))
    }

    /// Returns `true` if all IDs in the range fit in the header of a ustar archive.
    pub(super) fn fits_in_ustar(self) -> bool {
        self.range().end <= TAR_HEADER_UID_LIMIT
    }
}

/// The user IDs that exist on this host, and those that are already assigned.
#[derive(Debug, Clone, Default)]
pub(super) struct HostUidSpace {
    /// The IDs that are mapped in this user namespace, sorted and with adjacent ranges merged.
    pub(super) mapped: Vec<Range<u64>>,
    pub(super) taken: Vec<Range<u64>>,
    /// The IDs that other software is expected to assign later. They are avoided if possible.
    pub(super) reserved: Vec<Range<u64>>,
}

impl HostUidSpace {
    /// Reads the current ID mappings and assignments of this host.
    pub(super) fn read_from_host() -> io::Result<Self> {
        let [users, groups] =
            ["uid_map", "gid_map"].map(|map| read(format!("/proc/self/{map}")).map(|text| parse_id_map(&text)));
        let mut taken = assigned_ids()?;
        let mut reserved = Vec::new();
        if let Some(pod_ranges) = ids_assigned_to_pods(Path::new(KUBELET_PODS_DIR))? {
            taken.extend(pod_ranges);
            reserved.extend(
                (!read("/etc/subuid")?.lines().any(|line| line.starts_with(KUBELET_SUBUID_PREFIX)))
                    .then_some(POD_ID_RANGE),
            );
        }
        Ok(Self { mapped: intersection(&users?, &groups?), taken, reserved })
    }

    /// Returns `true` if all IDs in the range exist and none is assigned.
    pub(super) fn is_free(&self, range: &Range<u64>) -> bool {
        let exists = self.mapped.iter().any(|mapped| mapped.start <= range.start && range.end <= mapped.end);
        exists && range.start > 0 && self.taken.iter().all(|taken| are_disjoint(taken, range))
    }

    /// Returns `true` if no other software is expected to assign IDs in the range.
    pub(super) fn is_unreserved(&self, range: &Range<u64>) -> bool {
        self.reserved.iter().all(|reserved| are_disjoint(reserved, range))
    }

    /// Returns the user ID ranges that this agent could use for its jobs, in order of preference.
    ///
    /// The starting point within each zone is derived from `instance`, so agents that cannot see each other's claims
    /// rarely collide.
    pub(super) fn candidate_ranges(&self, instance: &str) -> impl Iterator<Item = IdRange> {
        let hash = hash(instance);
        let large = self
            .mapped
            .iter()
            .any(|mapped| mapped.end >= u64::from(PREFERRED_UID_REGIONS[0].start + AUTOMATIC_RANGE_SIZE));
        let zones = if large { PREFERRED_UID_REGIONS.to_vec() } else { vec![LOW_UID_REGION] };
        zones.into_iter().flat_map(move |zone| {
            let ranges = (zone.end - zone.start) / AUTOMATIC_RANGE_SIZE;
            (0..ranges).map(move |next| IdRange {
                first: zone.start + (hash % ranges + next) % ranges * AUTOMATIC_RANGE_SIZE,
                count: AUTOMATIC_RANGE_SIZE,
            })
        })
    }
}

/// Returns a stable 32-bit hash of the text.
pub(super) fn hash(text: &str) -> u32 {
    let hash = blake3::hash(text.as_bytes());
    u32::from_le_bytes(hash.as_bytes()[..4].try_into().expect("a slice of four bytes converts to an array"))
}

pub(super) fn are_disjoint(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.end <= other.start || other.end <= one.start
}

fn read(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(if_present(File::open(path).and_then(io::read_to_string))?.unwrap_or_default())
}

/// Parses a `uid_map` or `gid_map`, whose lines are `inside outside count`. An empty map means that all IDs exist.
fn parse_id_map(map: &str) -> Vec<Range<u64>> {
    let line = |line: &str| {
        let mut fields = line.split_whitespace().map(|field| field.parse::<u64>().ok());
        let (inside, _, count) = (fields.next()??, fields.next()??, fields.next()??);
        Some(inside..inside + count)
    };
    let mut found: Vec<Range<u64>> = map.lines().filter_map(line).collect();
    if found.is_empty() {
        found.push(0..1 << 32);
    }
    found.sort_by_key(|range| range.start);
    found.dedup_by(|next, range| {
        let follows = next.start <= range.end;
        if follows {
            range.end = range.end.max(next.end);
        }
        follows
    });
    found
}

/// Returns the intersection of two lists of ranges.
fn intersection(left: &[Range<u64>], right: &[Range<u64>]) -> Vec<Range<u64>> {
    let both = |one: &Range<u64>, other: &Range<u64>| one.start.max(other.start)..one.end.min(other.end);
    let pairs = left.iter().flat_map(|one| right.iter().map(move |other| both(one, other)));
    pairs.filter(|range| !range.is_empty()).collect()
}

/// Returns the IDs that are assigned in /etc/passwd, /etc/group, /etc/subuid and /etc/subgid.
fn assigned_ids() -> io::Result<Vec<Range<u64>>> {
    let files: [(&str, &[usize], Option<usize>); 4] = [
        ("/etc/passwd", &[2, 3], None),
        ("/etc/group", &[2], None),
        ("/etc/subuid", &[1], Some(2)),
        ("/etc/subgid", &[1], Some(2)),
    ];
    let mut found = Vec::new();
    for (file, fields, count) in files {
        // An agent's claim covers the users that it has named.
        let text = read(file)?;
        let lines: Vec<&str> = text.lines().filter(|line| !user_names::is_job_entry(line)).collect();
        found.extend(parse_id_ranges(&lines.join("\n"), fields, count));
    }
    Ok(found)
}

/// Returns the IDs assigned to pods, or `None` if the host is not a Kubernetes node.
fn ids_assigned_to_pods(pods: &Path) -> io::Result<Option<Vec<Range<u64>>>> {
    let Some(pods) = if_present(fs::read_dir(pods))? else { return Ok(None) };
    let mut found = Vec::new();
    for pod in pods {
        let text = read(pod?.path().join("userns"))?;
        let Ok(PodIds { users, groups }) = serde_json::from_str(&text) else { continue };
        found.extend(users.iter().chain(&groups).map(|ids| ids.first..ids.first.saturating_add(ids.count)));
    }
    Ok(Some(found))
}

/// The contents of the `userns` file that the kubelet writes for a pod.
#[derive(Deserialize)]
struct PodIds {
    #[serde(rename = "uidMappings")]
    users: Vec<HostIds>,
    #[serde(rename = "gidMappings")]
    groups: Vec<HostIds>,
}

#[derive(Deserialize)]
struct HostIds {
    #[serde(rename = "hostId")]
    first: u64,
    #[serde(rename = "length")]
    count: u64,
}

/// Parses ID ranges from a colon-separated file. `fields` are the columns with a first ID, and `count` is the column
/// with the range's length, if any.
fn parse_id_ranges(text: &str, fields: &[usize], count: Option<usize>) -> Vec<Range<u64>> {
    let line = |line: &str| {
        let parts: Vec<&str> = line.split(':').collect();
        let number = |field: usize| parts.get(field).and_then(|part| part.trim().parse::<u64>().ok());
        let length = count.map_or(Some(1), number).unwrap_or(1);
        let ranges = fields.iter().filter_map(|field| Some(number(*field)?..number(*field)?.saturating_add(length)));
        ranges.collect::<Vec<_>>()
    };
    text.lines().flat_map(line).collect()
}

#[cfg(test)]
impl HostUidSpace {
    /// Returns an ID space in which every ID exists and only `taken` is assigned.
    pub(super) fn with_assigned(taken: &[Range<u64>]) -> Self {
        Self { mapped: parse_id_map(""), taken: taken.to_vec(), reserved: Vec::new() }
    }

    /// Returns an ID space like [`Self::with_assigned`], on a Kubernetes node.
    pub(super) fn on_kubernetes_node(taken: &[Range<u64>]) -> Self {
        Self { reserved: vec![POD_ID_RANGE], ..Self::with_assigned(taken) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(map: &str, subuid: &str) -> HostUidSpace {
        HostUidSpace { mapped: parse_id_map(map), taken: parse_id_ranges(subuid, &[1], Some(2)), reserved: Vec::new() }
    }

    fn first_free(id_space: &HostUidSpace, instance: &str) -> IdRange {
        id_space.candidate_ranges(instance).find(|span| id_space.is_free(&span.range())).expect("an ID range is free")
    }

    #[test]
    fn prefers_ids_that_fit_in_ustar_archives() {
        // The cases have no subordinate IDs, those of one user, those of eleven users, and those of LXD.
        let eleven: String = (0..11).map(|user| format!("u{user}:{}:65536\n", 100_000 + user * 65_536)).collect();
        for subuid in ["", "joe:100000:65536\n", &eleven, "root:1000000:1000000000\n"] {
            for instance in ["one", "two", "three"] {
                let span = first_free(&host("", subuid), instance);
                assert!(span.fits_in_ustar() && span.first >= 65_536, "{span:?} beside {subuid:?}");
            }
        }
        let full = first_free(&host("", "all:65536:2031616\n"), "one");
        assert!(full.first >= 0x7000_0000, "expected a fallback to the high range, got {full:?}");
    }

    #[test]
    fn finds_ids_inside_a_user_namespace() {
        // The maps of a pod with `hostUsers: false` and of rootless Podman.
        for map in ["0 2147483648 65536\n", "0 1000 1\n1 100000 65536\n"] {
            let span = first_free(&host(map, ""), "one");
            assert!(LOW_UID_REGION.contains(&span.first) && span.range().end <= 65_536, "{span:?} in {map:?}");
        }
        let alone = host("0 1000 1\n", "");
        assert!(alone.candidate_ranges("one").all(|span| !alone.is_free(&span.range())), "there is no user but root");
        assert_eq!(intersection(&parse_id_map("0 0 100\n"), &parse_id_map("50 0 100\n")), vec![50..100]);
    }

    #[test]
    fn reads_pod_ids_from_the_kubelet_directory() {
        let node = tempfile::tempdir().unwrap();
        let pods = node.path().join("pods");
        assert_eq!(ids_assigned_to_pods(&pods).unwrap(), None, "the host is not a Kubernetes node");
        for pod in ["own", "of-the-host", "half-written"] {
            fs::create_dir_all(pods.join(pod)).unwrap();
        }
        let ids = r#"[{"hostId":131072,"containerId":0,"length":65536}]"#;
        fs::write(pods.join("own/userns"), format!(r#"{{"uidMappings":{ids},"gidMappings":{ids}}}"#)).unwrap();
        fs::write(pods.join("half-written/userns"), r#"{"uidMap"#).unwrap();
        assert_eq!(ids_assigned_to_pods(&pods).unwrap(), Some(vec![131_072..196_608; 2]));
    }

    #[test]
    fn assigned_ids_are_not_free() {
        let passwd = parse_id_ranges("root:x:0:0::/:/bin/sh\njoe:x:70000:100::/:/bin/sh\n", &[2, 3], None);
        assert_eq!(passwd.len(), 4);
        let id_space = HostUidSpace { taken: passwd, ..host("", "") };
        assert!(!id_space.is_free(&(65_536..131_072)) && id_space.is_free(&(70_001..131_072)));
        assert!(!id_space.is_free(&(0..10)), "root's ids are never free");
    }
}
