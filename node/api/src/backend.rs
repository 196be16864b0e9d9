//! The interface between the admin port and the node. The API's handlers know nothing else of the node, so that their
//! tests need no cluster and the node needs no HTTP.
//!
//! Values are the domain's (`fabric::model`) or plain views of it; JSON lives in `types`. The port checks names, and
//! rights in the path's tenant, before it calls a method; checks that depend on the ledger's state are left to the
//! backend.

mod access;
mod ca;
mod deployments;
mod history;
mod images;
mod logins;
mod networks;
mod node_admin;
mod reports;
mod retained;
mod secrets;
mod settings;
mod tenant_policy;
pub(crate) mod views;

use std::net::IpAddr;

use async_trait::async_trait;
use fabric::ids::{NodeId, OperationId, TokenId};
use fabric::model::{Desired, Labels, MachineRecord, Name, Quota, ServiceChange, ServiceSpec, TenantRecord};
use futures_util::stream::BoxStream;
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use tokio::sync::watch;

use super::types::{
    BackUpCluster, BackUpVolume, Certificate, CreateVolume, Disk, Domain, LeaveCluster, MachineChange, MoveMachine,
    PutCertificate, Recovery, ServiceView, Volume, VolumeBackups, VolumeChange,
};

pub use access::*;
pub use ca::*;
pub use deployments::*;
pub use history::*;
pub use images::*;
pub use logins::*;
pub use networks::*;
pub use node_admin::*;
pub use reports::*;
pub use retained::*;
pub use secrets::*;
pub use settings::*;
pub use tenant_policy::*;
pub use views::*;

