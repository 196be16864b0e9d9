//! Errors for moves that were aborted, timed out or have an unknown outcome.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Refusal};

/// How long the source waits for the machine to run at its destination before it reports a time-out.
pub(crate) const RUNNING_TIMEOUT: Duration = Duration::from_secs(60);
/// The error message for an aborted move.
pub(crate) const ABORTED_MESSAGE: &str = "the move was aborted; the machine remains on the source node";
/// Other nodes match this text. Do not change it.
const LIVE_MIGRATION: &str = "the live migration";
pub(crate) const LIVE_FAILURE_HINT: &str =
    "the machine is still running on the source node; try again, or add --cold to reboot it on the destination";

/// This node is stopping before the move's outcome is known.
pub(crate) fn unknown_outcome(name: &Name) -> Refusal {
    Refusal::new(Code::NotReady, "this node is stopping; the result of the move is unknown")
        .hint(format!("smartnode machine inspect {name}"))
}

/// The destination owns the machine, but has not started it within [`RUNNING_TIMEOUT`].
pub(crate) fn not_running_yet(name: &Name) -> Refusal {
    Refusal::timeout("the machine to start on the destination node", RUNNING_TIMEOUT)
        .hint(format!("the machine has already moved; check it with `smartnode machine inspect {name}`"))
}

/// The move was aborted because the guest stayed paused for longer than `limit`.
pub(crate) fn pause_exceeded(limit: Duration) -> Refusal {
    Refusal::timeout(LIVE_MIGRATION, limit).hint(LIVE_FAILURE_HINT)
}

/// Recognizes a [`pause_exceeded`], which may come from another node.
pub(crate) fn is_pause_exceeded(refusal: &Refusal) -> bool {
    refusal.code == Code::Timeout && refusal.message.contains(LIVE_MIGRATION)
}

/// The move was rolled back because the machine failed to start at its destination.
pub(crate) fn start_failure(reason: &str) -> Refusal {
    Refusal::new(Code::Aborted, fabric::reason!(DestinationStartFailed, reason).to_string())
}

/// Recognizes a [`start_failure`], which may come from another node.
pub(crate) fn is_start_failure(refusal: &Refusal) -> bool {
    fabric::ReasonCode::DestinationStartFailed.find_in(&refusal.message).is_some()
}
