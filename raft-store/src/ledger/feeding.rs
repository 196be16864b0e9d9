//! The feed of spares, which have no Raft replica, on both sides. A spare gets a view of the records that concern it,
//! by long polling. On request it also gets a copy of the whole state (without CA keys) for reads.
//!
//! Both are sent as pages of a blob whose name is its digest. So one scheme serves any size, can be resumed, and needs
//! only one small answer when nothing is new.

mod doors;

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
use super::{Inner, Ledger, LedgerError, Part, Replica};
use crate::codes;
use crate::feed::{self, Blob, Frames, LedgerMember, Mine, Published};
use crate::snapshot::{CaKeys, Reader};
use crate::state::State;
use crate::store::encode_state;
use crate::tuning::{
    CUT_OFF, FEED_WAIT, FULL_COPY_EVERY, NOTIFY_PAUSE, NOTIFY_PAUSE_MAX, NOTIFY_PAUSE_PER_ENTRY, PAGE_TIMEOUT,
    READ_TIMEOUT, REPLICA_BYTES_MAX, RETRY_MAX, RETRY_MIN,
};
use crate::types::Member;
use crate::witness;

/// The feature level from which members report the age of their pages.
const DATED_PAGE_LEVEL: u32 = 5;

/// The request for the next page.
struct Want {
    subject: SubjectV1,
    known: (u64, u64),
    have: Option<Digest>,
    min_index: u64,
    wait: Duration,
}

/// A subject that was fetched.
struct Fetched {
    at: (u64, u64),
    at_ms: u64,
    digest: Digest,
    /// None when this node has the content already.
    bytes: Option<Vec<u8>>,
}

impl Ledger {
    /// The records that concern this node: from its own replica or, on a spare, from its feed.
    pub fn mine(&self) -> Mine {
        let fed = self.inner.view.borrow().clone();
        let own = self.inner.own_view(self.inner.me);
        if own.at >= fed.at && !self.inner.shared.is_blind() { own } else { (*fed).clone() }
    }

    /// The ports on which every node listens, and the machines to which they lead.
    pub fn published(&self) -> Vec<Published> {
        let fed = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        if machine.at() >= fed.at { feed::published(&machine.state) } else { fed.published.clone() }
    }

    /// The bounds of a tenant that has machines on this node; none if it has no walls.
    pub fn bounds_of(&self, tenant: &fabric::model::Name) -> Option<fabric::model::TenantBounds> {
        let fed = self.inner.view.borrow().clone();
        let machine = self.inner.shared.read();
        // A worker's own state has no walls, however new it is.
        let is_whole = machine.at() >= fed.at && machine.state.tenants.contains_key(tenant);
        if is_whole { machine.state.bounds_of(tenant) } else { fed.bounds.get(tenant).cloned() }
    }

    /// On a spare: makes sure that the copy behind [`Ledger::read`] is at most `age` old. On other nodes there is
    /// nothing to do.
    ///
    /// # Errors
    /// When no voter or standby sent a copy within 5 s. A worker never gets one.
    pub fn refresh(&self, age: Duration) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move { self.inner.refresh(age, 0).await })
    }
}

impl Inner {
    fn members(&self) -> Vec<LedgerMember> {
        let machine = self.shared.read();
        let member = |node: NodeId, joined: &String, voter: bool| LedgerMember {
            node,
            address: machine.state.nodes.get(&node).map_or_else(|| joined.clone(), |record| record.address.clone()),
            voter,
        };
        let voters: BTreeSet<Member> = machine.membership.voter_ids().collect();
        let nodes = machine.membership.nodes().filter(|(_, joined)| *joined != witness::MARK);
        nodes.map(|(id, joined)| member(id.0, joined, voters.contains(id))).collect()
    }

    fn own_view(&self, node: NodeId) -> Mine {
        let members = self.members();
        let machine = self.shared.read();
        let voters = machine.membership.voter_ids().map(|member| member.0);
        let witnesses = voters.filter(|node| witness::is_marked(machine.membership.membership(), *node)).collect();
        Mine { witnesses, ..Mine::of(&machine.state, node, machine.at(), members) }
    }

