//! Raft transport over `fabric::Rpc`: openraft's client and the RPC handlers.
//!
//! Every call has a timeout, so that replication cannot hang on a partitioned peer. A message is accepted only if the
//! authenticated peer matches the sender in the message: the leader for appends and snapshots, the candidate for vote
//! requests.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fabric::limits::CHUNK_BYTES;
use fabric::model::Role;
use fabric::wire::{self, Record, WireError};
use fabric::{CallError, Code, Digest, NodeId, Peer, Refusal, Rpc, RpcKind};
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Stream};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    self, AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::adaptive_timeouts::clock::PacedClock;
use crate::append_pacing;
use crate::codec::{
    AppendResponseV1, AppendV1, SnapshotMetaV1, SnapshotPartResponseV1, SnapshotPartV1, TransferLeaderRequestV1,
    TransferLeaderResponseV1, VoteRequestV1, VoteResponseV1, VoteV1,
};
use crate::heartbeat_pacing::StandbyHeartbeats;
use crate::snapshot::CaKeys;
use crate::state::State;
use crate::store::{Raft, Shared, VoteFloorV1, encode_state};
use crate::tuning::{APPEND_TIMEOUT, MEASURED_LATENCY_MAX, SNAPSHOT_BYTES_MAX, SNAPSHOT_RETRY_DELAY};
use crate::types::{Member, Snapshot, SnapshotData, TC, Vote, has_log_of_epoch};
use crate::witness::{self, Keys};

/// Entries or a heartbeat for a follower.
pub(crate) const APPEND: RpcKind = 100;
/// A candidate requests a vote.
pub(crate) const VOTE: RpcKind = 101;
/// A pre-vote: checks whether the sender would win an election.
pub(crate) const PRE_VOTE: RpcKind = 102;
/// A part of a snapshot.
pub(crate) const SNAPSHOT: RpcKind = 103;
/// A leader hands over leadership.
pub(crate) const TRANSFER: RpcKind = 104;

/// Creates openraft's client for each peer.
pub(crate) struct Network {
    me: NodeId,
    rpc: Arc<dyn Rpc>,
    pace: Arc<PacedClock>,
    shared: Arc<Shared>,
}

impl Network {
    pub(crate) fn new(me: NodeId, rpc: Arc<dyn Rpc>, pace: Arc<PacedClock>, shared: Arc<Shared>) -> Self {
        Network { me, rpc, pace, shared }
    }
}

impl RaftNetworkFactory<TC> for Network {
    type Network = Client;

    async fn new_heartbeat_client(&mut self, target: Member, address: &String) -> Client {
        Client { heartbeats: Some(StandbyHeartbeats::default()), ..self.new_client(target, address).await }
    }

    async fn new_client(&mut self, target: Member, address: &String) -> Client {
        let (rpc, pace, shared) = (self.rpc.clone(), self.pace.clone(), self.shared.clone());
        Client {
            me: self.me,
            target: target.0,
            is_marked_witness: address == witness::ADDRESS_MARKER,
            heartbeats: None,
            rpc,
            pace,
            shared,
        }
    }
}

pub(crate) struct Client {
    me: NodeId,
    target: NodeId,
    is_marked_witness: bool,
    /// Set if this client sends only heartbeats.
    heartbeats: Option<StandbyHeartbeats>,
    rpc: Arc<dyn Rpc>,
    pace: Arc<PacedClock>,
    shared: Arc<Shared>,
}

impl Client {
    fn skips_heartbeat(&mut self) -> bool {
        let Some(heartbeats) = &mut self.heartbeats else { return false };
        let machine = self.shared.read();
        let is_standby = machine.membership.membership().non_write_voter_ids().any(|member| member.0 == self.target);
        is_standby && !heartbeats.is_due(Instant::now(), machine.applied_index())
    }

    /// Whether the peer is a witness, which must not receive plaintext entries. The Raft membership marks witnesses,
    /// but a witness elected leader could remove its own mark, so this also checks the node's role in the state.
    fn target_is_witness(&self) -> bool {
        self.is_marked_witness
            || self.shared.read().state.nodes.get(&self.target).is_some_and(|node| node.role != Role::Voter)
    }

