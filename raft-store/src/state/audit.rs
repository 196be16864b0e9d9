//! The audit log and the idempotency records: size-limited histories of requests and their responses.

use std::sync::Arc;

use fabric::limits::{IDEMPOTENCY_RECORDS_MAX, IDEMPOTENCY_TTL};
use fabric::model::{Name, Role};
use fabric::{Code, IdempotencyKey, MachineId, NodeId, Refusal, reason};

use super::{AuditEntry, IdempotencyRecord, State, alerts, policies, settings, truncate};
use crate::audit_text::{AuditResult, ClientSubject, DedicationTarget};
use crate::command::{
    Actor, Command, CommandResponse, CommandV1, Envelope, Outcome, PlaceResult, SettingCommand, TenantPolicyCommand,
};
use crate::limits::{PRUNED_PER_ENTRY_MAX, SUBJECT_BYTES_MAX};

/// From this feature level on, a promoted node's requests match the responses that it received as a worker.
const PROMOTED_RETRY_LEVEL: u32 = 6;

/// Hashes a request to detect an idempotency key that is reused for a different request. Covers only the verb and
/// target, since a retry may generate new ids.
fn fingerprint(envelope: &Envelope) -> [u8; 8] {
    let mut hash = blake3::Hasher::new();
    hash.update(envelope.command.verb().as_bytes()).update(&[0]).update(envelope.command.audit_target().as_bytes());
    let mut out = [0; 8];
    out.copy_from_slice(&hash.finalize().as_bytes()[..8]);
    out
}

/// `ok` or an error code. A placement batch counts as rejected if none of its machines got a node.
fn result_code(result: &Result<Outcome, Refusal>) -> String {
    let code = match result {
        Err(refusal) => Some(&refusal.code),
        Ok(Outcome::Placed { items }) => {
            let mut codes = items.iter().map(|item| match item {
                PlaceResult::Placed { .. } => None,
                PlaceResult::Refused { refusal, .. } => Some(&refusal.code),
            });
            let first = codes.next().flatten();
            if codes.all(|code| code.is_some()) { first } else { None }
        }
        Ok(_) => None,
    };
    code.map_or_else(|| AuditResult::OK.into(), Code::to_string)
}

