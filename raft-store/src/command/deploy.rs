//! Requests about deployments: the projects and apps of tenants, and the orders by which they change.
//!
//! An order takes many writes, which one node makes: its runner. The ledger does not read an order's task. It knows who runs
//! the order and which writes were made for it, so that another node can go on without repeating any.

use fabric::ids::{NodeId, OperationId};
use fabric::model::Name;
use fabric::rpc::Refusal;
use rkyv::{Archive, Deserialize, Serialize};

/// The kind of a deployment.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeploymentKindV1 {
    /// The services, networks and volumes of a compose file.
    Project,
    /// A JavaScript app.
    App,
}
/// Current version of the kind.
pub type DeploymentKind = DeploymentKindV1;

impl DeploymentKindV1 {
    /// The kind, as people call it.
    pub fn as_str(self) -> &'static str {
        match self {
            DeploymentKindV1::Project => "project",
            DeploymentKindV1::App => "app",
        }
    }
}

/// Identity of a deployment.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeploymentKeyV1 {
    /// Its tenant.
    pub tenant: Name,
    /// Its kind.
    pub kind: DeploymentKind,
    /// Its name. That of a project may have underscores.
    pub name: String,
}
/// Current version of the identity.
pub type DeploymentKey = DeploymentKeyV1;

/// An order to be begun.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NewDeploymentRequestV1 {
    /// Drawn by the node that received the request, which is its first runner.
    pub id: OperationId,
    /// The kind of its operation, such as `up`.
    pub kind: String,
    /// The version that it brings about; 0 for none.
    pub version: u64,
    /// It removes the deployment.
    pub removes: bool,
    /// The end of its content, behind what [`DeployAskV1::Stage`] has brought.
    pub content_tail: Vec<u8>,
    /// Bytes of the whole content.
    pub content_bytes: u32,
    /// Bytes at the beginning of the content that are its task. The others are kept as the wishes of its version.
    pub task_bytes: u32,
    /// Revision of the deployment that the order was planned for; 0 if there was none.
    pub revision: u64,
}
/// Current version of such an order.
pub type NewDeploymentRequest = NewDeploymentRequestV1;

/// The right to write for an order. It ends when the order ends or gets another runner.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencingTokenV1 {
    /// The order.
    pub request: OperationId,
    /// 1 for its first runner; grows with every [`DeployAskV1::Claim`].
    pub number: u64,
}
/// Current version of a turn.
pub type FencingToken = FencingTokenV1;

/// How an order has ended.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct DeploymentResultV1 {
    /// What was done, for people.
    pub notes: Vec<String>,
    /// Why the rest was not done.
    pub error: Option<Refusal>,
}
/// Current version of an ending.
pub type DeploymentResult = DeploymentResultV1;

/// A request about a deployment.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum DeployActionV1 {
    /// Brings a part of the content of an order that is too large for one command.
    Stage {
        /// The order.
        request: OperationId,
        /// The position of the part in the content.
        offset: u32,
        /// The part.
        bytes: Vec<u8>,
    },
    /// Begins an order. One that is under way ends as cancelled.
    Begin(NewDeploymentRequest),
    /// Makes the sender the runner of an order, in place of the one that has this turn.
    Claim(FencingToken),
    /// A write of a runner. It counts as the command that it holds.
    Step {
        /// The runner's turn.
        token: FencingToken,
        /// An envelope with the command.
        frame: Vec<u8>,
    },
    /// The runner has ended its order.
    End {
        /// The runner's turn.
        token: FencingToken,
        /// The result.
        result: DeploymentResult,
    },
    /// Ends an order, whichever node runs it. What it has done stays.
    Cancel {
        /// The order.
        request: OperationId,
    },
}
/// Current version of what is asked.
pub type DeployAction = DeployActionV1;

/// A request with its deployment.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DeployCommandV1 {
    /// The deployment.
    pub key: DeploymentKey,
    /// The request.
    pub action: DeployAction,
}
/// Current version of such a request.
pub type DeployCommand = DeployCommandV1;

impl DeployCommandV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match &self.action {
            DeployActionV1::Stage { .. } => "stage-order",
            DeployActionV1::Begin(_) => "begin-order",
            DeployActionV1::Claim(_) => "claim-order",
            DeployActionV1::Step { .. } => "step-order",
            DeployActionV1::End { result: DeploymentResult { error: None, .. }, .. } => "end-order",
            DeployActionV1::End { .. } => "fail-order",
            DeployActionV1::Cancel { .. } => "cancel-order",
        }
    }

    /// The object of the request within its tenant, for the audit.
    pub fn audit_target(&self) -> String {
        format!("{} {}", self.key.kind.as_str(), self.key.name)
    }

    /// Whether clients ask for this, and not the nodes that run orders.
    pub fn is_from_client(&self) -> bool {
        !matches!(self.action, DeployActionV1::Claim(_) | DeployActionV1::End { .. })
    }
}

/// The node that runs an order, with its turn.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecutorV1 {
    /// The node.
    pub node: NodeId,
    /// Number of its turn.
    pub token: u64,
}
/// Current version of a runner.
pub type Executor = ExecutorV1;
