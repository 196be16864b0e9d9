//! The stable codes of refusals. Clients match on them, so they never change their meaning.

/// A field of the request breaks a rule.
pub const INVALID: &str = "invalid";
/// The actor has no right to do this.
pub const DENIED: &str = "denied";
/// There is no such thing.
pub const NOT_FOUND: &str = "not-found";
/// An object with this name or id exists already.
pub const EXISTS: &str = "exists";
/// A subnet shares addresses with another one, or with a node's address.
pub const OVERLAP: &str = "overlap";
/// Something still uses the object, so it cannot be removed or shrunk.
pub const IN_USE: &str = "in-use";
/// The request would remove the last good copy of a volume.
pub const LAST_COPY: &str = "last-copy";
/// The object has changed since the caller read it.
pub const REVISION: &str = "revision";
/// A bound of the cluster is reached.
pub const LIMIT: &str = "limit";
/// The tenant's quota, or one above it, would be exceeded.
pub const QUOTA: &str = "quota";
/// No node has the guaranteed resources.
pub const CAPACITY: &str = "capacity";
/// Nodes have the resources, but none may run the machine: each is cordoned, draining, absent or not the one that the
/// machine is pinned to.
pub const NO_NODE: &str = "no-node";
/// The node is a voter of the ledger, and another node has to take its place first.
pub const VOTES: &str = "votes";
/// The command is about an earlier placement (epoch) of the machine.
pub const STALE_EPOCH: &str = "stale-epoch";
/// The order of a project or an app has ended, or has another runner.
pub const ORDER_OVER: &str = "order-over";
/// An operation was cancelled, or a later one has taken its place.
pub const CANCELLED: &str = "cancelled";
/// The programs of a project do not do what it waits for.
pub const FAILED: &str = "failed";
/// A change would lose data, and the request does not accept that.
pub const LOSS: &str = "loss";
/// Nothing shows that a domain is the tenant's.
pub const UNPROVEN: &str = "unproven";
/// The machine has an owner already.
pub const PLACED: &str = "placed";
/// The machine has no owner.
pub const NOT_PLACED: &str = "not-placed";
/// The machine is not meant to run.
pub const NOT_WANTED: &str = "not-wanted";
/// The machine's back-off is not over.
pub const TOO_EARLY: &str = "too-early";
/// The lease was judged by the leader of another term.
pub const OTHER_TERM: &str = "other-term";
/// The owner is absent as planned.
pub const ABSENT: &str = "absent";
/// A move is under way or not yet settled.
pub const MOVING: &str = "moving";
/// There is no such move.
pub const NO_MOVE: &str = "no-move";
/// The machine is bound to another node.
pub const PINNED: &str = "pinned";
/// The machine is being deleted.
pub const DELETED: &str = "deleted";
/// The machine was started before its node was upgraded, and can do what was asked for only after a restart.
pub const OUTDATED: &str = "outdated";
/// The machine is not being deleted.
pub const NOT_DELETED: &str = "not-deleted";
/// The node was removed from the cluster.
pub const NODE_REMOVED: &str = "node-removed";
/// The token does not exist, or its secret is wrong. The refusal does not say which.
pub const TOKEN_WRONG: &str = "token-wrong";
/// The token's time is over.
pub const TOKEN_EXPIRED: &str = "token-expired";
/// The token has admitted as many nodes as it may.
pub const TOKEN_USED_UP: &str = "token-used-up";
/// Removing the node would leave no voter.
pub const LAST_VOTER: &str = "last-voter";
/// The ledger has not seen `init`.
pub const NOT_INITIALIZED: &str = "not-initialized";
/// The ledger has seen another `init`.
pub const INITIALIZED: &str = "already-initialized";
/// The idempotency key was used for something else.
pub const KEY_REUSED: &str = "idempotency-key-reused";
/// This node is not the leader. The refusal's value names the leader, if it is known.
pub const NOT_LEADER: &str = "not-leader";
/// The leader grants no lease now.
pub const NO_GRANT: &str = "no-grant";
/// The owner's lease, planned absence or recent signs of life protect the machine.
pub const LEASE_HELD: &str = "lease-held";
/// The leader cannot judge leases yet.
pub const LEASE_UNKNOWN: &str = "lease-unknown";
/// This node has no ledger replica of its own, so it cannot answer.
pub const SPARE: &str = "spare";
/// Some nodes run a version that cannot do this.
pub const FEATURE_LEVEL: &str = "feature-level";
/// This node's ledger replica is older than the state that the caller has seen.
pub const BEHIND: &str = "behind";
