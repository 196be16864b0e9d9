//! Completes this node's audit archive from those of its peers, and hands it over before the node departs.
//!
//! Nothing is copied until the ledger has discarded its first entry. Each node publishes its coverage in the merge
//! store, so that the entries of a dead node can be named.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Backoff, Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_backup_format::audit::{VerifiedChain, index_of};
use smartnode_cluster::{
    Cluster, LastCopy, Starting, StoreEntry, decode_message, require_started, require_voter, sleep_or_shutdown,
};
use smartnode_data_io::stream::blocking;
use tokio::time::{Instant, timeout};

use self::AuditMessageV1 as Message;
use crate::audit::audit_after;
use crate::audit_archive::{AuditArchive, Coverage, CoverageV1, FILE_BYTES_MAX, SpanV1};
use crate::handle::Telemetry;
use crate::logs::inventory::members;

/// Carries an [`AuditMessageV1`] between nodes with the voter role.
const COPY_AUDIT: RpcKind = 882;
/// Followed by a node id.
const PREFIX: &str = "audit/";
const TICK: Duration = Duration::from_secs(2);
/// Interval for noticing a gap in a complete archive.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The delay between attempts doubles up to this, since the missing entries may be on no node.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// Allows for reading the whole archive after a restart.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
const PULL_TIMEOUT: Duration = Duration::from_secs(1_800);
/// How long a removal waits for current coverage.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// No archive is this large.
const PULL_BYTES_MAX: u64 = 4 * FILE_BYTES_MAX;
/// Coverage is published again after this many ledger entries, well before the ledger discards them.
const PUBLISH_STEP: u64 = fabric::limits::AUDIT_ENTRIES_MAX as u64 / 2;

/// A request or its response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AuditMessageV1 {
    /// Requests `Coverage`.
    Describe,
    /// Makes the receiver fetch the entries that it lacks from the sender, and then return its `Coverage`.
    Pull,
    Coverage(CoverageV1),
    /// Requests a `Page` with the first entries of the span, as JSON lines.
    Read(SpanV1),
    Page(Vec<u8>),
}

records!(AuditMessageV1 = (882, 1));

fn unexpected_message() -> Refusal {
    Refusal::new(Code::Invalid, "unexpected audit archive message")
}

fn archive_of(telemetry: &Telemetry) -> Result<&Arc<AuditArchive>, Refusal> {
    telemetry.audit.as_ref().ok_or_else(|| Refusal::new(Code::NotReady, "this node has no audit archive"))
}

async fn with_archive<T: Send + 'static>(
    telemetry: &Telemetry,
    work: impl FnOnce(&AuditArchive) -> io::Result<T> + Send + 'static,
) -> Result<T, Refusal> {
    let archive = archive_of(telemetry)?.clone();
    let result = blocking(move || work(&archive)).await.and_then(|result| result);
    result.map_err(|error| Refusal::new(Code::NotReady, format!("failed to access the audit archive: {error}")))
}

/// Cuts spans to the entries that the ledger has discarded.
fn only_archived(cluster: &Cluster, spans: &[SpanV1]) -> Vec<SpanV1> {
    let end = cluster.ledger().read(State::audit_oldest);
    spans.iter().filter(|span| span.first <= end).map(|span| SpanV1 { last: span.last.min(end), ..*span }).collect()
}

fn is_needed(telemetry: &Telemetry) -> bool {
    telemetry.audit.is_some() && telemetry.cluster.ledger().read(State::audit_oldest) > 0
}

