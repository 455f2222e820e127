//! Creates the accounts for `remuda dev --secure`: an admin account for the user, and a join account for the agents.

use std::path::Path;
use std::time::Instant;

use remuda_client::Client;
use remuda_server::serve::SOCKET;
use remuda_wire::v1::{CreateAccountRequest, Role};

use super::pause_before_retry;
use crate::commands::account::create_with_token_file;
use crate::error::Failure;

/// The name of the file in the data directory that holds the admin's access token.
pub(super) const ADMIN_TOKEN_FILE: &str = "admin.token";
/// The name of the file in the data directory that holds the agents' join token.
pub(super) const JOIN_TOKEN_FILE: &str = "join.token";

/// Creates both accounts through the first replica's local socket, retrying until it is up. A restarted cluster keeps
/// its existing tokens.
pub(super) async fn create_accounts(directory: &Path, deadline: Instant) -> Result<(), Failure> {
    let client = Client::new([format!("unix:{}", directory.join("replica-1").join(SOCKET).display())])?;
    for (name, role, file) in [("admin", Role::Admin, ADMIN_TOKEN_FILE), ("hosts", Role::Join, JOIN_TOKEN_FILE)] {
        let name = name.to_owned();
        let pools = vec!["*".to_owned()];
        let request = CreateAccountRequest { name, role: role.into(), pools, ..Default::default() };
        while let Err(failure) = create_with_token_file(&client, request.clone(), &directory.join(file)).await {
            pause_before_retry(failure, deadline).await?;
        }
    }
    Ok(())
}
