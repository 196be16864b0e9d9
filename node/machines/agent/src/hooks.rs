//! Traits through which dependent packages supply launch steps and status details to the agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use fabric::model::{MachineRecord, MachineSpec, Subnet};
use fabric::{MachineId, NewEvent, NodeId, Refusal};
use smartnode_api_types::backend::ClosedPorts;
use smartnode_cluster::Progress;
use smartnode_runtime::Launch;
use smartnode_volume_store::AttachedVolume;

/// Resolves to the reason why a machine must not start yet.
pub type StartGate = Box<dyn Fn(&MachineRecord) -> fabric::BoxFuture<Option<String>> + Send + Sync>;

/// The references are weak because the implementations hold the agent.
pub struct AgentHooks {
    pub volumes: Weak<dyn VolumeHooks>,
    pub migration: Weak<dyn MigrationHooks>,
    pub network: Weak<dyn NetworkHooks>,
    pub telemetry: Weak<dyn TelemetryHooks>,
}

#[async_trait]
pub trait VolumeHooks: Send + Sync {
    /// Makes the machine's volumes usable on this node. Fails if their content is not here.
    async fn activate(&self, record: &MachineRecord) -> Result<(), Refusal>;

    /// Attaches the machine's volumes and points the mounts in `spec` at them. Hold the returned guards until the
    /// volumes are mounted.
    async fn attach(&self, record: &MachineRecord, spec: &mut MachineSpec) -> Result<Vec<AttachedVolume>, Refusal>;

    /// Removes some retained volume content to free disk space. Returns an event if anything was removed.
    async fn evict_retained(&self) -> Option<NewEvent>;

    /// The wait reason of each machine whose start waits for the verification of its volumes.
    async fn verification_waits(&self, machines: &[&MachineRecord]) -> BTreeMap<MachineId, String>;
}

#[async_trait]
pub trait MigrationHooks: Send + Sync {
    /// Adopts the disk that a move has staged for the machine, if any.
    async fn adopt_staged_disk(&self, record: &MachineRecord, launch: &Launch) -> Result<(), Refusal>;

    /// Removes the markers of the machine's incoming moves that are older than `epoch`.
    fn clear_markers(&self, machine: MachineId, epoch: u64) -> Result<(), Refusal>;

    /// The monitor command that resumes the guest of the last incoming move.
    fn guest_resume_command(&self, machine: MachineId) -> Result<String, Refusal>;

    /// Moves a machine with its disk to another node.
    async fn move_to(self: Arc<Self>, record: &MachineRecord, to: NodeId, progress: &Progress) -> Result<(), Refusal>;
}

#[async_trait]
pub trait NetworkHooks: Send + Sync {
    /// Waits briefly until this host's networks match the ledger at `revision`.
    async fn wait_synced(&self, revision: u64);

    /// Local machines whose published ports could not be opened, with the reason.
    fn port_errors(&self) -> BTreeMap<MachineId, String>;

    /// The reasons why nodes failed to open the machine's published ports, if any did.
    async fn closed_ports(&self, record: &MachineRecord) -> Option<ClosedPorts>;

    /// This host's default router in `subnet`.
    async fn default_router(&self, subnet: Subnet) -> Option<IpAddr>;

    /// Fails if this host could not attach an incoming machine to its LANs.
    async fn check_lans(&self, machine: MachineId) -> Result<(), Refusal>;

    /// A local guest's addresses from the DHCP servers of its LANs, by VNI.
    fn dhcp_addresses(&self, machine: MachineId) -> Vec<(u32, Ipv4Addr)>;

    /// Copies the DHCP leases of an incoming guest from its owner, which must have paused it.
    async fn fetch_dhcp_leases(&self, record: &MachineRecord) -> Result<(), Refusal>;
}

#[async_trait]
pub trait TelemetryHooks: Send + Sync {
    /// A local machine's recent CPU usage, in millicores.
    fn cpu_millis(&self, machine: MachineId) -> Option<u64>;

    /// Whether some of a local machine's recent log lines could not be retained.
    fn has_lost_logs(&self, machine: MachineId) -> bool;

    /// Ships a machine's last log lines before its disk is removed.
    async fn flush_logs(&self, machine: MachineId);
}