async fn local_coverage(telemetry: &Telemetry) -> Result<Coverage, Refusal> {
    let (cluster, is_full) = (telemetry.cluster.clone(), telemetry.agent.disk_space().full);
    with_archive(telemetry, move |archive| {
        if !is_full {
            archive.append(|last| audit_after(&cluster, last))?;
        }
        archive.coverage()
    })
    .await
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(COPY_AUDIT, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let (telemetry, request) = (require_started(&starting)?, decode_message::<Message>(&body)?);
    let response = match request {
        Message::Describe => Message::Coverage(local_coverage(&telemetry).await?),
        Message::Pull => {
            // A separate task, so that a cancelled request does not interrupt a merge.
            let pulled = tokio::spawn(async move {
                let coverage = pull(&telemetry, peer.id).await?;
                with_archive(&telemetry, AuditArchive::sync).await.map(|()| coverage)
            });
            Message::Coverage(pulled.await.map_err(|error| Refusal::internal(error.to_string()))??)
        }
        Message::Read(span) => Message::Page(with_archive(&telemetry, move |archive| archive.read_page(span)).await?),
        _ => return Err(unexpected_message()),
    };
    Ok(wire::encode(&response))
}

async fn call(cluster: &Cluster, node: NodeId, request: Message) -> Result<Message, Refusal> {
    let limit = if request == Message::Pull { PULL_TIMEOUT } else { PAGE_TIMEOUT };
    decode_message(&cluster.call(node, COPY_AUDIT, wire::encode(&request), limit).await?)
}

async fn fetch_coverage(cluster: &Cluster, node: NodeId, request: Message) -> Result<Coverage, Refusal> {
    match call(cluster, node, request).await? {
        Message::Coverage(coverage) => Ok(coverage),
        _ => Err(unexpected_message()),
    }
}

/// Checks the hash and the order of each entry. Returns the last index.
fn verify_page(page: &[u8], span: SpanV1) -> io::Result<u64> {
    let mut last = span.first.saturating_sub(1);
    for line in std::str::from_utf8(page).map_err(io::Error::other)?.split_inclusive('\n') {
        VerifiedChain::default().verify_line(line).map_err(io::Error::other)?;
        let index = index_of(line.as_bytes()).filter(|it| last < *it && *it <= span.last && line.ends_with('\n'));
        last = index.ok_or_else(|| io::Error::other("received entries are out of order"))?;
    }
    Ok(last)
}

/// Stages a peer's entries, and merges them if there are any.
async fn download(telemetry: &Telemetry, peer: NodeId, spans: Vec<SpanV1>) -> Result<(), Refusal> {
    let (mut first, mut bytes) = (0, 0);
    for span in spans {
        first = span.first.max(first);
        // The entry after the span is fetched too. The merge compares it with this node's, which detects another history.
        while first <= span.last.saturating_add(1) {
            let rest = SpanV1 { first, last: span.last.saturating_add(1) };
            let Message::Page(page) = call(&telemetry.cluster, peer, Message::Read(rest)).await? else {
                return Err(unexpected_message());
            };
            bytes += page.len() as u64;
            if page.is_empty() {
                break;
            }
            if bytes > PULL_BYTES_MAX || telemetry.agent.disk_space().full {
                let message = format!("node {} has no space for the audit archive", telemetry.cluster.name());
                return Err(Refusal::new(Code::NotReady, message));
            }
            let stage = move |archive: &AuditArchive| {
                let last = verify_page(&page, rest)?;
                archive.stage(&page).map(|()| last)
            };
            first = with_archive(telemetry, stage).await?.saturating_add(1);
        }
    }
    if bytes > 0 { with_archive(telemetry, AuditArchive::merge_staged).await } else { Ok(()) }
}

/// Fetches the entries that this node lacks from a peer. Returns this node's new coverage.
async fn pull(telemetry: &Telemetry, peer: NodeId) -> Result<Coverage, Refusal> {
    let (cluster, _staging) = (&telemetry.cluster, archive_of(telemetry)?.staging.lock().await);
    let offered = only_archived(cluster, &fetch_coverage(cluster, peer, Message::Describe).await?.spans);
    let missing = local_coverage(telemetry).await?.lacks(&offered);
    with_archive(telemetry, AuditArchive::discard_staged).await?;
    let downloaded = download(telemetry, peer, missing).await;
    with_archive(telemetry, AuditArchive::discard_staged).await?;
    downloaded?;
    local_coverage(telemetry).await
}

/// Pulls from the live nodes in Raft and from one other node, until the archive is complete.
async fn complete(telemetry: &Telemetry, mut coverage: Coverage, attempt: usize) -> Coverage {
    let cluster = &telemetry.cluster;
    let (mut peers, mut others, alive) =
        (cluster.merge_store().live_peers(), members(cluster), cluster.membership().active());
    others.retain(|node| *node != cluster.me() && alive.contains_key(node) && !peers.contains(node));
    // New nodes start at different peers, which spreads the load.
    let start = usize::from(cluster.me().0[0]) + attempt;
    let rotation = start % peers.len().max(1);
    peers.rotate_left(rotation);
    peers.extend(others.get(start % others.len().max(1)));
    for peer in peers {
        match pull(telemetry, peer).await {
            Ok(pulled) if pulled.is_complete() => return pulled,
            Ok(pulled) => coverage = pulled,
            Err(error) => {
                tracing::warn!(%error, node = cluster.node_name(peer), "failed to copy the audit archive; retrying")
            }
        }
    }
    coverage
}

/// Keeps the archive complete and its coverage published, until the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let (cluster, store) = (&telemetry.cluster, telemetry.cluster.merge_store());
    let (mut published, mut last_peers, mut attempts, mut due) = (None, Vec::new(), 0_usize, Instant::now());
    while telemetry.audit.is_some() && sleep_or_shutdown(cluster, TICK).await {
        if !is_needed(&telemetry) || (Instant::now() < due && last_peers == store.live_peers()) {
            continue;
        }
        (last_peers, due) = (store.live_peers(), Instant::now() + CHECK_INTERVAL);
        let Ok(mut coverage) = local_coverage(&telemetry).await else { continue };
        attempts = if coverage.is_complete() { 0 } else { attempts + 1 };
        if attempts > 0 {
            coverage = complete(&telemetry, coverage, attempts).await;
            due = Instant::now() + Backoff::new(TICK, RETRY_DELAY_MAX).delay_at(attempts as u32);
        }
        // The last span grows with each write, so its end is published only roughly.
        let end = coverage.spans.last().map(|span| span.last / PUBLISH_STEP);
        let outline = Some((coverage.spans.iter().map(|span| span.first).collect::<Vec<_>>(), end));
        if outline != published {
            let stamp_ms = cluster.ledger().stamp_ms();
            let entry = StoreEntry::new(format!("{PREFIX}{}", cluster.me()), stamp_ms, wire::encode(&coverage));
            if store.write(vec![entry]).await.is_ok() {
                published = outline;
            }
        }
    }
}

