//! The access token of a client, and how it gets into calls.
//!
//! Requests are made in many places, also in other crates. So the token goes with the task that makes an attempt, and
//! [`signed`] puts it into a request.
//!
//! A token in a file is read again when the cluster refuses the one that was sent. So an account can be replaced while its
//! clients run, and no call fails.
//!
//! Never here: whether a connection is private, see `private.rs`.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use remuda_wire::token::{AccessToken, HEADER};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

use crate::error::Error;

tokio::task_local! {
    /// What the calls of the task carry.
    static PRESENT: Option<Header>;
}

/// A token as calls carry it. `Debug` does not show it.
pub(crate) type Header = AsciiMetadataValue;

/// Where a client has its token from.
#[derive(Debug)]
pub(crate) struct Credentials {
    file: Option<PathBuf>,
    present: Mutex<Header>,
}

impl Credentials {
    /// This token.
    pub(crate) fn of(token: &AccessToken) -> Self {
        Self { file: None, present: Mutex::new(header(token)) }
    }

    /// The token in a file.
    pub(crate) fn in_file(path: PathBuf) -> Result<Self, Error> {
        // It must not get into a message: that may go to a log.
        if AccessToken::parse(&path.to_string_lossy()).is_ok() && !path.exists() {
            return Err(Error::invalid("an access token stands where the name of its file belongs"));
        }
        let present = read(&path).map_err(|why| Error::invalid(format!("{}: {why}", path.display())))?;
        Ok(Self { file: Some(path), present: Mutex::new(present) })
    }

    /// What calls carry.
    pub(crate) fn header(&self) -> Header {
        self.present.lock().clone()
    }

    /// Whether calls carry another token from now on than this one, which was refused.
    pub(crate) fn replaced(&self, refused: &Header) -> bool {
        let mut present = self.present.lock();
        // A small file, read once for each refused token.
        if *present == *refused
            && let Some(file) = &self.file
        {
            match read(file) {
                Ok(newer) => *present = newer,
                Err(why) => {
                    tracing::warn!(file = %file.display(), %why, "the access token is refused, and its file has none")
                }
            }
        }
        *present != *refused
    }
}

fn read(path: &Path) -> Result<Header, Box<dyn std::error::Error>> {
    let bytes = std::fs::read(path)?;
    // PowerShell writes UTF-16, in which each letter of a token has a zero behind it.
    let wide: Option<Vec<u8>> =
        bytes.strip_prefix(b"\xff\xfe").map(|wide| wide.iter().copied().filter(|byte| *byte != 0).collect());
    Ok(header(&AccessToken::parse(&String::from_utf8_lossy(&wide.unwrap_or(bytes)))?))
}

fn header(token: &AccessToken) -> Header {
    let mut header = Header::try_from(token.header()).expect("a token is of ASCII");
    header.set_sensitive(true);
    header
}

/// Runs `work` so that its calls carry a token.
pub(crate) fn carrying<F: Future>(token: Option<Header>, work: F) -> impl Future<Output = F::Output> {
    PRESENT.scope(token, work)
}

/// What the calls of the present task carry.
pub(crate) fn present() -> Option<Header> {
    PRESENT.try_with(Clone::clone).ok().flatten()
}

/// The request of a message, with the access token of the client whose attempt the present task makes. For calls that
/// [`Client::call`](crate::Client::call) sends and this crate does not know.
pub fn signed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = present() {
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
