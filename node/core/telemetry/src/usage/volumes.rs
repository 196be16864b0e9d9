//! Meters volumes. The leader does this from the ledger, since a volume takes up space while its node is down too.
//! It meters each tenant's key-value stores as one more volume, and so each read-only folder that a service mounts.
//!
//! Before it bills a period, the leader changes a marker on a majority of voters. A leader that is cut off therefore
//! bills nothing. Every replica measures the time since it saw the marker change, so the next leader can bill a period
//! without a quorum, and needs no wall clock for that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::{Amounts, BilledKind, Meter, Name, VolumeRecord, folder_of_image};
use raft_store::state::State;
use smartnode_cluster::{MergeStore, StoreEntry};
use tokio::time::Instant;

use crate::state::usage::{Billable, mib_ms};

/// Only its version matters.
const MARKER: &str = "metering/volumes";
/// The name of a tenant's key-value stores in reports. No volume can have it.
const KV_NAME: &str = "(key-value)";

/// The volumes whose data a member of the cluster has.
fn stored_volumes(state: &State) -> impl Iterator<Item = &VolumeRecord> {
    let has_data = |volume: &VolumeRecord| {
        let Some(primary) = volume.primary else { return false };
        let holders = volume.copy_nodes().chain(primary.previous_node);
        holders.chain((!primary.lost).then_some(primary.node)).any(|node| state.nodes.contains_key(&node))
    };
    state.volumes.values().filter(move |volume| !volume.deleted && has_data(volume))
}

/// A dropped synchronous copy still has the data, like an asynchronous copy that is behind. A new copy counts once it
/// is listed.
fn stored_copies(volume: &VolumeRecord) -> u64 {
    volume.copies.iter().map(|copy| copy.node).chain(volume.dropped_copies()).collect::<BTreeSet<_>>().len() as u64
}

/// A ledger state, and the time for which its volumes are billed.
pub(super) struct Period {
    state: Box<State>,
    length: Duration,
    pub(super) kv_bytes: BTreeMap<Name, u64>,
}

impl Period {
    /// `node_tag` keeps the records of different leaders distinct.
    pub(super) fn usage(&self, node_tag: &str) -> Vec<(Billable, Amounts)> {
        let counted = stored_volumes(&self.state).map(|volume| {
            let (source, tenant, name) =
                (format!("{}-{node_tag}", volume.id), volume.tenant.clone(), volume.name.to_string());
            let (per_copy, mut amounts) =
                (mib_ms(volume.size_bytes, self.length.as_millis() as u64), Amounts::default());
            amounts[Meter::Disk as usize] = per_copy;
            amounts[Meter::Copies as usize] = per_copy.saturating_mul(stored_copies(volume));
            (Billable { source, tenant, kind: BilledKind::Volume, name }, amounts)
        });
        let stores = self.kv_bytes.iter().map(|(tenant, bytes)| {
            let source =
                format!("{}-{node_tag}", &blake3::hash(format!("{tenant}/{KV_NAME}").as_bytes()).to_hex()[..32]);
            let mut amounts = Amounts::default();
            amounts[Meter::Disk as usize] = mib_ms(*bytes, self.length.as_millis() as u64);
            (Billable { source, tenant: tenant.clone(), kind: BilledKind::Volume, name: KV_NAME.to_owned() }, amounts)
        });
        let folders = self.state.mounted_folders().into_iter().map(|image| {
            let (tenant, name) = (image.tenant.clone(), image.name.as_str());
            let hash = blake3::hash(format!("{tenant}/{}", image.digest).as_bytes());
            let source = format!("{}-{node_tag}", &hash.to_hex()[..32]);
            let name = format!("{}(folder)", folder_of_image(name).unwrap_or(name));
            let mut amounts = Amounts::default();
            amounts[Meter::Disk as usize] = mib_ms(image.size_bytes, self.length.as_millis() as u64);
            (Billable { source, tenant, kind: BilledKind::Volume, name }, amounts)
        });
        counted.chain(stores).chain(folders).collect()
    }
}

#[derive(Default)]
pub(super) struct VolumeMeter {
    marker: Option<u64>,
    sampled_at: Option<Instant>,
    /// The samples since the marker changed. The first one's state applies to all: without a leader, no volume changes.
    unbilled: Option<Period>,
}

