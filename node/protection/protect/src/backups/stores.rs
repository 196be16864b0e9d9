//! The key-value stores in a unit backup. All of a unit's stores are read from one snapshot of this replica.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use fabric::model::{KvLink, Name};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::parse_name;
use smartnode_cluster::Progress;
use smartnode_deploy::base64_bytes;
use smartnode_kv::limits::{LIST_MAX, VALUE_BYTES_MAX};
use smartnode_kv::namespace::{DEFAULT_BINDING, is_namespace_of, store_name};
use smartnode_kv::request::{ExpiryV1, KeyV1, KvRequestV1, KvResponseV1, PageV1};
use smartnode_kv::{Purpose, Reservation, SnapshotEntry};
use smartnode_repository::RecordWriter;

use super::catalog::OpenBackup;
use super::create::repository_failure;
use super::definition::{Definition, StoreDefinition};
use crate::handle::Protect;

/// A part ends at this size, and after about every 256th key. A changed key therefore changes only one part.
const PART_BYTES: usize = 512 << 10;
/// A part with more blocks, each of 1 MiB, may have a large value.
const SMALL_PART_BLOCKS_MAX: usize = 3;
/// Concurrent writes, which a replica commits together.
const WRITES_MAX: usize = 32;
const DAY_MS: u64 = 86_400_000;
/// As long as replaced volume data is retained.
const RETAINED_MS: u64 = 7 * DAY_MS;
/// A key that expires sooner is not written, since a store refuses an expiry in the past.
const EXPIRY_MARGIN_MS: u64 = 2_000;

/// This is a stored format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    key: String,
    #[serde(with = "base64_bytes")]
    value: Vec<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    metadata: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

/// One store of a tenant.
#[derive(Clone, Copy)]
struct Store<'a> {
    protect: &'a Protect,
    tenant: &'a Name,
    name: &'a Name,
}

impl Store<'_> {
    async fn request(self, request: KvRequestV1) -> Result<KvResponseV1> {
        self.protect.parts.kv.kv_request(self.tenant, self.name, request).await
    }

    async fn page(self, after: Option<String>) -> Result<PageV1> {
        match self.request(KvRequestV1::List { prefix: String::new(), after, limit: LIST_MAX }).await? {
            KvResponseV1::Page(page) => Ok(page),
            _ => Err(Failure::internal("a key-value store returned no list")),
        }
    }

    /// `None` if the key was deleted after it was listed.
    async fn get(self, key: KeyV1) -> Result<Option<Entry>> {
        let KvResponseV1::Value(Some(found)) = self.request(KvRequestV1::Get { key: key.name.clone() }).await? else {
            return Ok(None);
        };
        Ok(Some(Entry { key: key.name, value: found.bytes, metadata: found.metadata, expires_ms: key.expires_ms }))
    }

    /// `ttl_ms` limits the entry's lifetime.
    async fn put(self, Entry { key, value, metadata, expires_ms }: Entry, ttl_ms: Option<u64>) -> Result<()> {
        let now_ms = self.protect.cluster.now_ms();
        let expires_ms = expires_ms.into_iter().chain(ttl_ms.map(|ttl_ms| now_ms + ttl_ms)).min();
        if expires_ms.is_some_and(|at_ms| at_ms < now_ms + EXPIRY_MARGIN_MS) {
            return Ok(());
        }
        let expiry = expires_ms.map(|at_ms| ExpiryV1::At(at_ms / 1_000));
        self.request(KvRequestV1::Put { key, value, metadata, expiry }).await.map(drop)
    }

    async fn put_all(self, entries: Vec<Entry>, ttl_ms: Option<u64>) -> Result<()> {
        let writes: Vec<_> = entries.into_iter().map(|entry| self.put(entry, ttl_ms)).collect();
        stream::iter(writes).buffer_unordered(WRITES_MAX).try_collect().await
    }

    /// Moves a key to `retained`, unless it has the content in `wanted`. Returns whether it did.
    async fn retain(self, key: KeyV1, wanted: Option<Digest>, retained: Store<'_>) -> Result<bool> {
        let _reservation = self.protect.reserve_value(self.tenant, key.bytes as usize).await;
        let Some(entry) = self.get(key).await?.filter(|entry| Some(checksum(entry)) != wanted) else {
            return Ok(false);
        };
        let key = entry.key.clone();
        retained.put(entry, Some(RETAINED_MS)).await?;
        self.request(KvRequestV1::Delete { key }).await.map(|_| true)
    }
}

