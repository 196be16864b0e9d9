//! Mirrors an app's stores to a standby at another site, using the messages of [`crate::sync`].
//!
//! The primary never takes an entry from the standby. The standby adopts the primary's entries with their stamps, so
//! equal stores have equal checksums. Where its own entry is newer, it writes a *substitute*: the primary's content
//! under a later stamp, since its other replicas would otherwise restore the old entry. Values that the primary never
//! had are first copied to a retained store.

use std::time::Duration;

use fabric::{BoxFuture, Code, NodeId, Refusal, RpcKind, wire};

use crate::budget::Purpose;
use crate::clock::StampV1;
use crate::digest::key_hash;
use crate::entry::{EntryHeaderV1, EntryV1};
use crate::limits::{MESSAGE_TARGET_BYTES, VALUE_BYTES_MAX};
use crate::messages::{
    EXCHANGE, ExchangeRequestV1, ExchangeResponseV1, FETCH_LARGE, PUSH, PUSH_LARGE, PushV1, decode_message,
};
use crate::replica::Replica;
use crate::sites::local_id;
use crate::storage::Storage;
use crate::sync::SiteCall;

const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
const RETAINED_INFIX: &str = "-retained-";
const LABEL_CHARS_MAX: usize = 30;

/// Identifies the entries at this site that the other one may lack.
#[derive(Debug, Clone, Default)]
pub struct OwnWrites {
    pub nodes: Vec<NodeId>,
    /// When the last complete mirror to the other site started, in Unix milliseconds; 0 for never.
    pub sent_ms: u64,
    /// When the other site was restored from a backup, in Unix milliseconds. It may have lost any earlier entry. 0 if
    /// it was never restored, or has completed a mirror since.
    pub peer_restored_ms: u64,
}

impl OwnWrites {
    fn is_unsent(&self, stamp: StampV1) -> bool {
        stamp.ms() >= self.sent_ms && self.nodes.iter().any(|node| node.0[..8] == stamp.node.to_be_bytes())
    }

    /// Whether a later write at the other site may have been made without this one.
    fn may_be_missing(&self, stamp: StampV1) -> bool {
        stamp.ms() < self.peer_restored_ms || self.is_unsent(stamp)
    }
}

fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..8].to_owned()
}

/// The id of the store that retains values of `store`, which is `app` or one of its namespaces.
fn retained_id(app: &str, store: &str) -> String {
    let (tenant, name) = store.split_once('/').unwrap_or(("", store));
    let label: String = name.chars().take(LABEL_CHARS_MAX).collect();
    format!("{tenant}/{label}{RETAINED_INFIX}{}{}", short_hash(store), short_hash(app))
}

/// The writes that give a standby the primary's entries.
#[derive(Debug, Default)]
struct Replacement {
    entries: Vec<EntryV1>,
    retained: Vec<EntryV1>,
}

impl Replacement {
    /// Replaces `old`. `new` is `None` if the primary has no entry for the key.
    fn add(&mut self, old: EntryV1, new: Option<EntryV1>, own: &OwnWrites, now_ms: u64) {
        let is_superseded = new.as_ref().is_some_and(|new| new.head.stamp >= old.head.stamp);
        let is_same = new.as_ref().is_some_and(|it| it.value == old.value && it.head.metadata == old.head.metadata);
        let origin = new.as_ref().map_or(0, |new| key_hash(&new.key, new.head.stamp));
        let deletion = || EntryV1 { key: old.key.clone(), head: EntryHeaderV1::default(), value: None };
        let mut new = new.unwrap_or_else(deletion);
        if !is_superseded {
            new.head.stamp = StampV1::after(old.head.stamp, now_ms, origin);
        }
        // Keeps a tombstone from being dropped before it has replaced the value.
        new.head.replaced_expiry_ms = new.head.replaced_expiry_ms.max(old.head.lives_until_ms());
        self.entries.push(new);
        if old.head.is_live(now_ms) && !is_same && (!is_superseded || own.may_be_missing(old.head.stamp)) {
            let stamp = StampV1::after(old.head.stamp, now_ms, old.head.stamp.node);
            let expires_ms = Some(old.head.lives_until_ms().min(now_ms + RETENTION.as_millis() as u64));
            let head = EntryHeaderV1 { stamp, expires_ms, replaced_expiry_ms: 0, ..old.head };
            self.retained.push(EntryV1 { key: old.key, head, value: old.value });
        }
    }
}

