//! A copy that was synced while no machine had the volume mounted stays current until the volume's next use.
//!
//! The ledger counts the uses. The primary first reads the ledger, then checks that the volume is unmounted. A start
//! first attaches the volume, then reads the ledger. So no start escapes both the check and the count.

use fabric::model::VolumeRecord;
use fabric::{Code, Refusal, VolumeId};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::Cluster;

/// Identifies a period between two uses of a volume.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct DetachedV1 {
    /// A quorum recovery, which starts a new cluster epoch, may lose the record of a use.
    cluster_epoch: u64,
    uses: u64,
}

impl DetachedV1 {
    /// `None` if a machine may mount the volume. One without a lease may do so on an outdated ledger replica.
    pub(crate) fn current(state: &State, id: VolumeId) -> Option<Self> {
        let volume = state.volumes.get(&id)?;
        let is_waived = state.users_of(volume).iter().any(|user| user.spec.options.history.lease_waiver.is_some());
        let period = Self { cluster_epoch: state.settings.epoch, uses: volume.options.uses.count };
        (!is_waived && !state.is_volume_in_use(volume)).then_some(period)
    }

    /// When the period ended, in cluster time, or `u64::MAX` if it continues. `None` if that is no longer recorded.
    pub(crate) fn end_ms(self, state: &State, id: VolumeId) -> Option<u64> {
        let uses = state.volumes.get(&id).filter(|_| state.settings.epoch == self.cluster_epoch)?.options.uses;
        match uses.count.checked_sub(self.uses)? {
            0 => Some(u64::MAX),
            1 => Some(state.time_of(uses.since_stamp_ms)),
            _ => None,
        }
    }
}

/// Aborts a start that a stop has overtaken. Call this after attaching the volume.
pub(crate) fn check_in_use(cluster: &Cluster, volume: &VolumeRecord) -> Result<(), Refusal> {
    match cluster.ledger().read(|state| DetachedV1::current(state, volume.id)) {
        Some(_) => Err(Refusal::new(Code::Filling, format!("no running machine uses volume {}", volume.name))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::VolumeUses;
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn period_ends_at_the_next_use_and_is_unknown_after_a_later_one_or_a_recovery() {
        let end_ms = |cluster_epoch, count| {
            let (mut state, mut volume) = (State::default(), fixtures::volume("data", None));
            let id = volume.id;
            volume.options.uses = VolumeUses { count, since_stamp_ms: 70, ..VolumeUses::default() };
            state.volumes.insert(id, volume);
            state.settings.epoch = cluster_epoch;
            DetachedV1 { cluster_epoch: 1, uses: 4 }.end_ms(&state, id)
        };
        assert_eq!([3, 4, 5, 6].map(|count| end_ms(1, count)), [None, Some(u64::MAX), Some(70), None]);
        assert_eq!(end_ms(2, 4), None);
    }
}