fn checksum(entry: &Entry) -> Digest {
    Digest::of(&[&Digest::of(&entry.value).0, entry.metadata.as_deref().unwrap_or_default().as_bytes()].concat())
}

async fn write_part(record: &mut RecordWriter, entries: Vec<Entry>) -> Result<Vec<Digest>> {
    let json = serde_json::to_vec(&entries).map_err(|error| Failure::internal(error.to_string()))?;
    record.add(&json).await.map_err(repository_failure)
}

impl Protect {
    /// The stores of a unit's workloads, without their content. This includes linked stores, whose own app may have no
    /// backups or no longer exist.
    pub(super) async fn find_stores(&self, definition: &Definition) -> Result<Vec<StoreDefinition>> {
        let tenant = &definition.unit.tenant;
        let owners: BTreeSet<Name> = definition.workloads().filter_map(|(_, spec)| spec.kv.parse().ok()).collect();
        let mut stores = Vec::new();
        for owner in &owners {
            stores.extend(self.find_own_stores(tenant, owner).await?);
        }
        let links: BTreeSet<KvLink> =
            definition.workloads().flat_map(|(_, spec)| KvLink::all(&spec.kv_links)).collect();
        for KvLink { home, binding } in links.into_iter().filter(|link| !owners.contains(&link.home)) {
            let name = store_name(&home, &binding)?.to_string();
            stores.push(StoreDefinition { name, owner: home.to_string(), binding: Some(binding), parts: Vec::new() });
        }
        Ok(stores)
    }

    async fn find_own_stores(&self, tenant: &Name, owner: &Name) -> Result<Vec<StoreDefinition>> {
        let store = |name: String, binding: Option<String>| StoreDefinition {
            name,
            owner: owner.to_string(),
            binding,
            parts: Vec::new(),
        };
        let mut stores = vec![store(owner.to_string(), Some(DEFAULT_BINDING.to_owned()))];
        // A read waits until this replica has all stores.
        Store { protect: self, tenant, name: owner }.page(None).await?;
        let id = self.parts.kv.store_of(tenant, owner)?;
        let prefix = id.strip_suffix(owner.as_str()).unwrap_or(&id);
        let ids = self.parts.kv.replica().store_sizes()?.into_iter().map(|(id, _)| id);
        let names = ids.filter_map(|id| id.strip_prefix(prefix).map(str::to_owned));
        let namespaces: Vec<String> = names.filter(|name| is_namespace_of(name, owner.as_str())).collect();
        if namespaces.is_empty() {
            return Ok(stores);
        }
        let app = self.call(&self.controller_caller(tenant), ops::GetApp::at(tenant.as_str(), owner.as_str())).await;
        let mut bindings: Vec<String> = self.read(|state| {
            let links = state.services_of(tenant).flat_map(|it| KvLink::all(&it.spec.machine.options.kv_links));
            links.filter(|link| link.home == *owner).map(|link| link.binding).collect()
        });
        bindings.extend(app.map(|app| app.item.bindings).unwrap_or_default().into_iter().map(|it| it.name));
        for name in namespaces {
            let binding =
                bindings.iter().find(|binding| store_name(owner, binding).is_ok_and(|it| it.as_str() == name));
            stores.push(store(name, binding.cloned()));
        }
        Ok(stores)
    }

    /// Waits until a value that a backup, restore or drill copies fits in memory.
    pub(crate) async fn reserve_value(&self, tenant: &Name, bytes: usize) -> Reservation {
        self.parts.kv.replica().account(Purpose::Background, tenant.as_str()).reserve(bytes).await
    }

