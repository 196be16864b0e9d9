//! Serves other nodes: receives copies of their volumes, and reports the volumes that are here.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::ids::NodeId;
use fabric::model::{Role, VolumeHome};
use fabric::rpc::{Peer, Refusal, Router};
use fabric::transport::{StreamRequest, StreamRouter};
use fabric::wire;
use raft_store::state::State;
use smartnode_member::asks;
use smartnode_member::cluster::until;
use smartnode_member::streams::accept;
use smartnode_storage::space::to_spare;

use super::carry::{self, CARRY};
use super::copier::{COPY, CopyAskV1};
use super::holders::{self, HOLDERS, HoldersAnswerV1, HoldersAskV1, HoldersAskV2};
use super::kept;
use super::leaving::{self, HOMES};
use super::seen::{self, VOLUMES, VOLUMES_MAX, VolumesAnswerV1, VolumesAnswerV2, VolumesAskV1, VolumesAskV2};
use super::wanting::{self, WANTING, WantingAskV1};
use crate::context::{Context, Starting, started};

/// How long this node waits for its ledger replica to show a volume's home.
const KNOWN_WAIT: Duration = Duration::from_secs(5);

/// Serves requests and streams about volumes.
pub fn register(router: &mut Router, streams: &mut StreamRouter, starting: &Starting) {
    let here = starting.clone();
    router.on(VOLUMES, move |peer, body| serve_seen(here.clone(), peer, body));
    let here = starting.clone();
    router.on(WANTING, move |peer, body| serve_wanting(here.clone(), peer, body));
    let here = starting.clone();
    router.on(HOLDERS, move |peer, body| serve_holders(here.clone(), peer, body));
    let here = starting.clone();
    streams.on(COPY, move |request| serve_copy(here.clone(), request));
    super::sizes::register(router, starting);
    super::outside::register(router, starting);
    let here = starting.clone();
    router.on(HOMES, move |peer, body| leaving::serve(here.clone(), peer, body));
    let here = starting.clone();
    streams.on(CARRY, move |request| carry::serve(here.clone(), request));
    kept::register(router, starting);
    super::backup::register(router, streams, starting);
}

async fn serve_seen(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    asks::operator(peer)?;
    let context = started(&starting)?;
    let (volumes, is_new) = match asks::read::<VolumesAskV2>(&body) {
        Ok(ask) => (ask.volumes, true),
        Err(_) => (asks::read::<VolumesAskV1>(&body)?.volumes, false),
    };
    if volumes.len() > VOLUMES_MAX {
        return Err(Refusal::new("limit", format!("{} volumes at once", volumes.len())));
    }
    let seen = seen::here(&context.hosting, &volumes).await;
    Ok(match is_new {
        true => wire::encode(&VolumesAnswerV2 { seen }),
        false => wire::encode(&VolumesAnswerV1 { seen: seen.into_iter().map(Into::into).collect() }),
    })
}

async fn serve_wanting(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    asks::operator(peer)?;
    let context = started(&starting)?;
    let ask: WantingAskV1 = asks::read(&body)?;
    let most = VOLUMES_MAX.min(ask.most as usize);
    Ok(wire::encode(&VolumesAnswerV2 { seen: wanting::here(&context.cluster, &context.hosting, most) }))
}

async fn serve_holders(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let (id, unfit) = match asks::read::<HoldersAskV2>(&body) {
        Ok(ask) => (ask.volume, ask.unfit.into_iter().collect()),
        Err(_) => (asks::read::<HoldersAskV1>(&body)?.volume, BTreeSet::new()),
    };
    let volume = context.cluster.ledger.read(|state| state.volumes.get(&id).cloned());
    // A worker may ask only about volumes whose home it is.
    let may_ask = |home: VolumeHome| home.node == peer.id;
    let volume = volume.filter(|volume| peer.role == Role::Voter || volume.home.is_some_and(may_ask));
    let volume = volume.ok_or_else(|| Refusal::new("not-ready", "this node does not know the volume yet"))?;
    Ok(wire::encode(&HoldersAnswerV1 { nodes: holders::choose_locally(&context.cluster, &volume, &unfit) }))
}

async fn serve_copy(starting: Starting, request: StreamRequest) {
    let peer = request.peer.id;
    let prepared = async {
        let context = started(&starting)?;
        let ask: CopyAskV1 = asks::read(&request.header)?;
        expect(&context, peer, ask).await?;
        kept::keep_last(&context, ask.volume).await?;
        Ok::<_, Refusal>((context, ask.volume))
    };
    let prepared = prepared.await;
    let Some((stream, (context, volume))) = accept(request, prepared).await else { return };
    let _coming = context.hosting.copying.comes(volume);
    let mut claim = context.hosting.coming.claim();
    let mut room = |needed| context.hosting.host.disk().map(|disk| claim.ask(needed, to_spare(disk)));
    if let Err(error) = context.hosting.volumes.receive(volume, stream.into(), &mut room).await {
        let error = &error as &dyn std::error::Error;
        tracing::info!(volume = %volume.short(), error, "a copy of a volume does not follow");
    }
}

/// Checks that the peer is the volume's home: no other node may write here. If the volume has just left this node, the
/// content here stays until the new home has everything.
async fn expect(context: &Context, home: NodeId, ask: CopyAskV1) -> Result<(), Refusal> {
    let me = context.cluster.me;
    let is_home = move |state: &State| {
        let volume = state.volumes.get(&ask.volume).filter(|volume| !volume.deleted);
        volume.and_then(|volume| volume.home).is_some_and(|known| {
            (known.node, known.epoch) == (home, ask.epoch) && (known.settled || known.from != Some(me)) && home != me
        })
    };
    let known = tokio::time::timeout(KNOWN_WAIT, until(&context.cluster, is_home)).await;
    known.map_err(|_| Refusal::new("not-home", "the ledger does not know this node as the home of the volume"))
}
