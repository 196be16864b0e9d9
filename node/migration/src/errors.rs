//! Errors for moves after which the machine does not run at its destination, or not yet.

use std::time::Duration;

use fabric::model::Name;
use fabric::rpc::Refusal;

/// How long the source waits for the machine to run at its destination before it reports a time-out.
pub(super) const RUNNING_TIMEOUT: Duration = Duration::from_secs(60);
/// The message for a move that ended with ABORT.
pub(super) const ABORTED_MESSAGE: &str = "the move was given up; the machine stays where it was";
/// Appended when the machine failed to start at the destination.
pub(super) const NOT_STARTED: &str = "since it did not start at the new place";

/// This node is stopping before the move's outcome is known.
pub(super) fn unknown_outcome(name: &Name) -> Refusal {
    Refusal::new("not-ready", "this node stops: how the move ended is unknown")
        .hint(format!("smartnode machine inspect {name}"))
}

/// The machine was switched over and does not run within [`RUNNING_TIMEOUT`].
pub(super) fn not_running_yet(name: &Name) -> Refusal {
    Refusal::timeout("the destination", RUNNING_TIMEOUT)
        .hint(format!("it owns the machine now: smartnode machine inspect {name}"))
}
