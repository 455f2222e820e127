//! The identifiers of workers and jobs. Parsing checks only their syntax, not whether they exist.

use std::fmt;
use std::str::FromStr;

use crate::error::Error;

/// The maximum length of a job id in characters, as set by the API.
const MAX_JOB_ID_CHARS: usize = 128;

/// A worker's resource name, `pools/{pool}/workers/{worker}`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerId(String);

impl WorkerId {
    /// Returns the full resource name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the resource name of the worker's pool, such as `pools/ci`.
    pub fn pool(&self) -> &str {
        self.0.split("/workers/").next().unwrap_or(&self.0)
    }

    /// Returns the worker's short name, such as `w-1` for `pools/ci/workers/w-1`.
    pub fn bare(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or(&self.0)
    }
}

impl FromStr for WorkerId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        remuda_wire::name::worker(text).map_err(|e| Error::invalid(e.to_string()))?;
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The id of a job. The client chooses it, and a cluster accepts 1 to 128 bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(String);

impl JobId {
    /// Returns the id as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for JobId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text.chars().count() {
            1..=MAX_JOB_ID_CHARS => Ok(Self(text.to_owned())),
            n => Err(Error::invalid(format!("a job id must have 1 to {MAX_JOB_ID_CHARS} characters, not {n}"))),
        }
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_id_requires_a_full_resource_name() {
        let worker: WorkerId = "pools/ci/workers/w-1".parse().expect("the worker name is valid");
        assert_eq!((worker.pool(), worker.bare()), ("pools/ci", "w-1"));
        for bad in ["w-1", "pools/ci", "pools/CI/workers/w", "pools/ci/workers/w/returns/1", ""] {
            assert!(bad.parse::<WorkerId>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn job_id_has_1_to_128_characters() {
        assert!("".parse::<JobId>().is_err());
        assert!("j".repeat(129).parse::<JobId>().is_err());
        assert!("j".repeat(128).parse::<JobId>().is_ok());
    }
}