    /// Encrypts the commands if the peer is a witness. If this node is a witness, its entries are already encrypted.
    fn seal_for_witness(&self, mut append: AppendV1) -> Result<AppendV1, RPCError<TC>> {
        if append.entries.iter().any(witness::is_plain) && self.target_is_witness() {
            let keys = Keys::from_state(&self.shared.read().state);
            let sealed = append.entries.iter_mut().try_for_each(|entry| keys.seal(entry));
            sealed.ok_or_else(|| Unreachable::from_string("this node does not have the witness encryption key yet"))?;
        }
        Ok(append)
    }

    async fn call<T: Record>(
        &self,
        action: RPCTypes,
        kind: RpcKind,
        request: &T,
        timeout: Duration,
    ) -> Result<Vec<u8>, RPCError<TC>> {
        let response = self.rpc.call(self.target, kind, wire::encode(request), timeout).await;
        response.map_err(|error| self.to_rpc_error(action, error))
    }

    fn to_rpc_error(&self, action: RPCTypes, error: CallError) -> RPCError<TC> {
        match error {
            CallError::Timeout { after, .. } => {
                Timeout { action, id: Member(self.me), target: Member(self.target), timeout: after }.into()
            }
            CallError::ConnectionLost { .. } | CallError::Malformed { .. } => NetworkError::new(&error).into(),
            CallError::Unreachable { .. } | CallError::Refused(_) => Unreachable::new(&error).into(),
        }
    }

    /// Like [`Client::call`], but records the latency for the adaptive timeouts. Used for heartbeats and votes. The RPC
    /// keeps running after a timeout, so that slow responses are measured too.
    async fn call_measured<T: Record>(
        &self,
        action: RPCTypes,
        kind: RpcKind,
        request: &T,
        option: &RPCOption,
    ) -> Result<Vec<u8>, RPCError<TC>> {
        let (rpc, pace, target, body) = (self.rpc.clone(), self.pace.clone(), self.target, wire::encode(request));
        let call = tokio::spawn(async move {
            let started = Instant::now();
            let response = rpc.call(target, kind, body, MEASURED_LATENCY_MAX).await;
            if response.is_ok() {
                pace.record_latency(started.elapsed());
            }
            response
        });
        let after = self.pace.real_duration(option.hard_ttl());
        match timeout(after, call).await {
            Ok(Ok(response)) => response.map_err(|error| self.to_rpc_error(action, error)),
            Ok(Err(panic)) => Err(Unreachable::new(&panic).into()),
            Err(_) => Err(self.to_rpc_error(action, CallError::Timeout { node: target, after })),
        }
    }

