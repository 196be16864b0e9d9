//! Backend traits: what the admin API server needs from the node, for its gate and for the handlers that it binds
//! itself. Tests replace them with a fake node. Other operations need no trait, since their package has the handler.
//!
//! Values are domain types (`fabric::model`) or plain views of them; JSON types are in `types`. The server validates
//! names and the caller's rights in the path's tenant before calling a method. Checks that depend on ledger state are
//! left to the backend. Methods that take a [`Write`] return once the ledger has acknowledged it, within
//! `WRITE_TIMEOUT`.

mod access;
mod deployments;
mod history;
mod images;
mod local_api;
mod networks;
mod retained;
mod secrets;
mod settings;
mod sites;
mod tenant_policy;
pub mod views;

use std::net::IpAddr;

use async_trait::async_trait;
use fabric::model::{Desired, Labels, MachineRecord, Name, ServiceChange, ServiceSpec, TenantRecord};
use fabric::{NodeId, OperationId, TokenId};
use futures_util::stream::BoxStream;
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use smartnode_kv::{Account, Reservation};

use super::types::{
    Certificate, CopyFiles, DeniedRequest, Disk, Domain, Exec, KvSettings, LeaveCluster, LogLine, MachineChange,
    MoveMachine, NewTokenResponse, PutCertificate, Recovery, ServiceView, Token, Volume, VolumeBackups, VolumeChange,
};

pub use access::*;
pub use deployments::*;
pub use history::*;
pub use images::*;
pub use local_api::*;
pub use networks::*;
pub use retained::*;
pub use secrets::*;
pub use settings::*;
pub use sites::*;
pub use tenant_policy::*;
pub use views::*;

