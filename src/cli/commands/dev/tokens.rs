//! Creates the accounts of `remuda dev`.
//!
//! With `--secure`, there is an admin account for the user and a join account for the agents. Otherwise a user at a
//! terminal gets an account whose only purpose is to read job output in the console.

use std::path::Path;
use std::time::Instant;

use remuda_client::Client;
use remuda_server::serve::SOCKET;
use remuda_wire::v1::{CreateAccountRequest, Role};

use super::pause_before_retry;
use crate::commands::account::ensure_account_with_token_file;
use crate::error::Failure;

/// The name of the file in the data directory that holds the admin's access token.
pub(super) const ADMIN_TOKEN_FILE: &str = "admin.token";
/// The name of the file in the data directory that holds the agents' join token.
pub(super) const JOIN_TOKEN_FILE: &str = "join.token";
/// The name of the file in the data directory that `access.owner_token_file` points to.
pub(super) const OWNER_TOKEN_FILE: &str = "owner.token";

/// Creates the admin's account and the one with which agents join, and stores their tokens in `directory`. Uses the
/// first replica's local socket, retrying until it is up. A restarted cluster keeps its existing tokens.
pub(super) async fn create_accounts(directory: &Path, deadline: Instant) -> Result<(), Failure> {
    let client = Client::new([format!("unix:{}", directory.join("replica-1").join(SOCKET).display())])?;
    for (name, role, file) in [("admin", Role::Admin, ADMIN_TOKEN_FILE), ("hosts", Role::Join, JOIN_TOKEN_FILE)] {
        let name = name.to_owned();
        let pools = vec!["*".to_owned()];
        let request = CreateAccountRequest { name, role: role.into(), pools, ..Default::default() };
        while let Err(failure) = ensure_account_with_token_file(&client, request.clone(), &directory.join(file)).await {
            pause_before_retry(failure, deadline).await?;
        }
    }
    Ok(())
}

/// Returns a link with an access token that signs the user in to the web console. A cluster that requires accounts
/// (`is_secure`) already has an admin's token. For any other, this first creates an admin account named `dev`.
pub(super) async fn sign_in_link(
    client: &Client,
    directory: &Path,
    console: &str,
    is_secure: bool,
) -> Result<String, Failure> {
    let file = directory.join(if is_secure { ADMIN_TOKEN_FILE } else { OWNER_TOKEN_FILE });
    if !is_secure {
        let pools = vec!["*".to_owned()];
        let request =
            CreateAccountRequest { name: "dev".to_owned(), role: Role::Admin.into(), pools, ..Default::default() };
        ensure_account_with_token_file(client, request, &file).await?;
    }
    let token =
        std::fs::read_to_string(&file).map_err(|error| Failure::other(format!("{}: {error}", file.display())))?;
    // Browsers do not send the fragment to the server, so the token appears in no log.
    Ok(format!("{console}#/sign-in?token={}", token.trim()))
}
