//! Stable error codes. Clients match on them, so their meaning never changes.

/// A request field failed validation.
pub const INVALID: &str = "invalid";
/// The caller lacks the required permission.
pub const DENIED: &str = "denied";
/// The object does not exist.
pub const NOT_FOUND: &str = "not-found";
/// An object with this name or id exists already.
pub const EXISTS: &str = "exists";
/// A subnet overlaps another subnet or a node's address.
pub const OVERLAP: &str = "overlap";
/// Something still uses the object, so it cannot be removed or shrunk.
pub const IN_USE: &str = "in-use";
/// The request would remove the last good copy of a volume.
pub const LAST_COPY: &str = "last-copy";
/// The object has changed since the caller read it.
pub const REVISION: &str = "revision";
/// A cluster limit has been reached.
pub const LIMIT: &str = "limit";
/// The quota of the tenant or of a parent tenant would be exceeded.
pub const QUOTA: &str = "quota";
/// No node has enough free capacity for the machine's guaranteed resources.
pub const CAPACITY: &str = "capacity";
/// Some nodes have enough capacity, but none is eligible: each is cordoned, draining or in a planned absence, or the
/// machine is pinned to another node.
pub const NO_NODE: &str = "no-node";
/// The node is a voter and must first be replaced by another node.
pub const VOTES: &str = "votes";
/// The command is about an earlier placement (epoch) of the machine.
pub const STALE_EPOCH: &str = "stale-epoch";
/// The deployment of the project or app has finished, or another executor has taken it over.
pub const ORDER_OVER: &str = "order-over";
/// The operation was cancelled or superseded by a newer one.
pub const CANCELLED: &str = "cancelled";
/// A project's processes did not reach the expected state.
pub const FAILED: &str = "failed";
/// The change would lose data, and the request does not allow data loss.
pub const LOSS: &str = "loss";
/// The tenant's ownership of the domain could not be verified.
pub const UNPROVEN: &str = "unproven";
/// The machine is already placed on a node.
pub const PLACED: &str = "placed";
/// The machine is not placed on any node.
pub const NOT_PLACED: &str = "not-placed";
/// The machine's desired state is not running.
pub const NOT_WANTED: &str = "not-wanted";
/// The machine's restart backoff has not elapsed.
pub const TOO_EARLY: &str = "too-early";
/// The lease was checked in a different Raft term, so the check is no longer valid.
pub const OTHER_TERM: &str = "other-term";
/// The machine's node is in a planned absence.
pub const ABSENT: &str = "absent";
/// A move is in progress or not yet finalized.
pub const MOVING: &str = "moving";
/// There is no such move.
pub const NO_MOVE: &str = "no-move";
/// The machine is bound to another node.
pub const PINNED: &str = "pinned";
/// The machine is being deleted.
pub const DELETED: &str = "deleted";
/// The machine was started before its node was upgraded and must be restarted to support this operation.
pub const OUTDATED: &str = "outdated";
/// The machine is not being deleted.
pub const NOT_DELETED: &str = "not-deleted";
/// The node was removed from the cluster.
pub const NODE_REMOVED: &str = "node-removed";
/// The token does not exist, or its secret is wrong. The error does not reveal which.
pub const TOKEN_WRONG: &str = "token-wrong";
pub const TOKEN_EXPIRED: &str = "token-expired";
/// The token has reached its maximum number of uses.
pub const TOKEN_USED_UP: &str = "token-used-up";
/// Removing the node would leave no voter.
pub const LAST_VOTER: &str = "last-voter";
/// The ledger has not been initialized with `init`.
pub const NOT_INITIALIZED: &str = "not-initialized";
/// The ledger was already initialized by a different `init`.
pub const INITIALIZED: &str = "already-initialized";
/// The idempotency key was already used for a different request.
pub const KEY_REUSED: &str = "idempotency-key-reused";
/// This node is not the leader. The error's value identifies the leader, if known.
pub const NOT_LEADER: &str = "not-leader";
/// The leader cannot grant a lease right now.
pub const NO_GRANT: &str = "no-grant";
/// The machine cannot be taken over: its node holds a lease, is in a planned absence or was recently active.
pub const LEASE_HELD: &str = "lease-held";
/// The leader cannot determine lease expiry yet.
pub const LEASE_UNKNOWN: &str = "lease-unknown";
/// This node has no ledger replica and cannot serve the request.
pub const SPARE: &str = "spare";
/// The operation needs a newer version than some nodes run.
pub const FEATURE_LEVEL: &str = "feature-level";
/// This node's ledger replica is older than the state that the caller has seen.
pub const BEHIND: &str = "behind";
