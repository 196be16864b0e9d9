//! Client and server of the feed, which delivers ledger data to spares (nodes outside the Raft group). A spare
//! long-polls a Raft member for its view: the records that concern that spare. To serve reads, it can also fetch a copy
//! of the whole state, without CA keys.
//!
//! Views and state copies are encoded as a blob, identified by its digest, and sent in pages. This handles any size, is
//! resumable, and needs only one small response when nothing has changed.

mod ingress;

use futures_util::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fabric::ids::{Digest, NodeId};
use fabric::limits::CHUNK_BYTES;
use fabric::model::Role;
use fabric::rpc::{Peer, Refusal};
use fabric::wire;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::messages::{DATED_PAGE, PAGE, PageAgeV1, PageRequestV1, PageV1, SubjectV1};
use super::{Inner, Ledger, LedgerError, LedgerRole, Replica};
use crate::codes;
use crate::feed::{self, Blob, FeedView, Frames, LedgerMember, PublishedPort};
use crate::snapshot::{CaKeys, Reader};
use crate::state::State;
use crate::store::{HaltKind, HaltReason, encode_state};
use crate::tuning::{
    FEED_WAIT, FULL_COPY_EVERY, NOTIFY_PAUSE, NOTIFY_PAUSE_MAX, NOTIFY_PAUSE_PER_ENTRY, PAGE_TIMEOUT,
    PARTITIONED_AFTER, READ_TIMEOUT, REPLICA_BYTES_MAX, RETRY_MAX, RETRY_MIN,
};
use crate::types::Member;
use crate::witness;

/// The feature level from which members report the age of their pages.
const DATED_PAGE_LEVEL: u32 = 5;

struct FetchRequest {
    subject: SubjectV1,
    known_at: (u64, u64),
    known_digest: Option<Digest>,
    min_index: u64,
    wait: Duration,
}

struct FetchedBlob {
    at: (u64, u64),
    at_ms: u64,
    digest: Digest,
    /// None when this node has the content already.
    bytes: Option<Vec<u8>>,
}

impl Ledger {
    /// The records that concern this node: from its own replica or, on a spare, from its feed.
    pub fn local_view(&self) -> FeedView {
        let feed_view = self.inner.view.borrow().clone();
        let replica_view = self.inner.build_view(self.inner.me);
        if replica_view.at >= feed_view.at && !self.inner.shared.is_worker() {
            replica_view
        } else {
            (*feed_view).clone()
        }
    }

    /// The ports that every node listens on, and their target machines.
    pub fn published_ports(&self) -> Vec<PublishedPort> {
        let feed_view = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        if machine.position() >= feed_view.at {
            feed::published_ports(&machine.state)
        } else {
            feed_view.published_ports.clone()
        }
    }

    /// The tenants that publish ports. Empty on a node without a replica below feature level 5.
    pub fn port_owners(&self) -> Vec<feed::PortOwner> {
        let (feed_view, is_worker) = (self.inner.view.borrow().clone(), self.inner.shared.is_worker());
        let machine = self.inner.shared.read();
        if machine.position() >= feed_view.at && !is_worker {
            feed::port_owners(&machine.state)
        } else {
            feed_view.port_owners.clone()
        }
    }

    /// The bounds of a tenant that has machines on this node; `None` if it has no tenant policy.
    pub fn bounds_of(&self, tenant: &fabric::model::Name) -> Option<fabric::model::TenantBounds> {
        let feed_view = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        // A worker's own state never includes tenant policies, however recent it is.
        let is_complete = machine.position() >= feed_view.at && machine.state.tenants.contains_key(tenant);
        if is_complete { machine.state.bounds_of(tenant) } else { feed_view.bounds.get(tenant).cloned() }
    }

    /// On a spare, ensures that the copy behind [`Ledger::read`] is at most `age` old. A no-op on other nodes.
    ///
    /// # Errors
    /// No voter or standby sent a copy within 5 s. Always fails on a worker.
    pub fn refresh(&self, age: Duration) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move { self.inner.refresh(age, 0).await })
    }
}

