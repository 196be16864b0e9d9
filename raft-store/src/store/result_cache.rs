//! Caches the records produced by recent client writes, so that a repeated request gets its original response on any
//! replica.
//!
//! The replicated state keeps only a write's outcome and revision. This cache is not part of it.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

use fabric::model::{
    ImageRecord, MachineRecord, Name, NetworkRecord, NodeRecord, ServiceRecord, TenantRecord, VolumeRecord,
};

use crate::command::{AccessCommand, Command, Envelope, Outcome, SettingCommand, VolumeCommand};
use crate::state::{MemberRecord, SecretRecord, State};

/// Maximum cached writes.
const RESULTS_MAX: usize = 1_024;

/// A record that clients write.
pub trait Versioned: Any + Clone + Send + Sync {
    /// The log index of the record's last change.
    fn revision(&self) -> u64;
    /// The same record with another revision.
    fn with_revision(self, revision: u64) -> Self;
    /// Whether `self` and `other` are versions of the same object.
    fn is_version_of(&self, other: &Self) -> bool;
}

macro_rules! versioned {
    ($($record:ident by $($key:ident),+;)+) => {$(
        impl Versioned for $record {
            fn revision(&self) -> u64 {
                self.revision
            }
            fn with_revision(self, revision: u64) -> Self {
                Self { revision, ..self }
            }
            fn is_version_of(&self, other: &Self) -> bool {
                $(self.$key == other.$key)&&+
            }
        }
    )+};
}

versioned! {
    MachineRecord by id;
    NodeRecord by id;
    TenantRecord by name;
    ServiceRecord by tenant, name;
    VolumeRecord by tenant, name;
    NetworkRecord by tenant, name;
    ImageRecord by tenant, name;
    MemberRecord by tenant, name;
    SecretRecord by tenant, name;
}

type AnyRecord = Arc<dyn Any + Send + Sync>;

#[derive(Debug)]
struct WriteResult {
    /// The revision in the write's outcome.
    revision: u64,
    record: AnyRecord,
    /// Set for a machine that is not yet scheduled. A later log entry adds its placement, which the response must
    /// include.
    awaits_placement: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ResultCache(VecDeque<WriteResult>);

fn revision_of(outcome: &Outcome) -> Option<u64> {
    match outcome {
        Outcome::Done { revision } | Outcome::Created { revision, .. } => Some(*revision),
        _ => None,
    }
}

/// The record that a command wrote. `None` if it has changed since `revision`, which can happen when a request is
/// retried.
fn written_record(state: &State, command: &Command, revision: u64) -> Option<AnyRecord> {
    use crate::command::CommandV1::*;
    fn copy<T: Versioned>(record: Option<&T>, revision: u64) -> Option<AnyRecord> {
        Some(Arc::new(record.filter(|record| record.revision() <= revision)?.clone()))
    }
    let tenant_record = |name: &Name| copy(state.tenants.get(name), revision);
    match command {
        CreateMachine { id: machine, .. }
        | SetDesired { machine, .. }
        | UpdateLabels { machine, .. }
        | UpdateMachine { machine, .. }
        | RestartMachine { machine, .. }
        | SetMachineFirewall { machine, .. }
        | UseDisk { machine, .. }
        | MoveAbort { machine, .. } => Some(state.machines.get_shared(machine).filter(|it| it.revision <= revision)?),
        UpdateNode { node, .. } => copy(state.nodes.get(node), revision),
        CreateTenant { name, .. } | SetQuota { name, .. } => tenant_record(name),
        TenantPolicy(request) => tenant_record(request.subject().0?),
        Service { tenant, name, .. } => copy(state.service(tenant, name), revision),
        CreateNetwork { tenant, name, .. } | SetNetworkFirewall { tenant, name, .. } => {
            copy(state.network_by_name(tenant, name), revision)
        }
        Image(request) => copy(state.images.get(&(request.tenant.clone(), request.name.clone())), revision),
        PutImage { tenant, name, .. } | PutPulledImage { tenant, name, .. } => {
            copy(state.images.get(&(tenant.clone(), name.clone())), revision)
        }
        Volume(request) => match &**request {
            VolumeCommand::CreateTenantWithVolumeQuota { name, .. } => tenant_record(name),
            _ => request.qualified_name().and_then(|(tenant, name)| copy(state.volume_by_name(tenant, name), revision)),
        },
        Secret(request) => {
            let (tenant, name) = request.qualified_name()?;
            copy(Some(&state.secret(tenant, name)?.without_values()), revision)
        }
        Setting(request) => {
            let SettingCommand::Quota { tenant, .. } = &**request else { return None };
            tenant_record(tenant)
        }
        Access(request) => {
            let AccessCommand::PutMember { tenant, name, .. } = &**request else { return None };
            copy(state.members.get(&(tenant.clone(), name.clone())), revision)
        }
        _ => None,
    }
}

impl ResultCache {
    /// Caches the record written by an entry that was just applied to `state`.
    pub(crate) fn record(&mut self, state: &State, envelope: &Envelope, outcome: &Outcome) {
        let command = &envelope.command;
        if let Command::Place { items } = command {
            items
                .iter()
                .filter_map(|item| state.machines.get_shared(&item.machine))
                .for_each(|it| self.add_placement(it));
        }
        let Some(revision) = revision_of(outcome).filter(|_| !envelope.actor.is_system()) else { return };
        let Some(record) = written_record(state, command, revision) else { return };
        let awaits_placement = matches!(command, Command::CreateMachine { .. } | Command::UpdateMachine { .. })
            && record.downcast_ref::<MachineRecord>().is_some_and(|machine| machine.placement.is_none());
        if self.0.len() == RESULTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(WriteResult { revision, record, awaits_placement });
    }