    async fn request_vote(
        &self,
        kind: RpcKind,
        request: &VoteRequest<TC>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TC>, RPCError<TC>> {
        let bytes = self.call_measured(RPCTypes::Vote, kind, &VoteRequestV1::from(request), option).await?;
        Ok(wire::decode::<VoteResponseV1>(&bytes).map_err(decode_error)?.into())
    }

    async fn send_snapshot(&self, vote: &Vote, snapshot: &Snapshot, timeout: Duration) -> Result<Vote, RPCError<TC>> {
        if self.shared.is_worker() {
            return Err(Unreachable::from_string("a witness cannot send snapshots").into());
        }
        let data = &match self.target_is_witness() {
            true => encode_state(&State::default(), CaKeys::Without).await,
            false => snapshot.snapshot.clone(),
        };
        let mut part = SnapshotPartV1 {
            vote: vote.into(),
            meta: SnapshotMetaV1::from(&snapshot.meta),
            digest: data.digest(),
            total_bytes: data.len(),
            offset: 0,
            data: Vec::new(),
        };
        // The first part is empty: the response reports how much the peer has from an earlier attempt. Each later part
        // advances by at least one byte, so this loop terminates.
        let mut furthest = None;
        loop {
            let bytes = self.call(RPCTypes::InstallSnapshot, SNAPSHOT, &part, timeout).await?;
            let response: SnapshotPartResponseV1 = wire::decode(&bytes).map_err(decode_error)?;
            if response.installed || response.vote != part.vote {
                return Ok(response.vote.into());
            }
            if furthest.is_some_and(|furthest| response.next_offset <= furthest)
                || response.next_offset > part.total_bytes
            {
                return Err(NetworkError::from_string("the peer lost the partially transferred snapshot").into());
            }
            furthest = Some(response.next_offset);
            part.offset = response.next_offset;
            part.data = chunk_at(data, response.next_offset);
        }
    }
}

fn decode_error(error: WireError) -> NetworkError<TC> {
    NetworkError::new(&error)
}

/// At most `CHUNK_BYTES` of a snapshot from `offset` on.
fn chunk_at(snapshot: &SnapshotData, offset: u64) -> Vec<u8> {
    let mut skip = offset;
    for chunk in &snapshot.chunks {
        let length = chunk.len() as u64;
        if skip < length {
            return chunk[skip as usize..].to_vec();
        }
        skip -= length;
    }
    Vec::new()
}

impl RaftNetworkV2<TC> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TC>,
        option: RPCOption,
    ) -> Result<raft::AppendResult<TC>, RPCError<TC>> {
        // openraft uses the heartbeat timeout for every append. An append with entries needs longer, because it waits
        // for the follower's disk.
        let (action, append) = (RPCTypes::AppendEntries, self.seal_for_witness(AppendV1::from(&request))?);
        let bytes = match request.entries.is_empty() {
            true => self.call_measured(action, APPEND, &append, &option).await?,
            false => self.call(action, APPEND, &append, self.pace.real_duration(APPEND_TIMEOUT)).await?,
        };
        let result = wire::decode::<AppendResponseV1>(&bytes).map_err(decode_error)?.into_result(&request);
        Ok(result.ok_or_else(|| NetworkError::from_string("the response does not match the append"))?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<raft::AppendResult<TC>, RPCError<TC>>>, RPCError<TC>>>
    where
        S: Stream<Item = AppendEntriesRequest<TC>> + OptionalSend + Unpin + 'static,
    {
        if self.skips_heartbeat() {
            // To openraft, the heartbeat was lost.
            let responses: BoxStream<'s, _> = Box::pin(futures_util::stream::empty());
            return Box::pin(std::future::ready(Ok(responses)));
        }
        let (pacing, applied) = (self.shared.pacing.clone(), self.shared.applied.subscribe());
        let paced = append_pacing::pace(Box::pin(input), self.target, pacing, applied);
        stream_append_sequential::<TC, _, _>(self, paced, option)
    }

    async fn vote(&mut self, request: VoteRequest<TC>, option: RPCOption) -> Result<VoteResponse<TC>, RPCError<TC>> {
        self.request_vote(VOTE, &request, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TC>,
        option: RPCOption,
    ) -> Result<VoteResponse<TC>, RPCError<TC>> {
        self.request_vote(PRE_VOTE, &request, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TC>, StreamingError<TC>> {
        let sending = async {
            let sent = self.send_snapshot(&vote, &snapshot, option.soft_ttl()).await;
            if matches!(sent, Err(RPCError::Unreachable(_))) {
                sleep(SNAPSHOT_RETRY_DELAY).await;
            }
            sent
        };
        let sent = tokio::select! { biased;
            closed = cancel => return Err(closed.into()),
            sent = sending => sent,
        };
        sent.map(SnapshotResponse::new).map_err(|error| match error {
            RPCError::Timeout(error) => error.into(),
            RPCError::Unreachable(error) => error.into(),
            RPCError::Network(error) => error.into(),
            RPCError::RemoteError(error) => match error.source {},
        })
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TC>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TC>, RPCError<TC>> {
        let request = TransferLeaderRequestV1::from(&request);
        let bytes = self.call(RPCTypes::TransferLeader, TRANSFER, &request, option.soft_ttl()).await?;
        Ok(wire::decode::<TransferLeaderResponseV1>(&bytes).map_err(decode_error)?.into())
    }
}

/// A snapshot that is being received. It is only in memory, so a restart discards it.
#[derive(Default)]
struct IncomingSnapshot {
    digest: Digest,
    data: SnapshotData,
}

pub(crate) struct AppendResult {
    pub(crate) response: Vec<u8>,
    pub(crate) from_leader: bool,
    /// The leader's commit index. `None` until the leader has committed an entry of its own term, because its index may
    /// be stale before that.
    pub(crate) committed: Option<u64>,
}

/// Handles incoming Raft RPCs.
pub(crate) struct Server {
    raft: Raft,
    shared: Arc<Shared>,
    /// See `Store::vote_deferred_flag`.
    vote_deferred: Arc<AtomicBool>,
    floor: VoteFloorV1,
    incoming_snapshot: Mutex<Option<IncomingSnapshot>>,
}

fn refusal(code: Code, error: impl ToString) -> Refusal {
    Refusal::new(code, error.to_string())
}

/// Refuses a peer that may not vote, or whose message names another node as its sender.
fn check_sender(peer: Peer, claimed_id: NodeId) -> Result<(), Refusal> {
    if peer.role != Role::Voter {
        return Err(refusal(Code::Denied, "a worker is not a Raft member"));
    }
    if peer.id != claimed_id {
        return Err(refusal(Code::Denied, format!("node {:?} sent a message on behalf of {claimed_id:?}", peer.id)));
    }
    Ok(())
}

impl Server {
    pub(crate) fn new(raft: Raft, shared: Arc<Shared>, vote_deferred: Arc<AtomicBool>, floor: VoteFloorV1) -> Self {
        Server { raft, shared, vote_deferred, floor, incoming_snapshot: Mutex::default() }
    }

    /// Rejects a leader that was replaced before this node erased its log.
    fn check_leader_term(&self, term: u64) -> Result<(), Refusal> {
        match term < self.floor.term {
            true => Err(refusal(Code::Outdated, "the leader's term predates this node's demotion")),
            false => Ok(()),
        }
    }

    /// Like [`check_sender`], but also accepts a witness that is a member.
    fn check_member(&self, peer: Peer, claimed_id: NodeId) -> Result<(), Refusal> {
        let is_witness =
            || witness::is_marked(self.raft.server_metrics().borrow_watched().membership_config.membership(), peer.id);
        let role = if peer.role != Role::Voter && is_witness() { Role::Voter } else { peer.role };
        check_sender(Peer { role, ..peer }, claimed_id)
    }

    /// Decrypts the commands of an append, unless this node is a witness. A witness neither accepts nor sends plaintext
    /// commands.
    fn unseal(&self, peer: Peer, append: &mut AppendV1) -> Result<(), Refusal> {
        let is_witness = self.shared.is_worker();
        if (is_witness || peer.role != Role::Voter) && append.entries.iter().any(witness::is_plain) {
            return Err(refusal(Code::Denied, "commands sent to or from a witness must be encrypted"));
        }
        if is_witness || !append.entries.iter().any(witness::is_sealed) {
            return Ok(());
        }
        let (keys, applied) = {
            let machine = self.shared.read();
            (Keys::from_state(&machine.state), machine.applied)
        };
        applied.into_iter().for_each(|applied| witness::skip_applied(append, applied.index));
        let opened = append.entries.iter_mut().try_for_each(|entry| keys.open(entry));
        opened.ok_or_else(|| refusal(Code::Denied, "this node cannot decrypt the Raft log entries that it received"))
    }

    /// Converts an openraft error to a refusal. A fatal error also halts the ledger, since it may be a panic that is
    /// reported nowhere else.
    fn on_raft_error(&self, error: RaftError<TC>) -> Refusal {
        if let RaftError::Fatal(fatal) = &error {
            self.shared.halt.on_fatal(fatal);
        }
        refusal(Code::Halted, error)
    }

    /// Handles an append. The result also reports whether `peer` was accepted as leader.
    pub(crate) async fn handle_append(&self, peer: Peer, body: &[u8]) -> Result<AppendResult, Refusal> {
        let mut request: AppendV1 = wire::decode(body).map_err(|error| refusal(Code::Invalid, error))?;
        self.check_member(peer, request.vote.node)?;
        self.check_leader_term(request.vote.term)?;
        self.unseal(peer, &mut request)?;
        let committed = request.committed.filter(|id| id.term == request.vote.term).map(|id| id.index);
        let request = AppendEntriesRequest::try_from(request).map_err(|error| refusal(Code::Invalid, error))?;
        let last = request.last_log_id();
        let result = self.raft.append_entries(request).await.map_err(|error| self.on_raft_error(error))?;
        let response = AppendResponseV1::new(result, last);
        let from_leader = !matches!(response, AppendResponseV1::HigherVote(_));
        Ok(AppendResult { response: wire::encode(&response), from_leader, committed })
    }

    /// Handles a vote or pre-vote request.
    pub(crate) async fn handle_vote(&self, peer: Peer, body: &[u8], is_pre_vote: bool) -> Result<Vec<u8>, Refusal> {
        let request: VoteRequestV1 = wire::decode(body).map_err(|error| refusal(Code::Invalid, error))?;
        self.check_member(peer, request.vote.node)?;
        if !has_log_of_epoch(request.vote.term, request.last.map(|last| last.term)) {
            return Err(refusal(Code::Outdated, "the candidate's ledger predates the last quorum recovery"));
        }
        if request.last.map_or((0, 0), |last| (last.term, last.index)) < (self.floor.term, self.floor.index) {
            return Err(refusal(Code::Outdated, "the candidate's ledger predates this node's demotion"));
        }
        let request = request.into_request(self.raft.server_metrics().borrow_watched().vote);
        let response = if is_pre_vote { self.raft.pre_vote(request).await } else { self.raft.vote(request).await };
        let response = response.map_err(|error| self.on_raft_error(error))?;
        if self.vote_deferred.load(Ordering::Relaxed) {
            // Do not reveal the new epoch's term before recovery has finished. If this node crashed first, candidates
            // that had adopted the term could never be elected, even if the lost nodes came back.
            return Err(refusal(Code::NotReady, "this node is waiting for quorum recovery to finish"));
        }
        Ok(wire::encode(&VoteResponseV1::from(response)))
    }

    /// Handles a leadership transfer, which makes its target start an election.
    pub(crate) async fn handle_transfer(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let request: TransferLeaderRequestV1 = wire::decode(body).map_err(|error| refusal(Code::Invalid, error))?;
        self.check_member(peer, request.from.node)?;
        let response =
            self.raft.handle_transfer_leader(request.into()).await.map_err(|error| refusal(Code::Halted, error))?;
        Ok(wire::encode(&TransferLeaderResponseV1::from(response)))
    }

    /// Receives a part of a snapshot, and installs the snapshot when it is complete.
    pub(crate) async fn handle_snapshot_part(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let part: SnapshotPartV1 = wire::decode(body).map_err(|error| refusal(Code::Invalid, error))?;
        check_sender(peer, part.vote.node)?;
        self.check_leader_term(part.vote.term)?;
        let (next, complete) = self.receive_part(&part)?;
        let (vote, installed) = match complete {
            None => (part.vote, false),
            Some(snapshot) => {
                let meta = part.meta.try_into().map_err(|error| refusal(Code::Invalid, error))?;
                let snapshot = Snapshot { meta, snapshot };
                let vote = Vote::from(part.vote);
                let response = self.raft.install_full_snapshot(vote, snapshot).await;
                (VoteV1::from(&response.map_err(|error| refusal(Code::Halted, error))?.vote), true)
            }
        };
        Ok(wire::encode(&SnapshotPartResponseV1 { vote, next_offset: next, installed }))
    }

    /// Adds a part. Returns the offset that is needed next, and the snapshot once it is complete.
    fn receive_part(&self, part: &SnapshotPartV1) -> Result<(u64, Option<SnapshotData>), Refusal> {
        if part.total_bytes > SNAPSHOT_BYTES_MAX {
            return Err(refusal(Code::Invalid, format!("a snapshot of {} bytes is too large", part.total_bytes)));
        }
        let mut receiving = self.incoming_snapshot.lock();
        if receiving.as_ref().is_none_or(|current| current.digest != part.digest) {
            *receiving = Some(IncomingSnapshot { digest: part.digest, data: SnapshotData::default() });
        }
        let Some(current) = receiving.as_mut() else {
            return Err(refusal(Code::Internal, "no snapshot transfer is in progress"));
        };
        let received = current.data.len();
        if part.offset == received && !part.data.is_empty() && received + part.data.len() as u64 <= part.total_bytes {
            for chunk in part.data.chunks(CHUNK_BYTES) {
                current.data.chunks.push(Bytes::copy_from_slice(chunk));
            }
        }
        let received = current.data.len();
        if received < part.total_bytes {
            return Ok((received, None));
        }
        // An empty snapshot is complete at once.
        let Some(done) = receiving.take() else { return Ok((received, None)) };
        if done.data.digest() != part.digest {
            return Err(refusal(Code::Invalid, "snapshot checksum mismatch"));
        }
        Ok((received, Some(done.data)))
    }
}
