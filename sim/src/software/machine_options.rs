//! The options of the machines that operators create.

use std::collections::BTreeSet;

use fabric::model::{MachineHistory, MachineOptions, MachineRecord, Name, OnLoss};
use raft_store::state::State;

use crate::software::{guests, sharing};

/// The feature level from which the ledger stores that an owner stated `restart`.
const ON_LOSS_LEVEL: u32 = 3;

/// Machine options that earlier versions do not support. They are derived from the name, so that a later read can check
/// that none was lost.
pub(super) fn options_for(machine: &Name) -> MachineOptions {
    let sum = machine.as_str().bytes().map(u64::from).sum::<u64>();
    let variant = sum % 4;
    let unknown = (variant == 0).then(|| ("later".to_owned(), machine.to_string().into()));
    let volumes =
        [(variant == 2).then(|| format!("{machine}:/data")), (sum % 8 == 6).then(|| format!("{machine}-b:/b"))];
    let volumes = volumes.into_iter().flatten().chain(sharing::shared_mount(sum)).collect();
    let mut options = MachineOptions { unknown: unknown.into_iter().collect(), volumes, ..Default::default() };
    options.set_on_loss(Some(if variant == 1 { OnLoss::Wait } else { OnLoss::Restart }));
    guests::adjust_options(options, machine, sum)
}

/// The machines that were requested with `restart` before the ledger could store that the owner stated it.
#[derive(Default)]
pub(super) struct UnstatedPolicies(BTreeSet<Name>);

impl UnstatedPolicies {
    pub(super) fn record_request(&mut self, feature_level: u32, machine: &Name) {
        if feature_level < ON_LOSS_LEVEL && options_for(machine).on_loss == OnLoss::Restart {
            self.0.insert(machine.clone());
        }
    }

    /// Whether the machine is one of these, and the safe defaults have made it wait for its node.
    pub(super) fn is_converted(&self, state: &State, record: &MachineRecord) -> bool {
        let options = &record.spec.options;
        let waits_by_default =
            state.has_safe_defaults() && options.volumes.is_empty() && record.spec.service().is_none();
        waits_by_default && options.on_loss == OnLoss::Wait && self.0.contains(&record.name)
    }
}

/// Whether the machine has the options of its creation, apart from `history`, which the ledger sets itself.
pub(super) fn has_requested_options(state: &State, record: &MachineRecord, unstated: &UnstatedPolicies) -> bool {
    let mut options = MachineOptions { history: MachineHistory::default(), ..record.spec.options.clone() };
    // A request that was prepared at feature level 1 has its policy, but no note that the owner stated it.
    let requested = if unstated.is_converted(state, record) { OnLoss::Restart } else { options.on_loss };
    options.set_on_loss(Some(requested));
    options == options_for(&record.name)
}
