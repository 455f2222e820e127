//! Access tokens: the text by which an account proves itself.
//!
//! `remuda_{account}_{secret}`, with 32 random bytes in hexadecimal. The name lets people and scanners see whose token they
//! found. The bytes are random, so that one SHA-256 is enough to keep them by. An agent's token is made of its lasting key.
//!
//! Invariants
//! * No token is shown by `Debug`.
//!
//! Never here: whether a token is good.

use std::fmt;

use remuda_registry::{AccountId, AgentId, SecretHash};
use sha2::{Digest as _, Sha256};

use crate::name;

/// The metadata of a call that carries the token.
pub const HEADER: &str = "authorization";
/// What its value begins with.
const SCHEME: &str = "Bearer ";
/// What every token begins with.
const PREFIX: &str = "remuda_";

/// An access token.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken {
    account: AccountId,
    secret: [u8; 32],
}

/// A text that is no access token. It does not repeat the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not an access token: one has the form remuda_NAME_ and 64 hexadecimal digits")]
pub struct MalformedToken;

impl AccessToken {
    /// The token of an account with this secret.
    pub fn new(account: AccountId, secret: [u8; 32]) -> Self {
        Self { account, secret }
    }

    /// The token of an agent with this key.
    pub fn of_agent(agent: &str, key: [u8; 32]) -> Self {
        Self::new(AccountId::of_agent(&AgentId::from(agent)), key)
    }

    /// The token in a text. What is around it does not count: white space, a byte order mark, and quotes, which are part of a
    /// variable where `docker run --env-file` sets it.
    ///
    /// # Errors
    /// Where there is none.
    pub fn parse(text: &str) -> Result<Self, MalformedToken> {
        let text =
            text.trim_matches(|letter: char| letter.is_whitespace() || matches!(letter, '\u{feff}' | '"' | '\''));
        let parts = text.strip_prefix(PREFIX).and_then(|rest| rest.rsplit_once('_'));
        let (account, digits) = parts.ok_or(MalformedToken)?;
        let account = name::account(account).map_err(|_| MalformedToken)?;
        Ok(Self { account, secret: bytes_of(digits).ok_or(MalformedToken)? })
    }

    /// The token in the metadata of a call; `None` where something else than a token of ours stands there.
    ///
    /// # Errors
    /// Where it begins like one of ours, and is none.
    pub fn from_header(value: &[u8]) -> Result<Option<Self>, MalformedToken> {
        let parts = std::str::from_utf8(value).ok().and_then(|value| value.split_at_checked(SCHEME.len()));
        // HTTP lets a scheme be written in any case.
        let token = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(SCHEME)).map(|(_, token)| token);
        match token.filter(|token| token.starts_with(PREFIX)) {
            Some(token) => Self::parse(token).map(Some),
            None => Ok(None),
        }
    }

    /// The text, for the one who is to have it.
    pub fn text(&self) -> String {
        use fmt::Write as _;
        let mut text = format!("{PREFIX}{}_", self.account);
        self.secret.iter().for_each(|byte| write!(text, "{byte:02x}").expect("a string takes all text"));
        text
    }

    /// The value of [`HEADER`].
    pub fn header(&self) -> String {
        format!("{SCHEME}{}", self.text())
    }

    /// Whose it is.
    pub fn account(&self) -> &AccountId {
        &self.account
    }

    /// What the cluster keeps of it.
    pub fn hash(&self) -> SecretHash {
        SecretHash(Sha256::digest(self.secret).into())
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessToken({}, ..)", self.account)
    }
}

/// The bytes of 64 hexadecimal digits.
fn bytes_of(digits: &str) -> Option<[u8; 32]> {
    if digits.len() != 64 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(digits.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_what_it_shows_and_nothing_else() {
        for token in [
            AccessToken::new("ci-bot".into(), [7; 32]),
            AccessToken::of_agent("agent-0123", std::array::from_fn(|at| u8::try_from(at * 8).expect("below 256"))),
        ] {
            let text = token.text();
            assert_eq!(AccessToken::parse(&format!(" {text}\n")), Ok(token.clone()));
            assert_eq!(AccessToken::from_header(token.header().as_bytes()), Ok(Some(token.clone())));
            assert_eq!(AccessToken::from_header(format!("bearer {text}").as_bytes()), Ok(Some(token.clone())));
            for wrong in
                [&text[1..], &text[..text.len() - 1], &format!("{text}0"), &text.replace("_0", "_g"), "remuda_"]
            {
                assert_eq!(AccessToken::parse(wrong), Err(MalformedToken), "{wrong:?}");
            }
            assert!(!format!("{token:?}").contains(&text[text.len() - 8..]), "{token:?}");
        }
    }

    #[test]
    fn what_others_put_into_the_metadata_is_left_alone() {
        for other in [&b"Basic dXNlcjpwYXNz"[..], b"Bearer eyJhbGciOi", b"", b"\xff"] {
            assert_eq!(AccessToken::from_header(other), Ok(None));
        }
        assert_eq!(AccessToken::from_header(b"Bearer remuda_ci_12"), Err(MalformedToken));
    }
}
