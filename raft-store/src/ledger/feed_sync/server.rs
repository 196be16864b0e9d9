//! Serves the feed. All data is built from checkpoints, so no request delays `apply`.

use std::sync::Arc;
use std::time::Duration;

use fabric::limits::CHUNK_BYTES;
use fabric::model::Role;
use fabric::{Code, Peer, Refusal, extension, wire};
use futures_util::future::BoxFuture;
use openraft::EntryPayload;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::history::{Blob, CLIENT_TTL, Head, History};
use crate::command::Envelope;
use crate::feed::{Checkpoint, IngressDelta, IngressTable, IngressView, LedgerMember, ViewDelta, encode_state_delta};
use crate::ledger::messages::{DeltaRequestV1, PageAgeV1, PageRequestV1, PageV1, SubjectV1};
use crate::ledger::{Inner, LedgerRole};
use crate::snapshot::CaKeys;
use crate::state::EntryContext;
use crate::store::encode_state;
use crate::tuning::{FEED_WAIT, FULL_COPY_EVERY, LOG_READ_BYTES, PAGE_TIMEOUT, PARTITIONED_AFTER};
use crate::types::term_of;
use crate::witness;

/// How long a crowded member may delay a response. A client that timed out would overload the next member.
const DELAY_MAX: Duration = Duration::from_millis(1_200);
/// A long poll returns after this many entries, which keeps the client's position within every member's history.
const POLL_ENTRIES_MAX: u64 = 2_048;
/// Maximum entries replayed for one request.
const REPLAY_ENTRIES_MAX: u64 = 4_096;
/// Entries replayed before other tasks get to run.
const REPLAY_BATCH: u64 = 64;

struct Request {
    peer: Peer,
    page: PageRequestV1,
    /// False for [`crate::ledger::messages::PAGE`].
    accepts_deltas: bool,
    has_base: bool,
    received: Instant,
}

/// Voter-eligible nodes are trusted with the CA key, so they may receive the ingress keys too.
fn ingress_keys(peer: Peer) -> CaKeys {
    if peer.role == Role::Voter { CaKeys::With } else { CaKeys::Without }
}

