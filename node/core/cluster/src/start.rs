//! Node startup configuration and errors.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use fabric::model::Labels;
use fabric::{Credentials, Disk, IdentityError, KEY_FILE, NodeId, NodeKey, Refusal, TransportError, Trust};
use raft_store::ledger::StartError as LedgerStartError;
use smartnode_settings::cluster_file::{ClusterFile, DataDirError};
use thiserror::Error;
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The version that tells peers what this node supports: `smartnode_settings::VERSION`, or an older one in the
    /// simulator.
    pub version: &'static str,
    /// UDP address to bind.
    pub listen: SocketAddr,
    /// The address at which peers reach this node. `None` uses the previously pinned one, or else the host's routes.
    pub advertise: Option<SocketAddr>,
    /// Failure domain. `None` keeps the saved value.
    pub zone: Option<String>,
    /// Node labels. `None` keeps the saved values.
    pub labels: Option<Labels>,
    /// Host ports that the daemon uses itself, and that machines therefore cannot publish.
    pub reserved_ports: BTreeSet<u16>,
    /// Limit for outgoing transfers in bytes per second; zero for none.
    pub transfer_rate: u64,
    /// Whether the kernel may forward published ports.
    pub uses_dnat: bool,
    /// Ledger entries between snapshots, or `None` for the default. The simulator uses a small value.
    pub snapshot_every: Option<u64>,
    /// Whether to upgrade a stopped cluster of an earlier release despite a hold, or Raft members that are down.
    pub force_upgrade: bool,
    /// Receives the reason for which the start waits, if it does.
    pub waiting: watch::Sender<Option<Refusal>>,
}

/// Why a node does not start.
#[derive(Debug, Error)]
pub enum StartError {
    #[error("the data directory does not belong to a cluster")]
    NotMember,
    #[error("{file} is missing from the data directory")]
    Missing { file: &'static str },
    /// The `boot` file, which records the last start, cannot be read.
    #[error("the `boot` file in the data directory is damaged")]
    Boot(#[source] std::io::Error),
    /// A file that tracks machine migrations in progress cannot be read.
    #[error("the file that records machine moves in progress is damaged")]
    Moves { file: &'static str, source: std::io::Error },
    /// The directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DataDirError),
    /// Writing to the data directory failed.
    #[error("failed to access the data directory")]
    Disk(#[from] std::io::Error),
    /// Keys, certificate or trust cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The recorded address is invalid.
    #[error("invalid saved address {0:?}: expected IP:PORT; set one with --advertise")]
    Address(String),
    /// The node is already running on another host, so one of the two is a clone.
    #[error("a node with the same identity is already running at {other}; this host may be a clone")]
    Cloned {
        /// The other daemon's address.
        other: SocketAddr,
    },
    #[error("file {file:?} has format {found}, which needs a newer version; upgrade smartnode")]
    NewerFormat { file: &'static str, found: u32 },
    /// The cluster is below the floor, and has not been stopped.
    #[error("node {node} runs version {version}, which is too old for this version")]
    OldNode { node: String, version: String },
    #[error("peers report that this node was removed from the cluster")]
    Removed,
    /// The port cannot be opened.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The ledger's database cannot be used.
    #[error("failed to open the ledger")]
    Ledger(#[from] LedgerStartError),
    /// The cluster's first entry was not written.
    #[error("failed to create the cluster")]
    Bootstrap(#[from] raft_store::ledger::LedgerError),
}

/// Loads the trust store: trusted CAs and removed nodes. If the file is lost or damaged, it is rebuilt from the CAs of
/// this node's certificates. The removed nodes are then synced again from the ledger and from peers.
pub fn load_trust(disk: &dyn Disk, credentials: &Credentials) -> Result<Trust, IdentityError> {
    let cause = match Trust::load(disk) {
        // A crash may have interrupted a CA change after `node.crt` was written.
        Ok(Some(mut trust)) if credentials.ca_revision > 0 => return trust.set_cas(credentials.cas()).map(|()| trust),
        Ok(Some(trust)) => return Ok(trust),
        Ok(None) => "file not found".to_owned(),
        Err(error @ IdentityError::Disk { .. }) => return Err(error),
        Err(error) => fabric::human::with_causes(&error),
    };
    tracing::warn!(reason = %cause, "rebuilding the trust store from the node certificate");
    let trust = Trust::new(credentials.cas())?;
    trust.save(disk)?;
    Ok(trust)
}

/// Reads this node's ID from its data directory. Fails if the node is not a cluster member or its key is missing.
pub fn member_id(disk: &dyn Disk) -> Result<NodeId, StartError> {
    ClusterFile::load(disk)?.ok_or(StartError::NotMember)?;
    let key = NodeKey::load(disk)?.ok_or(StartError::Missing { file: KEY_FILE })?;
    Ok(key.id())
}

/// Reads a recorded address.
pub(crate) fn parse_address(text: &str) -> Result<SocketAddr, StartError> {
    text.parse().map_err(|_| StartError::Address(text.to_owned()))
}

/// The recorded peers whose addresses can be read.
pub fn known_peers(file: &ClusterFile) -> Vec<(NodeId, SocketAddr)> {
    file.peers.iter().filter_map(|(node, address)| Some((*node, address.parse().ok()?))).collect()
}