impl Inner {
    fn members(&self) -> Vec<LedgerMember> {
        let machine = self.shared.read();
        let member = |node: NodeId, join_address: &String, voter: bool| LedgerMember {
            node,
            address: machine
                .state
                .nodes
                .get(&node)
                .map_or_else(|| join_address.clone(), |record| record.address.clone()),
            is_voter: voter,
        };
        let voters: BTreeSet<Member> = machine.membership.voter_ids().collect();
        let nodes = machine.membership.nodes().filter(|(_, join_address)| *join_address != witness::ADDRESS_MARKER);
        nodes.map(|(id, join_address)| member(id.0, join_address, voters.contains(id))).collect()
    }

    fn build_view(&self, node: NodeId) -> FeedView {
        let members = self.members();
        let machine = self.shared.read();
        let voters = machine.membership.voter_ids().map(|member| member.0);
        let witnesses = voters.filter(|node| witness::is_marked(machine.membership.membership(), *node)).collect();
        FeedView { witnesses, ..FeedView::from_state(&machine.state, node, machine.position(), members) }
    }

    /// Serves [`PAGE`].
    pub(super) async fn serve_page(&self, peer: Peer, body: &[u8]) -> Result<PageV1, Refusal> {
        let request: PageRequestV1 =
            wire::decode(body).map_err(|error| Refusal::new(codes::INVALID, error.to_string()))?;
        if self.raft_role() == LedgerRole::Spare {
            return Err(Refusal::new(codes::SPARE, "this node is not a Raft member"));
        }
        if request.subject == SubjectV1::State && peer.role != Role::Voter {
            return Err(Refusal::new(codes::DENIED, "a worker can only read its own part of the ledger"));
        }
        // A member without leader contact gets no new entries. Reject the request, so that the spare polls another
        // member.
        let is_partitioned = self.staleness().is_none_or(|age| age > PARTITIONED_AFTER);
        if request.subject != SubjectV1::State && is_partitioned {
            return Err(Refusal::new(codes::BEHIND, "this node has no contact with the leader"));
        }
        let cached_blob =
            request.known_digest.filter(|_| request.offset > 0).and_then(|digest| self.blobs().find(digest));
        let blob = match cached_blob {
            Some(blob) => blob,
            None => {
                let deadline = Instant::now() + Duration::from_millis(request.wait_ms).min(FEED_WAIT);
                self.wait_for_index(request.known_at.1.max(request.min_index)).await?;
                self.next_blob(peer, &request, deadline).await
            }
        };
        if blob.at < request.known_at {
            return Err(Refusal::new(codes::BEHIND, "this node's ledger replica is older than the caller's"));
        }
        Ok(build_page(&blob, &request))
    }

    /// Serves [`DATED_PAGE`].
    pub(super) async fn serve_dated_page(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let (received, before) = (Instant::now(), self.current_at());
        let page = self.serve_page(peer, body).await?;
        let after = self.current_at();
        let is_latest = page.at == self.shared.read().position();
        let age =
            if is_latest { after.map(|at| at.elapsed()) } else { before.map(|at| at.elapsed() + FULL_COPY_EVERY) };
        // Only the first page has an age. The others come from a cached blob whose age is unknown.
        let age_ms = age.filter(|_| page.offset == 0).map(|age| age.as_millis() as u64);
        let mut response = wire::encode(&page);
        response.extend(wire::encode(&PageAgeV1 { held_ms: received.elapsed().as_millis() as u64, age_ms }));
        Ok(response)
    }

