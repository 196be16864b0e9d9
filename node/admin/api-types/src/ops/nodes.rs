//! Operations on nodes and join tokens.

use super::content::{Empty, Item, Json, OptionalJson, Page};
use super::options::{HistoryOptions, ListOptions, ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, VIEW_CLUSTER, allow};
use crate::types;

operations! {
    tag: "nodes";

    /// List valid join tokens.
    ListJoinTokens() = GET "/v1/tokens" {
        id: "list_tokens", tag: "tokens", permission: allow("see", "join-token", VIEW_CLUSTER),
        options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Token>,
    }

    /// Create a join token. Its secret appears only in this response. A repeated `Idempotency-Key` is rejected and creates
    /// no second token.
    CreateJoinToken() = POST "/v1/tokens" {
        id: "create_token", tag: "tokens", permission: allow("create", "join-token", OPERATOR_ONLY),
        options: [WriteOptions],
        request: Json<types::CreateToken>, response: 201 Json<types::NewTokenResponse>,
    }

    /// Revoke a join token.
    RevokeJoinToken(id: &str) = DELETE "/v1/tokens/{id}" {
        id: "revoke_token", tag: "tokens", permission: allow("revoke", "join-token", OPERATOR_ONLY),
        options: [WriteOptions],
        request: Empty, response: 204 Empty = "Revoked",
    }

    /// List the cluster's nodes, sorted by name.
    ListNodes() = GET "/v1/nodes" {
        id: "list", permission: allow("see", "node", VIEW_CLUSTER), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Node>,
    }

    /// Get a node by name or id.
    GetNode(node: &str) = GET "/v1/nodes/{node}" {
        id: "inspect", permission: allow("see", "node", VIEW_CLUSTER), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Node>,
    }

    /// Get the usage history of a node's machines and the request rate of the node's ingress.
    GetNodeHistory(node: &str) = GET "/v1/nodes/{node}/history" {
        id: "of_node", permission: allow("see", "node", VIEW_CLUSTER), options: [ReadOptions, HistoryOptions],
        request: Empty, response: 200 Json<types::History>,
    }

    /// Stop scheduling new machines on a node.
    CordonNode(node: &str) = POST "/v1/nodes/{node}/cordon" {
        id: "cordon", permission: allow("cordon", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 200 Item<types::Node>,
    }

    /// Resume scheduling machines on a node. This also stops a drain.
    UncordonNode(node: &str) = POST "/v1/nodes/{node}/uncordon" {
        id: "uncordon", permission: allow("cordon", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 200 Item<types::Node>,
    }

    /// Cordon a node and move all its machines and unused volumes to other nodes.
    ///
    /// Several machines move at a time. Uncordoning the node stops the drain. `moves` has an entry for each machine; in a
    /// dry run, it shows the planned destination. While a disruption budget or a job delays the drain, `phase` is
    /// `waiting: ` followed by the cause.
    DrainNode(node: &str) = POST "/v1/nodes/{node}/drain" {
        id: "drain", permission: allow("drain", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: OptionalJson<types::DrainNode>, response: 202 Json<types::Operation>,
    }

    /// Set a node's zone or labels. The node cannot override them afterwards.
    UpdateNode(node: &str) = PATCH "/v1/nodes/{node}" {
        id: "update", permission: allow("update", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::UpdateNode>, response: 200 Item<types::Node>,
    }

    /// Move machines and volumes off nodes that their tenant may no longer use.
    ///
    /// Use this after dedicating a node to a tenant or making it shared again. No node is cordoned.
    Relocate() = POST "/v1/relocate" {
        id: "relocate", permission: allow("relocate", "node", OPERATOR_ONLY), options: [WriteOptions],
        query: RelocateQuery,
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// Promote a worker or demote a voter. `changing_role` is set until the node's daemon has restarted; its machines keep
    /// running. Rotate the CA after a demotion. Operators only.
    SetNodeRole(node: &str) = PUT "/v1/nodes/{node}/role" {
        id: "set_role", permission: allow("promote", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::SetNodeRole>, response: 200 Item<types::Node>,
    }

    /// Dedicate a node to one tenant, or share it again. Machines stay where they are until they are moved.
    DedicateNode(node: &str) = PUT "/v1/nodes/{node}/tenant" {
        id: "dedicate", permission: allow("dedicate", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::DedicateNode>, response: 200 Json<types::Dedication>,
    }

    /// Balance load by moving machines from heavily to lightly loaded nodes, several at a time.
    ///
    /// Nothing moves while the load is nearly even, so this is safe to repeat. Pinned machines never move, and exclusive
    /// ones move only as a last resort. `moves` lists the moves or, in a dry run, the planned moves.
    Balance() = POST "/v1/balance" {
        id: "balance", permission: allow("balance", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }

    /// Enable or disable automatic balancing.
    ///
    /// The cluster moves a few machines at a time, and each machine at most once per hour. `balancing` in `GET /v1/status`
    /// shows the setting and, if balancing is paused, the reason.
    SetAutoBalance() = PUT "/v1/balance" {
        id: "balance_after", permission: allow("balance", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::BalanceNodes>, response: 200 Json<types::BalanceNodes>,
    }

    /// Remove a node and revoke its certificate cluster-wide. A live node first hands over its data.
    RemoveNode(node: &str) = DELETE "/v1/nodes/{node}" {
        id: "remove", permission: allow("remove", "node", OPERATOR_ONLY), options: [WriteOptions],
        query: RemoveNodeQuery,
        request: Empty, response: 200 Json<types::DataLoss>,
        also: [204 Empty = "Removed"],
    }

    /// Stop this node's daemon. Its machines keep running.
    StopNode() = POST "/v1/self/stop" {
        id: "stop", tag: "cluster", permission: allow("stop", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::StopNode>, response: 202 Empty = "The daemon is stopping",
    }

    /// Remove this node from the cluster permanently.
    LeaveCluster() = POST "/v1/self/leave" {
        id: "leave", tag: "cluster", permission: allow("stop", "node", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::LeaveCluster>, response: 202 Json<types::Operation>,
    }
}

parameters! {
    /// Parameters of [`Relocate`].
    pub struct RelocateQuery {
        /// Relocate only from this node
        Optional NODE: &str = "node";
    }

    /// Parameters of [`RemoveNode`].
    pub struct RemoveNodeQuery {
        #[doc = "Remove the node even if it has machines or the only copy of data. The machines restart \
            elsewhere; such data is lost"]
        Optional FORCE: bool = "force";
        /// Respond with the data that is lost
        Optional REPORT: bool = "report";
    }
}