    async fn read_part(&self, backup: &OpenBackup, blocks: &[Digest]) -> Result<(Vec<Entry>, Reservation)> {
        let bytes = if blocks.len() > SMALL_PART_BLOCKS_MAX { VALUE_BYTES_MAX } else { 0 };
        let reservation = self.reserve_value(&backup.definition.unit.tenant, bytes).await;
        let json = backup.reader.read(blocks).await.map_err(repository_failure)?;
        let entries = serde_json::from_slice(&json)
            .map_err(|error| Failure::internal(format!("failed to read a key-value store: {error}")))?;
        Ok((entries, reservation))
    }

    pub(super) async fn back_up_stores(
        &self,
        definition: &mut Definition,
        record: &mut RecordWriter,
        progress: &Progress,
    ) -> Result<()> {
        if definition.stores.is_empty() {
            return Ok(());
        }
        progress.set_phase("uploading key-value data", 800);
        let snapshot = self.parts.kv.replica().snapshot().await?;
        for stored in &mut definition.stores {
            let id = self.parts.kv.store_of(&definition.unit.tenant, &parse_name("kv", &stored.name)?)?;
            let (mut after, mut entries, mut bytes) = (None::<String>, Vec::new(), 0);
            loop {
                let reservation = self.reserve_value(&definition.unit.tenant, 0).await;
                let page = snapshot.page(&id, after.as_deref(), &reservation).await?;
                for SnapshotEntry { key, value, metadata, expires_ms } in page.entries {
                    bytes += key.len() + value.len();
                    let ends_part = bytes >= PART_BYTES || Digest::of(key.as_bytes()).0[0] == 0;
                    entries.push(Entry { key, value, metadata, expires_ms });
                    if ends_part {
                        stored.parts.push(write_part(record, std::mem::take(&mut entries)).await?);
                        bytes = 0;
                    }
                }
                after = page.next;
                if after.is_none() {
                    break;
                }
                // Reads of the local replica never yield.
                tokio::task::yield_now().await;
            }
            if !entries.is_empty() {
                stored.parts.push(write_part(record, entries).await?);
            }
        }
        Ok(())
    }

    pub(super) async fn has_keys(&self, tenant: &Name, name: &Name) -> Result<bool> {
        let page = Store { protect: self, tenant, name }.page(None).await?;
        Ok(!page.keys.is_empty() || page.next.is_some())
    }

    /// Writes a store's keys to a temporary store `name`, where they expire after a day.
    pub(crate) async fn load_store(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        stored: &StoreDefinition,
        name: &Name,
    ) -> Result<()> {
        self.api()?.check_permission(caller, "set", "key")?;
        let store = Store { protect: self, tenant: &backup.definition.unit.tenant, name };
        for blocks in &stored.parts {
            let (entries, _reservation) = self.read_part(backup, blocks).await?;
            store.put_all(entries, Some(DAY_MS)).await?;
        }
        Ok(())
    }

    /// Gives a store the content of the backup. Moves the values that this replaces to the store `retained`, and
    /// returns their number.
    pub(super) async fn restore_store(
        &self,
        backup: &OpenBackup,
        stored: &StoreDefinition,
        retained: &Name,
    ) -> Result<usize> {
        let (tenant, name) = (&backup.definition.unit.tenant, parse_name("kv", &stored.name)?);
        let (store, retained) =
            (Store { protect: self, tenant, name: &name }, Store { protect: self, tenant, name: retained });
        let mut wanted = BTreeMap::new();
        for blocks in &stored.parts {
            let (entries, _reservation) = self.read_part(backup, blocks).await?;
            wanted.extend(entries.iter().map(|entry| (Digest::of(entry.key.as_bytes()), checksum(entry))));
        }
        let (mut after, mut replaced) = (None, 0);
        loop {
            let page = store.page(after).await?;
            let mut moves = Vec::new();
            for key in page.keys {
                let wanted = wanted.get(&Digest::of(key.name.as_bytes())).copied();
                moves.push(store.retain(key, wanted, retained));
            }
            let moved: Vec<bool> = stream::iter(moves).buffer_unordered(WRITES_MAX).try_collect().await?;
            replaced += moved.into_iter().filter(|is_moved| *is_moved).count();
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        for blocks in &stored.parts {
            let (entries, _reservation) = self.read_part(backup, blocks).await?;
            store.put_all(entries, None).await?;
        }
        Ok(replaced)
    }
}
