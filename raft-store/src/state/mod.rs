//! The replicated state machine. Only [`State::apply`] changes the state.
//!
//! `apply` is deterministic. It reads no clock (the entry carries the leader's timestamp), draws no random numbers (ids
//! come with the command) and does not depend on hash map order. A rejected command changes only the audit log and the
//! idempotency records. Derived data that would cost more than O(log n) to compute is maintained incrementally in
//! `index`, and `invariants` verifies it.
//!
//! Wait reasons and error messages are part of the replicated state, so they are built from the codes in
//! [`fabric::ReasonCode`], never from free text.
//!
//! An entry's timestamp is called its *stamp*, and it never decreases. Cluster time is the stamp minus a replicated
//! offset. A time correction only changes that offset, so entries need no extra field for it.

mod access;
mod access_rules;
mod acme;
mod acme_default;
mod acme_dns;
mod alerts;
mod architectures;
mod audit;
mod authorize;
mod builders;
mod certificates;
mod changes;
mod clock;
mod cluster;
mod connectivity;
mod constraints;
mod dedication;
mod delta;
mod deployments;
mod disks;
mod domain_logins;
mod domains;
mod eligibility;
pub mod encryption;
mod exposure;
mod folders;
mod git_sources;
mod groups;
mod image_uses;
mod images;
mod index;
mod ingress_ports;
mod invariants;
mod lease_waivers;
mod lists;
mod machine_updates;
mod machines;
mod metering;
mod migration;
mod networks;
mod node_locks;
mod nodes;
mod placement;
mod policies;
mod protection;
mod reasons;
mod records;
pub mod registry;
mod resources;
mod roles;
mod rotation;
mod route_sources;
mod routes;
mod secrets;
mod service_tokens;
mod services;
mod settings;
mod shares;
mod sinks;
mod site_claims;
mod site_groups;
mod site_origins;
mod sites;
mod table;
mod tags;
mod tally;
mod tenant_policy;
mod tenants;
#[cfg(test)]
pub(crate) mod tests;
mod units;
mod upgrade;
pub(crate) mod usage_gaps;
mod violation;
mod volume_origins;
mod volumes;
mod wildcards;

use std::sync::Arc;

use fabric::model::{
    Capacity, ImageRecord, ImageSource, ImageVariants, MachineRecord, Name, NetworkRecord, NodeRecord, ServiceRecord,
    TenantRecord, Tombstone, Vni, VolumeRecord,
};
use fabric::{Code, Digest, IdempotencyKey, MachineId, NodeId, Refusal, TokenId, VolumeId, reason};
use imbl::{OrdMap, Vector};

pub use access::*;
pub use acme_default::AcmeDefault;
pub use acme_dns::{AcmeDns, AcmeDnsV1, DnsChallengeV1};
pub use alerts::*;
pub use certificates::*;
pub use changes::{ChangedMembers, Topic};
pub use connectivity::{FLOATING_MACHINES_MAX, GATEWAYS_MAX, ROUTES_MAX, VPN_CLIENTS_MAX};
pub use constraints::Mismatch;
pub(crate) use delta::StateDelta;
pub use deployments::*;
pub use domains::{DomainRecord, DomainRecordV1};
pub use eligibility::{Ineligible, Purpose};
pub use groups::PlacementGroup;
pub use image_uses::{ImageUse, ImageUser, ImageUses};
pub use index::{NodeClaims, Usage};
pub use lists::entries_after;
pub use metering::*;
pub use migration::KeyedMoveStatus;
pub use node_locks::NODE_LOCKS_LEVEL;
pub use placement::{may_have_run, move_id_for, reversible_move, unsettled_move};
pub use policies::*;
pub use records::*;
pub use secrets::*;
pub use site_claims::LinkClaims;
pub use site_groups::SITE_GROUP_VOLUMES_MAX;
pub(crate) use sites::proxies::network_labels;
pub use sites::proxies::{PROXY_LABEL_PREFIX, proxied_workload};
pub use sites::{ROUTE_LACKS_PRIMARY, ROUTE_SITE_ACTIVE, ROUTE_SITES_SEPARATOR};
pub use table::{Table, changed_records};
pub use tenant_policy::{TenantPolicyRecord, TenantPolicyRecordV1};
pub use upgrade::UpgradeImpact;
pub(crate) use upgrade::conversion_impacts;
pub use violation::{Invariant, Violation};
pub use volume_origins::{VolumeOrigin, VolumeOriginV1};
pub use volumes::removal_impact::RemovalImpact;