    /// Serves [`PAGE`].
    pub(super) async fn serve_page(&self, peer: Peer, body: &[u8]) -> Result<PageV1, Refusal> {
        let asked: PageRequestV1 =
            wire::decode(body).map_err(|error| Refusal::new(codes::INVALID, error.to_string()))?;
        if self.part() == Part::Spare {
            return Err(Refusal::new(codes::SPARE, "this node is outside Raft itself"));
        }
        if asked.subject == SubjectV1::State && peer.role != Role::Voter {
            return Err(Refusal::new(codes::DENIED, "a worker is told what concerns itself, and no more"));
        }
        // A member that hears no leader gets no new entries, and would make the spare wait for them, too.
        let cut_off = self.staleness().is_none_or(|age| age > CUT_OFF);
        if asked.subject != SubjectV1::State && cut_off {
            return Err(Refusal::new(codes::BEHIND, "this node hears no leader"));
        }
        let later_page = asked.have.filter(|_| asked.offset > 0).and_then(|digest| self.blobs().find(digest));
        let blob = match later_page {
            Some(blob) => blob,
            None => {
                let deadline = Instant::now() + Duration::from_millis(asked.wait_ms).min(FEED_WAIT);
                self.wait_for(asked.known.1.max(asked.min_index)).await?;
                self.next_blob(peer, &asked, deadline).await
            }
        };
        if blob.at < asked.known {
            return Err(Refusal::new(codes::BEHIND, "this node's copy is older than what you have"));
        }
        Ok(page(&blob, &asked))
    }

    /// Serves [`DATED_PAGE`].
    pub(super) async fn serve_dated_page(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let (received, before) = (Instant::now(), self.current_at());
        let page = self.serve_page(peer, body).await?;
        let after = self.current_at();
        let is_latest = page.at == self.shared.read().at();
        let age =
            if is_latest { after.map(|at| at.elapsed()) } else { before.map(|at| at.elapsed() + FULL_COPY_EVERY) };
        // Later pages come from a blob of unknown age.
        let age_ms = age.filter(|_| page.offset == 0).map(|age| age.as_millis() as u64);
        let mut response = wire::encode(&page);
        response.extend(wire::encode(&PageAgeV1 { held_ms: received.elapsed().as_millis() as u64, age_ms }));
        Ok(response)
    }

