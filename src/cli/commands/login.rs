//! The `remuda login` and `remuda logout` commands, which manage saved logins. The client library defines their format
//! and location.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use remuda_client::Login;
use remuda_daemon::atomic_file::{Durability, folder_of};
use remuda_wire::v1::Role;
use serde_json::json;

use crate::args::{Context, LoginArgs, LogoutArgs};
use crate::error::Failure;
use crate::invite::{self, Credentials};
use crate::output::formatting::{enum_label, key_value_list};
use crate::output::streams::print_note;
use crate::output::{self, Format};
use crate::state::atomic_file;

/// How long to try to reach the invite's cluster. It matches the timeout of other commands.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn log_in(context: &Context, args: &LoginArgs) -> Result<(), Failure> {
    let name = &args.name;
    let path = Login::path(name).map_err(|error| Failure::usage(error.message()))?;
    let previous = Login::load(name).ok();
    let default = previous.clone().filter(|_| args.if_missing).map(Credentials::Invite);
    let Credentials::Invite(login) = Credentials::read_or(&args.file, default)? else {
        return Err(Failure::usage(
            "this is a replica's bundle, not an invite: pass it to `remuda join` on that replica",
        ));
    };
    if previous.as_ref().is_some_and(|previous| !invite::is_same_ca(previous.ca(), login.ca())) {
        return Err(Failure::File(format!(
            "the invite belongs to another cluster than the saved login {name}: choose another name, or run `remuda \
             logout {name}` first"
        )));
    }
    let login = login.with_proxy(context.proxy_or(previous.as_ref().and_then(Login::proxy))?);
    let account = invite::verify(&login, VERIFY_TIMEOUT).await?;
    if account.role() == Role::Join {
        return Err(Failure::usage("this invite is for worker hosts: pass it to `remuda join` on a host"));
    }
    save_login(&path, &login)?;

    if let Some(previous) = previous.filter(|previous| previous.token() != login.token()) {
        print_note(format_args!("replaced the previous login, which used account {}", previous.token().account()));
    }
    if login.proxy().is_some() {
        print_note("saved the proxy with this login; pass `--proxy none` to connect without it");
    }
    if Login::name_from_env().as_ref() != Some(name) {
        print_note(format_args!("to use this login, run `export REMUDA_CLUSTER={name}` or pass `--cluster {name}`"));
    }
    let role = enum_label(account.role().as_str_name(), "ROLE_").to_lowercase();
    let file = path.display().to_string();
    if context.output == Format::Table {
        let rows = vec![("cluster", name.clone()), ("account", account.name), ("role", role), ("file", file)];
        return output::print_line(&key_value_list(rows));
    }
    let result = json!({"cluster": name, "account": account.name, "role": role, "file": file});
    output::print_value(context.output, &result, None)
}

/// Writes a login to its file, which only its owner can read.
pub(crate) fn save_login(path: &Path, login: &Login) -> Result<(), Failure> {
    atomic_file::create_private_directory(folder_of(path))?;
    let text = format!("{}\n", login.to_json());
    atomic_file::write(&atomic_file::resolve_target(path)?, &text, 0o600, Durability::ContentAndName)
}

pub(crate) fn log_out(args: &LogoutArgs) -> Result<(), Failure> {
    let name = &args.name;
    let path = Login::path(name).map_err(|error| Failure::usage(error.message()))?;
    std::fs::remove_file(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => Failure::NotFound(format!("there is no saved login named {name}")),
        _ => Failure::other(format!("cannot remove {}: {error}", path.display())),
    })?;
    if let Ok(replicas) = Login::replicas_path(name) {
        // Most logins have no such file, and it contains no secret.
        let _ = std::fs::remove_file(replicas);
    }
    print_note(format_args!("removed the login {name}; its account stays valid until an admin removes it"));
    Ok(())
}