use crate::command::{
    AcmeAccount, Actor, AlertKey, Command, CommandV1, DeploymentKey, Envelope, Outcome, PolicyKey, SecretKey,
};

/// Position and time of an entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryContext {
    pub index: u64,
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// The timestamp that the leader assigned, in Unix milliseconds.
    pub at_ms: u64,
}

impl EntryContext {
    pub fn of(index: u64, term: u64, envelope: &Envelope) -> Self {
        EntryContext { index, term, at_ms: envelope.at_ms }
    }
}

/// All data on which the nodes must agree. Clones are copy-on-write, so cloning for a dry run or snapshot is cheap at
/// any ledger size.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub settings: Settings,
    /// Trusted CAs, by the BLAKE3 hash of their certificate.
    pub cas: OrdMap<Digest, CaRecord>,
    /// Admitted nodes.
    pub nodes: OrdMap<NodeId, NodeRecord>,
    /// Planned absences, such as reboots, that have not been ended.
    pub absences: OrdMap<NodeId, AbsenceRecord>,
    /// Per node, the ledger index of the last placement change that involved it.
    pub placement_revisions: OrdMap<NodeId, PlacementRevision>,
    /// Removed nodes.
    pub tombstones: OrdMap<NodeId, Tombstone>,
    /// Names of recently removed nodes.
    pub former_nodes: OrdMap<NodeId, FormerNodeRecord>,
    /// Join tokens.
    pub tokens: OrdMap<TokenId, TokenRecord>,
    pub tenants: OrdMap<Name, TenantRecord>,
    /// Images by (tenant, name).
    pub images: OrdMap<(Name, Name), ImageRecord>,
    /// The architectures of referenced images, by (tenant, digest).
    pub image_variants: OrdMap<(Name, Digest), ImageVariants>,
    pub networks: OrdMap<Vni, NetworkRecord>,
    pub machines: Table<MachineId, MachineRecord>,
    /// Services by (tenant, name).
    pub services: OrdMap<(Name, Name), ServiceRecord>,
    /// Volumes and their snapshots.
    pub volumes: OrdMap<VolumeId, VolumeRecord>,
    /// Certificates by (tenant, domain).
    pub certificates: OrdMap<(Name, String), Arc<CertificateRecord>>,
    /// ACME accounts by directory URL.
    pub acme_accounts: OrdMap<String, AcmeAccount>,
    /// Secrets by (tenant, name).
    pub secrets: OrdMap<(Name, Name), Arc<SecretRecord>>,
    /// Key material for encrypting secrets, by key number. It is combined with the CA key.
    pub secret_keys: OrdMap<u64, SecretKey>,
    /// Open alerts, below feature level 5.
    pub alerts: OrdMap<AlertKey, AlertRecord>,
    /// Tenant members by (tenant, name).
    pub members: OrdMap<(Name, Name), MemberRecord>,
    /// Tokens of the admin API.
    pub api_tokens: OrdMap<TokenId, ApiTokenRecord>,
    /// For volumes that Compose projects use: the project and sources that each volume came from.
    pub volume_origins: OrdMap<VolumeId, Arc<VolumeOrigin>>,
    /// Projects and apps.
    pub deployments: OrdMap<DeploymentKey, Arc<DeploymentRecord>>,
    /// `default` may have no policy. Below feature level 7, so may a tenant that was created before level 4.
    pub tenant_policies: OrdMap<Name, TenantPolicyRecord>,
    /// Domains that tenants own, by name.
    pub domains: OrdMap<String, DomainRecord>,
    /// Sinks, budgets, VPN clients and other policies.
    pub policies: OrdMap<PolicyKey, Arc<PolicyRecord>>,
    pub metering: Metering,
    /// The latest audit entries, oldest first. Entries are numerous and immutable, so clones of the state share them.
    pub audit: Vector<Arc<AuditEntry>>,
    /// Responses to requests with an idempotency key.
    pub(crate) idempotency: OrdMap<IdempotencyKey, Arc<IdempotencyRecord>>,
    /// The records of `idempotency` in log order, for eviction.
    pub(crate) idempotency_order: Vector<Arc<IdempotencyRecord>>,
    /// Data that is derived from the records above.
    pub(crate) index: index::Index,
}

