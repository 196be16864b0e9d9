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

use fabric::model::{Beginning, MachineRecord, VolumeHome, VolumeMount, VolumeRecord};
use fabric::seams::draw;
use raft_store::state::State;
use smartnode_member::cluster::Cluster;
use smartnode_storage::volumes::Stamp;

use crate::context::Context;

mod ailing;
pub mod astray;
pub mod backup;
pub mod carry;
pub mod copier;
pub mod copying;
pub mod damage;
mod deletion;
pub mod following;
mod gather;
mod group_snapshot;
pub mod holders;
pub mod keeper;
pub mod kept;
pub mod leaving;
pub mod near;
pub mod outside;
pub mod ready;
pub mod seen;
pub mod serve;
pub mod sets;
pub mod sizes;
pub mod travel;
pub mod wanting;

/// Takes care of this node's volumes until the node stops.
pub async fn run(context: Arc<Context>) {
    let work = async {
        tokio::join!(
            damage::run(&context),
            copier::run(context.clone()),
            keeper::run(context.clone()),
            backup::run(&context),
            astray::run(&context),
            gather::run(&context),
            leaving::run(&context)
        )
    };
    tokio::select! {
        biased;
        () = context.cluster.shutdown.cancelled() => {}
        _ = work => {}
    }
}

/// The volumes that a machine names, each with its mount.
pub fn used(cluster: &Cluster, record: &MachineRecord) -> Vec<(VolumeMount, VolumeRecord)> {
    if record.spec.options.volumes.is_empty() {
        return Vec::new();
    }
    cluster.ledger.read(|state| state.mounts_of(record).map(|(mount, volume)| (mount, volume.clone())).collect())
}

/// The volumes that a machine uses, and those of the machines that get a node together with it.
pub fn used_together(cluster: &Cluster, record: &MachineRecord) -> Vec<VolumeRecord> {
    cluster.ledger.read(|state| state.placed_with(record).volumes().cloned().collect())
}

/// Why a machine does not start yet: one of its volumes is being filled from another volume.
pub fn filling(state: &State, record: &MachineRecord) -> Option<String> {
    let owner = record.placement?.node;
    state.mounts_of(record).find_map(|(_, volume)| {
        let home = volume.home.filter(|home| !home.settled && home.node == owner)?;
        let Beginning::Volume(source) = home.begins else { return None };
        let source = state.volumes.get(&source).map_or_else(|| source.short(), |source| source.name.to_string());
        Some(format!("its volume {} is being given the content of {source}, and it starts after that", volume.name))
    })
}

/// The volume's home if that is this node.
fn home_here(cluster: &Cluster, volume: &VolumeRecord) -> Option<VolumeHome> {
    volume.home.filter(|home| home.node == cluster.me && !volume.deleted)
}

/// A stamp of the present time, in an epoch.
fn moment(context: &Context, epoch: u64) -> Stamp {
    let nonce = u64::from_le_bytes(draw(&*context.seams.entropy));
    Stamp { epoch, at_ms: context.cluster.ledger.stamp_ms(), nonce }
}
