//! Requests a handover from any node. That node stays sealed at least while the request's stream is open.

use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::{Code, ConnectionClass, NodeId, Refusal, RpcKind, RpcRouter, StreamRequest, StreamRouter, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use super::passes::{RETRY_DELAY, RETRY_TIME, STAYING_RPC, StoreFailureV1, hand_over_locally};
use super::release::PendingRemoval;
use crate::cluster::Cluster;
use crate::last_copy::Departure;
use crate::rpc::{decode_message, require_voter};
use crate::starting::{Starting, require_started};
use crate::streams::{accept_or_refuse, read_frame};

/// Makes the receiver hand over its stores.
const HANDOVER_STREAM: RpcKind = 861;
/// The longest that another node can keep this one sealed.
const SEAL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoverRequestV1 {
    /// False for a drain.
    pub is_removal: bool,
    pub force: bool,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HandoverResponseV1 {
    pub failures: Vec<StoreFailureV1>,
}

records!(HandoverRequestV1 = (860, 1), HandoverResponseV1 = (861, 1));

impl HandoverRequestV1 {
    fn departure(self) -> Departure {
        if self.is_removal { Departure::Removal } else { Departure::Drain }
    }

    async fn run_locally(self, cluster: &Cluster) -> HandedOver {
        let (seal, failures) = hand_over_locally(cluster, self.departure(), self.force).await;
        let seal = seal.filter(|_| self.force || failures.is_empty());
        HandedOver { failures, removal: seal.map(|seal| PendingRemoval::begin(cluster.clone(), seal)), _stream: None }
    }
}

/// The result of a handover. Once it is dropped, the node is unsealed if it turns out to be still a member.
pub(crate) struct HandedOver {
    pub(super) failures: Vec<StoreFailureV1>,
    /// Set if this node is the sealed one.
    removal: Option<PendingRemoval>,
    _stream: Option<Box<dyn Send>>,
}

impl HandedOver {
    pub(super) fn failed(cause: Refusal) -> Self {
        HandedOver { failures: vec![StoreFailureV1::of_all_stores(cause)], removal: None, _stream: None }
    }

    /// Reports that the removal was refused, so that this node need not wait for it to commit.
    pub(crate) fn removal_refused(self) {
        if let Some(removal) = self.removal {
            removal.refused();
        }
    }
}

pub(crate) fn register(router: &mut RpcRouter, streams: &mut StreamRouter, cluster: &Starting<Cluster>) {
    let handle = cluster.clone();
    router.on(STAYING_RPC, move |_, _| {
        let staying = require_started(&handle).and_then(|cluster| cluster.data_stores().check_unsealed());
        std::future::ready(staying.map(|()| Vec::new()))
    });
    let handle = cluster.clone();
    streams.on(HANDOVER_STREAM, move |request| serve(handle.clone(), request));
    super::notice::register(router, cluster.clone());
}

async fn serve(starting: Starting<Cluster>, request: StreamRequest) {
    let prepared = require_voter(request.peer)
        .and_then(|()| Ok((require_started(&starting)?, decode_message::<HandoverRequestV1>(&request.header)?)));
    let Some((mut stream, (cluster, params))) = accept_or_refuse(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    let HandedOver { failures, removal, .. } = tokio::select! {
        biased;
        result = params.run_locally(&cluster) => result,
        () = abandoned => return,
    };
    let _ = stream.write_all(&wire::encode(&HandoverResponseV1 { failures })).await;
    let _ = stream.shutdown().await;
    if removal.is_some() {
        let _ = timeout(SEAL_TIMEOUT, read_frame(&mut stream)).await;
    }
}

impl Cluster {
    pub(super) fn can_hand_over(&self, node: NodeId) -> bool {
        node == self.me() || self.membership().active().contains_key(&node)
    }

    async fn request_handover(&self, node: NodeId, request: HandoverRequestV1) -> Result<HandedOver, Refusal> {
        let header = wire::encode(&request);
        let mut stream = self.open_stream(node, ConnectionClass::Bulk, HANDOVER_STREAM, header, CALL_TIMEOUT).await?;
        let Ok(Some(frame)) = read_frame(&mut stream).await else {
            return Err(Refusal::new(Code::Unreachable, "the connection was lost"));
        };
        let HandoverResponseV1 { failures } = decode_message(&frame)?;
        Ok(HandedOver { failures, removal: None, _stream: Some(Box::new(stream)) })
    }

    /// Returns `None` if the node is down.
    pub(super) async fn hand_over(&self, node: NodeId, request: HandoverRequestV1) -> Option<HandedOver> {
        if node == self.me() {
            return Some(request.run_locally(self).await);
        }
        let deadline = Instant::now() + RETRY_TIME;
        while self.can_hand_over(node) {
            match self.request_handover(node, request).await {
                Ok(result) => return Some(result),
                Err(cause) if request.force || Instant::now() > deadline => return Some(HandedOver::failed(cause)),
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Copies the data that only a drained node has to other nodes. Does nothing if the node is down.
    pub async fn hand_over_drained(&self, node: NodeId, force: bool) -> Result<(), Refusal> {
        let result = self.hand_over(node, HandoverRequestV1 { is_removal: false, force }).await;
        let failure = result.and_then(|result| result.failures.into_iter().next());
        failure.map_or(Ok(()), |failure| Err(failure.to_refusal(&self.node_name(node))))
    }
}