    /// Fetches one page, and records when its index was current.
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
            // A member that has had no leader for longer refuses the request.
            None => Some(CUT_OFF),
        };
        if let Some(at) = age.and_then(|age| Instant::now().checked_sub(age)) {
            self.record_current(page.at.1, at);
        }
        Some(page)
    }

    async fn wait_for(&self, index: u64) -> Result<(), Refusal> {
        let waited = self.wait_applied(index, Instant::now() + PAGE_TIMEOUT / 2).await;
        waited.map_err(|_| Refusal::new(codes::BEHIND, "this node's copy is older than what you ask for"))
    }

    /// The subject's blob: at once when it differs from what the peer has, otherwise when it changes or at `deadline`.
    async fn next_blob(&self, peer: Peer, asked: &PageRequestV1, deadline: Instant) -> Blob {
        let mut applied = self.shared.applied.subscribe();
        loop {
            applied.mark_unchanged();
            let looked = Instant::now();
            let blob = match asked.subject {
                SubjectV1::Mine => self.view_blob(peer.id),
                SubjectV1::State => self.state_blob(asked.min_index).await,
                SubjectV1::Doors => self.doors_blob(peer),
            };
            let news = asked.have != Some(blob.digest) || asked.subject == SubjectV1::State;
            if news || timeout_at(deadline, applied.changed()).await.is_err() {
                return blob;
            }
            // The first entry after a pause is passed on at once. Not every entry of a burst is worth a look.
            sleep_until(looked + RETRY_MAX / 4).await;
        }
    }

    fn view_blob(&self, node: NodeId) -> Blob {
        let view = self.own_view(node);
        let bytes = Bytes::from(view.encode());
        let blob = Blob { at: view.at, at_ms: view.at_ms, digest: Mine::digest(&bytes), bytes };
        // A blob that fits into a page is never asked for again, and the views of many nodes would displace larger
        // ones.
        if blob.bytes.len() > CHUNK_BYTES {
            self.blobs().keep(blob.clone());
        }
        blob
    }

    /// A copy of the state without CA keys, made at most a few times a second unless a newer one is needed.
    async fn state_blob(&self, min_index: u64) -> Blob {
        let recent = *self.full.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some((made, digest)) = recent
            && let Some(blob) = self.blobs().find(digest)
            && blob.at.1 >= min_index
            && (made.elapsed() < FULL_COPY_EVERY || blob.at == self.shared.read().at())
        {
            return blob;
        }
        let (at, state) = {
            let machine = self.shared.read();
            (machine.at(), machine.state.records())
        };
        let chunks = encode_state(&state, CaKeys::Without).await.chunks;
        let bytes = Bytes::from(chunks.concat());
        let blob = Blob { at, at_ms: state.settings.at_ms, digest: Digest::of(&bytes), bytes };
        self.blobs().keep(blob.clone());
        *self.full.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = Some((Instant::now(), blob.digest));
        blob
    }

    /// Fetches all pages of a subject from `target`.
    async fn fetch(&self, target: NodeId, want: &Want) -> Option<Fetched> {
        let mut request = PageRequestV1 {
            subject: want.subject,
            known: want.known,
            have: want.have,
            min_index: want.min_index,
            wait_ms: want.wait.as_millis() as u64,
            offset: 0,
        };
        let mut bytes: Vec<u8> = Vec::new();
        let deadline = want.wait + PAGE_TIMEOUT;
        loop {
            let page = self.fetch_page(target, &request, deadline).await?;
            if page.at < want.known || page.total > REPLICA_BYTES_MAX {
                return None;
            }
            if request.offset == 0 && want.have == Some(page.digest) {
                return Some(Fetched { at: page.at, at_ms: page.at_ms, digest: page.digest, bytes: None });
            }
            if request.have != Some(page.digest) || page.offset != bytes.len() as u64 {
                if page.offset != 0 {
                    return None;
                }
                bytes.clear();
            }
            bytes.extend_from_slice(&page.data);
            if bytes.len() as u64 >= page.total {
                let whole = bytes.len() as u64 == page.total && Digest::of(&bytes) == page.digest;
                let PageV1 { at, at_ms, digest, .. } = page;
                return whole.then_some(Fetched { at, at_ms, digest, bytes: Some(bytes) });
            }
            if page.data.is_empty() {
                return None;
            }
            request = PageRequestV1 { have: Some(page.digest), offset: bytes.len() as u64, wait_ms: 0, ..request };
        }
    }

    /// The members of the ledger except this node, from its feed or its own log, whichever is newer.
    pub(super) fn members_known(&self) -> Vec<NodeId> {
        let view = self.view.borrow().clone();
        let mut members: Vec<NodeId> = if view.at > self.shared.read().at() {
            view.members.iter().map(|member| member.node).collect()
        } else {
            self.server_metrics().membership_config.nodes().map(|(member, _)| member.0).collect()
        };
        members.retain(|node| *node != self.me && !self.is_witness(*node));
        members
    }

    /// The members that a spare asks, in order. Those from its last view come first, and each spare begins with another
    /// one of them.
    pub(super) fn sources(&self) -> Vec<NodeId> {
        let mut sources: Vec<NodeId> = self.view.borrow().members.iter().map(|member| member.node).collect();
        let first = usize::from(self.me.0[0]) % sources.len().max(1);
        sources.rotate_left(first);
        let hints = self.surroundings.ledger_nodes();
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
            replica.as_ref().is_some_and(|copy| copy.fetched.elapsed() <= age && copy.at.1 >= min_index)
        };
        if self.part() != Part::Spare || fresh(self) {
            return Ok(());
        }
        if self.role == Role::Worker {
            return Err(LedgerError::Refused(Refusal::new(codes::DENIED, "a worker has no copy of the whole ledger")));
        }
        let fetching = async {
            // Only one fetch runs at a time. Tasks that waited for it find a fresh copy.
            let Ok(_permit) = self.fetching.acquire().await else { return false };
            if fresh(self) {
                return true;
            }
            for target in self.sources() {
                if self.refresh_from(target, min_index).await {
                    return true;
                }
            }
            false
        };
        match timeout(READ_TIMEOUT, fetching).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => {
                Err(LedgerError::NoLeader { after: READ_TIMEOUT, unreachable: self.names(&self.unreachable_voters()) })
            }
        }
    }

    async fn refresh_from(&self, target: NodeId, min_index: u64) -> bool {
        let (known, have) = self.replica().as_ref().map_or(((0, 0), None), |copy| (copy.at, Some(copy.digest)));
        let asked = Instant::now();
        let want = Want { subject: SubjectV1::State, known, have, min_index, wait: Duration::ZERO };
        let Some(Fetched { at, digest, bytes, .. }) = self.fetch(target, &want).await else { return false };
        let state = match bytes {
            None => None,
            Some(bytes) => match read_state(&bytes) {
                Some(state) => Some(state),
                None => return false,
            },
        };
        let mut replica = self.replica();
        match (state, replica.as_mut()) {
            (Some(state), _) => {
                *replica = Some(Arc::new(Replica { at, digest, fetched: asked, state: Arc::new(state) }))
            }
            (None, Some(copy)) => {
                let state = copy.state.clone();
                *copy = Arc::new(Replica { at, digest, fetched: asked, state });
            }
            (None, None) => return false,
        }
        drop(replica);
        self.saw(at.1);
        true
    }

    /// One round of the feed, for a view of at least `min_index`. Returns whether it was answered.
    async fn follow_once(&self, target: NodeId, min_index: u64, wait: Duration) -> bool {
        let (known, have) = {
            let view = self.view.borrow();
            (view.at, (view.at != (0, 0)).then(|| Mine::digest(&view.encode())))
        };
        let want = Want { subject: SubjectV1::Mine, known, have, min_index, wait };
        let Some(fetched) = self.fetch(target, &want).await else { return false };
        self.heard_feed();
        self.take_in(&fetched) && self.show(fetched.at).await
    }

    /// Makes a fetched view this node's, unless the node has a newer one by now, since the feed and an urgent read can
    /// fetch at the same time. Without bytes, the view is the one that the node had when it sent the request. Returns
    /// whether this node now has a view that is at least as new.
    fn take_in(&self, fetched: &Fetched) -> bool {
        let Fetched { at, at_ms, digest, ref bytes } = *fetched;
        let _alone = self.taking.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let known = self.view.borrow().clone();
        if at <= known.at {
            return true;
        }
        let Some(bytes) = bytes else {
            if Mine::digest(&known.encode()) != digest {
                return false; // a newer view has replaced the one that this page confirms
            }
            self.publish(Mine { at, at_ms, ..(*known).clone() });
            return true;
        };
        let Ok(view) = Mine::decode((at, at_ms), bytes) else { return false };
        if view.feature_level > self.shared.follows {
            let (level, known) = (view.feature_level, self.shared.follows);
            let reason =
                format!("the cluster's feature level is {level}, this program knows up to {known}: upgrade this node");
            self.shared.halt.because(reason);
            return false;
        }
        // The view is written to disk before any task acts on it, so that a restarted node does not have an older one.
        if let Err(error) = view.save(&*self.disk, self.me) {
            tracing::warn!(%error, "the feed's view could not be kept");
            return false;
        }
        self.publish(view);
        true
    }

    /// Updates the copy for readers first, and then notifies the tasks that wait for the view.
    fn publish(&self, view: Mine) {
        self.keep_fed(&view);
        self.view.send_replace(Arc::new(view));
    }

    /// On a worker: returns once its view is at least as new as `index`. The feed only sends changes, and an entry may
    /// change nothing for this worker, so it asks the members, beginning with the last known leader.
    pub(super) async fn wait_fed(&self, index: u64, deadline: Instant) -> Result<(), LedgerError> {
        let reached = |ledger: &Inner| ledger.view.borrow().at.1 >= index;
        let asking = async {
            while !reached(self) {
                // One task asks for all others, which then find what they need.
                let Ok(_permit) = self.fetching.acquire().await else { return };
                let hint = self.heard().hint;
                let others = self.sources().into_iter().filter(|source| Some(*source) != hint);
                for target in hint.into_iter().chain(others) {
                    if reached(self) || self.follow_once(target, index, Duration::ZERO).await {
                        break;
                    }
                }
                if !reached(self) {
                    sleep(RETRY_MIN).await;
                }
            }
        };
        let mut view = self.view.subscribe();
        let fed = view.wait_for(|view| view.at.1 >= index);
        let waiting = async {
            tokio::select! { biased;
                _ = fed => {}
                () = asking => {}
            }
        };
        let late =
            |_| LedgerError::NoLeader { after: READ_TIMEOUT, unreachable: self.names(&self.unreachable_voters()) };
        timeout_at(deadline, waiting).await.map_err(late)
    }

    /// Makes [`Ledger::read`] as new as the feed, and announces the index only then. Returns whether it succeeded. A
    /// node that never had more than its feed reads the feed; a node that reads a copy of the whole state fetches a new
    /// one.
    async fn show(&self, at: (u64, u64)) -> bool {
        if self.shared.is_blind() || (self.replica().is_none() && self.shared.read().applied.is_none()) {
            self.saw(at.1);
            return true;
        }
        self.refresh(Duration::MAX, at.1).await.is_ok()
    }
}

