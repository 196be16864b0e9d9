//! Volumes of this node: gives each the content that the ledger names, copies it to other nodes while it is used, and
//! removes it when it is not needed any more. The home of a volume is the node that has its writable content; other
//! nodes have copies.
//!
//! | when | what | where |
//! |---|---|---|
//! | a machine is placed | it gets a node that has its volumes, or the newest copies if their home is dead | [`near`] |
//! | it starts | each volume begins its epoch, and its device is given to the machine | [`ready`] |
//! | one of its volumes is a folder of the host, or on an NFS server | it gets that instead of a device | [`outside`] |
//! | it runs | the copies of its volumes are updated every few seconds, all at one instant | [`copier`], [`sets`], [`holders`], [`following`] |
//! | it moves | its volumes go along | [`travel`] |
//! | a volume is damaged | the ledger records that, and nothing is sent or started until it is repaired | [`damage`] |
//! | its node has lost one of its volumes | it moves to the newest copy | [`astray`] |
//! | a volume's node is drained, and no machine takes the volume along | it is sent to another node | [`leaving`], [`carry`] |
//! | a volume is deleted, or continues elsewhere with a copy | its old content is kept for seven days | [`kept`] |
//! | a volume is backed up | its content at one point in time is sent to a place outside of the cluster | [`backup`] |
//! | a client asks for problems | volumes with missing or old copies are listed | [`wanting`] |
//! | always | snapshots and clones are made, volumes grow, unneeded content is removed | [`keeper`] |
//!
//! `smartnode_storage::volumes` manages the files on disk. Only the ledger decides which node is the home of a volume.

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

/// Takes care of this node's volumes until the node stops.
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

/// The volumes that a machine uses, and those of the machines that get a node together with it.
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

/// The volume's home if that is this node.
fn local_primary(cluster: &Cluster, volume: &VolumeRecord) -> Option<VolumePrimary> {
    volume.primary.filter(|primary| primary.node == cluster.me && !volume.deleted)
}

/// A stamp of the present time, in an epoch.
fn new_stamp(context: &Context, epoch: u64) -> Stamp {
    let nonce = u64::from_le_bytes(random_bytes(&*context.seams.entropy));
    Stamp { epoch, at_ms: context.cluster.ledger.stamp_ms(), nonce }
}
