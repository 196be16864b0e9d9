//! Moves a volume that no machine uses to another node: for drains, and on request.
//!
//! Its home sends it in the same way as the move of a machine, and makes the destination the new home once that has
//! everything. If the home is gone, a node with a good copy takes its place; the former home keeps its last writes
//! aside when it returns.

use std::sync::Arc;
use std::time::Duration;

use fabric::ids::{NodeId, VolumeId};
use fabric::model::{Role, VolumeRecord};
use fabric::rpc::{Kind, Refusal};
use fabric::transport::{Class, StreamRequest};
use fabric::{records, wire};
use raft_store::codes;
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_member::asks;
use smartnode_member::cluster::{Cluster, until};
use smartnode_member::streams::{self, accept};
use smartnode_storage::transfer::SendError;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::{home_here, travel};
use crate::context::{Context, Starting, started};

/// A stream that asks a volume's home to carry it to another node.
pub const CARRY: Kind = 368;
/// How long the home may take to begin.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the new home may take to confirm the volume.
const SETTLING: Duration = Duration::from_secs(30);

/// [`CARRY`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct CarryAskV1 {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch of its home.
    pub epoch: u64,
    /// Where it is to go.
    pub to: NodeId,
}

/// The result on that stream.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct CarriedV1 {
    /// Why the volume did not move; none if it did.
    pub refusal: Option<Refusal>,
}

records!(CarryAskV1 = (533, 1), CarriedV1 = (534, 1));

fn rehome(ask: CarryAskV1) -> Command {
    let CarryAskV1 { volume, epoch, to } = ask;
    Command::Volume(Box::new(VolumeCommand::Rehome { volume, epoch, to }))
}

/// Returns once a volume has settled at its home.
///
/// # Errors
/// When that takes too long.
pub async fn settled(cluster: &Cluster, volume: &VolumeRecord) -> Result<(), Refusal> {
    let is_settled = |state: &State| {
        let home = state.volumes.get(&volume.id).and_then(|volume| volume.home);
        home.is_none_or(|home| home.settled)
    };
    timeout(SETTLING, until(cluster, is_settled)).await.map_err(|_| {
        Refusal::new("timeout", format!("the content of volume {} has not come to its node yet", volume.name))
            .hint(format!("smartnode volume inspect {}", volume.name))
    })
}

/// Moves a volume to another node. Dropping the future cancels that.
///
/// # Errors
/// When it stays where it is, with the reason.
pub async fn carry(context: &Arc<Context>, volume: &VolumeRecord, to: NodeId) -> Result<(), Refusal> {
    let cluster = &context.cluster;
    let Some(home) = volume.home else { return Ok(()) };
    if home.node == to {
        return Ok(());
    }
    let ask = CarryAskV1 { volume: volume.id, epoch: home.epoch, to };
    // Checked now, and not only after everything was sent.
    cluster.ledger.read(|state| state.check_level(&rehome(ask)))?;
    if cluster.role == Role::Voter {
        cluster.ledger.read(|state| state.check_volume_node(&volume.tenant, to))?;
    }
    if home.node == cluster.me {
        from_here(context, ask).await?;
    } else {
        let stream = cluster.open(home.node, Class::Bulk, CARRY, wire::encode(&ask), OPEN_TIMEOUT);
        let ended = streams::read_frame(&mut stream.await?).await;
        let Ok(Some(frame)) = ended else {
            let words = format!("{} went silent while it sent the volume", cluster.node_name(home.node));
            return Err(Refusal::new("unreachable", words));
        };
        asks::read::<CarriedV1>(&frame)?.refusal.map_or(Ok(()), Err)?;
    }
    settled(cluster, volume).await
}

/// Makes a node with a good copy the home of a volume whose home is gone.
///
/// # Errors
/// The ledger's refusal.
pub async fn adopt(cluster: &Cluster, volume: &VolumeRecord, heir: NodeId) -> Result<(), Refusal> {
    let epoch = volume.home.map_or(0, |home| home.epoch);
    cluster.submit(rehome(CarryAskV1 { volume: volume.id, epoch, to: heir })).await?;
    settled(cluster, volume).await
}

/// Serves [`CARRY`]: the volume is here.
pub async fn serve(starting: Starting, request: StreamRequest) {
    let prepared = async {
        asks::operator(request.peer)?;
        Ok::<_, Refusal>((started(&starting)?, asks::read::<CarryAskV1>(&request.header)?))
    };
    let prepared = prepared.await;
    let Some((mut stream, (context, ask))) = accept(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    let refusal = tokio::select! {
        biased;
        carried = from_here(&context, ask) => carried.err(),
        // The requesting node has stopped waiting.
        () = abandoned => return,
    };
    let _ = stream.write_all(&wire::encode(&CarriedV1 { refusal })).await;
    let _ = stream.shutdown().await;
}

async fn from_here(context: &Arc<Context>, ask: CarryAskV1) -> Result<(), Refusal> {
    let cluster = &context.cluster;
    // The requesting node may have a newer ledger replica than this one.
    cluster.ledger.linearizable().await?;
    let found = cluster.ledger.read(|state| {
        let volume = state.volumes.get(&ask.volume)?;
        Some((volume.clone(), state.held_by(volume).map(|user| user.name.clone())))
    });
    let is_ours = |volume: &VolumeRecord| {
        home_here(cluster, volume).is_some_and(|home| home.epoch == ask.epoch && home.settled && !home.lost)
    };
    let Some((volume, user)) = found.filter(|(volume, _)| is_ours(volume)) else {
        return Err(Refusal::new(codes::STALE_EPOCH, "the volume is not on this node any more, or not there yet")
            .hint("smartnode volume list"));
    };
    if let Some(user) = user {
        return Err(Refusal::new(codes::IN_USE, format!("machine {user} uses the volume {}", volume.name))
            .hint(format!("smartnode machine move {user}")));
    }
    // No machine gets the volume meanwhile: its writes would stay behind.
    let _carried = context.hosting.copying.carries(ask.volume, ask.to);
    let failed = |error: SendError| match error {
        SendError::Stream(smartnode_storage::stream::StreamError::Refused(refusal)) => refusal,
        error => Refusal::new("volume", fabric::human::with_causes(&error)),
    };
    let mut part = travel::part(context, ask.volume, ask.epoch, ask.to);
    part.sync().await.map_err(failed)?;
    part.finish().await.map_err(failed)?;
    cluster.submit(rehome(ask)).await.map(drop)
}