impl State {
    /// Applies one entry. The same state and entry produce the same state and response on every node.
    ///
    /// If [`Command::halt_reason`] returns a reason, the caller must halt instead.
    pub fn apply(&mut self, entry: EntryContext, envelope: &Envelope) -> Result<Outcome, Refusal> {
        let Some((deployment, step)) = self.unwrap_step(envelope) else {
            return self.apply_unwrapped(entry, envelope, false);
        };
        self.apply_unwrapped(entry, &step, true).inspect(|_| self.record_step(&deployment, &step.command))
    }

    /// `is_step` is whether a deployment has sent the command.
    fn apply_unwrapped(&mut self, entry: EntryContext, envelope: &Envelope, is_step: bool) -> Result<Outcome, Refusal> {
        self.settings.index = entry.index;
        self.settings.at_ms = self.settings.at_ms.max(entry.at_ms);
        if let Some(response) = self.cached_response(envelope) {
            return response;
        }
        let subject = self.audit_subject(&envelope.command);
        let result = self
            .authorize(&envelope.actor, &envelope.command)
            .and_then(|()| self.check_level(&envelope.command))
            .and_then(|()| self.check_ca_key(&envelope.command))
            .and_then(|()| self.check_standalone(&envelope.command))
            .and_then(|()| self.execute_with_limits(&entry, envelope, is_step));
        let result = self.encode_response(result);
        self.cache_response(entry.index, envelope, &result);
        let is_report = match &envelope.command {
            Command::Policy(request) => request.key().is_none(),
            Command::Setting(request) => request.is_report(),
            _ => false,
        };
        if !is_report || result.is_err() {
            self.append_audit(entry.index, envelope, subject, &result);
        }
        reasons::decode_response(result)
    }

    fn execute(&mut self, entry: &EntryContext, command: &Command, actor: &Actor) -> Result<Outcome, Refusal> {
        self.check_site_ownership(command)?;
        self.check_site_origins(actor, command)?;
        let (tenant, before) = (self.tenant_to_prune(command), self.has_site_records().then(|| self.clone_tables()));
        let outcome = self.dispatch(entry, command, actor)?;
        tenant.iter().for_each(|tenant| self.prune_site_groups(tenant));
        if let Some(before) = before.filter(|_| self.has_site_safety()) {
            self.update_site_origins(&before, actor, command);
            self.update_lineages(&before, actor, command);
        }
        Ok(outcome)
    }