/// Hashes `key` with `scope`, so that equal keys in different scopes do not collide.
fn key_in_scope(scope: [&[u8]; 3], key: IdempotencyKey) -> IdempotencyKey {
    let mut hash = blake3::Hasher::new();
    for part in scope {
        hash.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    hash.update(&key.0);
    let mut out = [0; 16];
    out.copy_from_slice(&hash.finalize().as_bytes()[..16]);
    IdempotencyKey(out)
}

fn worker_scope(actor: &Actor) -> [&[u8]; 3] {
    [b"node", &actor.node.0, actor.subject.as_bytes()]
}

/// Scopes the idempotency key of a move command to the machine, so that a retry still matches after the machine has
/// changed nodes.
pub(super) fn move_key(verb: &str, machine: MachineId, key: IdempotencyKey) -> IdempotencyKey {
    key_in_scope([b"machine", &machine.0, verb.as_bytes()], key)
}

/// The tenant and name of the object that a command acts on.
type AuditSubject = (Option<Name>, String);

impl State {
    /// Scopes the key to the client that sent the command.
    ///
    /// Move commands are scoped to the machine instead, because the source node sends the first attempt and the
    /// destination may send the retry. The sending node has already scoped such a key to its client.
    fn scoped_key(&self, envelope: &Envelope, key: IdempotencyKey) -> IdempotencyKey {
        use CommandV1::{MoveBegin, MoveSwitch};
        match &envelope.command {
            MoveBegin { machine, .. } | MoveSwitch { machine, .. }
                if self.index.has_claim(envelope.actor.node, *machine) =>
            {
                move_key(envelope.command.verb(), *machine, key)
            }
            _ => self.client_key(&envelope.actor, key),
        }
    }

    /// Scopes a key to its client, since different clients may choose the same key.
    ///
    /// All operators share one scope across all voters, so that a request retried on another node is not applied twice.
    /// Workers are not trusted to identify the actor, so each worker has its own scope. A removed node is treated as a
    /// voter, so that a former voter's retries still match.
    pub fn client_key(&self, actor: &Actor, key: IdempotencyKey) -> IdempotencyKey {
        let role = self.nodes.get(&actor.node).map(|node| node.role);
        let client: [&[u8]; 3] = match (role, &actor.tenant) {
            (Some(Role::Worker), _) => worker_scope(actor),
            (_, None) => [b"operator", b"", b""],
            (_, Some(tenant)) => {
                [b"tenant", tenant.as_str().as_bytes(), ClientSubject::credential(&actor.subject).as_bytes()]
            }
        };
        key_in_scope(client, key)
    }

    /// The unexpired record for this key.
    pub(super) fn idempotency_record(&self, key: IdempotencyKey) -> Option<&IdempotencyRecord> {
        self.idempotency.get(&key).map(|record| &**record).filter(|record| !self.is_expired(record))
    }

    /// The stored response to an earlier request with the same key.
    pub fn cached_response(&self, envelope: &Envelope) -> Option<Result<Outcome, Refusal>> {
        let key = envelope.idempotency?;
        let record = self.idempotency_record(self.scoped_key(envelope, key)).or_else(|| {
            // A delayed attempt may arrive after its node was promoted, which changes the scope of its key.
            let is_enabled = self.settings.feature_level >= PROMOTED_RETRY_LEVEL;
            is_enabled.then(|| self.idempotency_record(key_in_scope(worker_scope(&envelope.actor), key)))?
        })?;
        let tenant = envelope.actor.tenant.as_ref().and_then(|tenant| self.tenants.get(tenant));
        let predates_tenant = tenant.is_some_and(|tenant| record.at_ms < tenant.created_ms);
        if predates_tenant && self.settings.feature_level >= crate::limits::NAME_REUSE_LEVEL {
            return None;
        }
        if record.request_hash == fingerprint(envelope) {
            return Some(super::reasons::decode_response(record.response.clone().into()));
        }
        Some(Err(
            Refusal::new(Code::IdempotencyKeyReused, reason!(IdempotencyKeyReused)).hint(reason!(UseNewIdempotencyKey))
        ))
    }

    /// The log index at which the request with this key succeeded.
    pub(crate) fn index_of_success(&self, actor: &Actor, key: IdempotencyKey) -> Option<u64> {
        let record = self.idempotency_record(self.client_key(actor, key))?;
        matches!(record.response, CommandResponse::Done(_)).then_some(record.index)
    }

    fn is_expired(&self, record: &IdempotencyRecord) -> bool {
        record.at_ms.saturating_add(IDEMPOTENCY_TTL.as_millis() as u64) <= self.settings.at_ms
    }

    /// Stores a response under the request's key, and evicts expired or excess records.
    pub(super) fn cache_response(&mut self, index: u64, envelope: &Envelope, result: &Result<Outcome, Refusal>) {
        self.evict_idempotency_records();
        let Some(key) = envelope.idempotency else { return };
        let key = self.scoped_key(envelope, key);
        // Do not store the results of a placement batch: they can be large and soon become stale. A node that retries
        // reads the machine records instead.
        let result = match (&envelope.command, result) {
            (Command::Place { .. }, Ok(_)) => &Ok(Outcome::Placed { items: Vec::new() }),
            (_, result) => result,
        };
        let record = IdempotencyRecord {
            key,
            request_hash: fingerprint(envelope),
            at_ms: self.settings.at_ms,
            index,
            response: CommandResponse::from(result.clone()),
        };
        self.push_idempotency_record(record);
    }

    pub(crate) fn push_idempotency_record(&mut self, record: IdempotencyRecord) {
        let record = Arc::new(record);
        if self.idempotency.insert(record.key, record.clone()).is_some() {
            // Replace an expired record that has not been evicted yet. This is rare, so a linear search is fine.
            self.idempotency_order.retain(|other| other.key != record.key);
        }
        self.idempotency_order.push_back(record);
    }

    fn evict_idempotency_records(&mut self) {
        for _ in 0..PRUNED_PER_ENTRY_MAX {
            let Some(oldest) = self.idempotency_order.front() else { return };
            if self.idempotency_order.len() < IDEMPOTENCY_RECORDS_MAX && !self.is_expired(oldest) {
                return;
            }
            if let Some(oldest) = self.idempotency_order.pop_front() {
                self.idempotency.remove(&oldest.key);
            }
        }
    }

    /// Oldest first.
    pub fn idempotency_records(&self) -> impl Iterator<Item = &IdempotencyRecord> + '_ {
        self.idempotency_order.iter().map(|record| &**record)
    }

    /// Resolves a command's target to a tenant and name. Call this before applying the command, which may delete the
    /// target.
    pub(super) fn audit_subject(&self, command: &Command) -> AuditSubject {
        use CommandV1::*;
        match command {
            AdmitNode { node, .. } | InitCluster { node, .. } => (None, node.name.to_string()),
            UpdateNode { node, .. } | RemoveNode { node, .. } | PlanAbsence { node, .. } | EndAbsence { node } => {
                (None, self.node_subject(*node))
            }
            CreateToken { id, .. } => (None, id.to_string()),
            CreateTenant { name, .. } | DeleteTenant { name, .. } | SetQuota { name, .. } => {
                (Some(name.clone()), name.to_string())
            }
            CreateMachine { tenant, name, .. }
            | PutImage { tenant, name, .. }
            | PutPulledImage { tenant, name, .. }
            | DeleteImage { tenant, name, .. }
            | CreateNetwork { tenant, name, .. }
            | DeleteNetwork { tenant, name, .. }
            | SetNetworkFirewall { tenant, name, .. }
            | Service { tenant, name, .. } => (Some(tenant.clone()), name.to_string()),
            SetDesired { machine, .. }
            | UpdateLabels { machine, .. }
            | SetMachineFirewall { machine, .. }
            | RestartMachine { machine, .. }
            | Forget { machine, .. }
            | Confirm { machine, .. }
            | Starting { machine, .. }
            | Ended { machine, .. }
            | Failed { machine, .. }
            | Release { machine, .. }
            | SetLeaseWaiver { machine, .. }
            | Takeover { machine, .. }
            | MoveBegin { machine, .. }
            | MoveSwitch { machine, .. }
            | MoveAbort { machine, .. }
            | UseDisk { machine, .. }
            | ForgetLost { machine, .. }
            | UpdateMachine { machine, .. }
            | MoveMeasured { machine, .. } => self.machine_subject(*machine),
            Volume(command) => {
                match (command.qualified_name(), command.volume().and_then(|id| self.volumes.get(&id))) {
                    (Some((tenant, name)), _) => (Some(tenant.clone()), name.to_string()),
                    (_, Some(volume)) if self.outlived_tenant(volume) => {
                        (None, format!("{}/{}", volume.tenant, volume.name))
                    }
                    (_, Some(volume)) => (Some(volume.tenant.clone()), volume.name.to_string()),
                    _ => (None, command.audit_target()),
                }
            }
            Place { items } => self.batch_subject(items.iter().map(|item| item.machine)),
            Ingress { command: request } => {
                let (tenant, target) = request.subject();
                (tenant.cloned(), target.to_owned())
            }
            Secret(request) => (request.qualified_name().map(|(tenant, _)| tenant.clone()), request.audit_target()),
            Setting(request) => match &**request {
                SettingCommand::Quota { tenant, .. } => (Some(tenant.clone()), tenant.to_string()),
                SettingCommand::Variant(command) => (Some(command.tenant.clone()), request.audit_target()),
                SettingCommand::Role(command) => (None, self.node_subject(command.node)),
                SettingCommand::Rebalance { machines, .. } => self.batch_subject(machines.iter().copied()),
                _ => (None, request.audit_target()),
            },
            Alert(request) => (alerts::sole_tenant(request).cloned(), request.audit_target()),
            Image(request) => (Some(request.tenant.clone()), request.name.to_string()),
            Access(request) => self.access_subject(request),
            Policy(request) => (request.key().and_then(|key| key.tenant.clone()), request.audit_target()),
            Deploy(deploy) => (Some(deploy.key.tenant.clone()), deploy.audit_target()),
            TenantPolicy(request) => self.tenant_policy_subject(request),
            RevokeToken { .. } | SetFeatureLevel { .. } | AddCa { .. } => (None, command.audit_target()),
        }
    }

    fn tenant_policy_subject(&self, request: &TenantPolicyCommand) -> AuditSubject {
        match (request, request.subject()) {
            // The entry belongs to no tenant, since tenants must not learn the names of nodes or of other tenants.
            (TenantPolicyCommand::Dedicate { node, tenant }, _) => {
                let change = self.describe_dedication(*node, tenant.as_ref());
                (None, DedicationTarget::format(&self.node_subject(*node), change))
            }
            (TenantPolicyCommand::IngressPorts { node, .. }, _) => (None, self.node_subject(*node)),
            (_, (tenant, target)) => (tenant.cloned(), target),
        }
    }

    /// Whether the volume belonged to a deleted tenant. A deleted volume stays in the ledger while its node is down,
    /// and a new tenant may reuse the name meanwhile.
    fn outlived_tenant(&self, volume: &fabric::model::VolumeRecord) -> bool {
        self.settings.feature_level >= crate::limits::NAME_REUSE_LEVEL
            && volume.deleted
            && self.tenants.get(&volume.tenant).is_none_or(|tenant| volume.created_ms < self.time_of(tenant.created_ms))
    }

    fn node_subject(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |record| record.name.to_string())
    }

    fn machine_subject(&self, machine: MachineId) -> AuditSubject {
        let record = self.machines.get(&machine);
        record.map_or_else(|| (None, machine.to_string()), |r| (Some(r.tenant.clone()), r.name.to_string()))
    }

    /// The subject for a batch of machines, which gets one audit entry: all machine names, and the tenant if they share
    /// one.
    fn batch_subject(&self, machines: impl Iterator<Item = MachineId>) -> AuditSubject {
        let (mut tenants, mut names) = (std::collections::BTreeSet::new(), Vec::new());
        for (tenant, name) in machines.map(|machine| self.machine_subject(machine)) {
            tenants.insert(tenant);
            names.push(name);
        }
        let sole_tenant = if tenants.len() == 1 { tenants.pop_first().flatten() } else { None };
        (sole_tenant, names.join(", "))
    }

    fn audit_details(&self, command: &Command) -> Option<String> {
        let machine_details = self.takeover_details(command).or_else(|| self.move_details(command));
        let other_details = || {
            self.reconcile_details(command)
                .or_else(|| self.resume_details(command))
                .or_else(|| self.growth_details(command))
                .or_else(|| self.copy_details(command))
                .or_else(|| self.lost_volume_details(command))
        };
        machine_details
            .or_else(other_details)
            .or_else(|| settings::rebalance_details(command))
            .or_else(|| alerts::event_details(command))
            .or_else(|| policies::credit_details(command))
    }

    pub(super) fn append_audit(
        &mut self,
        index: u64,
        envelope: &Envelope,
        (tenant, target): AuditSubject,
        result: &Result<Outcome, Refusal>,
    ) {
        let details = self.audit_details(&envelope.command).filter(|_| result.is_ok());
        let entry = AuditEntry {
            index,
            at_ms: self.settings.at_ms,
            node: envelope.actor.node,
            subject: truncate(&envelope.actor.subject, SUBJECT_BYTES_MAX),
            verb: envelope.command.verb().into(),
            tenant: tenant.filter(Name::is_valid),
            target: truncate(&target, 2 * SUBJECT_BYTES_MAX),
            result: AuditResult { code: &result_code(result), details: details.as_deref() }.to_string(),
            prev: self.settings.audit_head,
        };
        self.settings.audit_head = entry.hash();
        self.settings.audit_count += 1;
        self.audit.push_back(Arc::new(entry));
        self.trim_audit();
    }

    /// Audit entries after `index`, oldest first. Every node publishes them as the ledger's events.
    ///
    /// # Errors
    /// Returns the oldest available index if entries after `index` have been trimmed.
    pub fn audit_since(&self, index: u64) -> Result<impl Iterator<Item = &AuditEntry> + '_, u64> {
        let oldest = self.audit_oldest();
        if index < oldest {
            return Err(oldest);
        }
        let start = self.audit.binary_search_by(|entry| entry.index.cmp(&index)).map_or_else(|at| at, |at| at + 1);
        Ok((start..self.audit.len()).map(|at| &*self.audit[at]))
    }

    /// The oldest index that [`State::audit_since`] accepts.
    pub fn audit_oldest(&self) -> u64 {
        let all_kept = self.settings.audit_count == self.audit.len() as u64;
        self.audit.front().filter(|_| !all_kept).map_or(0, |first| first.index.saturating_sub(1))
    }
}
