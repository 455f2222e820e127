//! Parses and formats the access tokens that accounts authenticate with. It does not check whether a token belongs to a
//! valid account.
//!
//! A token has the form `remuda_{account}_{secret}`, where the secret is 32 random bytes in hexadecimal. The account
//! name lets people and secret scanners identify a leaked token. Because the secret is random, a single SHA-256 hash is
//! enough to store it safely. An agent's token uses the agent's persistent key as its secret.
//!
//! # Invariants
//! * `Debug` output never includes the secret.

use std::fmt;

use remuda_registry::{AccountId, AgentId, SecretHash};
use sha2::{Digest as _, Sha256};

use crate::name;

/// The name of the gRPC metadata header that carries the token.
pub const HEADER: &str = "authorization";
/// The authentication scheme that precedes the token in the header value.
const AUTH_SCHEME: &str = "Bearer ";
/// The prefix of every access token.
const TOKEN_PREFIX: &str = "remuda_";

/// An access token, consisting of an account name and a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken {
    account: AccountId,
    secret: [u8; 32],
}

/// The error returned when a string is not an access token. It omits the string, which might contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not an access token: expected remuda_NAME_ followed by 64 hexadecimal digits")]
pub struct MalformedToken;

impl AccessToken {
    /// Creates the token for an account from its secret.
    pub fn new(account: AccountId, secret: [u8; 32]) -> Self {
        Self { account, secret }
    }

    /// Creates the access token for an agent's own account, using the agent's key as the secret.
    pub fn of_agent(agent: &str, key: [u8; 32]) -> Self {
        Self::new(AccountId::of_agent(&AgentId::from(agent)), key)
    }

    /// Parses a token, ignoring surrounding whitespace, quotes and a byte order mark. Quotes are ignored because
    /// `docker run --env-file` leaves them in a variable's value.
    ///
    /// # Errors
    /// Fails if `text` is not a well-formed token.
    pub fn parse(text: &str) -> Result<Self, MalformedToken> {
        let text =
            text.trim_matches(|letter: char| letter.is_whitespace() || matches!(letter, '\u{feff}' | '"' | '\''));
        let parts = text.strip_prefix(TOKEN_PREFIX).and_then(|rest| rest.rsplit_once('_'));
        let (account, digits) = parts.ok_or(MalformedToken)?;
        let account = name::account(account).map_err(|_| MalformedToken)?;
        Ok(Self { account, secret: hex::FromHex::from_hex(digits).map_err(|_| MalformedToken)? })
    }

    /// Parses the value of an `authorization` header. Returns `None` if it holds something other than a Remuda token.
    ///
    /// # Errors
    /// Fails if the value starts like a Remuda token but is malformed.
    pub fn from_header(value: &[u8]) -> Result<Option<Self>, MalformedToken> {
        let parts = std::str::from_utf8(value).ok().and_then(|value| value.split_at_checked(AUTH_SCHEME.len()));
        // HTTP authentication schemes are case-insensitive.
        let token = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(AUTH_SCHEME)).map(|(_, token)| token);
        match token.filter(|token| token.starts_with(TOKEN_PREFIX)) {
            Some(token) => Self::parse(token).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the full token, including its secret. Show it only to the token's owner.
    pub fn text(&self) -> String {
        format!("{TOKEN_PREFIX}{}_{}", self.account, hex::encode(self.secret))
    }

    /// Returns the value to send in the [`HEADER`] metadata header.
    pub fn header(&self) -> String {
        format!("{AUTH_SCHEME}{}", self.text())
    }

    /// Returns the account that the token belongs to.
    pub fn account(&self) -> &AccountId {
        &self.account
    }

    /// Returns the SHA-256 hash of the secret, which the cluster stores instead of the token.
    pub fn hash(&self) -> SecretHash {
        SecretHash(Sha256::digest(self.secret).into())
    }

    /// Returns this token with a secret that is useless without `key`. Masking it again with that key restores it.
    #[must_use]
    pub fn masked(&self, key: &str) -> Self {
        let mask = Sha256::digest(format!("{} {key}", self.account));
        Self::new(self.account.clone(), std::array::from_fn(|index| self.secret[index] ^ mask[index]))
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessToken({}, ..)", self.account)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        for token in [
            AccessToken::new("ci-bot".into(), [7; 32]),
            AccessToken::of_agent("agent-0123", std::array::from_fn(|at| u8::try_from(at * 8).unwrap())),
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
    fn ignores_foreign_authorization_headers() {
        for other in [&b"Basic dXNlcjpwYXNz"[..], b"Bearer eyJhbGciOi", b"", b"\xff"] {
            assert_eq!(AccessToken::from_header(other), Ok(None));
        }
        assert_eq!(AccessToken::from_header(b"Bearer remuda_ci_12"), Err(MalformedToken));
    }
}
