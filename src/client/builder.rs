//! How a client is made that needs more than endpoints.
//!
//! Never here: what the client does.

use std::path::{Path, PathBuf};

use remuda_transport::Dialer;
use remuda_wire::token::AccessToken;

use crate::client::Client;
use crate::endpoints::Endpoints;
use crate::error::Error;
use crate::token::Credentials;

/// A client in the making; [`Client::builder`] begins one.
#[derive(Debug, Clone)]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    fixed: bool,
    sticky: bool,
    ca: Option<Ca>,
    token: Option<Token>,
}

#[derive(Debug, Clone)]
enum Ca {
    Given(String),
    InFile(PathBuf),
}

#[derive(Debug, Clone)]
enum Token {
    Given(AccessToken),
    InFile(PathBuf),
}

impl Client {
    /// Begins a client with more than endpoints, which are as in [`Client::new`].
    ///
    /// ```no_run
    /// # fn example() -> Result<(), remuda_client::Error> {
    /// let builder = remuda_client::Client::builder(["10.0.0.1:7400"]).ca_file("/etc/remuda/ca.pem");
    /// let client = builder.token_file("/etc/remuda/token").build()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> ClientBuilder {
        let endpoints = endpoints.into_iter().map(|endpoint| endpoint.as_ref().to_owned()).collect();
        ClientBuilder { endpoints, fixed: false, sticky: false, ca: None, token: None }
    }
}

impl ClientBuilder {
    /// Uses only these endpoints, as [`Client::fixed`] does.
    #[must_use]
    pub fn fixed(self) -> Self {
        Self { fixed: true, ..self }
    }

    /// Stays with one endpoint for as long as it answers, as [`Client::sticky`] does.
    #[must_use]
    pub fn sticky(self) -> Self {
        Self { sticky: true, ..self }
    }

    /// Speaks TLS with the replicas, whatever their endpoints begin with, and trusts the CAs in this PEM file. It is read again
    /// when it has changed.
    #[must_use]
    pub fn ca_file(self, path: impl Into<PathBuf>) -> Self {
        Self { ca: Some(Ca::InFile(path.into())), ..self }
    }

    /// The same with the CAs themselves, as PEM.
    #[must_use]
    pub fn ca(self, pem: impl Into<String>) -> Self {
        Self { ca: Some(Ca::Given(pem.into())), ..self }
    }

    /// Calls with this access token. It is sent only where nobody on the way can read it.
    #[must_use]
    pub fn token(self, token: AccessToken) -> Self {
        Self { token: Some(Token::Given(token)), ..self }
    }

    /// Calls with the access token in this file. It is read again when the cluster refuses the one that it had.
    #[must_use]
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        Self { token: Some(Token::InFile(path.into())), ..self }
    }

    /// Makes the client. It connects on first use.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the endpoints, the CA or the token cannot be used, or a token has no private way to an endpoint.
    pub fn build(self) -> Result<Client, Error> {
        let dialer = self.ca.map(|ca| match ca {
            Ca::Given(pem) => Dialer::trusting_text(Path::new("the CA"), &pem),
            Ca::InFile(path) => Dialer::trusting(&path),
        });
        let dialer = dialer.transpose().map_err(|error| Error::invalid(error.to_string()))?;
        let mut endpoints = Endpoints::with(&self.endpoints, dialer)?;
        if self.fixed {
            endpoints = endpoints.fixed();
        }
        if self.sticky {
            endpoints = endpoints.sticky();
        }
        match self.token {
            Some(Token::Given(token)) => endpoints = endpoints.with_token(Credentials::of(&token))?,
            Some(Token::InFile(path)) => endpoints = endpoints.with_token(Credentials::in_file(path)?)?,
            None => {}
        }
        Ok(Client::over(endpoints))
    }
}
