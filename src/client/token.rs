//! Stores a client's access token and attaches it to requests.
//!
//! Requests are built in many places, including other crates. The token is therefore kept in a task-local variable
//! during each attempt, and [`signed`] copies it into the request.
//!
//! A token file is reloaded when the cluster rejects the current token. This allows an account to be replaced while its
//! clients are running, without any call failing.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use remuda_wire::token::{AccessToken, HEADER};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

use crate::error::Error;

tokio::task_local! {
    /// The access token for the calls that the current task makes.
    static PRESENT: Option<Header>;
}

/// An access token in the form of a gRPC header value. It is marked as sensitive, so `Debug` does not print it.
pub(crate) type Header = AsciiMetadataValue;

/// A client's current access token, and the file to reload it from, if any.
#[derive(Debug)]
pub(crate) struct Credentials {
    file: Option<PathBuf>,
    present: Mutex<Header>,
}

impl Credentials {
    /// Creates credentials from a fixed token.
    pub(crate) fn of(token: &AccessToken) -> Self {
        Self { file: None, present: Mutex::new(header(token)) }
    }

    /// Creates credentials from the token in the file at `path`.
    pub(crate) fn in_file(path: PathBuf) -> Result<Self, Error> {
        // If the caller passed a token instead of a path, keep it out of the error message, which may be logged.
        if AccessToken::parse(&path.to_string_lossy()).is_ok() && !path.exists() {
            return Err(Error::invalid("expected the path of a token file, but got an access token"));
        }
        let present = read(&path).map_err(|why| Error::invalid(format!("{}: {why}", path.display())))?;
        Ok(Self { file: Some(path), present: Mutex::new(present) })
    }

    /// Returns the header value for the current token.
    pub(crate) fn header(&self) -> Header {
        self.present.lock().clone()
    }

    /// Reloads the token file if `refused` is still the current token. Returns `true` if future calls will carry a
    /// different token.
    pub(crate) fn replaced(&self, refused: &Header) -> bool {
        let mut present = self.present.lock();
        // Blocking is acceptable here: the file is small and is only read when a token is rejected.
        if *present == *refused
            && let Some(file) = &self.file
        {
            match read(file) {
                Ok(newer) => *present = newer,
                Err(why) => {
                    tracing::warn!(file = %file.display(), %why, "the access token was rejected, and no valid token could be read from its file")
                }
            }
        }
        *present != *refused
    }
}

fn read(path: &Path) -> Result<Header, Box<dyn std::error::Error>> {
    let bytes = std::fs::read(path)?;
    // PowerShell writes UTF-16, in which each character of a token is followed by a zero byte.
    let wide: Option<Vec<u8>> =
        bytes.strip_prefix(b"\xff\xfe").map(|wide| wide.iter().copied().filter(|byte| *byte != 0).collect());
    Ok(header(&AccessToken::parse(&String::from_utf8_lossy(&wide.unwrap_or(bytes)))?))
}

fn header(token: &AccessToken) -> Header {
    let mut header = Header::try_from(token.header()).expect("tokens are ASCII");
    header.set_sensitive(true);
    header
}

/// Runs `work` with `token` as the access token for all calls that it makes.
pub(crate) fn carrying<F: Future>(token: Option<Header>, work: F) -> impl Future<Output = F::Output> {
    PRESENT.scope(token, work)
}

/// Returns the current task's access token, if any.
pub(crate) fn task_token() -> Option<Header> {
    PRESENT.try_with(Clone::clone).ok().flatten()
}

/// Wraps `message` in a request that carries the client's access token.
///
/// Call this inside the closure that you pass to [`Client::call`](crate::Client::call). Anywhere else, the request
/// carries no token.
pub fn signed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = task_token() {
        request.metadata_mut().insert(HEADER, token);
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_calls_of_the_client_carry_its_token_and_nobody_can_print_it() {
        let credentials = Credentials::of(&AccessToken::new("ci".into(), [7; 32]));
        let carried = carrying(Some(credentials.header()), async { signed(()) }).await;
        assert!(carried.metadata().get(HEADER).is_some_and(|token| *token == credentials.header()));
        assert!(!format!("{carried:?} {credentials:?}").contains("0707"));
        assert!(signed(()).metadata().get(HEADER).is_none());
    }

    #[test]
    fn a_refused_token_is_replaced_by_the_one_that_its_file_has_by_then() {
        let path = std::env::temp_dir().join(format!("remuda-token-{}", std::process::id()));
        let token = |byte| AccessToken::new("ci".into(), [byte; 32]);
        std::fs::write(&path, token(1).text()).unwrap();
        let credentials = Credentials::in_file(path.clone()).unwrap();
        let first = credentials.header();
        assert!(!credentials.replaced(&first));
        std::fs::write(&path, token(2).text()).unwrap();
        assert!(credentials.replaced(&first) && credentials.header() == header(&token(2)));
        std::fs::write(&path, "half a tok").unwrap();
        assert!(credentials.replaced(&first) && !credentials.replaced(&header(&token(2))));
        std::fs::remove_file(&path).unwrap();
        assert!(Credentials::in_file(path).is_err());
    }
}