    fn dispatch(&mut self, entry: &EntryContext, command: &Command, actor: &Actor) -> Result<Outcome, Refusal> {
        use CommandV1::*;
        match command {
            InitCluster { cluster_id, feature_level, ca, node, tenant } => {
                self.init_cluster(*cluster_id, *feature_level, ca, node, tenant)
            }
            SetFeatureLevel { level } => self.set_feature_level(*level),
            AddCa { ca } => self.add_ca(ca),
            CreateToken { id, secret_hash, role, uses, ttl_ms } => {
                self.create_token(*id, *secret_hash, *role, *uses, *ttl_ms)
            }
            RevokeToken { id } => self.revoke_token(*id),
            AdmitNode { token, secret_hash, node } => self.join_node(*token, *secret_hash, node),
            UpdateNode { node, patch, expected_revision } => self.update_node(actor, *node, patch, *expected_revision),
            RemoveNode { node, tombstone, force, expected_revision } => {
                self.remove_node(*node, tombstone, *force, *expected_revision)
            }
            PlanAbsence { node, for_ms } => self.plan_absence(*node, *for_ms),
            EndAbsence { node } => self.end_absence(*node),
            CreateTenant { name, parent, quota } => self.create_tenant(name, parent.as_ref(), *quota),
            DeleteTenant { name, expected_revision } => self.delete_tenant(name, *expected_revision),
            SetQuota { name, quota, expected_revision } => self.set_quota(name, *quota, *expected_revision),
            PutImage { tenant, name, digest, size_bytes, expected_revision } => {
                self.put_image(tenant, name, (*digest, *size_bytes), ImageSource::default(), *expected_revision)
            }
            PutPulledImage { tenant, name, image } => self.put_pulled_image(tenant, name, image),
            DeleteImage { tenant, name, expected_revision } => self.delete_image(tenant, name, *expected_revision),
            CreateNetwork { tenant, name, subnets, mtu, firewall } => {
                self.create_network((tenant, name), subnets, *mtu, firewall)
            }
            DeleteNetwork { tenant, name, expected_revision } => self.delete_network(tenant, name, *expected_revision),
            SetNetworkFirewall { tenant, name, rules, expected_revision } => {
                self.set_network_firewall(tenant, name, rules, *expected_revision)
            }
            SetMachineFirewall { machine, rules, expected_revision } => {
                self.set_machine_firewall(*machine, rules, *expected_revision)
            }
            CreateMachine { id, tenant, name, spec, desired } => self.create_machine(*id, tenant, name, spec, *desired),
            SetDesired { machine, desired, exited_run, expected_revision } => {
                let outcome = self.set_desired(*machine, *desired, *exited_run, *expected_revision)?;
                let is_stop = *desired == fabric::model::Desired::Stopped && exited_run.is_none();
                if let Some(it) = self.machines.get(machine).filter(|_| is_stop) {
                    let (tenant, name) = (it.tenant.clone(), it.name.clone());
                    self.cancel_site_start(&tenant, &name);
                }
                Ok(outcome)
            }
            UpdateLabels { machine, patch, expected_revision: expected } => {
                self.update_labels(*machine, patch, *expected)
            }
            RestartMachine { machine, expected_revision } => self.restart_machine(*machine, *expected_revision),
            Forget { machine, epoch } => self.forget_machine(actor.node, *machine, *epoch),
            Place { items } => self.place(items),
            Starting { machine, epoch } => self.record_start(actor.node, *machine, *epoch),
            Confirm { machine, epoch } => self.confirm_placement(actor.node, *machine, *epoch),
            Ended { machine, epoch, restarts, code } => {
                self.machine_exited(actor.node, *machine, *epoch, *restarts, *code)
            }
            Failed { machine, epoch, reason, back_off_ms, keep_on_node: stays } => {
                self.machine_failed((actor.node, *stays), *machine, *epoch, reason, *back_off_ms)
            }
            SetLeaseWaiver { machine, epoch, returned: id } => self.set_lease_waiver(actor.node, *machine, *epoch, *id),
            Release { machine, epoch } => self.release_machine(actor.node, *machine, *epoch),
            Takeover { machine, epoch, from, candidates, leader_term, reason } => {
                self.takeover(*machine, *epoch, *from, (candidates, reason), *leader_term == entry.term)
            }
            MoveBegin { machine, from_epoch, id, to } => self.move_begin(*machine, *from_epoch, *id, *to),
            MoveSwitch { machine, id, from_epoch } => self.move_switch(actor.node, *machine, *id, *from_epoch),
            MoveAbort { machine, id, from_epoch } => self.move_abort(*machine, *id, *from_epoch),
            UseDisk { machine, restore: own, expected_revision } => self.use_disk(*machine, *own, *expected_revision),
            ForgetLost { machine, epoch, from, leader_term } => {
                self.forget_lost(*machine, *epoch, *from, *leader_term == entry.term)
            }
            UpdateMachine { machine, update, revision } => self.update_machine(*machine, update, *revision),
            MoveMeasured { machine, epoch, outage_ms, sync_ms } => {
                self.record_move_timing(actor.node, *machine, *epoch, (*outage_ms, *sync_ms))
            }
            Service { tenant, name, command: request } => self.apply_service(tenant, name, request),
            Volume(command) => self.apply_volume(actor, command),
            Ingress { command: request } => self.apply_ingress(actor.node, request),
            Image(request) => self.apply_image(request),
            Secret(request) => self.apply_secret(request),
            Setting(request) => self.apply_setting(entry.term, request),
            Alert(request) => self.apply_alerts(request),
            Access(request) => self.apply_access(request),
            Deploy(deploy) => self.apply_deploy(actor, deploy),
            TenantPolicy(request) => self.apply_tenant_policy(request),
            Policy(request) => self.apply_policy(actor, request),
        }
    }