fn read_state(bytes: &[u8]) -> Option<State> {
    let mut reader = Reader::default();
    for frame in Frames(bytes) {
        reader.push(frame.ok()?).ok()?;
    }
    reader.finish().ok()
}

fn page(blob: &Blob, asked: &PageRequestV1) -> PageV1 {
    // If the peer began with another blob, it gets the first page of the present one.
    let same = asked.have == Some(blob.digest);
    let offset = if same { asked.offset } else { 0 };
    let rest = blob.bytes.get(offset as usize..).unwrap_or_default();
    let data = if same && asked.offset == 0 { Vec::new() } else { rest[..rest.len().min(CHUNK_BYTES)].to_vec() };
    PageV1 { at: blob.at, at_ms: blob.at_ms, digest: blob.digest, total: blob.bytes.len() as u64, offset, data }
}

/// Follows the feed of any member that answers, while this node is a spare.
pub(super) async fn follow(inner: Weak<Inner>) {
    let mut turn = 0;
    let mut pause = RETRY_MAX;
    loop {
        let Some(ledger) = inner.upgrade() else { return };
        let sources = if ledger.part() == Part::Spare { ledger.sources() } else { Vec::new() };
        let answered = match sources.get(turn % sources.len().max(1)) {
            Some(target) => ledger.follow_once(*target, 0, FEED_WAIT).await,
            None => false,
        };
        drop(ledger);
        if answered {
            pause = RETRY_MAX;
            // A burst of changes counts as one, after the first.
            sleep(RETRY_MAX / 4).await;
        } else {
            turn += 1;
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX * 8);
        }
    }
}

/// Announces the index of applied entries to the tasks that watch for changes. The first entry is announced at once,
/// those of a burst after a pause that grows with the write rate, since every notification makes all watchers read the state.
pub(super) async fn tell(inner: Weak<Inner>) {
    let Some(mut applied) = inner.upgrade().map(|ledger| ledger.shared.applied.subscribe()) else { return };
    let mut previous = *applied.borrow();
    while applied.changed().await.is_ok() {
        let index = *applied.borrow_and_update();
        let Some(ledger) = inner.upgrade() else { return };
        ledger.saw(index);
        drop(ledger);
        let entries = u32::try_from(index.saturating_sub(previous)).unwrap_or(u32::MAX);
        previous = index;
        sleep((NOTIFY_PAUSE_PER_ENTRY * entries).clamp(NOTIFY_PAUSE, NOTIFY_PAUSE_MAX)).await;
    }
}
