//! The records that alert evaluation visits. `alerts::watchlist` maintains them.

use std::collections::BTreeSet;

use fabric::model::Name;
use fabric::{Digest, MachineId, NodeId, VolumeId};
use raft_store::command::DeploymentKey;
use raft_store::state::State;

/// The records that may have an alert although no node reports a problem with them.
#[derive(Debug, Default)]
pub(crate) struct Watchlist {
    /// The ledger from which the lists were derived. It shares all unchanged records with the current one.
    pub basis: Option<State>,
    /// The cluster times for which the lists are complete.
    pub valid_ms: std::ops::Range<u64>,
    pub machines: BTreeSet<MachineId>,
    pub services: BTreeSet<(Name, Name)>,
    pub projects: BTreeSet<DeploymentKey>,
    pub volumes: BTreeSet<VolumeId>,
    pub certificates: Vec<(Name, String)>,
    /// Nodes with resources of a tenant that may not use them.
    pub nodes: BTreeSet<NodeId>,
    /// Tenants that have lost their dedicated nodes.
    pub tenants: Vec<Name>,
    /// Revoked ports that a tenant still publishes.
    pub ports: Vec<(Name, String)>,
    /// Domains whose ownership proof has lapsed.
    pub domains: Vec<String>,
    /// Images with a variant that failed to pull.
    pub images: Vec<(Name, Digest)>,
}
