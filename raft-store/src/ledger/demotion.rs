//! Lets a voter leave the Raft group and erase its replica.

use std::io;

use fabric::{Code, Disk, NodeId, Refusal};
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::{Inner, Ledger};
use crate::store::{FILE, JOURNAL, MARKER_FILE, VoteFloorV1};
use crate::tuning::READ_TIMEOUT;
use crate::types::Member;

/// Deletes the replica of a stopped node, after [`Ledger::prepare_erasure`]. Safe to repeat after a crash.
pub fn erase_replica(disk: &dyn Disk) -> io::Result<()> {
    [FILE, JOURNAL, MARKER_FILE].into_iter().try_for_each(|file| disk.remove(file))
}

impl Ledger {
    /// On a node that has stepped down, saves the two files that replace the replica: a current view of the node's own
    /// records, and the vote floor.
    ///
    /// # Errors
    /// Fails if no Raft member responds or the disk cannot be written.
    pub fn prepare_erasure(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let (index, record) = self.read_at(|index, state| (index, state.role_record(self.inner.me)));
            self.inner.wait_for_view(index, Instant::now() + READ_TIMEOUT).await?;
            let Some(record) = record else { return Ok(()) };
            let floor = VoteFloorV1 { term: record.step_down_term, index: record.step_down_index };
            floor.save(&*self.inner.disk).map_err(|error| Refusal::internal(error.to_string()))
        })
    }
}

impl Inner {
    /// Called on the leader before a node steps down. A Raft member with the worker role would be treated as a witness.
    pub(super) fn ensure_not_member(&self, node: NodeId) -> Result<(), Refusal> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let configs = [&metrics.membership_config, &metrics.committed_membership_config];
        match configs.iter().any(|config| config.membership().get_node(&Member(node)).is_some()) {
            true => Err(Refusal::new(Code::Votes, "the node has not left the Raft group yet")),
            false => Ok(()),
        }
    }
}
