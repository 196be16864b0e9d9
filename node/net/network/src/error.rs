//! Errors of overlay network operations.

use std::io;

use fabric::MissingRequirement;
use fabric::human::with_causes;
use netvirt::directory::EndpointError;
use netvirt::switch::SwitchError;
use smartnode_runtime::AttachError;

/// Why a network could not be configured or a machine attached. Users see the message, which includes all causes.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("{0}")]
    Switch(SwitchError),
    #[error("{}", with_causes(.0))]
    Io(io::Error),
    #[error("{0}")]
    Endpoints(EndpointError),
    #[error("failed to remove network namespace {name}: {error}")]
    RemoveNamespace { name: String, error: io::Error },
    #[error("failed to attach the machine to the LAN: {0}")]
    AttachToLan(SwitchError),
    #[error("this network does not support VPN clients")]
    VpnUnsupported,
    #[error("this node has not received the machine's network configuration yet")]
    NotSynced,
    #[error("network {network} is not ready on this node{}", suffix(.reason.as_deref()))]
    NotReady { network: String, reason: Option<String> },
}

impl NetworkError {
    pub(crate) fn missing_requirement(&self) -> Option<MissingRequirement> {
        let is_missing = matches!(
            self,
            NetworkError::Switch(SwitchError::MissingModule(_))
                | NetworkError::AttachToLan(SwitchError::MissingModule(_) | SwitchError::MissingInterface { .. })
        );
        is_missing.then(|| MissingRequirement(self.to_string()))
    }

    /// The runtime recognizes a [`MissingRequirement`] by its type.
    pub(crate) fn into_attach_error(self) -> AttachError {
        match self.missing_requirement() {
            Some(missing) => missing.into(),
            None => self.into(),
        }
    }
}

fn suffix(reason: Option<&str>) -> String {
    reason.map_or_else(String::new, |reason| format!(": {reason}"))
}

// `#[from]` would also make the inner error a source, and its text would appear twice.
impl From<SwitchError> for NetworkError {
    fn from(error: SwitchError) -> Self {
        NetworkError::Switch(error)
    }
}

impl From<io::Error> for NetworkError {
    fn from(error: io::Error) -> Self {
        NetworkError::Io(error)
    }
}
