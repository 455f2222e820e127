//! A machine as a provider reports it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;

/// A machine in the output of `CreateInstance` or `ListInstances`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Machine {
    /// The provider's own ID of the machine, if it has one.
    pub provider_id: String,
    /// The machine's name. It equals the host's name in the cluster, unless someone has renamed the machine.
    pub name: String,
    /// The machine's status.
    pub status: Status,
    /// The reason for [`Status::Error`]. GARM's providers encode it in Base64.
    pub provider_fault: Option<String>,
}

/// The statuses of a machine that the controller distinguishes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The machine is switched off, or has not been switched on yet.
    Stopped,
    /// The machine has failed.
    Error,
    /// The machine is being deleted.
    #[serde(alias = "pending_delete", alias = "pending_force_delete")]
    Deleting,
    /// The machine no longer exists.
    Deleted,
    /// The machine is running or being created, or its status is unknown.
    #[default]
    #[serde(other)]
    Alive,
}

impl Machine {
    /// Returns the identifier to pass to the provider when deleting this machine. The provider's own ID is preferred,
    /// because some providers cannot look up a machine by name.
    pub(crate) fn id(&self) -> &str {
        if self.provider_id.is_empty() { &self.name } else { &self.provider_id }
    }

    /// Returns the provider's explanation if the machine has failed.
    pub(crate) fn fault(&self) -> Option<String> {
        let text = self.provider_fault.as_deref().filter(|text| !text.is_empty());
        let text = text.unwrap_or("the provider reports the status `error`");
        let decode = || BASE64.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        (self.status == Status::Error).then(|| decode().unwrap_or_else(|| text.to_owned()))
    }
}