/// Succeeds once a successor has all entries that are only in this node's archive.
pub(crate) async fn hand_over(telemetry: &Telemetry, successors: &[NodeId]) -> Result<(), Refusal> {
    if !is_needed(telemetry) {
        return Ok(());
    }
    let mut pending = only_archived(&telemetry.cluster, &with_archive(telemetry, AuditArchive::coverage).await?.spans);
    let mut error = Refusal::new(Code::NotReady, "no other node has copied the audit archive");
    for node in successors {
        if pending.is_empty() {
            break;
        }
        match fetch_coverage(&telemetry.cluster, *node, Message::Pull).await {
            Ok(coverage) => pending = coverage.lacks(&pending),
            Err(refusal) => error = refusal,
        }
    }
    if pending.is_empty() { Ok(()) } else { Err(error) }
}

/// The archived entries that only `nodes` have.
pub(crate) async fn last_copies(telemetry: &Telemetry, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
    if !is_needed(telemetry) {
        return Ok(Vec::new());
    }
    let (cluster, members) = (&telemetry.cluster, members(&telemetry.cluster));
    let parse = |entry: StoreEntry| {
        let node = entry.key.strip_prefix(PREFIX)?.parse::<NodeId>().ok().filter(|node| members.contains(node))?;
        Some((node, wire::decode::<Coverage>(&entry.value).ok()?))
    };
    let mut archives: Vec<(NodeId, Coverage)> =
        cluster.merge_store().read(PREFIX).await?.into_iter().filter_map(parse).collect();
    let refresh = |node: NodeId| async move {
        let coverage = match node == cluster.me() {
            true => timeout(REFRESH_TIMEOUT, local_coverage(telemetry)).await,
            false => timeout(REFRESH_TIMEOUT, fetch_coverage(cluster, node, Message::Describe)).await,
        };
        Some((node, coverage.ok()?.ok()?))
    };
    let current = join_all(cluster.merge_store().live_peers().into_iter().chain([cluster.me()]).map(refresh)).await;
    archives.extend(current.into_iter().flatten());
    let alive = cluster.membership().active();
    archives.retain(|(node, _)| nodes.contains(node) || *node == cluster.me() || alive.contains_key(node));
    let (departing, remaining): (Vec<_>, Vec<_>) = archives.into_iter().partition(|(node, _)| nodes.contains(node));
    let held: Vec<SpanV1> =
        departing.iter().flat_map(|(_, coverage)| only_archived(cluster, &coverage.spans)).collect();
    let lost = remaining.iter().fold(held, |spans, (_, coverage)| coverage.lacks(&spans));
    let bounds = lost.iter().map(|span| span.first).min().zip(lost.iter().map(|span| span.last).max());
    let describe =
        |(first, last): (u64, u64)| LastCopy::certain(format!("audit entries between index {first} and {last}"));
    Ok(bounds.map(describe).into_iter().collect())
}
