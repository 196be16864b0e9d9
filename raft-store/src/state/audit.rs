//! The audit log and the idempotency records, both of limited size: requests with their answers.

use std::sync::Arc;

use fabric::ids::{IdempotencyKey, MachineId, NodeId};
use fabric::limits::{IDEMPOTENCY_RECORDS_MAX, IDEMPOTENCY_TTL};
use fabric::model::{Name, Role};
use fabric::rpc::Refusal;

use super::{AuditEntry, IdempotencyRecord, State, clip, settings, troubles};
use crate::codes;
use crate::command::{Actor, Answer, Command, CommandV1, Envelope, Outcome, PlaceResult, SettingAsk, WallAsk};
use crate::limits::{PRUNED_PER_ENTRY_MAX, SUBJECT_BYTES_MAX};

/// Recognises a repeated request: verb and subject, since the ids in it may be drawn anew.
fn fingerprint(envelope: &Envelope) -> [u8; 8] {
    let mut hash = blake3::Hasher::new();
    hash.update(envelope.command.verb().as_bytes()).update(&[0]).update(envelope.command.about().as_bytes());
    let mut out = [0; 8];
    out.copy_from_slice(&hash.finalize().as_bytes()[..8]);
    out
}

/// The result of a command as one word: `ok` or a code. A batch counts as refused when none of its machines got a node.
fn word_of(result: &Result<Outcome, Refusal>) -> String {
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
    code.map_or_else(|| "ok".into(), String::clone)
}

