//! Volume sets: volumes (the members) that are synced to the same instant, and that each receiving node commits
//! together or not at all.
//!
//! Each member has its own stream to a node, so the commit has two phases. The node first stores every member's changes
//! without applying them, then records one commit decision for all (see `decision`). The simulator also uses this code.

use std::time::Duration;

use fabric::{Code, NodeId, Refusal, VolumeId, wire};
use smartnode_data_io::stream::{Pipe, flush, read_record, write_frame};

use super::VolumeError;
use super::messages::{CommitAckV1, CommitV1, DecideV1, PrepareV1, PreparedV1, Stamp};

/// Maximum volumes in a set. Each uses one stream of the connection to a node.
pub const SET_VOLUMES_MAX: usize = 128;
/// Timeout for each phase of a commit, in which the receiver writes to its disk.
const PHASE_TIMEOUT: Duration = Duration::from_secs(120);

/// One volume in a [`SetSync`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetMember {
    pub volume: VolumeId,
    /// The new checkpoint. Each sync needs a fresh stamp.
    pub stamp: Stamp,
    /// The copies to update. The volume's other connected copies are synced by other tasks.
    pub copies: Vec<NodeId>,
    /// The nodes that must not commit any other member without this one.
    pub required: Vec<NodeId>,
}

/// A request to bring the copies of several volumes to one instant.
pub struct SetSync<'a> {
    /// Each volume may appear only once.
    pub members: Vec<SetMember>,
    /// Whether the receivers support the two-phase commit. Without it, a failure can leave the set partially committed.
    pub atomic: bool,
    /// Time limit for sending a large batch in one pass. The rest is sent in the next pass.
    pub pass_time_limit: Option<Duration>,
    /// Whether all machines that use the volumes are stopped or paused, so that freezing them is usually unnecessary.
    pub is_idle: bool,
    /// Whether a copy that writes outpace may be brought to an earlier checkpoint: see [`super::SyncResult::advanced`].
    pub may_spool: bool,
    /// A node that may give up its checkpoints during the sync, if the changes fit on its disk only in place.
    pub rebuild: Option<NodeId>,
    /// Whether the request is still valid. Called between the checkpoint and its commit, because a machine may have
    /// started to write to an additional volume by then.
    pub is_current: &'a (dyn Fn() -> bool + Sync),
}

impl SetSync<'_> {
    /// An atomic sync to the present instant, without a time limit.
    pub fn new(members: Vec<SetMember>) -> Self {
        let (pass_time_limit, rebuild) = (None, None);
        SetSync {
            members,
            atomic: true,
            pass_time_limit,
            is_idle: false,
            may_spool: false,
            rebuild,
            is_current: &|| true,
        }
    }

    /// The nodes that receive any member, in ascending order.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.members.iter().flat_map(|member| member.copies.iter().copied()).collect();
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Returns the indexes of the members that are ready to commit on `node`. Empty if a required member is not ready.
    pub fn committable_members(&self, node: NodeId, is_ready: &dyn Fn(usize) -> bool) -> Vec<usize> {
        let mut ready = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            if member.copies.contains(&node) && is_ready(index) {
                ready.push(index);
            } else if member.required.contains(&node) {
                return Vec::new();
            }
        }
        ready
    }
}

/// The reason given for a copy that is not updated because the copy of another member failed.
pub fn member_failed_error() -> Refusal {
    Refusal::new(
        Code::Volume,
        "this copy was not updated because copying another volume in the same placement group failed",
    )
}

/// A member whose changed blocks were all sent to a node.
pub struct PendingCommit<'a> {
    pub volume: VolumeId,
    pub commit: CommitV1,
    pub pipe: &'a mut Pipe,
}

/// Commits members of a set on one node.
///
/// # Errors
/// When a stream fails. None of the streams can be used afterwards.
pub async fn commit_set(members: &mut [PendingCommit<'_>], atomic: bool) -> Result<(), VolumeError> {
    if !atomic || members.len() < 2 {
        return send_and_await_acks(members, &|commit| wire::encode(&commit)).await;
    }
    send_and_await_acks(members, &|commit| wire::encode(&PrepareV1 { commit })).await?;
    let prepared = members.iter().map(|member| PreparedV1 { volume: member.volume, stamp: member.commit.stamp });
    let decision = DecideV1 { members: prepared.collect() };
    send_and_await_acks(members, &|_| wire::encode(&decision)).await
}

/// Sends one message on each stream, then waits for all acknowledgements.
async fn send_and_await_acks(
    members: &mut [PendingCommit<'_>],
    message: &(dyn Fn(CommitV1) -> Vec<u8> + Sync),
) -> Result<(), VolumeError> {
    for member in members.iter_mut() {
        write_frame(&mut member.pipe.writer, &message(member.commit)).await?;
        flush(&mut member.pipe.writer).await?;
    }
    for member in members {
        read_record::<CommitAckV1>(&mut member.pipe.reader, PHASE_TIMEOUT).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_commits_nothing_without_a_required_member() {
        let node = NodeId([1; 32]);
        let member = |number, required: &[NodeId]| SetMember {
            volume: VolumeId([number; 16]),
            stamp: Stamp { epoch: 1, at_ms: 1, nonce: 1 },
            copies: vec![node],
            required: required.to_vec(),
        };
        let members = vec![member(0, &[node]), member(1, &[node]), member(2, &[])];
        let mut set = SetSync::new(members);
        assert_eq!(set.committable_members(node, &|_| true), [0, 1, 2]);
        assert_eq!(
            set.committable_members(node, &|index| index != 2),
            [0, 1],
            "a new member does not delay the others"
        );
        assert!(set.committable_members(node, &|index| index != 1).is_empty());
        set.members[0].copies.clear();
        assert!(set.committable_members(node, &|_| true).is_empty());
    }
}