    /// Clones only the records, for a snapshot. Omits derived data, so no entry may be applied to the clone.
    pub(crate) fn clone_records(&self) -> State {
        State { audit: self.audit.clone(), idempotency_order: self.idempotency_order.clone(), ..self.clone_tables() }
    }

    /// Like [`State::clone_records`], but also omits the histories that every entry appends to. Every field is listed,
    /// so that a new one does not compile until it is handled here.
    pub(crate) fn clone_tables(&self) -> State {
        State {
            settings: self.settings.clone(),
            cas: self.cas.clone(),
            nodes: self.nodes.clone(),
            absences: self.absences.clone(),
            placement_revisions: self.placement_revisions.clone(),
            tombstones: self.tombstones.clone(),
            former_nodes: self.former_nodes.clone(),
            tokens: self.tokens.clone(),
            tenants: self.tenants.clone(),
            images: self.images.clone(),
            image_variants: self.image_variants.clone(),
            networks: self.networks.clone(),
            machines: self.machines.clone(),
            services: self.services.clone(),
            volumes: self.volumes.clone(),
            certificates: self.certificates.clone(),
            acme_accounts: self.acme_accounts.clone(),
            secrets: self.secrets.clone(),
            secret_keys: self.secret_keys.clone(),
            alerts: self.alerts.clone(),
            members: self.members.clone(),
            api_tokens: self.api_tokens.clone(),
            volume_origins: self.volume_origins.clone(),
            deployments: self.deployments.clone(),
            tenant_policies: self.tenant_policies.clone(),
            domains: self.domains.clone(),
            policies: self.policies.clone(),
            metering: self.metering.clone(),
            audit: Default::default(),
            idempotency_order: Default::default(),
            idempotency: OrdMap::new(),
            index: index::Index::default(),
        }
    }

    /// Whether `InitCluster` was applied.
    pub fn is_initialized(&self) -> bool {
        !self.cas.is_empty()
    }

    pub fn machine_by_name(&self, tenant: &Name, name: &Name) -> Option<&MachineRecord> {
        self.machines.get(self.index.machine_names.get(tenant)?.get(name)?)
    }

    pub fn node_by_name(&self, name: &Name) -> Option<&NodeRecord> {
        self.nodes.get(self.index.node_names.get(name)?)
    }

