//! Stores a client's access token and attaches it to requests.
//!
//! Requests are built in many places, including other crates. The token is therefore kept in a task-local variable
//! during each attempt, and [`with_access_token`] copies it into the request.
//!
//! A token file is reloaded when the cluster rejects the current token. This allows an account to be replaced while its
//! clients are running, without any call failing.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use remuda_wire::release;
use remuda_wire::token::{AccessToken, HEADER};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

use crate::error::Error;

tokio::task_local! {
    /// The access token for the calls that the current task makes.
    static TASK_ACCESS_TOKEN: Option<TokenHeader>;
}

/// An access token in the form of a gRPC header value. It is marked as sensitive, so `Debug` does not print it.
pub(crate) type TokenHeader = AsciiMetadataValue;

/// A client's current access token, and the file to reload it from, if any.
#[derive(Debug)]
pub(crate) struct Credentials {
    file: Option<PathBuf>,
    current: Mutex<TokenHeader>,
}

impl Credentials {
    /// Creates credentials from a fixed token.
    pub(crate) fn from_token(token: &AccessToken) -> Self {
        Self { file: None, current: Mutex::new(header(token)) }
    }

    /// Creates credentials from the token in the file at `path`.
    pub(crate) fn from_file(path: PathBuf) -> Result<Self, Error> {
        // If the caller passed a token instead of a path, keep it out of the error message, which may be logged.
        if AccessToken::parse(&path.to_string_lossy()).is_ok() && !path.exists() {
            return Err(Error::invalid("expected the path of a token file, but got an access token"));
        }
        let current = read_token_file(&path).map_err(|why| Error::invalid(format!("{}: {why}", path.display())))?;
        Ok(Self { file: Some(path), current: Mutex::new(current) })
    }

    /// Returns the header value for the current token.
    pub(crate) fn header(&self) -> TokenHeader {
        self.current.lock().clone()
    }

    /// Reloads the token file if `refused` is still the current token. Returns `true` if future calls will carry a
    /// different token.
    pub(crate) fn reload_if_refused(&self, refused: &TokenHeader) -> bool {
        let mut current = self.current.lock();
        // Blocking is acceptable here: the file is small and is only read when a token is rejected.
        if *current == *refused
            && let Some(file) = &self.file
        {
            match read_token_file(file) {
                Ok(newer) => *current = newer,
                Err(why) => {
                    tracing::warn!(
                        file = %file.display(),
                        %why,
                        "the access token was rejected, and no valid token could be read from its file"
                    )
                }
            }
        }
        *current != *refused
    }
}

fn read_token_file(path: &Path) -> Result<TokenHeader, Box<dyn std::error::Error>> {
    let bytes = std::fs::read(path)?;
    // A byte order mark selects the encoding, such as the UTF-16 that PowerShell writes.
    Ok(header(&AccessToken::parse(&encoding_rs::UTF_8.decode(&bytes).0)?))
}

fn header(token: &AccessToken) -> TokenHeader {
    let mut header = TokenHeader::try_from(token.header()).expect("tokens are ASCII");
    header.set_sensitive(true);
    header
}

/// Runs `work` with `token` as the access token for all calls that it makes.
pub(crate) fn with_task_token<F: Future>(token: Option<TokenHeader>, work: F) -> impl Future<Output = F::Output> {
    TASK_ACCESS_TOKEN.scope(token, work)
}

/// Returns the current task's access token, if any.
pub(crate) fn task_token() -> Option<TokenHeader> {
    TASK_ACCESS_TOKEN.try_with(Clone::clone).ok().flatten()
}

/// Wraps `message` in a request that carries the client's access token and names its release.
///
/// Call this inside the closure that you pass to [`Client::call`](crate::Client::call). Anywhere else, the request
/// carries no token.
pub fn with_access_token<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(release::HEADER, AsciiMetadataValue::from_static(release::CURRENT));
    if let Some(token) = task_token() {
        request.metadata_mut().insert(HEADER, token);
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_is_scoped_to_the_call_and_redacted_in_debug_output() {
        let credentials = Credentials::from_token(&AccessToken::new("ci".into(), [7; 32]));
        let carried = with_task_token(Some(credentials.header()), async { with_access_token(()) }).await;
        assert!(carried.metadata().get(HEADER).is_some_and(|token| *token == credentials.header()));
        assert!(!format!("{carried:?} {credentials:?}").contains("0707"));
        assert!(with_access_token(()).metadata().get(HEADER).is_none());
    }

    #[test]
    fn rejected_token_is_reloaded_from_its_file() {
        let path = std::env::temp_dir().join(format!("remuda-token-{}", std::process::id()));
        let token = |byte| AccessToken::new("ci".into(), [byte; 32]);
        std::fs::write(&path, token(1).text()).unwrap();
        let credentials = Credentials::from_file(path.clone()).unwrap();
        let first = credentials.header();
        assert!(!credentials.reload_if_refused(&first));
        std::fs::write(&path, token(2).text()).unwrap();
        assert!(credentials.reload_if_refused(&first) && credentials.header() == header(&token(2)));
        std::fs::write(&path, "half a tok").unwrap();
        assert!(credentials.reload_if_refused(&first) && !credentials.reload_if_refused(&header(&token(2))));
        std::fs::remove_file(&path).unwrap();
        assert!(Credentials::from_file(path).is_err());
    }
}