impl VolumeMeter {
    /// The input of [`VolumeMeter::sample`], if there may be anything to bill.
    pub(super) fn input(state: &State, has_kv: bool) -> Option<Box<State>> {
        let has_folders = || state.services.values().any(|it| !it.spec.machine.options.folders.is_empty());
        (has_kv || stored_volumes(state).next().is_some() || has_folders()).then(|| Box::new(state.clone()))
    }

    /// Returns the periods that this node must bill now. `stamp_ms` only makes the markers of two leaders differ.
    pub(super) async fn sample(
        &mut self,
        store: &MergeStore,
        state: Option<Box<State>>,
        is_leader: bool,
        stamp_ms: u64,
    ) -> Vec<Period> {
        let length = self.sampled_at.replace(Instant::now()).map_or(Duration::ZERO, |at| at.elapsed());
        let Some(state) = state.filter(|_| store.is_replica()) else {
            self.unbilled = None;
            return Vec::new();
        };
        let latest = Period { state, length, kv_bytes: BTreeMap::new() };
        let may_bill = is_leader && store.sync().await;
        let marker = store.version(MARKER);
        if marker != self.marker {
            (self.marker, self.unbilled) = (marker, None);
            return Vec::new();
        }
        let version = marker.unwrap_or(0).saturating_add(1).max(stamp_ms);
        if may_bill && store.put(&[StoreEntry::new(MARKER.to_owned(), version, Vec::new())]).is_ok() {
            self.marker = Some(version);
            if store.flush().await {
                return self.unbilled.take().into_iter().chain([latest]).collect();
            }
        }
        self.unbilled.get_or_insert(Period { length: Duration::ZERO, ..latest }).length += length;
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use smartnode_cluster::StoreNetwork;

    use super::*;

    struct Voters {
        network: StoreNetwork,
        meters: [VolumeMeter; 3],
        started: Instant,
        billed: Duration,
    }

    impl Voters {
        /// Runs for an hour in which `leaders` claim to lead. Returns how many seconds have not been billed so far.
        async fn run_hour(&mut self, leaders: &[u8]) -> u64 {
            let state = Box::<State>::default();
            let end = Instant::now() + Duration::from_secs(3_600);
            while Instant::now() < end {
                for (meter, node) in self.meters.iter_mut().zip(1_u8..) {
                    let store = self.network.store(node);
                    let periods = meter.sample(&store, Some(state.clone()), leaders.contains(&node), 0).await;
                    self.billed += periods.iter().map(|period| period.length).sum::<Duration>();
                }
                tokio::time::advance(Duration::from_secs(10)).await;
            }
            self.started.elapsed().checked_sub(self.billed).expect("no time is billed twice").as_secs()
        }
    }

    #[test]
    fn key_value_stores_are_billed_as_disk_space() {
        let kv_bytes = [("acme".parse().unwrap(), 3 << 20)].into();
        let usage = Period { state: Box::default(), length: Duration::from_secs(10), kv_bytes }.usage("n1");
        let [(billable, amounts)] = &usage[..] else { panic!("expected one record") };
        assert_eq!((billable.tenant.as_str(), billable.name.as_str()), ("acme", KV_NAME));
        assert_eq!((amounts[Meter::Disk as usize], amounts.iter().sum()), (30_000, 30_000_u64));
    }

    #[tokio::test(start_paused = true)]
    async fn time_is_billed_once_with_two_leaders_or_none() {
        let network = StoreNetwork::with_voters(&[1, 2, 3]);
        let mut voters =
            Voters { network, meters: Default::default(), started: Instant::now(), billed: Duration::ZERO };
        assert!(voters.run_hour(&[1]).await <= 10);
        voters.network.partition(&[1]);
        assert!(voters.run_hour(&[1, 2]).await <= 30, "only the majority bills");
        voters.network.partition(&[]);
        assert!(voters.run_hour(&[1]).await <= 50, "the returned leader skips its time alone");
        assert!(voters.run_hour(&[]).await >= 3_600);
        assert!(voters.run_hour(&[3]).await <= 70, "the next leader bills the outage");
    }
}