    /// A tenant's machines, sorted by name. Excludes those of sub-tenants.
    pub fn machines_of(&self, tenant: &Name) -> impl Iterator<Item = &MachineRecord> + '_ {
        let names = self.index.machine_names.get(tenant);
        names.into_iter().flat_map(OrdMap::values).filter_map(|id| self.machines.get(id))
    }

    /// The machines that a node owns.
    pub fn machines_on(&self, node: NodeId) -> impl Iterator<Item = &MachineRecord> + '_ {
        let claims = self.index.claims.get(&node);
        claims.into_iter().flat_map(|c| &c.owned).filter_map(|id| self.machines.get(id))
    }

    /// Machines that another node owns, but that reserve resources on `node` for a move. The source keeps its
    /// reservation until the machine runs on the destination.
    pub fn machines_reserved_on(&self, node: NodeId) -> impl Iterator<Item = &MachineRecord> + '_ {
        let claims = self.index.claims.get(&node);
        claims.into_iter().flat_map(|c| &c.reserved).filter_map(|id| self.machines.get(id))
    }

    /// The index of the last entry that changed a placement involving `node`. Once the node has applied the log up to
    /// this index, it knows which machines it owns and which it has lost.
    pub fn placement_revision(&self, node: NodeId) -> u64 {
        self.placement_revisions.get(&node).map_or(0, |placed| placed.revision)
    }

    /// Machines that should be running but are not scheduled.
    pub fn unplaced(&self) -> impl Iterator<Item = &MachineRecord> + '_ {
        self.index.unplaced.iter().filter_map(|id| self.machines.get(id))
    }

    pub fn unplaced_count(&self) -> usize {
        self.index.unplaced.len()
    }

    /// Machines that are marked for deletion, sorted by id.
    pub fn deleting(&self) -> impl Iterator<Item = &MachineRecord> + '_ {
        self.index.deleting.iter().filter_map(|id| self.machines.get(id))
    }

    /// The nodes that own machines or reserve resources for them. May include removed nodes.
    pub fn nodes_with_machines(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.index.claims.keys().copied()
    }

    pub fn machine_count_on(&self, node: NodeId) -> usize {
        self.index.claims.get(&node).map_or(0, |claims| claims.owned.len())
    }

    /// The distinct (tenant, image) pairs of all machines, in order.
    pub fn machine_images(&self) -> impl Iterator<Item = &(Name, Digest)> + '_ {
        self.index.image_digests.keys()
    }

    /// A node's capacity minus the resources guaranteed to its machines. Zero for an unknown node.
    pub fn free_capacity(&self, node: NodeId) -> Capacity {
        let Some(record) = self.nodes.get(&node) else { return Capacity::default() };
        self.index.claims.get(&node).map_or(record.capacity, |claims| claims.remaining(record.capacity))
    }

    /// Resources that are guaranteed to a tenant and the tenants below it.
    pub fn usage(&self, tenant: &Name) -> Usage {
        self.index.usage.get(tenant).copied().unwrap_or_default()
    }

    /// Whether a node is in a planned absence, by the cluster's clock.
    pub fn is_absent(&self, node: NodeId) -> bool {
        self.nodes.get(&node).and_then(|n| n.absent_until_ms).is_some_and(|until| until > self.now_ms())
    }

    fn revision(&self) -> u64 {
        self.settings.index
    }
}

fn retain<K: Ord + Clone, V: Clone>(records: &mut OrdMap<K, V>, keep: impl Fn(&K, &V) -> bool) {
    let removed: Vec<K> =
        records.iter().filter(|(key, record)| !keep(key, record)).map(|(key, _)| key.clone()).collect();
    removed.iter().for_each(|key| drop(records.remove(key)));
}

/// Checks the caller's `If-Match`.
fn check_revision(expected: Option<u64>, actual: u64) -> Result<(), Refusal> {
    match expected {
        Some(revision) if revision != actual => {
            Err(Refusal::new(Code::Revision, reason!(RevisionMismatch, actual, revision))
                .field("revision", revision)
                .hint(reason!(ReloadAndRetry)))
        }
        _ => Ok(()),
    }
}

/// Validates a name again, because decoding a command does not.
fn check_name(field: &str, name: &Name) -> Result<(), Refusal> {
    if name.is_valid() {
        Ok(())
    } else {
        Err(Refusal::new(Code::Invalid, reason!(InvalidName, field)).field(field, name))
    }
}

/// Truncates untrusted text to `bytes_max` at a character boundary.
fn truncate(text: &str, bytes_max: usize) -> String {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}
