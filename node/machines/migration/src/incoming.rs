//! The destination's side of a move. Receives a machine's writable layer into a staging area, and adopts it as the
//! machine's disk once the ledger has switched ownership to this node.
//!
//! A marker is this node's on-disk record of an incoming move.

use std::time::Duration;

use fabric::model::MachineRecord;
use fabric::{Code, MachineId, MoveId, NodeId, Refusal, StreamRequest};
use raft_store::state::Topic;
use smartnode_agent::{MarkerV1, quarantine_time};
use smartnode_cluster::{Starting, require_started};
use smartnode_data_io::space::usable_bytes;
use smartnode_runtime::Launch;
use smartnode_volume_store::transfer;

use crate::decisions::{DiskLocation, locate_disk};
use crate::migrator::Migrator;

/// How long this node waits for its ledger replica to show a move that the source announced.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a stream that carries a machine's layer.
pub(crate) async fn serve(starting: Starting<Migrator>, request: StreamRequest) {
    let peer = request.peer.id;
    let Ok(migrator) = require_started(&starting) else { return };
    let Ok(mut stream) = request.accept().await else { return };
    let (id, machine) = match transfer::accept(&mut stream.reader).await {
        Ok(open) => open,
        Err(error) => {
            tracing::debug!(%error, "failed to accept the disk transfer of an incoming machine");
            return;
        }
    };
    if let Err(refusal) = prepare_move(&migrator, peer, id, machine).await {
        let _ = transfer::refuse(&mut stream.writer, refusal).await;
        return;
    }
    let mut claim = migrator.agent.incoming_bytes().claim();
    let mut reserve = |needed| migrator.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
    match migrator.agent.layers().receive(&mut stream, id, &mut reserve).await {
        Ok(prepared) => {
            tracing::info!(machine = %machine.short(), bytes = prepared.sent_bytes, "received the disk of an incoming machine")
        }
        Err(error) => {
            tracing::warn!(name: "layer-lost", machine = %machine.short(), %error, "failed to receive the disk of an incoming machine");
            if matches!(error, transfer::ReceiveError::NoSpace { .. }) {
                // If this cleanup fails, the next garbage collection retries it.
                if let Err(error) = migrator.agent.layers().abort(id).await {
                    tracing::warn!(%error, "failed to remove a partly received machine disk after running out of disk space");
                }
            }
        }
    }
    let _ = stream.writer.finish().await;
}

/// Checks that the ledger has this move from `source` to this node. Writes the marker before any data arrives, and
/// prepares the networks and the image up front so that they do not add to the outage.
async fn prepare_move(migrator: &Migrator, source: NodeId, id: MoveId, machine: MachineId) -> Result<(), Refusal> {
    let announced = || {
        migrator.cluster.ledger().read(|state| {
            let record = state.machines.get(&machine)?;
            let placement = record.placement?;
            let moving = placement.active_move?;
            let ours = moving.id == id && moving.to == migrator.cluster.me() && placement.node == source;
            ours.then_some((
                Vec::from_iter(record.spec.options.folder_images().chain([migrator.images.local_variant(record)])),
                placement.epoch,
                record.interfaces.first().map(|_| record.revision),
            ))
        })
    };
    let mut changed = migrator.cluster.ledger().watch(&[Topic::Node(migrator.cluster.me())]);
    let wait = async {
        loop {
            if let Some(found) = announced() {
                return Some(found);
            }
            changed.changed().await.ok()?;
        }
    };
    let found = tokio::time::timeout(ANNOUNCE_TIMEOUT, wait).await.ok().flatten();
    let (images, epoch, network_revision) = found.ok_or_else(|| {
        Refusal::new(Code::NoMove, "cannot receive the machine: the ledger has no record of this move to this node")
    })?;
    let marker = MarkerV1 { machine, id, epoch };
    migrator.agent.markers().incoming.add(marker).map_err(storage_error)?;
    migrator.runtime.prepare_incoming(machine).await;
    if let Some(revision) = network_revision {
        migrator.agent.network()?.wait_synced(revision).await;
        migrator.agent.network()?.check_lans(machine).await?;
    }
    for image in images {
        migrator.images.ensure_image(image).await?;
    }
    Ok(())
}

