//! The request header in which a client names its release, so that a replica knows which fields the client can send.

use tonic::metadata::MetadataMap;

/// The name of the header. Clients before 0.5.0 do not send it.
pub const HEADER: &str = "remuda-release";

/// The release of this build.
pub const CURRENT: &str = env!("CARGO_PKG_VERSION");

/// The job label with which a replica records that the `remuda` command or Rust client of a release before 0.5.0 has
/// acquired a lease. An agent cannot see that itself, because 0.5.0 sends it the same requests.
pub const OLD_CLIENT_LABEL: &str = "remuda/old-client";

/// Returns `true` if a request is from a Rust client, and does not name its release.
pub fn is_unnamed_rust_client(metadata: &MetadataMap) -> bool {
    !metadata.contains_key(HEADER) && metadata.get("user-agent").is_some_and(|it| it.as_bytes().starts_with(b"tonic/"))
}

/// Returns the major and minor version of a release such as `0.5.0`, or `None` if it has another form.
pub(crate) fn parse(release: &str) -> Option<(u32, u32)> {
    let mut parts = release.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
