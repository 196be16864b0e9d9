//! Delays requests that need a name, port, volume or quota still held by a machine that is being deleted. They wait
//! until its node has removed the machine, so that a script can delete a machine and immediately create its successor.

use std::time::Duration;

use fabric::model::{MachineRecord, Name};
use fabric::{IdempotencyKey, Refusal};
use raft_store::command::{Actor, Command, Envelope};
use raft_store::state::{EntryContext, State};
use tokio::time::{sleep, timeout};

use super::Requests;

/// Longer than the default stop timeout of ten seconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum interval between trial runs of the command on a copy of the ledger state.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum machines examined to find the one that blocks a command.
const BLOCKER_CANDIDATES_MAX: usize = 64;

/// Whether a command could conflict with a name, port, volume or quota that a machine holds.
fn may_collide(command: &Command) -> bool {
    matches!(
        command,
        Command::CreateMachine { .. }
            | Command::UpdateMachine { .. }
            | Command::UpdateLabels { .. }
            | Command::Service { .. }
            | Command::Volume(_)
            | Command::Secret(_)
            | Command::DeleteNetwork { .. }
            | Command::DeleteImage { .. }
            | Command::DeleteTenant { .. }
    )
}

/// Whether the ledger would accept a command in this state.
pub(super) fn would_succeed(mut state: State, envelope: &Envelope) -> bool {
    let entry = EntryContext { index: state.settings.index + 1, term: 0, at_ms: envelope.at_ms };
    state.apply(entry, envelope).is_ok()
}

/// Whether a command would be refused now, but accepted once all machines that are being deleted are gone.
fn is_blocked(state: &State, envelope: &Envelope) -> bool {
    state.deleting().next().is_some()
        && !would_succeed(state.clone(), envelope)
        && state.after_deletions().is_some_and(|after| would_succeed(after, envelope))
}

/// Finds a machine whose pending deletion blocks the command. Considers only machines that the command's actor is
/// allowed to see.
fn blocking_machine(state: &State, envelope: &Envelope) -> Option<Name> {
    if would_succeed(state.clone(), envelope) {
        return None;
    }
    let root = envelope.actor.tenant.as_ref();
    let is_visible = |machine: &&MachineRecord| root.is_none_or(|root| state.is_within(&machine.tenant, root));
    let mut after = state.clone();
    let last = state.deleting().filter(is_visible).take(BLOCKER_CANDIDATES_MAX).find(|machine| {
        after = after.without_machine(machine.id);
        would_succeed(after.clone(), envelope)
    });
    last.map(|machine| machine.name.clone())
}

impl Requests {
    /// Waits while a command would be refused only because of machines that are being deleted. On timeout, returns the
    /// name of one of them for [`with_blocker_hint`].
    pub(super) async fn wait_for_deletions(
        &self,
        actor: &Actor,
        idempotency: Option<IdempotencyKey>,
        command: &Command,
    ) -> Option<Name> {
        if !may_collide(command) || self.cluster.ledger().read(|state| state.deleting().next().is_none()) {
            return None;
        }
        let ledger = self.cluster.ledger();
        let mut changes = ledger.changed();
        let envelope =
            || Envelope { actor: actor.clone(), idempotency, at_ms: self.cluster.now_ms(), command: command.clone() };
        let freed = async {
            loop {
                changes.borrow_and_update();
                if !ledger.read(|state| is_blocked(state, &envelope())) || changes.changed().await.is_err() {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        match timeout(WAIT_TIMEOUT, freed).await {
            Ok(()) => None,
            Err(_) => ledger.read(|state| blocking_machine(state, &envelope())),
        }
    }
}

/// Adds a hint naming the machine whose deletion the request timed out waiting for.
pub(super) fn with_blocker_hint(refusal: Refusal, blocker: Option<Name>) -> Refusal {
    match blocker {
        Some(name) => refusal.hint(format!(
            "machine {name} is still being deleted; check `smartnode machine inspect {name}`, then try again"
        )),
        None => refusal,
    }
}

#[cfg(test)]
mod tests {
    use fabric::Code;

    use super::*;

    #[test]
    fn hint_names_the_machine_being_deleted() {
        let refused = || Refusal::new(Code::Exists, "port 8099 is taken").hint("choose another port");
        let hint = with_blocker_hint(refused(), "pa".parse().ok()).hint.unwrap();
        assert!(hint.starts_with("machine pa is still being deleted") && hint.contains("machine inspect pa"), "{hint}");
        assert_eq!(with_blocker_hint(refused(), None), refused());
    }
}