    fn add_placement(&mut self, machine: Arc<MachineRecord>) {
        let last = self.0.iter_mut().rfind(|it| it.record.downcast_ref().is_some_and(|it| machine.is_version_of(it)));
        if let Some(result) = last.filter(|result| result.awaits_placement) {
            result.record = machine;
            result.awaits_placement = false;
        }
    }

    /// The newest record up to `revision` that `matches`.
    pub(crate) fn find<T: Versioned>(&self, revision: u64, matches: impl Fn(u64, &T) -> bool) -> Option<T> {
        let mut results = self.0.iter().rev().filter(|result| result.revision <= revision);
        results.find_map(|result| result.record.downcast_ref::<T>().filter(|it| matches(result.revision, it))).cloned()
    }

    /// See `Ledger::as_written`.
    pub(crate) fn as_written<T: Versioned>(&self, outcome: &Outcome, current: T) -> T {
        let Some(revision) = revision_of(outcome).filter(|it| *it != current.revision()) else { return current };
        let cached = self.find::<T>(revision, |written, record| written == revision && current.is_version_of(record));
        // If this replica has not applied the write yet, keep the current revision. Older content must not carry the
        // write's revision.
        let revision = revision.min(current.revision());
        cached.unwrap_or_else(|| current.with_revision(revision))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Actor;
    use crate::state::tests::{GIB, World, create, machine_id, node_id, place_item, spec};

    #[test]
    fn cached_result_includes_placement_and_falls_back_to_revision() {
        let (mut world, mut results) = (World::new(), ResultCache::default());
        let write = |world: &mut World, results: &mut ResultCache, command: Command| {
            let actor = Actor { subject: "root".into(), ..Actor::system(node_id(1)) };
            let outcome = world.ok(command.clone());
            results.record(&world.state, &Envelope { actor, idempotency: None, at_ms: 0, command }, &outcome);
            (outcome, world.machine(1).clone())
        };
        let restart = || Command::RestartMachine { machine: machine_id(1), expected_revision: None };
        let (created, _) = write(&mut world, &mut results, create(1, spec(GIB)));
        let (_, placed) = write(&mut world, &mut results, Command::Place { items: vec![place_item(1, 0, &[2])] });
        let (restarted, first) = write(&mut world, &mut results, restart());
        let (_, current) = write(&mut world, &mut results, restart());
        assert_eq!(results.as_written(&created, current.clone()), placed);
        assert_eq!(results.as_written(&restarted, current.clone()), first);
        assert_eq!(ResultCache::default().as_written(&restarted, current).revision, first.revision);
    }
}
