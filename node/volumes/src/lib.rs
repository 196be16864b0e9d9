//! This node's volumes: gives each the content that the ledger names, replicates it while in use, and removes it when
//! no longer needed. A volume's primary is the node with its writable content; other nodes have copies.
//!
//! | event | action | module |
//! |---|---|---|
//! | a machine is placed | pick a node with its volumes, or the newest copies if the primary is dead | [`locality`] |
//! | it starts | start each volume's epoch and attach its device | [`prepare`] |
//! | it uses a host directory or NFS export | mount that instead of a device | [`external`] |
//! | it runs | sync all copies to one instant every few seconds | [`copier`], [`sets`], [`holders`], [`copy_lag`] |
//! | it moves | move its volumes along | [`machine_move`] |
//! | a volume is damaged | record that; send and start nothing until it is repaired | [`damage`] |
//! | a node loses a machine's volume | move the machine to the newest copy | [`stranded`] |
//! | a node is drained | move the volumes that no machine takes along | [`evacuation`], [`volume_move`] |
//! | a volume is deleted or fails over | retain its old content for seven days | [`retained`] |
//! | a volume is backed up | send a point-in-time capture to an external target | [`backup`] |
//! | a client lists problems | report volumes with missing or stale copies | [`degraded`] |
//! | always | create snapshots and clones, grow volumes, remove unused content | [`controller`] |
//!
//! `smartnode_storage::volumes` manages the files on disk. Only the ledger decides which node is a volume's primary.

use std::sync::Arc;

use fabric::model::{EpochOrigin, MachineRecord, VolumeMount, VolumePrimary, VolumeRecord};
use fabric::seams::random_bytes;
use raft_store::state::State;
use smartnode_member::cluster::Cluster;
use smartnode_storage::volumes::Stamp;

use crate::context::Context;

pub mod backup;
pub mod controller;
pub mod copier;
pub mod copy_lag;
pub mod damage;
pub mod degraded;
mod deletion;
pub mod evacuation;
pub mod external;
mod fs_errors;
mod gather;
mod group_snapshot;
pub mod holders;
pub mod locality;
pub mod machine_move;
pub mod prepare;
pub mod replication;
pub mod retained;
pub mod serve;
pub mod sets;
pub mod sizes;
pub mod status;
pub mod stranded;
pub mod volume_move;

/// Runs all volume tasks until shutdown.
pub async fn run(context: Arc<Context>) {
    let work = async {
        tokio::join!(
            damage::run(&context),
            copier::run(context.clone()),
            controller::run(context.clone()),
            backup::run(&context),
            stranded::run(&context),
            gather::run(&context),
            evacuation::run(&context)
        )
    };
    tokio::select! {
        biased;
        () = context.cluster.shutdown.cancelled() => {}
        _ = work => {}
    }
}

/// The volumes that a machine names, each with its mount.
pub fn used_by(cluster: &Cluster, record: &MachineRecord) -> Vec<(VolumeMount, VolumeRecord)> {
    if record.spec.options.volumes.is_empty() {
        return Vec::new();
    }
    cluster.ledger.read(|state| state.mounts_of(record).map(|(mount, volume)| (mount, volume.clone())).collect())
}

/// The volumes of a machine's placement group.
pub fn group_volumes(cluster: &Cluster, record: &MachineRecord) -> Vec<VolumeRecord> {
    cluster.ledger.read(|state| state.scheduling_group(record).volumes().cloned().collect())
}

/// Why a machine does not start yet: one of its volumes is being filled from another volume.
pub fn filling_reason(state: &State, record: &MachineRecord) -> Option<String> {
    let owner = record.placement?.node;
    state.mounts_of(record).find_map(|(_, volume)| {
        let primary = volume.primary.filter(|primary| !primary.settled && primary.node == owner)?;
        let EpochOrigin::Volume(source) = primary.origin else { return None };
        let source = state.volumes.get(&source).map_or_else(|| source.short(), |source| source.name.to_string());
        Some(format!("its volume {} is being given the content of {source}, and it starts after that", volume.name))
    })
}

/// The volume's primary, if it is this node.
fn local_primary(cluster: &Cluster, volume: &VolumeRecord) -> Option<VolumePrimary> {
    volume.primary.filter(|primary| primary.node == cluster.me && !volume.deleted)
}

fn new_stamp(context: &Context, epoch: u64) -> Stamp {
    let nonce = u64::from_le_bytes(random_bytes(&*context.seams.entropy));
    Stamp { epoch, at_ms: context.cluster.ledger.stamp_ms(), nonce }
}