impl Replica {
    /// Makes another site's store and its namespaces equal to this one's.
    pub async fn mirror_to_site(&self, store: &str, site: SiteCall<'_>) -> Result<(), Refusal> {
        self.wait_until_synced().await?;
        if !self.is_complete() {
            return Err(Refusal::new(Code::NotReady, "this node's key-value stores are outdated"));
        }
        let one_way = |kind: RpcKind, body: Vec<u8>| -> BoxFuture<Result<Vec<u8>, Refusal>> {
            let response = site(kind, body);
            Box::pin(async move {
                let bytes = response.await?;
                if kind != EXCHANGE {
                    return Ok(bytes);
                }
                let response: ExchangeResponseV1 = decode_message(&bytes)?;
                Ok(wire::encode(&ExchangeResponseV1 { entries: Vec::new(), ..response }))
            })
        };
        self.merge_with_site(store, &one_way).await
    }

    /// Fetches the writes that only other replicas have, before the last mirror of a move.
    ///
    /// # Errors
    /// Fails if the replicas that did not respond could have confirmed a write of `store` among themselves.
    pub async fn catch_up(&self, store: &str) -> Result<(), Refusal> {
        let synced = self.sync_pass().await?;
        let env = self.env();
        let replicas = env.replica_nodes().into_iter().chain(env.standby_nodes());
        let missing = replicas.filter(|node| *node != env.node() && !synced.contains(node)).count();
        let copies_per_write = if env.allows_local_writes(store) { 1 } else { 2 };
        if missing < copies_per_write {
            return Ok(());
        }
        Err(Refusal::new(Code::NotReady, "unreachable replicas of a key-value store may have its latest writes")
            .hint("start or remove the nodes that `smartnode status` shows as down, then try again"))
    }

