//! A tight maximum loss for the database, and an operator who accepts the failovers that it blocks.

use fabric::model::MaxLoss;
use raft_store::command::{Command, FailoverCommand};
use raft_store::state::State;

use super::{commands, settings};

/// Close to the usual loss, so that some failovers are blocked and others are not.
const TIGHT: MaxLoss = MaxLoss::Millis(7_000);

/// Lowers the limit before the first failover, since invariant I32 compares every loss with the current limit.
pub(super) fn tighten(state: &State) -> Option<Command> {
    let volume = commands::volumes(state).into_iter().next()?;
    let request = settings::unchanged(volume, Some(volume.revision));
    let is_due = volume.primary.is_none() && volume.options.max_loss != TIGHT;
    is_due.then(|| FailoverCommand::Configure { request, max_loss: TIGHT }.into())
}

/// Accepts a blocked failover of any tenant.
pub(super) fn accept(state: &State) -> Option<Command> {
    let volume = state.volumes.values().find(|volume| !volume.deleted && volume.blocked_failover().is_some())?;
    let (tenant, name) = (volume.tenant.clone(), volume.name.clone());
    Some(FailoverCommand::AcceptLoss { tenant, name, expected_revision: Some(volume.revision) }.into())
}
