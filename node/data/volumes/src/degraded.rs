//! Finds degraded volumes: too few copies, stale copies or file system errors. Primaries respond from memory, so
//! frequent polling is cheap.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::VolumeRecord;
use fabric::{NodeId, Rpc, RpcKind, VolumeId, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::decode_message;

use crate::copy_lag::{CopyTracker, find_failover_risk, find_shortfall};
use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::server_checks;
use crate::status::{QUERY_TIMEOUT, VOLUMES_MAX, VolumeStatus, VolumesResponseV2};

/// Requests the degraded volumes for which a node is the primary.
pub(crate) const LIST_DEGRADED: RpcKind = 374;

/// Request for `LIST_DEGRADED`. The response is a [`VolumesResponseV2`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct DegradedRequestV1 {
    pub limit: u32,
}

records!(DegradedRequestV1 = (520, 1));

/// The problems that primaries report, with a message for each volume.
#[derive(Debug, Default)]
pub struct DegradedVolumes {
    pub problems: BTreeMap<VolumeId, String>,
    /// Volumes whose copies are too old for an automatic failover.
    pub at_risk: BTreeMap<VolumeId, String>,
    /// The single copies that are too old for that.
    pub stale_copies: BTreeSet<(VolumeId, NodeId)>,
}

/// Up to `limit` of this node's degraded volumes.
pub(crate) fn list_local(manager: &VolumeManager, limit: usize) -> Vec<VolumeStatus> {
    let cluster = &manager.cluster;
    let mut problems = manager.replication.problems();
    let volumes: Vec<VolumeRecord> = cluster.ledger().read(|state| {
        let here = state.volumes_on(cluster.me()).filter(|volume| local_primary(cluster, volume).is_some());
        here.filter(|volume| volume.desired_copies > 0 || problems.contains_key(&volume.id)).cloned().collect()
    });
    let now_ms = cluster.ledger().stamp_ms();
    let reports = volumes.iter().filter_map(|volume| {
        let (problem, tracked) = (problems.remove(&volume.id), manager.tracked_copies(volume.id));
        let problem = server_checks::problem(manager, volume).or(problem);
        let is_short =
            find_shortfall(volume, (&tracked.all, tracked.short_since_ms), now_ms, |_| String::new()).is_some();
        let is_at_risk = find_failover_risk(volume, &tracked.all, now_ms).is_some();
        let CopyTracker { all: copies, short_since_ms, .. } = tracked;
        let epoch = volume.primary?.epoch;
        (is_short || is_at_risk || problem.is_some()).then_some(VolumeStatus {
            volume: volume.id,
            epoch,
            at_ms: None,
            bytes: 0,
            size_bytes: None,
            problem,
            copies,
            short_since_ms,
        })
    });
    reports.take(limit).collect()
}

impl VolumeManager {
    /// The degraded and throttled volumes whose primary is this node.
    pub fn degraded_here(&self) -> Vec<VolumeId> {
        /// Maximum volumes in the gossiped node condition.
        const GOSSIPED_MAX: usize = 16;
        let mut volumes: Vec<VolumeId> = list_local(self, GOSSIPED_MAX).iter().map(|report| report.volume).collect();
        volumes.extend(self.throttles.lock().keys().copied());
        volumes.truncate(GOSSIPED_MAX);
        volumes
    }

    /// The degraded volumes on the given primaries, each with a message. Nodes that are down report nothing.
    pub async fn degraded_on(&self, primaries: BTreeSet<NodeId>) -> DegradedVolumes {
        let cluster = &self.cluster;
        let own = if primaries.contains(&cluster.me()) { list_local(self, VOLUMES_MAX) } else { Vec::new() };
        let active = cluster.membership().active();
        let request = wire::encode(&DegradedRequestV1 { limit: VOLUMES_MAX as u32 });
        let request = &request;
        let peers = primaries.into_iter().filter(|node| *node != cluster.me() && active.contains_key(node));
        let responses = peers.map(|node| async move {
            let response = cluster.transport().call(node, LIST_DEGRADED, request.clone(), QUERY_TIMEOUT).await.ok()?;
            Some(decode_message::<VolumesResponseV2>(&response).ok()?.statuses)
        });
        let reports = join_all(responses).await.into_iter().flatten().flatten().chain(own);
        let reports: BTreeMap<VolumeId, VolumeStatus> = reports.map(|report| (report.volume, report)).collect();
        let volumes: Vec<VolumeRecord> =
            cluster.ledger().read(|state| reports.keys().filter_map(|id| state.volumes.get(id).cloned()).collect());
        let now_ms = cluster.ledger().stamp_ms();
        let name_of = |node| cluster.node_name(node);
        let risk = |volume: &VolumeRecord| {
            Some((volume.id, find_failover_risk(volume, &reports.get(&volume.id)?.copies, now_ms)?))
        };
        let at_risk = volumes.iter().filter_map(risk).collect();
        let mut stale_copies = BTreeSet::new();
        for volume in &volumes {
            let copies = reports.get(&volume.id).into_iter().flat_map(|report| &report.copies);
            let stale = copies.filter(|copy| find_failover_risk(volume, std::slice::from_ref(*copy), now_ms).is_some());
            stale_copies.extend(stale.map(|copy| (volume.id, copy.node)));
        }
        let degraded = volumes.into_iter().filter_map(|volume| {
            let report = reports.get(&volume.id)?;
            let short = find_shortfall(&volume, (&report.copies, report.short_since_ms), now_ms, name_of);
            let short = short.map(|it| cluster.ledger().read(|state| it.with_architecture(state, &volume)));
            let message = [report.problem.clone(), short.map(|short| short.message(now_ms, name_of))];
            let message = message.into_iter().flatten().collect::<Vec<_>>().join("; ");
            (!message.is_empty()).then_some((volume.id, message))
        });
        DegradedVolumes { problems: degraded.collect(), at_risk, stale_copies }
    }
}