    /// Serves one message of [`Replica::mirror_to_site`].
    pub async fn serve_mirror(
        &self,
        app: &str,
        own: &OwnWrites,
        kind: RpcKind,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, Refusal> {
        self.wait_until_synced().await?;
        match kind {
            PUSH | PUSH_LARGE => {
                let push = if kind == PUSH { decode_message(&body)? } else { PushV1::decode_large(body)? };
                let changes = push.entries.into_iter().map(|new| (new.key.clone(), Some(new))).collect();
                self.replace_entries(app, &local_id(app, &push.store), own, changes).await.map(|()| Vec::new())
            }
            EXCHANGE => {
                let request: ExchangeRequestV1 = decode_message(&body)?;
                let request = ExchangeRequestV1 { store: local_id(app, &request.store), ..request };
                let mut response = self.with_storage(|storage| storage.exchange(&request))?;
                let mut changes = Vec::new();
                for old in std::mem::take(&mut response.entries) {
                    match request.versions.iter().find(|version| version.key == old.key) {
                        Some(version) if old.head.stamp.node == key_hash(&old.key, version.stamp) => {}
                        Some(_) => response.wanted.push(old.key),
                        None if old.head.is_live(self.env().now_ms()) => changes.push((old.key, None)),
                        None => {}
                    }
                }
                self.replace_entries(app, &request.store, own, changes).await.map(|()| wire::encode(&response))
            }
            FETCH_LARGE => Err(Refusal::new(Code::Denied, "a primary cannot read the values of its standby")),
            _ => self.serve_site(app, kind, body).await,
        }
    }

    /// Gives each key the primary's entry, or deletes it if the primary has none.
    async fn replace_entries(
        &self,
        app: &str,
        store: &str,
        own: &OwnWrites,
        changes: Vec<(String, Option<EntryV1>)>,
    ) -> Result<(), Refusal> {
        let (now_ms, mut replacement, mut loaded_bytes) = (self.env().now_ms(), Replacement::default(), 0);
        for (key, new) in changes {
            let mut old = self.with_storage(|storage| storage.read_entries(store, std::slice::from_ref(&key)))?.pop();
            let mut reservation = None;
            if old.as_ref().is_some_and(|old| old.head.is_large()) {
                reservation = Some(self.account(Purpose::Replication, store).reserve(VALUE_BYTES_MAX).await);
                old = self.load_large(store, &key)?.entries.pop();
            }
            loaded_bytes += old.as_ref().map_or(0, |old| old.head.charged_bytes(&key));
            match old {
                Some(old) => replacement.add(old, new, own, now_ms),
                None => replacement.entries.extend(new),
            }
            if reservation.is_some() || loaded_bytes >= MESSAGE_TARGET_BYTES {
                self.write_replacement(app, store, std::mem::take(&mut replacement)).await?;
                loaded_bytes = 0;
            }
        }
        self.write_replacement(app, store, replacement).await
    }

    async fn write_replacement(&self, app: &str, store: &str, replacement: Replacement) -> Result<(), Refusal> {
        if !replacement.retained.is_empty() {
            let (retained, keys) = (retained_id(app, store), replacement.retained.len());
            self.merge_foreign(&retained, replacement.retained).await?;
            tracing::warn!(%store, %retained, keys, "retained key-value entries that the primary's site lacks");
        }
        if !replacement.entries.is_empty() {
            self.merge_foreign(store, replacement.entries).await?;
        }
        Ok(())
    }

    /// The names of the stores that retain values of an app's stores.
    pub fn retained_stores(&self, app: &str) -> Result<Vec<String>, Refusal> {
        let suffix = short_hash(app);
        let ids = self.store_sizes()?.into_iter().map(|(id, _)| id);
        let ids = ids.filter(|id| id.contains(RETAINED_INFIX) && id.ends_with(&suffix));
        Ok(ids.filter_map(|id| Some(id.split_once('/')?.1.to_owned())).collect())
    }

    /// A number that changes with the entries of a store. `None` if this node has no such store.
    pub fn content_checksum(&self, store: &str) -> Option<u64> {
        let sums = self.with_storage(Storage::store_checksums).ok()?;
        sums.into_iter().find(|one| one.store == store).map(|one| one.sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000;
    const OWN_NODE: u64 = u64::from_be_bytes([1; 8]);

    fn entry(value: &str, at_ms: u64, node: u64) -> EntryV1 {
        let (stamp, length) = (StampV1::after(StampV1::default(), at_ms, node), Some(value.len() as u32));
        let head = EntryHeaderV1 { stamp, length, ..EntryHeaderV1::default() };
        EntryV1 { key: "key".to_owned(), head, value: Some(value.into()) }
    }

    /// The value that wins at the standby, and whether the old one is retained.
    fn replace(old: EntryV1, new: Option<EntryV1>) -> (Option<Vec<u8>>, bool) {
        let own = OwnWrites { nodes: vec![NodeId([1; 32])], sent_ms: 500, peer_restored_ms: 0 };
        let (mut replacement, stamp) = (Replacement::default(), old.head.stamp);
        replacement.add(old, new, &own, NOW_MS);
        let written = replacement.entries.remove(0);
        assert!(written.head.stamp > stamp && written.head.state_at(NOW_MS).is_some());
        (written.value, !replacement.retained.is_empty())
    }

    #[test]
    fn the_primary_always_wins_and_only_values_that_it_never_had_are_retained() {
        let (new, won) = (|at_ms| Some(entry("new", at_ms, 2)), Some(b"new".to_vec()));
        assert_eq!(replace(entry("mirrored", 600, 2), new(700)), (won.clone(), false));
        assert_eq!(replace(entry("sent", 400, OWN_NODE), new(700)), (won.clone(), false));
        assert_eq!(replace(entry("unsent", 600, OWN_NODE), new(700)), (won.clone(), true));
        assert_eq!(replace(entry("newer than a restored primary", 800, 2), new(700)), (won.clone(), true));
        assert_eq!(replace(entry("new", 800, OWN_NODE), new(700)), (won, false));
        assert_eq!(replace(entry("leftover", 100, 3), None), (None, true));
    }

    #[test]
    fn a_restored_primary_does_not_discard_values_from_before_its_restore() {
        let own = OwnWrites { peer_restored_ms: 650, ..OwnWrites::default() };
        let is_retained = |old: EntryV1| {
            let mut replacement = Replacement::default();
            replacement.add(old, Some(entry("new", 700, 3)), &own, NOW_MS);
            !replacement.retained.is_empty()
        };
        assert!(is_retained(entry("missing from the backup", 600, 2)));
        assert!(!is_retained(entry("new", 600, 2)));
        assert!(!is_retained(entry("sent by an interrupted mirror", 660, 3)), "it would replace the retained value");
    }

    #[test]
    fn retained_stores_have_valid_and_distinct_names() {
        let namespace = |last: char| format!("acme.1/{}{last}", "a".repeat(62));
        let ids = ["acme.1/shop".to_owned(), namespace('b'), namespace('c')].map(|it| retained_id("acme.1/shop", &it));
        assert!(ids.iter().all(|id| crate::parse_store_id(id).is_some()), "{ids:?}");
        assert!(ids[0].starts_with("acme.1/shop-retained-") && ids[1] != ids[2]);
    }
}