    /// Fetches one page, and records its age for [`Ledger::state_age`].
    async fn fetch_page(&self, target: NodeId, request: &PageRequestV1, deadline: Duration) -> Option<PageV1> {
        let kind = if self.feature_level() >= DATED_PAGE_LEVEL { DATED_PAGE } else { PAGE };
        let sent = Instant::now();
        let response = self.rpc.call(target, kind, wire::encode(request), deadline).await.ok()?;
        let mut frames = Frames(&response);
        let page: PageV1 = wire::decode(frames.next()?.ok()?).ok()?;
        let age = match frames.next() {
            Some(frame) => {
                let PageAgeV1 { held_ms, age_ms } = wire::decode(frame.ok()?).ok()?;
                let transit = sent.elapsed().saturating_sub(Duration::from_millis(held_ms));
                age_ms.map(|age_ms| Duration::from_millis(age_ms) + transit)
            }
            // No age was sent. Use the upper bound: a member rejects the request after `PARTITIONED_AFTER` without a
            // leader.
            None => Some(PARTITIONED_AFTER),
        };
        if let Some(at) = age.and_then(|age| Instant::now().checked_sub(age)) {
            self.record_current(page.at.1, at);
        }
        Some(page)
    }

    async fn wait_for_index(&self, index: u64) -> Result<(), Refusal> {
        let waited = self.wait_applied(index, Instant::now() + PAGE_TIMEOUT / 2).await;
        waited.map_err(|_| {
            Refusal::new(codes::BEHIND, "this node's ledger replica has not caught up to the requested log index yet")
        })
    }

    /// Long-polls for the requested blob. Returns as soon as it differs from the peer's version, or at `deadline`.
    async fn next_blob(&self, peer: Peer, request: &PageRequestV1, deadline: Instant) -> Blob {
        let mut applied = self.shared.applied.subscribe();
        loop {
            applied.mark_unchanged();
            let polled_at = Instant::now();
            let blob = match request.subject {
                SubjectV1::View => self.view_blob(peer.id),
                SubjectV1::State => self.state_blob(request.min_index).await,
                SubjectV1::Ingress => self.ingress_blob(peer),
            };
            let is_new = request.known_digest != Some(blob.digest) || request.subject == SubjectV1::State;
            if is_new || timeout_at(deadline, applied.changed()).await.is_err() {
                return blob;
            }
            // Pause between rebuilds to coalesce bursts. After an idle period this deadline has already passed, so
            // there is no delay.
            sleep_until(polled_at + RETRY_MAX / 4).await;
        }
    }

    fn view_blob(&self, node: NodeId) -> Blob {
        let view = self.build_view(node);
        let bytes = Bytes::from(view.encode());
        let blob = Blob { at: view.at, at_ms: view.at_ms, digest: FeedView::digest(&bytes), bytes };
        // A single-page blob is never requested again, and caching the views of many nodes would evict larger blobs.
        if blob.bytes.len() > CHUNK_BYTES {
            self.blobs().insert(blob.clone());
        }
        blob
    }

    /// Returns the encoded state without CA keys. The result is reused for `FULL_COPY_EVERY`, unless it is older than
    /// `min_index`.
    async fn state_blob(&self, min_index: u64) -> Blob {
        let recent = *self.last_state_blob.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some((built_at, digest)) = recent
            && let Some(blob) = self.blobs().find(digest)
            && blob.at.1 >= min_index
            && (built_at.elapsed() < FULL_COPY_EVERY || blob.at == self.shared.read().position())
        {
            return blob;
        }
        let (at, state) = {
            let machine = self.shared.read();
            (machine.position(), machine.state.clone_records())
        };
        let chunks = encode_state(&state, CaKeys::Without).await.chunks;
        let bytes = Bytes::from(chunks.concat());
        let blob = Blob { at, at_ms: state.settings.at_ms, digest: Digest::of(&bytes), bytes };
        self.blobs().insert(blob.clone());
        *self.last_state_blob.lock().unwrap_or_else(std::sync::PoisonError::into_inner) =
            Some((Instant::now(), blob.digest));
        blob
    }

