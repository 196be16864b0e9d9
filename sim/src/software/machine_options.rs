//! The options of the machines that operators create.

use fabric::model::{MachineHistory, MachineOptions, MachineRecord, Name, OnLoss};

use crate::software::{guests, sharing};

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

/// Whether the machine has the options of its creation, apart from `history`, which the ledger sets itself.
pub(super) fn has_requested_options(record: &MachineRecord) -> bool {
    let options = MachineOptions { history: MachineHistory::default(), ..record.spec.options.clone() };
    options == options_for(&record.name)
}