impl Inner {
    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.feed.history.lock()
    }

    pub(in crate::ledger) fn checkpoint(&self) -> Checkpoint {
        let machine = self.shared.read();
        let (mut members, mut witnesses) = (Vec::new(), Vec::new());
        for (id, join_address) in machine.membership.nodes() {
            let is_voter = machine.membership.voter_ids().any(|voter| voter == *id);
            if join_address != witness::ADDRESS_MARKER {
                let address = machine.state.nodes.get(&id.0).map_or(join_address, |record| &record.address).clone();
                members.push(LedgerMember { node: id.0, address, is_voter });
            } else if is_voter {
                witnesses.push(id.0);
            }
        }
        Checkpoint { at: machine.position(), state: machine.state.clone(), members, witnesses }
    }

    /// Takes a periodic checkpoint if one is due, and drops expired data.
    pub(super) fn maintain_history(&self) {
        let (index, has_clients) = {
            let machine = self.shared.read();
            let replicas = machine.membership.nodes().filter(|(_, address)| *address != witness::ADDRESS_MARKER);
            (machine.applied_index(), machine.state.nodes.len() > replicas.count())
        };
        let (mut history, now) = (self.history(), Instant::now());
        history.expire(now);
        if !has_clients {
            history.clear_periodic();
        } else if history.is_checkpoint_due(index) {
            history.add_periodic(Arc::new(self.checkpoint()), now);
        }
    }

    /// Whether this member has so many clients that all requests for views have to share checkpoints.
    fn is_crowded(&self, request: &PageRequestV1) -> bool {
        request.subject == SubjectV1::View && self.history().is_crowded()
    }

    /// Waits until the shared checkpoint includes `index` or may be replaced, but not past `deadline`.
    async fn wait_for_tick(&self, index: u64, deadline: Instant) {
        loop {
            let end = self.history().tick_end(index);
            let Some(end) = end.map(|end| end.min(deadline)).filter(|end| *end > Instant::now()) else { return };
            sleep_until(end).await;
        }
    }

    /// The live state. A long poll also accepts the current tick's checkpoint, so that all polls share one comparison.
    fn head(&self, request: &Request, known_index: u64) -> Head {
        // Read the age first, so that it also holds for the checkpoint.
        let (current_at, position) = (self.current_at(), self.shared.read().position());
        let is_crowded = self.is_crowded(&request.page);
        let may_share = request.page.wait_ms > 0 || is_crowded;
        // A client that does not reach its index repeats the request.
        let min_index = known_index.max(if is_crowded && request.has_base { 0 } else { request.page.min_index });
        let mut history = self.history();
        let is_in_tick = history.tick_end(u64::MAX).is_some_and(|end| Instant::now() < end);
        match &history.head {
            Some(head) if head.checkpoint.at == position => return Head { current_at, ..head.clone() },
            Some(head) if is_in_tick && may_share && head.checkpoint.at.1 >= min_index => {
                return head.clone();
            }
            _ => {}
        }
        let head = Head { checkpoint: Arc::new(self.checkpoint()), taken_at: Instant::now(), current_at };
        if !is_in_tick {
            (history.head, history.tick_work) = (Some(head.clone()), Duration::ZERO);
        }
        head
    }

    /// The state at a client's position; `None` if that is no longer available.
    async fn base_at(&self, at: (u64, u64)) -> Option<Arc<Checkpoint>> {
        if let Some(retained) = self.history().nearest(at).filter(|it| it.at == at) {
            return Some(retained);
        }
        // The clients of a failed member have the same few positions, so most find the result of an earlier replay.
        let _replaying = self.feed.replay.lock().await;
        let nearest = self.history().nearest(at).filter(|it| at.1 - it.at.1 <= REPLAY_ENTRIES_MAX)?;
        if nearest.at == at {
            return Some(nearest);
        }
        // The members stay empty, so the first delta always sends them.
        let mut base = Box::new(Checkpoint { at: nearest.at, state: nearest.state.clone(), ..Checkpoint::default() });
        while base.at < at {
            let (first, last) = (base.at.1 + 1, at.1.min(base.at.1 + REPLAY_BATCH));
            let entries = self.feed.store.lock().as_ref()?.read_entries(first, last + 1, LOG_READ_BYTES).ok()?;
            if entries.first()?.log_id.index != first {
                return None;
            }
            self.history().stats.replayed_entries += entries.len() as u64;
            for entry in entries {
                base.at.1 = entry.log_id.index;
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    let envelope: Envelope = extension::decode(&proposal.0).ok()?;
                    // A rejected command is a normal result.
                    let _ = base.state.apply(EntryContext::of(base.at.1, term_of(&entry.log_id), &envelope), &envelope);
                }
            }
            tokio::task::yield_now().await;
        }
        Some(base.into())
    }

    /// Serves [`crate::ledger::messages::PAGE`], which version 0.6 sends until it has learned the feature level.
    pub(in crate::ledger) async fn serve_page(&self, peer: Peer, body: &[u8]) -> Result<PageV1, Refusal> {
        let page: PageRequestV1 = wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        let request = Request { peer, page, accepts_deltas: false, has_base: false, received: Instant::now() };
        Ok(self.serve_feed(request).await?.0)
    }

    /// Serves [`crate::ledger::messages::DELTA_PAGE`].
    pub(in crate::ledger) async fn serve_delta_page(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let received = Instant::now();
        let DeltaRequestV1 { page, has_base, has_keys } =
            wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        let gets_keys = page.subject == SubjectV1::Ingress && ingress_keys(peer) == CaKeys::With;
        let has_base = has_base && has_keys == gets_keys;
        let (page, current_at) =
            self.serve_feed(Request { peer, page, accepts_deltas: true, has_base, received }).await?;
        let age_ms = current_at.map(|at| at.elapsed().as_millis() as u64);
        let mut response = wire::encode(&page);
        response.extend(wire::encode(&PageAgeV1 { held_ms: received.elapsed().as_millis() as u64, age_ms }));
        Ok(response)
    }

    /// Returns a page, and when its content was last known to be current.
    fn serve_feed(&self, request: Request) -> BoxFuture<'_, Result<(PageV1, Option<Instant>), Refusal>> {
        Box::pin(async move {
            self.check_feed_request(&request)?;
            let key = (request.peer.id, request.page.subject);
            let download = self.take_download(&request);
            let is_continued = download.is_some();
            let blob = match download {
                Some(blob) => blob,
                None => self.next_blob(&request).await?,
            };
            let page = build_page(&blob, &request.page);
            let (mut history, now) = (self.history(), Instant::now());
            let has_more = !page.data.is_empty() && page.offset + (page.data.len() as u64) < page.total_bytes;
            if has_more && is_continued {
                history.client(key, now).downloads.insert(0, (now, blob.clone()));
            } else if has_more && !history.start_download(key, &blob, now) {
                return Err(Refusal::new(Code::Behind, "this node is serving too many ledger downloads"));
            }
            let sent = &mut history.client(key, now).sent;
            // An empty response never moves the client back.
            if !blob.bytes.is_empty() || sent.as_ref().is_none_or(|it| it.at < blob.head.checkpoint.at) {
                *sent = Some(blob.head.checkpoint.clone());
            }
            history.stats.bytes_sent += page.data.len() as u64;
            Ok((page, blob.head.current_at))
        })
    }

    fn check_feed_request(&self, Request { peer, page, .. }: &Request) -> Result<(), Refusal> {
        if self.raft_role() == LedgerRole::Spare {
            return Err(Refusal::new(Code::Spare, "this node is not a Raft member"));
        }
        if page.subject == SubjectV1::State && peer.role != Role::Voter {
            return Err(Refusal::new(Code::Denied, "a worker can only read its own part of the ledger"));
        }
        // A member without leader contact gets no new entries. Reject the request, so that the spare polls another
        // member.
        if page.subject != SubjectV1::State && self.staleness().is_none_or(|age| age > PARTITIONED_AFTER) {
            return Err(Refusal::new(Code::Behind, "this node has no contact with the leader"));
        }
        Ok(())
    }

    fn take_download(&self, Request { peer, page, .. }: &Request) -> Option<Blob> {
        let digest = page.known_digest.filter(|_| page.offset > 0)?;
        let mut history = self.history();
        let downloads = &mut history.client((peer.id, page.subject), Instant::now()).downloads;
        let at = downloads.iter().position(|(_, blob)| blob.digest == digest)?;
        Some(downloads.remove(at).1)
    }

    /// Returns as soon as the client's data is outdated, or when its long poll ends.
    async fn next_blob(&self, request: &Request) -> Result<Blob, Refusal> {
        let page = &request.page;
        let deadline = Instant::now() + Duration::from_millis(page.wait_ms).min(FEED_WAIT);
        let min_index = page.known_at.1.max(page.min_index);
        let has_caught_up = self.wait_applied(min_index, Instant::now() + PAGE_TIMEOUT / 2).await.is_ok();
        if self.is_crowded(page) {
            self.wait_for_tick(min_index, deadline + DELAY_MAX).await;
        }
        let head = self.head(request, page.known_at.1);
        if !has_caught_up || head.checkpoint.at < page.known_at {
            return Err(Refusal::new(
                Code::Behind,
                "this node's ledger replica has not reached the requested log index",
            ));
        }
        if !request.has_base {
            let blob = self.whole_blob(request, head).await;
            if page.known_digest != Some(blob.digest) || page.offset > 0 || page.subject == SubjectV1::State {
                return Ok(blob);
            }
            return Ok(match self.next_delta(request, blob.head.checkpoint.clone(), deadline).await {
                (head, Some(delta)) if delta.is_empty() => Blob { head, ..blob },
                (head, _) => self.whole_blob(request, head).await,
            });
        }
        let is_current = head.checkpoint.at == page.known_at;
        let base = if is_current { Some(head.checkpoint.clone()) } else { self.base_at(page.known_at).await };
        self.history().client((request.peer.id, page.subject), Instant::now()).base = base.clone();
        let (head, delta) = match base {
            Some(base) => self.next_delta(request, base, deadline).await,
            None => (head, None),
        };
        Ok(match delta {
            Some(delta) => Blob::new(head, delta),
            None => self.whole_blob(request, head).await,
        })
    }

    /// Waits for a change that concerns the client. The delta is empty without one, and `None` if the client needs the
    /// whole data.
    async fn next_delta(
        &self,
        request: &Request,
        mut base: Arc<Checkpoint>,
        deadline: Instant,
    ) -> (Head, Option<Vec<u8>>) {
        let last_index = if request.accepts_deltas { base.at.1 + POLL_ENTRIES_MAX } else { u64::MAX };
        let mut is_over = false;
        loop {
            let head = self.head(request, base.at.1);
            if !base.precedes(&head.checkpoint) {
                return (head, None);
            }
            let is_queued = base.at != head.checkpoint.at && self.is_crowded(&request.page);
            if is_queued && !self.wait_in_queue(request, deadline + DELAY_MAX).await && request.has_base {
                return (Head { checkpoint: base, current_at: None, ..head }, Some(Vec::new()));
            }
            let started = Instant::now();
            let delta = self.encode_delta(request, &base, &head.checkpoint);
            if is_queued {
                self.history().tick_work += started.elapsed();
            }
            if let Some(delta) = delta {
                let mut history = self.history();
                history.stats.deltas += 1;
                history.client((request.peer.id, request.page.subject), started).delta_at = Some(started);
                return (head, Some(delta));
            }
            if is_over || Instant::now() >= deadline || head.checkpoint.at.1 >= last_index {
                return (head, Some(Vec::new()));
            }
            // The client's data is the same at both positions.
            base = head.checkpoint;
            is_over = self.wait_applied(base.at.1 + 1, deadline).await.is_err();
            self.wait_for_tick(base.at.1 + 1, deadline + DELAY_MAX).await;
        }
    }

    /// Returns false if the client should repeat its request: the queue is too long, or the client's concurrent request
    /// has got a delta, so that it would discard this one.
    async fn wait_in_queue(&self, request: &Request, deadline: Instant) -> bool {
        let Ok(_first) = timeout_at(deadline, self.feed.delta_queue.lock()).await else { return false };
        tokio::task::yield_now().await;
        let delta_at = self.history().client((request.peer.id, request.page.subject), Instant::now()).delta_at;
        delta_at.is_none_or(|at| at <= request.received)
    }

    fn encode_delta(&self, request: &Request, base: &Checkpoint, head: &Checkpoint) -> Option<Vec<u8>> {
        if base.at == head.at {
            return None;
        }
        let (peer, changes) = (request.peer, || self.history().changes(base, head));
        Some(match request.page.subject {
            SubjectV1::State => encode_state_delta(&base.state, &head.state),
            SubjectV1::View => ViewDelta::between(base, head, &changes(), peer.id)?.encode(),
            SubjectV1::Ingress => {
                IngressDelta::between(&base.state, &head.state, &changes(), ingress_keys(peer))?.encode()
            }
        })
    }

    fn whole_blob<'a>(&'a self, request: &'a Request, head: Head) -> BoxFuture<'a, Blob> {
        Box::pin(async move {
            let bytes = match request.page.subject {
                SubjectV1::State => return self.state_blob(request, head).await,
                SubjectV1::View => {
                    self.history().stats.whole_views += 1;
                    head.checkpoint.view(request.peer.id).encode()
                }
                SubjectV1::Ingress => {
                    self.history().stats.whole_ingress_views += 1;
                    let (state, keys) = (&head.checkpoint.state, ingress_keys(request.peer));
                    match request.accepts_deltas {
                        true => IngressTable::from_state(state, keys).encode(),
                        false => IngressView::from_state(state, head.checkpoint.at, keys).encode(),
                    }
                }
            };
            Blob::new(head, bytes)
        })
    }

    /// The encoded state without keys. Clients that accept deltas share an older encoding, and then catch up.
    async fn state_blob(&self, request: &Request, head: Head) -> Blob {
        let _guard = self.feed.encoding.lock().await;
        let (age_max, min_index) =
            if request.accepts_deltas { (CLIENT_TTL, 0) } else { (FULL_COPY_EVERY, request.page.min_index) };
        let cached = self.history().whole_state.clone();
        if let Some(blob) = cached {
            let Head { checkpoint, taken_at, .. } = &blob.head;
            let is_usable = checkpoint.precedes(&head.checkpoint)
                && checkpoint.at.1 >= min_index.max(request.page.known_at.1)
                && taken_at.elapsed() < age_max;
            if is_usable || checkpoint.at >= head.checkpoint.at {
                return blob;
            }
        }
        let bytes = encode_state(&head.checkpoint.state, CaKeys::Without).await.chunks.concat();
        let blob = Blob::new(Head { taken_at: Instant::now(), ..head }, bytes);
        let mut history = self.history();
        history.stats.whole_states += 1;
        history.whole_state = Some(blob.clone());
        blob
    }
}

fn build_page(blob: &Blob, request: &PageRequestV1) -> PageV1 {
    // If the peer started with a different blob, restart at the first page of the current one.
    let same = request.known_digest == Some(blob.digest);
    let offset = if same { request.offset } else { 0 };
    let rest = blob.bytes.get(offset as usize..).unwrap_or_default();
    let data = if same && request.offset == 0 { Vec::new() } else { rest[..rest.len().min(CHUNK_BYTES)].to_vec() };
    let (at, at_ms) = (blob.head.checkpoint.at, blob.head.checkpoint.state.settings.at_ms);
    PageV1 { at, at_ms, digest: blob.digest, total_bytes: blob.bytes.len() as u64, offset, data }
}
