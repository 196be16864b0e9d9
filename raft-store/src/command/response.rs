//! Responses to ledger commands.

use fabric::model::NodeRecord;
use fabric::{MachineId, MoveId, NodeId, Refusal, records};
use rkyv::{Archive, Deserialize, Serialize};

/// Result for one item of a placement.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PlaceResultV1 {
    /// The machine was placed on `node`.
    Placed {
        machine: MachineId,
        node: NodeId,
        /// The new placement epoch.
        epoch: u64,
    },
    /// The machine was not placed. If no node could take it, the reason is also stored in its `wait_reason`.
    Refused { machine: MachineId, refusal: Refusal },
}
pub type PlaceResult = PlaceResultV1;

/// Result of a successful command.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum OutcomeV1 {
    /// The object is in the requested state.
    Done {
        /// The object's revision, which is unchanged if the command was a no-op.
        revision: u64,
    },
    /// A machine was created.
    Created {
        id: MachineId,
        revision: u64,
    },
    /// A node was admitted.
    Admitted {
        node: Box<NodeRecord>,
    },
    /// The results of a placement batch, in request order.
    Placed {
        /// One result for each item.
        items: Vec<PlaceResult>,
    },
    /// The present owner of a machine.
    Owner {
        /// The owner; none while the machine waits for a node.
        node: Option<NodeId>,
        epoch: u64,
        revision: u64,
    },
    Removed,
    /// A move has started.
    Moving {
        /// The move's id. A retry with the same idempotency key gets the id of the original move.
        id: MoveId,
        /// The source's epoch.
        epoch: u64,
    },
}
pub type Outcome = OutcomeV1;

/// A command's result, in the form that is stored and sent.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CommandResponseV1 {
    Done(Outcome),
    Refused(Refusal),
}
pub type CommandResponse = CommandResponseV1;

impl From<Result<Outcome, Refusal>> for CommandResponseV1 {
    fn from(result: Result<Outcome, Refusal>) -> Self {
        match result {
            Ok(outcome) => CommandResponseV1::Done(outcome),
            Err(refusal) => CommandResponseV1::Refused(refusal),
        }
    }
}

impl From<CommandResponseV1> for Result<Outcome, Refusal> {
    fn from(response: CommandResponseV1) -> Self {
        match response {
            CommandResponseV1::Done(outcome) => Ok(outcome),
            CommandResponseV1::Refused(refusal) => Err(refusal),
        }
    }
}

records!(OutcomeV1 = (101, 1), CommandResponseV1 = (102, 1));