/// Machines, as the admin port uses them.
#[async_trait]
pub trait MachineBackend: Send + Sync {
    /// Makes a machine and proposes a place for it.
    async fn create_machine(&self, write: &Write, tenant: &Name, machine: NewMachine) -> Result<MachineView>;
    /// A tenant's machines by name.
    async fn list_machines(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<MachineView>>;
    /// One machine.
    async fn machine(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<MachineView>>;
    /// Starts, stops or (`Deleted`) deletes.
    async fn set_desired(&self, write: &Write, tenant: &Name, name: &Name, desired: Desired) -> Result<MachineView>;
    /// Replaces the labels.
    async fn update_labels(&self, write: &Write, tenant: &Name, name: &Name, labels: Labels) -> Result<MachineView>;
    /// Gives it another spec, made from the one that it has at `if_revision`.
    async fn update_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        change: MachineChange,
    ) -> Result<MachineView>;
    /// Stops and starts it once.
    async fn restart(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView>;
    /// The nodes through which a machine's published ports cannot be reached, and why; none when all are open. It waits
    /// for nodes that have yet to open them.
    async fn closed_ports(&self, machine: &MachineRecord) -> Option<String> {
        let _ = machine;
        None
    }
}

/// Streams from and into machines, and events, as the admin port uses them.
#[async_trait]
pub trait StreamBackend: Send + Sync {
    /// A machine's log, from its owner.
    async fn logs(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine>>>;
    /// Runs a program in a machine. The stream carries [`super::frames`]: input and its end towards the machine; output,
    /// error output and at last the exit code from it. Dropping it ends the program.
    async fn exec(&self, read: &Read, tenant: &Name, name: &Name, query: ExecQuery) -> Result<Duplex>;
    /// Attaches to the machine's own program: its output from now on, and its input, in the same frames.
    async fn console(&self, read: &Read, tenant: &Name, name: &Name) -> Result<Duplex>;
    /// Copies files out of it or into it: the archive is output or input in the same frames.
    async fn copy(&self, read: &Read, tenant: &Name, name: &Name, query: CopyQuery) -> Result<Duplex>;
    /// Connects to a TCP port inside it.
    async fn connect(&self, read: &Read, tenant: &Name, name: &Name, port: u16) -> Result<Duplex>;
    /// Events after `since`, then new ones as they come when `follow`. Without `since` they begin `recent` entries before the
    /// end of the audit and of this node's own events. `expired-cursor` when those after `since` are no longer kept.
    async fn events(
        &self,
        since: Option<String>,
        recent: usize,
        follow: bool,
    ) -> Result<BoxStream<'static, Result<EventView>>>;
}

/// Long work, which clients follow as operations, as the admin port uses it.
#[async_trait]
pub trait OperationBackend: Send + Sync {
    /// Stops the daemon after the answer has been sent; its machines go on. `absence_ms` is announced to the cluster.
    async fn stop(&self, caller: &Caller, absence_ms: u64) -> Result<()>;
    /// Takes this node out of the cluster for good: drains it, removes it, and with `purge` deletes its data; the
    /// daemon then stops. With `force` it leaves also when machines or last copies of volumes cannot move: they are
    /// lost.
    async fn leave(&self, write: &Write, params: LeaveCluster) -> Result<OperationView>;
    /// Cordons and moves every machine away, until the node is uncordoned.
    async fn drain(&self, write: &Write, node: &str) -> Result<OperationView>;
    /// Moves machines from full nodes to empty ones.
    async fn balance(&self, write: &Write) -> Result<OperationView>;
    /// Moves a machine. A dry run answers with the plan of the move.
    async fn move_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: &MoveMachine,
    ) -> Result<OperationView>;
    /// Cancels the move of a machine; `no-move` and `stale-epoch` mean that it is too late.
    async fn cancel_move(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView>;
    /// One operation, whichever node has it.
    async fn operation(&self, id: OperationId) -> Result<OperationView>;
    /// Operations of this node, those under way and the last ones.
    async fn list_operations(&self, query: &Query) -> Result<Page<OperationView>>;
    /// Asks an operation to stop; refused (`conflict`) where it cannot any more.
    async fn cancel_operation(&self, write: &Write, id: OperationId) -> Result<OperationView>;
}

/// Services and jobs, as the admin port uses them.
#[async_trait]
pub trait ServiceBackend: Send + Sync {
    /// Makes a service; caretakers make its machines.
    async fn create_service(&self, write: &Write, tenant: &Name, name: &Name, spec: ServiceSpec)
    -> Result<ServiceView>;
    /// A tenant's services by name.
    async fn list_services(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<ServiceView>>;
    /// One service.
    async fn service(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<ServiceView>>;
    /// Changes a service; the change was made from its spec at `if_revision`.
    async fn change_service(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        change: ServiceChange,
    ) -> Result<ServiceView>;
    /// Deletes a service and its machines.
    async fn delete_service(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
}

/// Join tokens, nodes and tenants, as the admin port uses them.
#[async_trait]
pub trait ClusterBackend: Send + Sync {
    /// Makes a join token.
    async fn create_token(&self, write: &Write, token: NewToken) -> Result<IssuedJoinToken>;
    /// Live tokens.
    async fn list_tokens(&self, read: &Read, query: &Query) -> Result<Page<TokenView>>;
    /// Revokes a token.
    async fn revoke_token(&self, write: &Write, id: TokenId) -> Result<()>;
    /// Admitted nodes by name; uses `after`, `limit` and `labels`.
    async fn list_nodes(&self, read: &Read, query: &Query) -> Result<Page<NodeView>>;
    /// One node, by name, id or unambiguous beginning of its id (at least 6 digits).
    async fn node(&self, read: &Read, node: &str) -> Result<One<NodeView>>;
    /// Cordons or uncordons (which also ends draining).
    async fn cordon(&self, write: &Write, node: &str, cordoned: bool) -> Result<One<NodeView>>;
    /// Removes a node: its certificate is void everywhere. Refused while it owns machines (`in-use`) or has the last
    /// copy of a volume (`last-copy`), unless forced.
    async fn remove_node(&self, write: &Write, node: &str, force: bool) -> Result<()>;
    /// Makes a tenant.
    async fn create_tenant(
        &self,
        write: &Write,
        name: Name,
        parent: Option<Name>,
        quota: Quota,
    ) -> Result<TenantRecord>;
    /// Tenants by name.
    async fn list_tenants(&self, read: &Read, query: &Query) -> Result<Page<TenantRecord>>;
    /// One tenant.
    async fn tenant(&self, read: &Read, name: &Name) -> Result<One<TenantRecord>>;
    /// Deletes an empty tenant.
    async fn delete_tenant(&self, write: &Write, name: &Name) -> Result<()>;
}

/// Disks that nodes keep aside, as the admin port uses them.
#[async_trait]
pub trait DiskBackend: Send + Sync {
    /// Disks that nodes keep aside, as far as the caller has rights to them, by tenant and machine; uses `after` and
    /// `limit`.
    async fn list_disks(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<Disk>>;
    /// Gives such a disk to its machine, or to another one of the same tenant.
    async fn restore_disk(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView>;
    /// Deletes such a disk.
    async fn delete_disk(&self, write: &Write, id: &str) -> Result<()>;
    /// Has a machine that waits for its disk start without it.
    async fn abandon_disk(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView>;
}

/// Domains and certificates, as the admin port uses them.
#[async_trait]
pub trait IngressBackend: Send + Sync {
    /// Domains that lead to a tenant's machines, by name.
    async fn list_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Domain>>;
    /// A tenant's certificates by domain.
    async fn list_certificates(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Certificate>>;
    /// Gives front doors the certificate of a domain.
    async fn put_certificate(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        upload: PutCertificate,
    ) -> Result<Certificate>;
    /// Deletes it.
    async fn delete_certificate(&self, write: &Write, tenant: &Name, domain: &str) -> Result<()>;
}

/// Volumes, as the admin port uses them.
#[async_trait]
pub trait VolumeBackend: Send + Sync {
    /// A tenant's volumes by name.
    async fn list_volumes(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Volume>>;
    /// One volume.
    async fn volume(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Volume>>;
    /// Makes, changes or deletes a volume; returns its new state, or its last one before the deletion.
    async fn change_volume(&self, write: &Write, tenant: &Name, name: &Name, change: VolumeChange) -> Result<Volume>;
}

/// Backups of volumes and of the cluster, as the admin port uses them.
#[async_trait]
pub trait BackupBackend: Send + Sync {
    /// Sets or ends the schedule of the cluster's own backups; returns the schedule that then holds.
    async fn schedule_backups(&self, write: &Write, params: BackUpCluster) -> Result<Option<VolumeBackups>>;
    /// The schedule of the cluster's own backups.
    async fn scheduled_backups(&self) -> Result<Option<VolumeBackups>>;
    /// Backs a volume up, on the node that has it.
    async fn back_up_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: BackUpVolume,
    ) -> Result<OperationView>;
    /// Makes a volume from the content of a backup, which the client sends.
    async fn import_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        new: CreateVolume,
        content: Archive,
    ) -> Result<Volume>;
}

/// The node, as its admin port uses it.
///
/// Methods with [`Write`] answer once the ledger has acknowledged, within `WRITE_TIMEOUT`.
#[async_trait]
pub trait Backend:
    AccessBackend
    + BackupBackend
    + ClusterBackend
    + DenialBackend
    + DeploymentBackend
    + DiskBackend
    + IngressBackend
    + HistoryBackend
    + ImageBackend
    + RetainedBackend
    + LogBackend
    + LoginBackend
    + MachineBackend
    + NetworkBackend
    + NodeAdminBackend
    + OperationBackend
    + ConnectivityBackend
    + CaBackend
    + SecretBackend
    + ServiceBackend
    + SettingBackend
    + SinkBackend
    + StreamBackend
    + UsageBackend
    + VolumeBackend
    + TenantPolicyBackend
    + 'static
{
    /// The caller for root at this node's own socket: an operator on a voter; on a worker, with rights to this node
    /// alone.
    fn root(&self) -> Caller;
    /// The caller that this bearer token belongs to; `unauthenticated` for an unknown token. `from` is the address of the
    /// client, or none at the unix socket.
    async fn authenticate(&self, token: &str, from: Option<IpAddr>) -> Result<Caller>;
    /// Whether a caller who has shown a token of the ledger still has the same rights.
    async fn is_valid(&self, caller: &Caller) -> bool {
        let _ = caller;
        true
    }
    /// The service that a machine belongs to.
    fn service_of(&self, tenant: &Name, machine: &Name) -> Option<Name> {
        let _ = (tenant, machine);
        None
    }
    /// Names that answers to this tenant may not have.
    fn hidden_from(&self, tenant: &Name) -> HiddenNames {
        let _ = tenant;
        HiddenNames::default()
    }
    /// When a tenant was made, Unix milliseconds: what happened before is about another one of that name.
    fn tenant_created_ms(&self, tenant: &Name) -> u64 {
        let _ = tenant;
        0
    }
    /// `tenant` is `root` or below it in the tree.
    fn is_below(&self, tenant: &Name, root: &Name) -> bool;
    /// The name of a node; none where this node does not know it.
    fn node_name(&self, node: NodeId) -> Option<Name>;
    /// Grows with everything that a waiting client could wait for (ledger applied, membership changed, an operation's
    /// phase). A wake-up carries no data.
    fn changes(&self) -> watch::Receiver<u64>;
    /// Ready: joined, the ledger reachable, able to serve. The refusal says what is missing.
    async fn ready(&self) -> Result<()>;
    /// This node and the cluster.
    async fn status(&self, read: &Read) -> Result<StatusView>;
    /// Metrics of the node in OpenMetrics text, without the final `# EOF`.
    async fn metrics(&self) -> Result<String>;

    /// Recovers from the loss of a majority: goes on with this node's replica of the ledger, without the `dead` nodes,
    /// which are gone for good.
    async fn recover(&self, write: &Write, dead: &[String]) -> Result<Recovery>;
    /// The frames of a backup, with the content of all images if asked for.
    async fn backup(&self, images: bool) -> Result<BoxStream<'static, Vec<u8>>>;

    /// Reads or writes a key-value store of a tenant.
    async fn kv_request(&self, tenant: &Name, name: &Name, request: KvRequestV1) -> Result<KvResponseV1>;
}
