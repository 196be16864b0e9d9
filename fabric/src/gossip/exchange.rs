//! Sends and handles notices, starts chitchat's rounds, and selects the entries that chitchat keeps.

use std::time::Duration;

use bytes::Bytes;
use chitchat::{Chitchat, ChitchatHandle, ChitchatId};
use tokio::time::Instant;

use super::envelope::Slot;
use super::notice::{self, Notice, Values};
use super::pace::FAN_OUT;
use super::{Task, patch};
use crate::ids::NodeId;
use crate::limits::CELL_NODES_MAX;
use crate::membership::PeerContact;
use crate::seams::random_bytes;

/// Time after which rounds have delivered an update to the peers that missed it, so that the next can be a patch.
const PATCH_BASE_AGE_MIN: Duration = Duration::from_secs(8);

impl Task {
    /// The active members that this node contacts directly.
    fn peers(&self) -> Vec<NodeId> {
        let (members, quiet) = (self.members.borrow().clone(), self.shared.quiet().nodes.clone());
        let active = members.iter().filter(|(_, member)| member.is_active()).map(|(node, _)| *node);
        active.filter(|node| *node != self.node && quiet.contact(*node) == PeerContact::Regular).collect()
    }

    fn random_peers(&self, count: usize) -> Vec<NodeId> {
        let mut peers = self.peers();
        for at in 0..count.min(peers.len()) {
            let chosen = at + u32::from_le_bytes(random_bytes(&*self.entropy)) as usize % (peers.len() - at);
            peers.swap(at, chosen);
        }
        peers.truncate(count);
        peers
    }

    pub(super) fn knows_no_peer(&self) -> bool {
        self.last_versions.len() <= 1
    }

    pub(super) fn start_random_rounds(&self, handle: &ChitchatHandle) {
        self.random_peers(FAN_OUT).into_iter().for_each(|node| start_round(handle, node));
    }

    /// Runs once per interval.
    pub(super) fn contact_peers(&self, handle: &ChitchatHandle, chitchat: &Chitchat) {
        let count = self.shared.pace().tick(self.last_versions.len());
        if self.knows_no_peer() {
            self.start_random_rounds(handle);
        } else if count > 0 {
            let message = Bytes::from(notice::encode_checksum(self.checksum(chitchat)));
            for node in self.random_peers(count) {
                self.shared.send(node, message.clone(), Duration::ZERO, None);
            }
        }
        let due = self.shared.quiet().tick();
        due.into_iter().for_each(|node| start_round(handle, node));
    }

    /// Sends this node's values to all peers. Checksums reveal those that miss them.
    pub(super) fn broadcast(&mut self, chitchat: &mut Chitchat) {
        let base = self.last_broadcast.take().filter(|(_, sent_at)| sent_at.elapsed() >= PATCH_BASE_AGE_MIN);
        if !self.shared.pace().may_broadcast() {
            return self.shared.pace().speed_up();
        }
        let Some(update) = notice::encode_update(chitchat.self_node_state()) else { return };
        let shortened = base.and_then(|(base, _)| notice::encode_patch(&base, &update));
        let message = Bytes::from(shortened.unwrap_or_else(|| update.clone()));
        self.last_broadcast = Some((update, Instant::now()));
        for (position, node) in self.peers().into_iter().enumerate() {
            let delay = self.shared.pace().broadcast_delay(position);
            self.shared.send(node, message.clone(), delay, None);
        }
    }

    pub(super) fn handle_notices(&self, handle: &ChitchatHandle, chitchat: &mut Chitchat) {
        for (from, notice) in self.shared.take_notices() {
            let id_of = |generation: u64| ChitchatId::new("", generation, Slot::of(from).address());
            let update = match notice {
                Notice::Checksum(checksum) if checksum == self.checksum(chitchat) => continue,
                Notice::Checksum(_) => None,
                Notice::Update { generation, values } => Some((id_of(generation), values)),
                Notice::Patch(changes) => self.shared.newest_generation(Slot::of(from)).map(id_of).and_then(|id| {
                    let values = notice::patched_values(chitchat.node_state(&id)?, &changes)?;
                    Some((id, values))
                }),
            };
            if let Some((id, values)) = update {
                self.shared.pace().count_update();
                store_if_newer(chitchat, &id, values);
            } else if self.shared.pace().admit_round(self.last_versions.len()) {
                start_round(handle, from);
            }
        }
    }

    /// The node that a chitchat entry describes, unless the entry is superseded or the node is not a member.
    fn current_node(&self, id: &ChitchatId) -> Option<NodeId> {
        let slot = Slot::from_address(id.gossip_advertise_addr)?;
        let is_newest = self.shared.newest_generation(slot).is_none_or(|newest| newest <= id.generation_id);
        self.shared.node_for_slot(slot).filter(|_| is_newest)
    }

    /// Leaves out dead nodes, which members that joined later have never seen.
    fn checksum(&self, chitchat: &Chitchat) -> u64 {
        let mut versions = Vec::new();
        for (id, state) in chitchat.node_states() {
            if let Some(node) = self.current_node(id).filter(|node| *node == self.node || self.shared.is_active(node)) {
                versions.extend_from_slice(&Slot::of(node).0);
                versions.extend_from_slice(&id.generation_id.to_le_bytes());
                versions.extend_from_slice(&state.max_version().to_le_bytes());
            }
        }
        patch::checksum(&versions)
    }

    /// The entries to keep, if it is time to drop the others. chitchat cannot remove an entry on request, so a new
    /// instance takes over.
    pub(super) fn compacted_entries(&self, chitchat: &Chitchat) -> Option<Vec<chitchat::NodeState>> {
        let entries = chitchat.node_states();
        let is_crowded = entries.len() > self.members.borrow().len() + CELL_NODES_MAX;
        if !is_crowded && !self.shared.pace().is_compaction_due() {
            return None;
        }
        let is_kept = |entry: &&chitchat::NodeState| {
            self.current_node(entry.chitchat_id()).is_some_and(|node| !self.shared.is_long_dead(&node))
        };
        let kept: Vec<_> = entries.values().filter(is_kept).collect();
        self.shared.prune();
        (kept.len() < entries.len()).then(|| kept.into_iter().cloned().collect())
    }
}

fn start_round(handle: &ChitchatHandle, node: NodeId) {
    // Fails only after chitchat has exited, which the task handles.
    let _ = handle.gossip(Slot::of(node).address());
}

fn store_if_newer(chitchat: &mut Chitchat, id: &ChitchatId, values: Values) {
    let version = values.iter().map(|(_, value)| value.version).max().unwrap_or(0);
    if chitchat.node_state(id).map_or((0, 0), chitchat::NodeState::monotonic_property) < (0, version) {
        chitchat.reset_node_state_if_update(id, values.into_iter(), version, 0);
    }
}

/// Fills a new chitchat instance with the result of [`Task::compacted_entries`].
pub(super) fn restore(chitchat: &mut Chitchat, entries: Vec<chitchat::NodeState>) {
    for entry in entries {
        // chitchat panics on some other keys.
        let values = entry.key_values_including_deleted().filter(|(key, _)| !key.is_empty() && key.is_ascii());
        let values = values.map(|(key, value)| (key.to_owned(), value.clone())).collect();
        store_if_newer(chitchat, entry.chitchat_id(), values);
        if entry.chitchat_id() == chitchat.self_chitchat_id() {
            chitchat.self_node_state().try_set_heartbeat(entry.heartbeat());
        }
    }
}