    /// Fetches all pages of a blob from `target`.
    async fn fetch(&self, target: NodeId, query: &FetchRequest) -> Option<FetchedBlob> {
        let mut request = PageRequestV1 {
            subject: query.subject,
            known_at: query.known_at,
            known_digest: query.known_digest,
            min_index: query.min_index,
            wait_ms: query.wait.as_millis() as u64,
            offset: 0,
        };
        let mut bytes: Vec<u8> = Vec::new();
        let deadline = query.wait + PAGE_TIMEOUT;
        loop {
            let page = self.fetch_page(target, &request, deadline).await?;
            if page.at < query.known_at || page.total_bytes > REPLICA_BYTES_MAX {
                return None;
            }
            if request.offset == 0 && query.known_digest == Some(page.digest) {
                return Some(FetchedBlob { at: page.at, at_ms: page.at_ms, digest: page.digest, bytes: None });
            }
            if request.known_digest != Some(page.digest) || page.offset != bytes.len() as u64 {
                if page.offset != 0 {
                    return None;
                }
                bytes.clear();
            }
            bytes.extend_from_slice(&page.data);
            if bytes.len() as u64 >= page.total_bytes {
                let is_intact = bytes.len() as u64 == page.total_bytes && Digest::of(&bytes) == page.digest;
                let PageV1 { at, at_ms, digest, .. } = page;
                return is_intact.then_some(FetchedBlob { at, at_ms, digest, bytes: Some(bytes) });
            }
            if page.data.is_empty() {
                return None;
            }
            request =
                PageRequestV1 { known_digest: Some(page.digest), offset: bytes.len() as u64, wait_ms: 0, ..request };
        }
    }

    /// The other Raft members, except witnesses. Taken from the feed view or the local log, whichever is newer.
    pub(super) fn other_members(&self) -> Vec<NodeId> {
        let view = self.view.borrow().clone();
        let mut members: Vec<NodeId> = if view.at > self.shared.read().position() {
            view.members.iter().map(|member| member.node).collect()
        } else {
            self.server_metrics().membership_config.nodes().map(|(member, _)| member.0).collect()
        };
        members.retain(|node| *node != self.me && !self.is_witness(*node));
        members
    }

    /// The Raft members that a spare polls, in order. Members listed in the latest view come first. Each spare starts
    /// at a different one to spread the load.
    pub(super) fn feed_sources(&self) -> Vec<NodeId> {
        let mut sources: Vec<NodeId> = self.view.borrow().members.iter().map(|member| member.node).collect();
        let first = usize::from(self.me.0[0]) % sources.len().max(1);
        sources.rotate_left(first);
        let hints = self.gossip.ledger_nodes();
        let members = self.server_metrics().membership_config.nodes().map(|(member, _)| member.0).collect::<Vec<_>>();
        for node in hints.into_iter().chain(members) {
            if !sources.contains(&node) {
                sources.push(node);
            }
        }
        sources.retain(|node| *node != self.me && !self.is_witness(*node));
        sources
    }

