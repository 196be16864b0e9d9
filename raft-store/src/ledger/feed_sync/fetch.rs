//! Downloads a blob from a member, page by page.

use std::time::Duration;

use fabric::{Digest, Members, NodeId, wire};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::FULL_GROUP;
use crate::feed::Frames;
use crate::ledger::Inner;
use crate::ledger::messages::{DELTA_PAGE, DeltaRequestV1, PageAgeV1, PageRequestV1, PageV1, SubjectV1};
use crate::tuning::{PAGE_TIMEOUT, REPLICA_BYTES_MAX};

/// See [`DeltaRequestV1`].
#[derive(Clone, Copy)]
pub(super) struct Query {
    pub(super) subject: SubjectV1,
    pub(super) known_at: (u64, u64),
    pub(super) has_base: bool,
    pub(super) has_keys: bool,
    pub(super) min_index: u64,
    pub(super) wait: Duration,
}

pub(super) struct Download {
    pub(super) source: NodeId,
    pub(super) requested_at: Instant,
    pub(super) at: (u64, u64),
    pub(super) at_ms: u64,
    pub(super) digest: Digest,
    /// Empty if the client's data is current.
    pub(super) bytes: Vec<u8>,
}

fn is_active(members: &Members, node: NodeId) -> bool {
    members.get(&node).is_some_and(|member| member.is_active())
}

impl Inner {
    pub(in crate::ledger) fn is_down(&self, node: NodeId) -> bool {
        self.gossip.members().is_some_and(|members| !is_active(&members.borrow(), node))
    }

    /// Returns when a node that is alive now is reported down.
    async fn wait_for_failure(&self, node: NodeId) {
        if let Some(mut members) = self.gossip.members().filter(|members| is_active(&members.borrow(), node))
            && members.wait_for(|members| !is_active(members, node)).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// The members to query for a read. The last one that responded comes early, since it has this node's position.
    pub(super) fn read_sources(&self, first: Option<NodeId>) -> Vec<NodeId> {
        let (last, mut sources) = (*self.feed.last_source.lock(), Vec::new());
        let members = self.feed_sources();
        let leader = self.contact.lock().hint.filter(|_| members.len() < FULL_GROUP);
        let all = || [first, last, leader].into_iter().flatten().chain(members.iter().copied());
        for node in all().filter(|node| !self.is_down(*node)).chain(all()) {
            if node != self.me && !sources.contains(&node) {
                sources.push(node);
            }
        }
        sources
    }

    /// Fetches all pages of a blob. A cancelled call leaves its pages in `partial`, and the next call resumes.
    pub(super) fn fetch<'a>(
        &'a self,
        source: NodeId,
        query: Query,
        partial: &'a mut Option<Download>,
    ) -> BoxFuture<'a, Option<Download>> {
        Box::pin(async move {
            partial.take_if(|download| download.source != source);
            let is_complete = self.fetch_pages(source, query, partial).await.is_some();
            let mut last = self.feed.last_source.lock();
            *last = if is_complete { Some(source) } else { last.filter(|last| *last != source) };
            partial.take().filter(|_| is_complete)
        })
    }

    async fn fetch_pages(&self, source: NodeId, query: Query, partial: &mut Option<Download>) -> Option<()> {
        let Query { subject, known_at, has_base, has_keys, min_index, wait } = query;
        loop {
            let (known_digest, offset, wait_ms) = match partial.as_ref() {
                Some(download) => (Some(download.digest), download.bytes.len() as u64, 0),
                None => (None, 0, wait.as_millis() as u64),
            };
            let page = PageRequestV1 { subject, known_at, known_digest, min_index, wait_ms, offset };
            let request = DeltaRequestV1 { page, has_base, has_keys };
            let requested_at = Instant::now();
            let page = self.fetch_page(source, request, wait + PAGE_TIMEOUT).await?;
            let PageV1 { at, at_ms, digest, total_bytes, .. } = page;
            if at < known_at || total_bytes > REPLICA_BYTES_MAX {
                return None;
            }
            if page.offset == 0 {
                *partial = Some(Download { source, requested_at, at, at_ms, digest, bytes: Vec::new() });
            }
            let download = partial.as_mut().filter(|it| it.digest == digest && it.bytes.len() as u64 == page.offset)?;
            download.bytes.extend_from_slice(&page.data);
            if download.bytes.len() as u64 >= total_bytes || page.data.is_empty() {
                return (Digest::of(&download.bytes) == digest).then_some(());
            }
        }
    }

    /// Fetches one page, and records its age for [`crate::ledger::Ledger::state_age`].
    async fn fetch_page(&self, source: NodeId, request: DeltaRequestV1, timeout: Duration) -> Option<PageV1> {
        let body = wire::encode(&request);
        let sent = Instant::now();
        let response = tokio::select! { biased;
            response = self.rpc.call(source, DELTA_PAGE, body, timeout) => response.ok()?,
            // This node may get the failed member's machines, and must not wait for the long poll to time out.
            () = self.wait_for_failure(source) => return None,
        };
        let mut frames = Frames(&response);
        let page: PageV1 = wire::decode(frames.next()?.ok()?).ok()?;
        let PageAgeV1 { held_ms, age_ms } = wire::decode(frames.next()?.ok()?).ok()?;
        let transit = sent.elapsed().saturating_sub(Duration::from_millis(held_ms));
        let age = age_ms.map(|age_ms| Duration::from_millis(age_ms) + transit);
        if let Some(at) = age.and_then(|age| Instant::now().checked_sub(age)) {
            self.record_current(page.at.1, at);
        }
        Some(page)
    }
}