#[async_trait]
pub trait MachineBackend: Send + Sync {
    /// Creates a machine and proposes a node for it.
    async fn create_machine(&self, write: &Write, tenant: &Name, machine: NewMachine) -> Result<MachineView>;
    /// Lists a tenant's machines, sorted by name.
    async fn list_machines(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<MachineView>>;
    async fn machine(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<MachineView>>;
    /// Sets the desired state, which starts, stops or deletes the machine.
    async fn set_desired(&self, write: &Write, tenant: &Name, name: &Name, desired: Desired) -> Result<MachineView>;
    /// Unlike [`MachineBackend::machine`], needs no response from the machine's node.
    async fn machine_labels(&self, read: &Read, tenant: &Name, name: &Name) -> Result<Labels>;
    /// Replaces the labels.
    async fn update_labels(&self, write: &Write, tenant: &Name, name: &Name, labels: Labels) -> Result<MachineView>;
    /// Replaces the spec. The caller must derive the change from the spec at the write's `if_revision`.
    async fn update_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        change: MachineChange,
    ) -> Result<MachineView>;
    /// Stops a machine without a grace period, even if it is already shutting down.
    async fn force_stop(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView>;
    async fn restart(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView>;
    /// Describes which nodes failed to open the machine's published ports, and why. Returns `None` if all are open.
    /// Waits for nodes that are still opening them.
    async fn closed_ports(&self, _machine: &MachineRecord) -> Option<ClosedPorts> {
        None
    }
}

#[async_trait]
pub trait StreamBackend: Send + Sync {
    /// The node's clock in Unix milliseconds, for relative times in queries.
    fn wall_ms(&self) -> u64;
    /// Streams a machine's log from its owner node.
    async fn logs(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine>>>;
    /// Runs a command in a machine. The stream carries [`super::frames`]: stdin and EOF to the machine, and stdout,
    /// stderr and finally the exit code from it. Dropping the stream terminates the command.
    async fn exec(&self, read: &Read, tenant: &Name, name: &Name, query: Exec) -> Result<Duplex>;
    /// Attaches to the input and new output of the machine's main process, using the same frames as `exec`.
    async fn console(&self, read: &Read, tenant: &Name, name: &Name) -> Result<Duplex>;
    /// Copies files out of or into a machine. The archive is carried as stdout or stdin frames.
    async fn copy(&self, read: &Read, tenant: &Name, name: &Name, query: CopyFiles) -> Result<Duplex>;
    /// Connects to a TCP port inside a machine.
    async fn connect(&self, read: &Read, tenant: &Name, name: &Name, port: u16) -> Result<Duplex>;
}

/// Long-running operations.
#[async_trait]
pub trait OperationBackend: Send + Sync {
    /// Looks up an operation on any node.
    async fn operation(&self, id: OperationId) -> Result<OperationView>;
    /// The running and recent operations of all nodes.
    async fn list_operations(&self, query: &Query) -> Result<Page<OperationView>>;
    /// The app that an operation deploys or monitors.
    fn app_of(&self, _id: OperationId) -> Option<Name> {
        None
    }
    /// Records and monitors a project version, if the changed service belongs to a project.
    async fn monitor_service_change(&self, write: &Write, before: &ServiceView, after: &ServiceView);
    /// Completes a direct update of a project's service with the update policy that `up` would give it.
    fn apply_project_rules(&self, _before: &ServiceView, _spec: &mut fabric::model::ServiceSpec, _pull: bool) {}
    /// Fails if a service's previous template belongs to a project version that was rolled back.
    fn check_previous_template(&self, _service: &ServiceView) -> Result<()> {
        Ok(())
    }
    /// Requests cancellation. Fails with `conflict` if it is too late.
    async fn cancel_operation(&self, write: &Write, id: OperationId) -> Result<OperationView>;
}

/// Services and jobs.
#[async_trait]
pub trait ServiceBackend: Send + Sync {
    /// Creates a service. The service controller then creates its machines.
    async fn create_service(&self, write: &Write, tenant: &Name, name: &Name, spec: ServiceSpec)
    -> Result<ServiceView>;
    /// Lists a tenant's services, sorted by name.
    async fn list_services(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<ServiceView>>;
    async fn service(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<ServiceView>>;
    /// Updates a service. The caller must derive the change from the spec at the write's `if_revision`.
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

/// Join tokens and nodes.
#[async_trait]
pub trait ClusterBackend: Send + Sync {
    /// Starts to promote or demote a node. Does nothing if the node already has the role.
    async fn set_role(&self, write: &Write, node: &str, role: fabric::model::Role) -> Result<One<NodeView>>;
    /// Creates a join token.
    async fn create_token(&self, write: &Write, token: NewToken) -> Result<NewTokenResponse>;
    /// Lists the join tokens that are still valid.
    async fn list_tokens(&self, read: &Read, query: &Query) -> Result<Page<Token>>;
    async fn revoke_token(&self, write: &Write, id: TokenId) -> Result<()>;
    /// Lists the cluster's nodes, sorted by name. Supports the query's `after`, `limit` and `labels`.
    async fn list_nodes(&self, read: &Read, query: &Query) -> Result<Page<NodeView>>;
    /// Finds a node by name, id or unambiguous id prefix (at least 6 digits).
    async fn node(&self, read: &Read, node: &str) -> Result<One<NodeView>>;
    /// `None` for an unknown node.
    fn node_name(&self, node: NodeId) -> Option<Name>;
    /// An upper bound on the age of this node's ledger replica.
    fn ledger_age_ms(&self) -> u64;
    /// Fails unless a quorum responds and this node's ledger replica has all acknowledged writes.
    async fn confirm_quorum(&self) -> Result<()>;
    /// This node's term, if it is the leader and its replica is almost certainly current.
    fn recent_leader_term(&self) -> Option<u64>;
    /// Fails unless a quorum confirms that this node still leads in `term`.
    async fn confirm_term(&self, term: u64) -> Result<()>;
    /// Cordons or uncordons a node. Uncordoning also stops a drain.
    async fn cordon(&self, write: &Write, node: &str, cordoned: bool) -> Result<One<NodeView>>;
    /// Removes a node and revokes its certificate. Unless forced, fails while the node owns machines (`in-use`) or has
    /// data that it cannot hand over (`last-copy`).
    async fn remove_node(&self, write: &Write, node: &str, force: bool) -> Result<super::types::DataLoss>;
}

/// Quarantined disks.
#[async_trait]
pub trait DiskBackend: Send + Sync {
    /// Lists the quarantined disks that the caller may see, sorted by tenant and machine. Supports the query's `after`
    /// and `limit`.
    async fn list_disks(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<Disk>>;
    /// Restores a disk to its machine or to another machine of the same tenant.
    async fn restore_disk(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView>;
    async fn delete_disk(&self, write: &Write, id: &str) -> Result<()>;
}

/// Domains and certificates.
#[async_trait]
pub trait IngressBackend: Send + Sync {
    /// Lists the domains routed to a tenant's machines, sorted by name.
    async fn list_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Domain>>;
    /// Lists a tenant's certificates, sorted by domain.
    async fn list_certificates(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Certificate>>;
    /// Stores a user-provided certificate for a domain.
    async fn put_certificate(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        upload: PutCertificate,
    ) -> Result<Certificate>;
    async fn delete_certificate(&self, write: &Write, tenant: &Name, domain: &str) -> Result<()>;
}

#[async_trait]
pub trait VolumeBackend: Send + Sync {
    /// Lists a tenant's volumes, sorted by name.
    async fn list_volumes(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Volume>>;
    async fn volume(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Volume>>;
    /// Creates, changes or deletes a volume. Returns its new state, or its last state before deletion.
    async fn change_volume(&self, write: &Write, tenant: &Name, name: &Name, change: VolumeChange) -> Result<Volume>;
}

/// Authentication, and the lookups needed to authorize requests and redact responses.
#[async_trait]
pub trait AuthBackend: Send + Sync {
    /// The identity of root on this node's Unix socket. On a voter it is an operator; on a worker its rights cover only
    /// that node.
    fn root_caller(&self) -> Caller;
    /// Resolves a bearer token to its caller. Fails with `unauthenticated` for an unknown token. `client_ip` is `None`
    /// for the Unix socket.
    async fn authenticate(&self, token: &str, client_ip: Option<IpAddr>) -> Result<Caller>;
    /// Like [`AuthBackend::authenticate`]. If the token has several grants, uses the one for the given tenant.
    async fn authenticate_in(&self, token: &str, client_ip: Option<IpAddr>, _tenant: Option<&Name>) -> Result<Caller> {
        self.authenticate(token, client_ip).await
    }
    /// The SSO login that issued the caller's token.
    fn sso_login(&self, _caller: &Caller) -> Option<SsoLogin> {
        None
    }
    /// Whether a caller who authenticated with an API token still has the same rights.
    async fn is_valid(&self, _caller: &Caller) -> bool {
        true
    }
    /// The service that a machine belongs to.
    fn service_of(&self, _tenant: &Name, _machine: &Name) -> Option<Name> {
        None
    }
    /// The names to redact from responses to this tenant.
    fn names_hidden_from(&self, _tenant: &Name) -> HiddenNames {
        HiddenNames::default()
    }
    /// When a tenant was created, in Unix milliseconds. Anything older belongs to an earlier tenant with the same name.
    fn tenant_created_ms(&self, _tenant: &Name) -> u64 {
        0
    }
    /// Whether `tenant` is `root` or one of its descendants.
    fn is_in_subtree(&self, tenant: &Name, root: &Name) -> bool;
}

#[async_trait]
pub trait TenantBackend: Send + Sync {
    /// Lists tenants, sorted by name.
    async fn list_tenants(&self, read: &Read, query: &Query) -> Result<Page<TenantRecord>>;
    async fn tenant(&self, read: &Read, name: &Name) -> Result<One<TenantRecord>>;
}

/// Moves, drains and node shutdown.
#[async_trait]
pub trait MigrationBackend: Send + Sync {
    /// Stops the daemon after the response is sent. Machines keep running. `absence_ms` is the expected downtime, which
    /// is announced to the cluster.
    async fn stop(&self, caller: &Caller, absence_ms: u64) -> Result<()>;
    /// Drains this node, removes it permanently, deletes its data if `purge` is set, and stops the daemon. With `force`
    /// it leaves even if machines or last volume copies cannot move; they are lost.
    async fn leave(&self, write: &Write, params: LeaveCluster) -> Result<OperationView>;
    /// Cordons the node and moves all its machines away. Uncordoning the node stops the drain.
    async fn drain(&self, write: &Write, node: &str, options: crate::types::DrainNode) -> Result<OperationView>;
    /// Moves machines from heavily loaded nodes to lightly loaded ones.
    async fn balance(&self, write: &Write) -> Result<OperationView>;
    /// Moves a machine. A dry run returns the plan.
    async fn move_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: &MoveMachine,
    ) -> Result<OperationView>;
    /// Cancels the move of a machine; `no-move` and `stale-epoch` mean that it is too late.
    async fn cancel_move(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView>;
}

#[async_trait]
pub trait StatusBackend: Send + Sync {
    /// Succeeds if the node has joined, reaches the ledger and can serve. Otherwise the error gives the reason.
    async fn ready(&self) -> Result<()>;
    /// The status of this node and the cluster.
    async fn status(&self, read: &Read) -> Result<StatusView>;
    /// Metrics of the node in OpenMetrics text, without the final `# EOF`.
    async fn metrics(&self) -> Result<String>;
}

#[async_trait]
pub trait EventBackend: Send + Sync {
    /// Streams the events after `since` and, with `follow`, new ones. Without `since`, starts with the last `recent`
    /// entries of the audit log and of this node's local events. Fails with `expired-cursor` if the events after
    /// `since` are no longer retained.
    async fn events(
        &self,
        since: Option<String>,
        recent: usize,
        follow: bool,
    ) -> Result<BoxStream<'static, Result<EventView>>>;
}

/// The audit of denied requests.
pub trait DenialBackend: Send + Sync {
    /// Records one request, adding the time. Does no IO.
    fn record_denial(&self, request: DeniedRequest);
}

/// Cluster backups and quorum recovery.
#[async_trait]
pub trait RecoveryBackend: Send + Sync {
    /// Recovers from the loss of a majority using this node's ledger replica. The `dead` nodes are removed permanently.
    async fn recover(&self, write: &Write, dead: &[String]) -> Result<Recovery>;
    /// Streams a cluster backup as frames.
    async fn backup(&self, request: crate::types::CreateBackup) -> Result<BoxStream<'static, Vec<u8>>>;
    /// The schedule of the cluster's own backups.
    async fn backup_schedule(&self) -> Result<VolumeBackups>;
}

#[async_trait]
pub trait KvBackend: Send + Sync {
    /// The tenant's share of this node's memory for large values.
    fn kv_account(&self, tenant: &Name) -> Account;
    /// Reads or writes a key-value store of a tenant.
    async fn kv_request(&self, tenant: &Name, name: &Name, request: KvRequestV1) -> Result<KvResponseV1> {
        self.kv_request_within((tenant, name), request, &self.kv_account(tenant).reservation()).await
    }
    /// Like [`KvBackend::kv_request`], and extends the caller's reservation to the value.
    async fn kv_request_within(
        &self,
        store: (&Name, &Name),
        request: KvRequestV1,
        reservation: &Reservation,
    ) -> Result<KvResponseV1>;
    /// Reads a store. Also returns the age of the data in milliseconds, and notes if it may be partial.
    async fn kv_read(
        &self,
        store: (&Name, &Name),
        request: KvRequestV1,
        reservation: &Reservation,
    ) -> Result<(KvResponseV1, u64)>;
    /// Sets all keys of an import or none, and returns their number.
    async fn kv_import(&self, store: (&Name, &Name), input: Archive, is_dry_run: bool) -> Result<u64>;
    async fn kv_settings(&self, read: &Read, tenant: &Name, name: &Name) -> Result<KvSettings>;
    async fn set_kv_settings(&self, write: &Write, tenant: &Name, name: &Name, new: KvSettings) -> Result<()>;
    /// The names of the nodes with a replica that this node cannot reach. They may have writes that a read lacks.
    fn unreachable_replicas(&self) -> Vec<String>;
}
