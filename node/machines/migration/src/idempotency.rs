//! Handles a repeated move request by returning the outcome of the original request.
//!
//! The ledger stores the outcomes of `MoveBegin` and `MoveSwitch` under the request's `Idempotency-Key`, so it does not
//! matter which node receives the request or owns the machine.

use fabric::model::{MachineRecord, Name};
use fabric::{Code, IdempotencyKey, Refusal};
use raft_store::state::KeyedMoveStatus;
use smartnode_cluster::{Cluster, Progress, wait_for_ledger};

use crate::errors::{ABORTED_MESSAGE, RUNNING_TIMEOUT, not_running_yet, unknown_outcome};

/// Waits for the outcome of the move requested with `key`. `None` if the ledger has no such move or cannot be read.
pub(crate) async fn await_outcome(
    cluster: &Cluster,
    record: &MachineRecord,
    key: IdempotencyKey,
    progress: &Progress,
) -> Option<Result<(), Refusal>> {
    cluster.ledger().linearizable().await.ok()?;
    let lookup = || cluster.ledger().read(|state| state.move_status_by_key(record.id, key));
    if matches!(lookup()?, KeyedMoveStatus::InProgress | KeyedMoveStatus::Switched) {
        progress.set_phase("in progress", progress.view().progress_permille);
    }
    let decided =
        wait_for_ledger(cluster, |state| state.move_status_by_key(record.id, key) != Some(KeyedMoveStatus::InProgress));
    tokio::select! {
        biased;
        () = cluster.shutdown().cancelled() => {}
        () = decided => {
            let running = wait_for_ledger(cluster, |state| state.move_status_by_key(record.id, key) != Some(KeyedMoveStatus::Switched));
            // A timeout can be ignored: the state of the move is read again below.
            let _ = tokio::time::timeout(RUNNING_TIMEOUT, running).await;
        }
    }
    Some(move_result(lookup(), &record.name))
}

/// Converts the move state stored under an idempotency key into the request's result.
fn move_result(found: Option<KeyedMoveStatus>, name: &Name) -> Result<(), Refusal> {
    match found {
        Some(KeyedMoveStatus::Done) => Ok(()),
        Some(KeyedMoveStatus::Refused(refusal)) => Err(refusal),
        Some(KeyedMoveStatus::Aborted) => Err(Refusal::new(Code::Aborted, ABORTED_MESSAGE)),
        Some(KeyedMoveStatus::Switched) => Err(not_running_yet(name)),
        Some(KeyedMoveStatus::InProgress) | None => Err(unknown_outcome(name)),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn repeated_request_returns_the_original_outcome() {
        let name = "m".parse().unwrap();
        let code = |found| move_result(found, &name).map_err(|failure| failure.code);
        assert_eq!(code(Some(KeyedMoveStatus::Done)), Ok(()));
        assert_eq!(code(Some(KeyedMoveStatus::Aborted)), Err(Code::Aborted));
        let full = Refusal::new(Code::Capacity, "n2 is full");
        assert_eq!(code(Some(KeyedMoveStatus::Refused(full))), Err(Code::Capacity));
        // An unknown outcome is not reported as a rejection.
        assert_eq!(code(Some(KeyedMoveStatus::Switched)), Err(Code::Timeout));
        assert_eq!(code(Some(KeyedMoveStatus::InProgress)), Err(Code::NotReady));
    }
}
