//! Answers of the ledger.

use fabric::ids::{MachineId, MoveId, NodeId};
use fabric::model::NodeRecord;
use fabric::records;
use fabric::rpc::Refusal;
use rkyv::{Archive, Deserialize, Serialize};

/// Result for one item of a placement.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PlaceResultV1 {
    /// The machine has an owner.
    Placed {
        /// The machine.
        machine: MachineId,
        /// Its owner.
        node: NodeId,
        /// The owner's epoch.
        epoch: u64,
    },
    /// The machine has no owner. If no node could take it, its `waiting` field has the reason, too.
    Refused {
        /// The machine.
        machine: MachineId,
        /// Why.
        refusal: Refusal,
    },
}
/// Current version of a placement's result.
pub type PlaceResult = PlaceResultV1;

/// Result of a command that was carried out.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum OutcomeV1 {
    /// The object is in the requested state.
    Done {
        /// Its revision; the same as before if nothing had to change.
        revision: u64,
    },
    /// A machine was created.
    Created {
        /// Its id.
        id: MachineId,
        /// Its revision.
        revision: u64,
    },
    /// A node was admitted.
    Admitted {
        /// Its record.
        node: Box<NodeRecord>,
    },
    /// A batch was decided, item by item in the given order.
    Placed {
        /// One result for each item.
        items: Vec<PlaceResult>,
    },
    /// The present owner of a machine.
    Owner {
        /// The owner; none while the machine waits for a node.
        node: Option<NodeId>,
        /// Its last epoch.
        epoch: u64,
        /// Its revision.
        revision: u64,
    },
    /// The object was removed.
    Removed,
    /// A move has begun.
    Moving {
        /// The move. If the idempotency key is known, it is the recorded move and not the requested one.
        id: MoveId,
        /// The source's epoch.
        epoch: u64,
    },
}
fabric::declare_send_sync!(OutcomeV1);
/// Current version of an outcome.
pub type Outcome = OutcomeV1;

/// An outcome or a refusal, in the form in which it is recorded and sent.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CommandResponseV1 {
    /// The command was carried out.
    Done(Outcome),
    /// The command was refused.
    Refused(Refusal),
}
/// Current version of an answer.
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
