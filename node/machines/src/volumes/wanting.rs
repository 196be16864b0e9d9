//! Finds volumes with problems: fewer or older copies than wanted, or errors in their file systems. Their homes answer
//! from memory, so that this can be asked again and again.

use std::collections::{BTreeMap, BTreeSet};

use fabric::ids::{NodeId, VolumeId};
use fabric::model::VolumeRecord;
use fabric::rpc::{Kind, Rpc};
use fabric::{records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_member::asks;
use smartnode_member::cluster::Cluster;

use super::following::{Copies, shortfall};
use super::home_here;
use super::seen::{DEADLINE, VOLUMES_MAX, VolumeSeen, VolumesAnswerV2, is_new};
use crate::hosting::Hosting;

/// Ask a node which of the volumes whose home it is have problems.
pub const WANTING: Kind = 374;

/// [`WANTING`]; the answer is a [`VolumesAnswerV2`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantingAskV1 {
    /// Most volumes to report.
    pub most: u32,
}

records!(WantingAskV1 = (520, 1));

/// This node's volumes that have problems, `most` at most.
pub fn here(cluster: &Cluster, hosting: &Hosting, most: usize) -> Vec<VolumeSeen> {
    let mut problems = hosting.copying.problems();
    let volumes: Vec<VolumeRecord> = cluster.ledger.read(|state| {
        let here = state.volumes_on(cluster.me).filter(|volume| home_here(cluster, volume).is_some());
        here.filter(|volume| volume.copies_wanted > 0 || problems.contains_key(&volume.id)).cloned().collect()
    });
    let now_ms = cluster.ledger.stamp_ms();
    let told = volumes.iter().filter_map(|volume| {
        let (problem, known) = (problems.remove(&volume.id), hosting.copying.of(volume.id));
        let is_short = shortfall(volume, (&known.all, known.short_since_ms), now_ms, |_| String::new()).is_some();
        let Copies { all: copies, short_since_ms, .. } = known;
        let epoch = volume.home?.epoch;
        (is_short || problem.is_some()).then_some(VolumeSeen {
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
    told.take(most).collect()
}

/// The volumes of these homes that have problems, each with the reason in words. Homes that are down, or run earlier
/// versions, report nothing.
pub async fn at(cluster: &Cluster, hosting: &Hosting, homes: BTreeSet<NodeId>) -> BTreeMap<VolumeId, String> {
    let own = if homes.contains(&cluster.me) { here(cluster, hosting, VOLUMES_MAX) } else { Vec::new() };
    let active = cluster.membership.active();
    let question = wire::encode(&WantingAskV1 { most: VOLUMES_MAX as u32 });
    let question = &question;
    let asked = homes.into_iter().filter(|node| *node != cluster.me && active.contains_key(node));
    let answers = asked.filter(|node| is_new(cluster, *node)).map(|node| async move {
        let answer = cluster.transport.call(node, WANTING, question.clone(), DEADLINE).await.ok()?;
        Some(asks::read::<VolumesAnswerV2>(&answer).ok()?.seen)
    });
    let told = join_all(answers).await.into_iter().flatten().flatten().chain(own);
    let told: BTreeMap<VolumeId, VolumeSeen> = told.map(|seen| (seen.volume, seen)).collect();
    let volumes: Vec<VolumeRecord> =
        cluster.ledger.read(|state| told.keys().filter_map(|id| state.volumes.get(id).cloned()).collect());
    let now_ms = cluster.ledger.stamp_ms();
    let name_of = |node| cluster.node_name(node);
    let found = volumes.into_iter().filter_map(|volume| {
        let seen = told.get(&volume.id)?;
        let short = shortfall(&volume, (&seen.copies, seen.short_since_ms), now_ms, name_of);
        let words = [seen.problem.clone(), short.map(|short| short.words(now_ms, name_of))];
        let words = words.into_iter().flatten().collect::<Vec<_>>().join("; ");
        (!words.is_empty()).then_some((volume.id, words))
    });
    found.collect()
}
