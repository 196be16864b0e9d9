//! The last-copy rule: no node departs with the only copy of any data, unless it is forced to and the loss is named.
//!
//! Each store implements [`DataStore`], and `handover` applies the rule to all of them.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use fabric::{Code, NodeId, Refusal};
use parking_lot::Mutex;

/// Data that no remaining node has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastCopy {
    /// Completes "the only copy of", such as `image shop/web`.
    pub description: String,
    /// False if the store cannot tell whether the data exists. It is then reported, but blocks no removal.
    pub is_certain: bool,
}

impl LastCopy {
    pub fn certain(description: impl Into<String>) -> Self {
        LastCopy { description: description.into(), is_certain: true }
    }

    pub fn possible(description: impl Into<String>) -> Self {
        LastCopy { description: description.into(), is_certain: false }
    }
}

/// The reason for a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The node stays a member and keeps its data, but may be switched off.
    Drain,
    /// The node becomes a worker. It keeps its machines and volumes, and erases the data of a voter.
    Demotion,
    /// The node leaves or is removed.
    Removal,
}

/// One pass of a handover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    pub departure: Departure,
    /// The live nodes with the voter role that stay, best first. Only copies on these nodes count. May be empty.
    pub successors: Vec<NodeId>,
    /// Whether this node is sealed, so that no later pass follows a successful one.
    pub is_final: bool,
}

/// A store whose data must outlive any one node.
#[async_trait]
pub trait DataStore: Send + Sync {
    /// The store's content for messages, such as `images`.
    fn name(&self) -> &'static str;

    /// False for records of the cluster's own operation, which even an unused cluster has.
    fn holds_user_data(&self) -> bool {
        true
    }

    /// Lists the data that would be lost without `nodes`, which may be dead and may include this node. Works without a
    /// quorum, and changes nothing. Copies on other nodes that are down do not count.
    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal>;

    /// Fails if the handover for a removal of the live `node` is certain to fail. Changes nothing.
    async fn check_removal(&self, _node: NodeId) -> Result<(), Refusal> {
        Ok(())
    }

    /// Runs on the departing node. Succeeds once all that it had at the call is durable on a successor. Deletes
    /// nothing, and may be cancelled or repeated.
    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal>;
}

/// The stores of this node.
#[derive(Default)]
pub struct DataStores {
    stores: Mutex<Vec<Weak<dyn DataStore>>>,
    /// Each departure in its last pass holds a clone.
    seal: Arc<()>,
}

/// Keeps this node sealed.
pub(crate) struct Seal {
    _count: Arc<()>,
}

impl DataStores {
    pub(crate) fn all(&self) -> Vec<Arc<dyn DataStore>> {
        self.stores.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether a store with this [name](DataStore::name) is registered.
    pub fn contains(&self, name: &str) -> bool {
        self.all().iter().any(|store| store.name() == name)
    }

    pub(crate) fn seal(&self) -> Seal {
        Seal { _count: self.seal.clone() }
    }

    /// Seals this node until its daemon exits.
    pub fn seal_permanently(&self) {
        std::mem::forget(self.seal());
    }

    /// Adds a store. Stores hand over concurrently, and the merge store follows, since others write to it.
    pub fn register(&self, store: Weak<dyn DataStore>) {
        self.stores.lock().push(store);
    }

    /// Whether this node is about to depart. A store checks this *after* it has persisted a write. If it is true, the
    /// last pass may have missed the write, so the store acknowledges it only once another node has it.
    pub fn is_sealed(&self) -> bool {
        Arc::strong_count(&self.seal) > 1
    }

    /// Fails with `not-ready` if this node is sealed.
    pub fn check_unsealed(&self) -> Result<(), Refusal> {
        match self.is_sealed() {
            true => {
                Err(Refusal::new(Code::NotReady, "this node is handing over its data").hint("retry on another node"))
            }
            false => Ok(()),
        }
    }
}
