//! The accounts of a cluster that requires them: an admin for whoever has started it, and one by which its agents join.
//!
//! Never here: how an account is made.

use std::path::Path;
use std::time::Instant;

use remuda_client::Client;
use remuda_server::serve::SOCKET;
use remuda_wire::v1::{CreateAccountRequest, Role};

use super::again;
use crate::accounts::create_with_token_file;
use crate::failure::Failure;

/// The file with the access token of the admin, in the cluster's folder.
pub(super) const ADMIN: &str = "admin.token";
/// The same of the account by which agents join.
pub(super) const JOIN: &str = "join.token";

/// Makes them at the first replica's own socket, once it serves. A cluster that was stopped has them already.
pub(super) async fn make(folder: &Path, until: Instant) -> Result<(), Failure> {
    let client = Client::new([format!("unix:{}", folder.join("replica-1").join(SOCKET).display())])?;
    for (name, role, file) in [("admin", Role::Admin, ADMIN), ("hosts", Role::Join, JOIN)] {
        let (name, pools) = (name.to_owned(), vec!["*".to_owned()]);
        let request = CreateAccountRequest { name, role: role.into(), pools, ..Default::default() };
        while let Err(failure) = create_with_token_file(&client, request.clone(), &folder.join(file)).await {
            again(failure, until).await?;
        }
    }
    Ok(())
}