    pub(super) async fn refresh(&self, age: Duration, min_index: u64) -> Result<(), LedgerError> {
        let fresh = |ledger: &Inner| {
            let replica = ledger.replica();
            replica.as_ref().is_some_and(|copy| copy.fetched_at.elapsed() <= age && copy.position.1 >= min_index)
        };
        if self.raft_role() != LedgerRole::Spare || fresh(self) {
            return Ok(());
        }
        if self.role == Role::Worker {
            return Err(LedgerError::Refused(Refusal::new(codes::DENIED, "a worker does not have the full ledger")));
        }
        let fetching = async {
            // Only one fetch runs at a time. Tasks that waited for it find a fresh copy.
            let Ok(_permit) = self.fetch_permit.acquire().await else { return false };
            if fresh(self) {
                return true;
            }
            for target in self.feed_sources() {
                if self.refresh_from(target, min_index).await {
                    return true;
                }
            }
            false
        };
        match timeout(READ_TIMEOUT, fetching).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(LedgerError::NoLeader {
                after: READ_TIMEOUT,
                unreachable: self.node_names(&self.unreachable_voters()),
            }),
        }
    }

    async fn refresh_from(&self, target: NodeId, min_index: u64) -> bool {
        let (known_at, known_digest) =
            self.replica().as_ref().map_or(((0, 0), None), |copy| (copy.position, Some(copy.digest)));
        let requested_at = Instant::now();
        let query = FetchRequest { subject: SubjectV1::State, known_at, known_digest, min_index, wait: Duration::ZERO };
        let Some(FetchedBlob { at, digest, bytes, .. }) = self.fetch(target, &query).await else { return false };
        let state = match bytes {
            None => None,
            Some(bytes) => match decode_state(&bytes) {
                Some(state) => Some(state),
                None => return false,
            },
        };
        let mut replica = self.replica();
        match (state, replica.as_mut()) {
            (Some(state), _) => {
                *replica =
                    Some(Arc::new(Replica { position: at, digest, fetched_at: requested_at, state: Arc::new(state) }))
            }
            (None, Some(copy)) => {
                let state = copy.state.clone();
                *copy = Arc::new(Replica { position: at, digest, fetched_at: requested_at, state });
            }
            (None, None) => return false,
        }
        drop(replica);
        self.announce_index(at.1);
        true
    }

    /// Polls the feed once for a view of at least `min_index`. Returns whether it succeeded.
    async fn poll_feed(&self, target: NodeId, min_index: u64, wait: Duration) -> bool {
        let (known_at, known_digest) = {
            let view = self.view.borrow();
            (view.at, (view.at != (0, 0)).then(|| FeedView::digest(&view.encode())))
        };
        let query = FetchRequest { subject: SubjectV1::View, known_at, known_digest, min_index, wait };
        let Some(fetched) = self.fetch(target, &query).await else { return false };
        self.record_feed_contact();
        self.install_view(&fetched) && self.expose_to_readers(fetched.at).await
    }

    /// Installs a fetched view, unless a concurrent fetch has already installed a newer one. If `fetched` has no bytes,
    /// the content is unchanged and only the position advances. Returns whether the local view is now at least as new
    /// as `fetched`.
    fn install_view(&self, fetched: &FetchedBlob) -> bool {
        let FetchedBlob { at, at_ms, digest, ref bytes } = *fetched;
        let _guard = self.view_lock.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let current = self.view.borrow().clone();
        if at <= current.at {
            return true;
        }
        let Some(bytes) = bytes else {
            if FeedView::digest(&current.encode()) != digest {
                return false; // a newer view has replaced the one that this page confirms
            }
            self.publish_view(FeedView { at, at_ms, ..(*current).clone() });
            return true;
        };
        let Ok(view) = FeedView::decode((at, at_ms), bytes) else { return false };
        if view.feature_level > self.shared.max_feature_level {
            let (level, current) = (view.feature_level, self.shared.max_feature_level);
            let message = format!(
                "the cluster requires feature level {level}, but this binary supports up to {current}; upgrade this \
                 node"
            );
            self.shared.halt.trigger(HaltReason { kind: HaltKind::Outdated, message });
            return false;
        }
        // Persist the view before any task acts on it, so that a restart cannot revert to an older view.
        if let Err(error) = view.save(&*self.disk, self.me) {
            tracing::warn!(%error, "failed to save this node's view of the ledger");
            return false;
        }
        self.publish_view(view);
        true
    }

    /// Updates the state behind [`Ledger::read`], then notifies the tasks that wait for the view.
    fn publish_view(&self, view: FeedView) {
        self.update_view_state(&view);
        self.view.send_replace(Arc::new(view));
    }

    /// On a worker, waits until the view reaches `index`. The background long poll does not return for entries that do
    /// not affect this worker, so this polls the members directly, starting with the last known leader.
    pub(super) async fn wait_for_view(&self, index: u64, deadline: Instant) -> Result<(), LedgerError> {
        let reached = |ledger: &Inner| ledger.view.borrow().at.1 >= index;
        let polling = async {
            while !reached(self) {
                // One task polls on behalf of all waiters.
                let Ok(_permit) = self.fetch_permit.acquire().await else { return };
                let hint = self.contact().hint;
                let others = self.feed_sources().into_iter().filter(|source| Some(*source) != hint);
                for target in hint.into_iter().chain(others) {
                    if reached(self) || self.poll_feed(target, index, Duration::ZERO).await {
                        break;
                    }
                }
                if !reached(self) {
                    sleep(RETRY_MIN).await;
                }
            }
        };
        let mut view = self.view.subscribe();
        let view_ready = view.wait_for(|view| view.at.1 >= index);
        let waiting = async {
            tokio::select! { biased;
                _ = view_ready => {}
                () = polling => {}
            }
        };
        let timed_out =
            |_| LedgerError::NoLeader { after: READ_TIMEOUT, unreachable: self.node_names(&self.unreachable_voters()) };
        timeout_at(deadline, waiting).await.map_err(timed_out)
    }

    /// Brings the state behind [`Ledger::read`] up to `at`, then notifies watchers. Returns whether it succeeded. Only
    /// a node that serves reads from a full state copy needs to fetch; the others read the feed view directly.
    async fn expose_to_readers(&self, at: (u64, u64)) -> bool {
        if self.shared.is_worker() || (self.replica().is_none() && self.shared.read().applied.is_none()) {
            self.announce_index(at.1);
            return true;
        }
        self.refresh(Duration::MAX, at.1).await.is_ok()
    }
}