/// The key combined with a scope, so that equal keys of different scopes do not collide.
fn within(scope: [&[u8]; 3], key: IdempotencyKey) -> IdempotencyKey {
    let mut hash = blake3::Hasher::new();
    for part in scope {
        hash.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    hash.update(&key.0);
    let mut out = [0; 16];
    out.copy_from_slice(&hash.finalize().as_bytes()[..16]);
    IdempotencyKey(out)
}

/// A subject without the address from which it has asked.
fn credential(subject: &str) -> &str {
    subject.rsplit_once(" from ").map_or(subject, |(credential, _)| credential)
}

/// The key of a move's step, which does not depend on the machine's owner.
pub(super) fn move_key(verb: &str, machine: MachineId, key: IdempotencyKey) -> IdempotencyKey {
    within([b"machine", &machine.0, verb.as_bytes()], key)
}

/// Tenant and name of the object of a command.
type Subject = (Option<Name>, String);

impl State {
    /// The key in the scope of its actor. For moves there is an exception: the source proposes a move in its client's
    /// name, with a key that already is in the client's scope, and after a change of owner the next owner proposes the
    /// repeated request. So the key's scope is the machine, for all its owners.
    fn scoped(&self, envelope: &Envelope, key: IdempotencyKey) -> IdempotencyKey {
        use CommandV1::{MoveBegin, MoveSwitch};
        match &envelope.command {
            MoveBegin { machine, .. } | MoveSwitch { machine, .. }
                if self.index.holds(envelope.actor.node, *machine) =>
            {
                move_key(envelope.command.verb(), *machine, key)
            }
            _ => self.client_key(&envelope.actor, key),
        }
    }

    /// The key in the scope of its client. Clients choose their own keys, so the key of one client must not match the
    /// request of another. All operators count as one client, through whichever voter they send requests: if the first
    /// node dies and an operator repeats the request on another, it must not be carried out twice. The actor's name in
    /// requests of a worker is only the worker's claim, so those keys are bound to the node. A node that is no longer a
    /// member may have been a voter, so its repeated requests keep their old scope.
    pub fn client_key(&self, actor: &Actor, key: IdempotencyKey) -> IdempotencyKey {
        let role = self.nodes.get(&actor.node).map(|node| node.role);
        let client: [&[u8]; 3] = match (role, &actor.tenant) {
            (Some(Role::Worker), _) => [b"node", &actor.node.0, actor.subject.as_bytes()],
            (_, None) => [b"operator", b"", b""],
            (_, Some(tenant)) => [b"tenant", tenant.as_str().as_bytes(), credential(&actor.subject).as_bytes()],
        };
        within(client, key)
    }

    /// The recorded answer to a request with this key, unless it has expired.
    pub(super) fn answered(&self, key: IdempotencyKey) -> Option<&IdempotencyRecord> {
        self.idempotency.get(&key).map(|record| &**record).filter(|record| !self.expired(record))
    }

    /// The recorded answer to an earlier request with this key.
    pub fn remembered(&self, envelope: &Envelope) -> Option<Result<Outcome, Refusal>> {
        let record = self.answered(self.scoped(envelope, envelope.idempotency?))?;
        let tenant = envelope.actor.tenant.as_ref().and_then(|tenant| self.tenants.get(tenant));
        let predates_tenant = tenant.is_some_and(|tenant| record.at_ms < tenant.created_ms);
        if predates_tenant && self.settings.feature_level >= crate::limits::NAME_REUSE_LEVEL {
            return None;
        }
        if record.request == fingerprint(envelope) {
            return Some(record.answer.clone().into());
        }
        Some(Err(Refusal::new(codes::KEY_REUSED, "this Idempotency-Key was used for another request")
            .hint("send a new key with each new request")))
    }

    /// The index of the entry in which the request with this key succeeded.
    pub(crate) fn index_of_success(&self, actor: &Actor, key: IdempotencyKey) -> Option<u64> {
        let record = self.answered(self.client_key(actor, key))?;
        matches!(record.answer, Answer::Done(_)).then_some(record.index)
    }

    fn expired(&self, record: &IdempotencyRecord) -> bool {
        record.at_ms.saturating_add(IDEMPOTENCY_TTL.as_millis() as u64) <= self.settings.at_ms
    }

    /// Records an answer under the request's key, and removes records that are expired or too many.
    pub(super) fn remember(&mut self, index: u64, envelope: &Envelope, result: &Result<Outcome, Refusal>) {
        self.evict();
        let Some(key) = envelope.idempotency else { return };
        let key = self.scoped(envelope, key);
        // The answer to a batch may be long, and is of use only for a moment: a node that repeats the request looks at
        // the machines instead.
        let result = match (&envelope.command, result) {
            (Command::Place { .. }, Ok(_)) => &Ok(Outcome::Placed { items: Vec::new() }),
            (_, result) => result,
        };
        let record = IdempotencyRecord {
            key,
            request: fingerprint(envelope),
            at_ms: self.settings.at_ms,
            index,
            answer: Answer::from(result.clone()),
        };
        self.keep_answer(record);
    }

    /// Adds a record as the newest one.
    pub(crate) fn keep_answer(&mut self, record: IdempotencyRecord) {
        if self.idempotency.contains_key(&record.key) {
            // An expired record that has not been removed yet. This is rare, so the search may take long.
            self.idempotency_order.retain(|other| other.key != record.key);
        }
        let record = Arc::new(record);
        self.idempotency_order.push_back(record.clone());
        self.idempotency.insert(record.key, record);
    }

    fn evict(&mut self) {
        for _ in 0..PRUNED_PER_ENTRY_MAX {
            let Some(oldest) = self.idempotency_order.front() else { return };
            if self.idempotency_order.len() < IDEMPOTENCY_RECORDS_MAX && !self.expired(oldest) {
                return;
            }
            if let Some(oldest) = self.idempotency_order.pop_front() {
                self.idempotency.remove(&oldest.key);
            }
        }
    }

    /// The recorded answers, oldest first.
    pub fn answers(&self) -> impl Iterator<Item = &IdempotencyRecord> + '_ {
        self.idempotency_order.iter().map(|record| &**record)
    }

    /// Names of the object of a command, from the state before the command, which may remove the names.
    pub(super) fn subject(&self, command: &Command) -> Subject {
        use CommandV1::*;
        match command {
            AdmitNode { node, .. } | InitCluster { node, .. } => (None, node.name.to_string()),
            UpdateNode { node, .. } | RemoveNode { node, .. } | PlanAbsence { node, .. } | EndAbsence { node } => {
                (None, self.name_of_node(*node))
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
            | Ended { machine, .. }
            | Failed { machine, .. }
            | Release { machine, .. }
            | Takeover { machine, .. }
            | MoveBegin { machine, .. }
            | MoveSwitch { machine, .. }
            | MoveAbort { machine, .. }
            | UseDisk { machine, .. }
            | ForgetLost { machine, .. }
            | UpdateMachine { machine, .. }
            | MoveMeasured { machine, .. } => self.name_of_machine(*machine),
            Volume(command) => match (command.named(), command.volume().and_then(|id| self.volumes.get(&id))) {
                (Some((tenant, name)), _) => (Some(tenant.clone()), name.to_string()),
                (_, Some(volume)) if self.outlived_tenant(volume) => {
                    (None, format!("{}/{}", volume.tenant, volume.name))
                }
                (_, Some(volume)) => (Some(volume.tenant.clone()), volume.name.to_string()),
                _ => (None, command.about()),
            },
            Place { items } => self.names_of_batch(items.iter().map(|item| item.machine)),
            Door { ask } => {
                let (tenant, about) = ask.subject();
                (tenant.cloned(), about.to_owned())
            }
            Secret(ask) => match ask.named() {
                Some((tenant, name)) => (Some(tenant.clone()), name.to_string()),
                None => (None, ask.about()),
            },
            Setting(ask) => match &**ask {
                SettingAsk::Quota { tenant, .. } => (Some(tenant.clone()), tenant.to_string()),
                SettingAsk::Rebalance { machines, .. } => self.names_of_batch(machines.iter().copied()),
                _ => (None, ask.about()),
            },
            Trouble(ask) => (troubles::tenant(ask).cloned(), ask.about()),
            Access(ask) => self.subject_of_access(ask),
            Policy(ask) => (ask.key().and_then(|key| key.tenant.clone()), ask.about()),
            Deploy(deploy) => (Some(deploy.key.tenant.clone()), deploy.about()),
            Wall(ask) => self.subject_of_tenancy_command(ask),
            RevokeToken { .. } | SetFeatureLevel { .. } | AddCa { .. } => (None, command.about()),
        }
    }

    fn subject_of_tenancy_command(&self, ask: &WallAsk) -> Subject {
        match (ask, ask.subject()) {
            // The entry belongs to no tenant, since tenants must not learn the names of nodes or of other tenants.
            (WallAsk::Dedicate { node, tenant }, _) => {
                (None, self.name_of_node(*node) + &self.dedication_audit_suffix(*node, tenant.as_ref()))
            }
            (WallAsk::Door { node, .. }, _) => (None, self.name_of_node(*node)),
            (_, (tenant, about)) => (tenant.cloned(), about),
        }
    }

    /// A deleted volume stays in the ledger while its node is down, possibly until another tenant has its tenant's name.
    fn outlived_tenant(&self, volume: &fabric::model::VolumeRecord) -> bool {
        self.settings.feature_level >= crate::limits::NAME_REUSE_LEVEL
            && volume.deleted
            && self.tenants.get(&volume.tenant).is_none_or(|tenant| volume.created_ms < self.time_of(tenant.created_ms))
    }

    fn name_of_node(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |record| record.name.to_string())
    }

    fn name_of_machine(&self, machine: MachineId) -> Subject {
        let record = self.machines.get(&machine);
        record.map_or_else(|| (None, machine.to_string()), |r| (Some(r.tenant.clone()), r.name.to_string()))
    }

    /// A batch has one audit entry. It belongs to a tenant if all machines are that tenant's. The list of names is cut
    /// to the available space.
    fn names_of_batch(&self, machines: impl Iterator<Item = MachineId>) -> Subject {
        let (mut tenants, mut names) = (std::collections::BTreeSet::new(), Vec::new());
        for (tenant, name) in machines.map(|machine| self.name_of_machine(machine)) {
            tenants.insert(tenant);
            names.push(name);
        }
        let one = if tenants.len() == 1 { tenants.pop_first().flatten() } else { None };
        (one, names.join(", "))
    }

    /// Further details for the audit entry of a command.
    fn more_of(&self, command: &Command) -> Option<String> {
        let of_machines = self.left_behind(command).or_else(|| self.moved(command));
        let of_others = || self.tended(command).or_else(|| self.resumed(command)).or_else(|| self.ended_with(command));
        of_machines.or_else(of_others).or_else(|| settings::reason(command)).or_else(|| troubles::told(command))
    }

    /// Adds an entry to the audit log.
    pub(super) fn note(
        &mut self,
        index: u64,
        envelope: &Envelope,
        (tenant, about): Subject,
        result: &Result<Outcome, Refusal>,
    ) {
        let entry = AuditEntry {
            index,
            at_ms: self.settings.at_ms,
            node: envelope.actor.node,
            subject: clip(&envelope.actor.subject, SUBJECT_BYTES_MAX),
            verb: envelope.command.verb().into(),
            tenant: tenant.filter(Name::is_valid),
            about: clip(&about, 2 * SUBJECT_BYTES_MAX),
            result: match self.more_of(&envelope.command) {
                Some(more) if result.is_ok() => format!("{}: {more}", word_of(result)),
                _ => word_of(result),
            },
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
    /// The oldest index for which the log is complete, when entries after `index` were removed.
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