/// Installs the staged layer as the machine's disk, if the machine was moved to this node.
///
/// # Errors
/// Fails if the moved disk is missing, because starting without it would lose acknowledged writes.
pub(crate) async fn adopt_disk(migrator: &Migrator, record: &MachineRecord, launch: &Launch) -> Result<(), Refusal> {
    let Some(placement) = record.placement else { return Ok(()) };
    let was_moved = placement.previous.is_some_and(|previous| previous.node != migrator.cluster.me());
    if placement.needs_new_disk {
        // The machine starts with a new disk. Remove the markers of earlier incoming moves, so that their staged layers
        // are never mistaken for this disk.
        let markers = migrator.agent.markers().incoming.load().map_err(storage_error)?;
        let mut stale =
            markers.into_iter().filter(|marker| marker.machine == record.id && marker.epoch < placement.epoch);
        return stale.try_for_each(|marker| remove_marker(migrator, marker));
    }
    if !was_moved || placement.confirmed {
        return Ok(());
    }
    let local = migrator.runtime.list().await?.into_iter().find(|machine| machine.id == record.id);
    if local.as_ref().is_some_and(|local| local.epoch == placement.epoch && local.is_up()) {
        return Ok(());
    }
    let markers = migrator.agent.markers().incoming.load().map_err(storage_error)?;
    let marker = markers.into_iter().find(|marker| marker.machine == record.id);
    let ready = match marker {
        Some(marker) => migrator
            .agent
            .layers()
            .is_prepared(marker.id)
            .map_err(|error| storage_error(std::io::Error::other(error)))?,
        None => false,
    };
    // A local disk without a valid launch record has an unknown epoch. If a layer is staged, that disk is outdated and
    // can be replaced. Otherwise it may hold the machine's current data, so fail instead of guessing.
    if local.as_ref().is_some_and(|local| local.image.is_none()) && !ready {
        return Err(Refusal::new(Code::Damaged, "the launch record is missing or damaged"));
    }
    let marker =
        match (locate_disk(marker.as_ref(), ready, local.as_ref().map(|local| local.epoch), placement.epoch), marker) {
            (DiskLocation::Staged, Some(marker)) => marker,
            (DiskLocation::InPlace, marker) => {
                if local.is_some_and(|local| local.epoch < placement.epoch) {
                    // The machine has returned to this node. Update its disk's epoch now, since it may not start for a
                    // long time.
                    migrator.runtime.prepare(launch).await?;
                }
                return marker.map_or(Ok(()), |marker| remove_marker(migrator, marker));
            }
            _ => {
                let lost = "the moved disk is missing on the destination node";
                return Err(Refusal::new(Code::Damaged, lost).hint("look for the disk on the source node"));
            }
        };
    if local.is_some_and(|local| local.epoch < placement.epoch) {
        migrator.runtime.quarantine(record.id, quarantine_time(&migrator.cluster)).await?;
    }
    // `prepare` creates an empty disk at the current epoch, and `adopt` then fills it. Set the marker to the previous
    // epoch first, so that after a crash between the two `locate_disk` picks the staged layer and not the empty disk.
    let marker = MarkerV1 { epoch: placement.epoch - 1, ..marker };
    migrator.agent.markers().incoming.add(marker).map_err(storage_error)?;
    migrator.runtime.prepare(launch).await?;
    // The marker stays until the ledger confirms the machine; see [`clear_markers`].
    migrator.agent.layers().adopt(marker.id, record.id).map_err(|error| storage_error(std::io::Error::other(error)))
}

/// Removes a machine's incoming move markers once the ledger has confirmed its placement at `epoch`. Removing them
/// earlier would add disk writes to the outage. If this fails, garbage collection removes them.
pub(crate) fn clear_markers(migrator: &Migrator, machine: MachineId, epoch: u64) -> Result<(), Refusal> {
    let markers = migrator.agent.markers().incoming.load().map_err(storage_error)?;
    let mut past = markers.into_iter().filter(|marker| marker.machine == machine && marker.epoch < epoch);
    past.try_for_each(|marker| remove_marker(migrator, marker))
}

/// Builds the VM monitor command that resumes a live-migrated guest. Fails if the machine has no incoming move marker.
pub(crate) fn resume_guest_command(migrator: &Migrator, machine: MachineId) -> Result<String, Refusal> {
    let marker = migrator
        .agent
        .markers()
        .incoming
        .load()
        .map_err(storage_error)?
        .into_iter()
        .find(|marker| marker.machine == machine);
    let marker =
        marker.ok_or_else(|| Refusal::new(Code::NoMove, "no incoming live migration found for the machine"))?;
    Ok(format!("{} {}", smartnode_vm::protocol::RUN, marker.id))
}

fn remove_marker(migrator: &Migrator, marker: MarkerV1) -> Result<(), Refusal> {
    migrator.agent.markers().incoming.remove(marker).map_err(storage_error)
}

fn storage_error(error: std::io::Error) -> Refusal {
    Refusal::internal(format!("failed to access the local record or received disk of a machine move: {error}"))
}