fn decode_state(bytes: &[u8]) -> Option<State> {
    let mut reader = Reader::default();
    for frame in Frames(bytes) {
        reader.push(frame.ok()?).ok()?;
    }
    reader.finish().ok()
}

fn build_page(blob: &Blob, request: &PageRequestV1) -> PageV1 {
    // If the peer started with a different blob, restart at the first page of the current one.
    let same = request.known_digest == Some(blob.digest);
    let offset = if same { request.offset } else { 0 };
    let rest = blob.bytes.get(offset as usize..).unwrap_or_default();
    let data = if same && request.offset == 0 { Vec::new() } else { rest[..rest.len().min(CHUNK_BYTES)].to_vec() };
    PageV1 { at: blob.at, at_ms: blob.at_ms, digest: blob.digest, total_bytes: blob.bytes.len() as u64, offset, data }
}

/// Follows the feed of any reachable member while this node is a spare.
pub(super) async fn follow_feed(inner: Weak<Inner>) {
    let mut attempt = 0;
    let mut pause = RETRY_MAX;
    loop {
        let Some(ledger) = inner.upgrade() else { return };
        let sources = if ledger.raft_role() == LedgerRole::Spare { ledger.feed_sources() } else { Vec::new() };
        let succeeded = match sources.get(attempt % sources.len().max(1)) {
            Some(target) => ledger.poll_feed(*target, 0, FEED_WAIT).await,
            None => false,
        };
        drop(ledger);
        if succeeded {
            pause = RETRY_MAX;
            // Coalesce bursts of changes.
            sleep(RETRY_MAX / 4).await;
        } else {
            attempt += 1;
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX * 8);
        }
    }
}

/// Notifies watchers of newly applied entries. Each notification makes all watchers read the state, so bursts are
/// coalesced with a pause that grows with the write rate. The first entry is announced immediately.
pub(super) async fn notify_watchers(inner: Weak<Inner>) {
    let Some(mut applied) = inner.upgrade().map(|ledger| ledger.shared.applied.subscribe()) else { return };
    let mut previous = *applied.borrow();
    while applied.changed().await.is_ok() {
        let index = *applied.borrow_and_update();
        let Some(ledger) = inner.upgrade() else { return };
        ledger.announce_index(index);
        drop(ledger);
        let entries = u32::try_from(index.saturating_sub(previous)).unwrap_or(u32::MAX);
        previous = index;
        sleep((NOTIFY_PAUSE_PER_ENTRY * entries).clamp(NOTIFY_PAUSE, NOTIFY_PAUSE_MAX)).await;
    }
}
