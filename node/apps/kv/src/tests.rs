//! Replicas that call each other in memory, with partitions and simulated time.

mod confirmations;
mod imports;
mod large_values;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fabric::{CallError, Code, HostDirectory, NodeId, Refusal, Rpc, RpcKind};
use parking_lot::Mutex;

use crate::backup::KvRestore;
use crate::clock::StampV1;
use crate::entry::{EntryHeaderV1, EntryV1};
use crate::messages::PushV1;
use crate::replica::{Replica, ReplicaEnv};
use crate::request::{ExpiryV1, KvRequestV1, KvResponseV1};
use crate::storage::{Storage, Write};

const STORE: &str = "acme/shop";
const DAY_MS: u64 = 24 * 3_600_000;

/// The network and the clock that all nodes share.
#[derive(Default)]
struct Net {
    replicas: Mutex<BTreeMap<NodeId, Replica>>,
    cut_off: Mutex<BTreeSet<NodeId>>,
    sealed: Mutex<BTreeSet<NodeId>>,
    /// The store of a deleted tenant.
    deleted_store: Mutex<String>,
    now_ms: AtomicU64,
    /// The stores have opted out of a second replica's confirmation.
    allows_local_writes: AtomicBool,
    /// The node that has a quorum with the witnesses.
    lone_leader: Mutex<Option<NodeId>>,
    /// Only ordinary messages arrive.
    drops_large: AtomicBool,
    /// The number of ordinary messages after which their sender is cut off.
    messages_left: Mutex<Option<u32>>,
}

struct TestNode {
    net: Arc<Net>,
    me: NodeId,
}

#[async_trait]
impl ReplicaEnv for TestNode {
    fn node(&self) -> NodeId {
        self.me
    }
    fn now_ms(&self) -> u64 {
        self.net.now_ms.load(Ordering::Relaxed)
    }
    fn replica_nodes(&self) -> Vec<NodeId> {
        self.net.replicas.lock().keys().copied().collect()
    }
    fn is_alive(&self, node: NodeId) -> bool {
        let cut_off = self.net.cut_off.lock();
        !cut_off.contains(&node) && !cut_off.contains(&self.me)
    }
    fn check_unsealed(&self) -> Result<(), Refusal> {
        let is_sealed = self.net.sealed.lock().contains(&self.me);
        if is_sealed { Err(Refusal::new(Code::NotReady, "sealed")) } else { Ok(()) }
    }
    fn allows_local_writes(&self, _: &str) -> bool {
        self.net.allows_local_writes.load(Ordering::Relaxed)
    }
    async fn leads_without_peers(&self) -> bool {
        *self.net.lone_leader.lock() == Some(self.me)
    }
    fn has_disk_space(&self) -> bool {
        true
    }
    fn store_exists(&self, store: &str) -> bool {
        *self.net.deleted_store.lock() != store
    }
    async fn call_large(&self, node: NodeId, kind: RpcKind, message: &[u8]) -> Result<Vec<u8>, Refusal> {
        if !self.is_alive(node) || self.net.drops_large.load(Ordering::Relaxed) {
            return Err(Refusal::new(Code::Unreachable, "it is cut off"));
        }
        let other = self.net.replicas.lock()[&node].clone();
        other.serve_large(kind, message.to_vec()).await
    }
}

#[async_trait]
impl Rpc for TestNode {
    async fn call(&self, node: NodeId, kind: RpcKind, body: Vec<u8>, _: Duration) -> Result<Vec<u8>, CallError> {
        if !self.is_alive(node) {
            return Err(CallError::Unreachable { node, cause: "it is cut off".to_owned() });
        }
        let other = self.net.replicas.lock()[&node].clone();
        let response = other.serve(kind, &body).await.map_err(CallError::Refused);
        let mut left = self.net.messages_left.lock();
        if *left == Some(0) {
            *left = None;
            self.net.cut_off.lock().insert(self.me);
            return Err(CallError::ConnectionLost { node, cause: "it is cut off".to_owned() });
        }
        *left = left.map(|count| count - 1);
        response
    }
}

impl Net {
    fn add(self: &Arc<Self>, node: u8, data: &Path) -> Replica {
        let me = NodeId([node; 32]);
        let env = Arc::new(TestNode { net: self.clone(), me });
        let disk = HostDirectory::open(&data.join(node.to_string())).unwrap();
        let replica = Replica::new(env.clone(), env, Arc::new(disk));
        self.replicas.lock().insert(me, replica.clone());
        replica
    }

    fn advance(&self, ms: u64) {
        self.now_ms.fetch_add(ms, Ordering::Relaxed);
    }

    fn cut_off(&self, node: u8) {
        self.cut_off.lock().insert(NodeId([node; 32]));
    }

    fn allow_local_writes(&self) {
        self.allows_local_writes.store(true, Ordering::Relaxed);
    }

    fn heal(&self) {
        self.cut_off.lock().clear();
    }
}

async fn put(replica: &Replica, key: &str, value: &str, ttl: Option<u64>) {
    let (value, expiry) = (value.as_bytes().to_vec(), ttl.map(ExpiryV1::After));
    let request = KvRequestV1::Put { key: key.to_owned(), value, metadata: None, expiry };
    assert_eq!(replica.handle(STORE, request).await, Ok(KvResponseV1::Done));
}

async fn delete(replica: &Replica, key: &str) {
    assert_eq!(replica.handle(STORE, KvRequestV1::Delete { key: key.to_owned() }).await, Ok(KvResponseV1::Done));
}

async fn get(replica: &Replica, key: &str) -> Option<String> {
    match replica.handle(STORE, KvRequestV1::Get { key: key.to_owned() }).await.unwrap() {
        KvResponseV1::Value(value) => value.map(|value| String::from_utf8(value.bytes).unwrap()),
        other => panic!("{other:?}"),
    }
}

async fn sync_all(replicas: &[Replica]) {
    for replica in replicas {
        replica.sync_once().await.unwrap();
    }
}

fn checksum(replica: &Replica) -> u64 {
    replica.with_storage(Storage::store_checksums).unwrap().iter().map(|one| one.sum).sum()
}

#[tokio::test]
async fn a_snapshot_ignores_later_writes() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let replica = net.add(1, data.path());
    net.advance(1_000);
    for key in ["a", "b", "gone"] {
        put(&replica, key, "old", None).await;
    }
    delete(&replica, "gone").await;
    sync_all(std::slice::from_ref(&replica)).await;
    let snapshot = replica.snapshot().await.unwrap();
    delete(&replica, "a").await;
    put(&replica, "b", "new", None).await;
    put(&replica, "c", "new", None).await;
    let page = snapshot.page(STORE, None, &crate::Account::standalone().reservation()).await.unwrap();
    let entries: Vec<_> = page.entries.iter().map(|it| (it.key.as_str(), it.value.as_slice())).collect();
    assert_eq!(entries, [("a", &b"old"[..]), ("b", &b"old"[..])]);
    assert_eq!(page.next, None);
}

#[tokio::test]
async fn a_sealed_replica_acknowledges_only_writes_that_a_staying_node_has() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let old = net.add(1, data.path());
    net.advance(1_000);
    put(&old, "before", "a", None).await;
    assert!(old.hand_over(&[]).await.is_err());
    let new = net.add(2, data.path());
    net.sealed.lock().insert(NodeId([1; 32]));
    old.hand_over(&[NodeId([2; 32])]).await.unwrap();
    put(&old, "during", "b", None).await;
    assert_eq!(checksum(&new), checksum(&old));
    net.sealed.lock().insert(NodeId([2; 32]));
    let refused = old.handle(STORE, KvRequestV1::Delete { key: "before".to_owned() }).await;
    assert_eq!(refused.unwrap_err().code, Code::NotReady);
}

#[tokio::test]
async fn the_last_writer_wins_on_both_sides_of_a_partition() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let all = [1, 2, 3].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    put(&all[0], "both", "first", None).await;
    put(&all[0], "gone", "first", None).await;
    let has_it =
        |replica: &&Replica| replica.with_storage(|storage| storage.get(STORE, "both", 1_000, 100)).unwrap().is_some();
    assert!(all.iter().filter(has_it).count() >= 2, "a write is on two disks when it is acknowledged");
    sync_all(&all).await;
    assert_eq!(get(&all[2], "both").await.as_deref(), Some("first"));

    net.allow_local_writes();
    net.cut_off(3);
    net.advance(1_000);
    put(&all[2], "both", "alone", None).await;
    delete(&all[2], "gone").await;
    put(&all[2], "own", "alone", None).await;
    assert_eq!(get(&all[2], "own").await.as_deref(), Some("alone"), "a partitioned node keeps serving");
    net.advance(1_000);
    put(&all[1], "both", "together", None).await;
    assert_eq!(get(&all[1], "own").await, None);
    net.heal();
    sync_all(&all).await;
    for replica in &all {
        assert!(!replica.has_orphans());
        assert_eq!(get(replica, "both").await.as_deref(), Some("together"));
        assert_eq!((get(replica, "gone").await, get(replica, "own").await.as_deref()), (None, Some("alone")));
        assert_eq!(checksum(replica), checksum(&all[0]));
    }

    *net.deleted_store.lock() = STORE.to_owned();
    all[0].remove_orphans();
    sync_all(&all).await;
    assert!(checksum(&all[0]) == 0 && all[1].has_orphans(), "the others do not bring it back");
}

#[tokio::test]
async fn new_replica_syncs_before_serving_reads() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let first = net.add(1, data.path());
    net.advance(1_000);
    // More keys than one request compares, and more bytes than fit in one message.
    let entry = |number: u64| {
        let value = vec![7; if number.is_multiple_of(500) { 1 << 20 } else { 1 }];
        let stamp = StampV1 { time: number + 1, node: 1 };
        let head = EntryHeaderV1 { stamp, length: Some(value.len() as u32), ..EntryHeaderV1::default() };
        EntryV1 { key: format!("{number:05}"), head, value: Some(value) }
    };
    for part in 0..6 {
        let entries = (part * 500..(part + 1) * 500).map(entry).collect();
        first.commit(Write::Replicated(PushV1 { store: STORE.to_owned(), entries })).await.unwrap();
    }
    first.sync_once().await.unwrap();
    let second = net.add(2, data.path());
    second.sync_once().await.unwrap();
    assert_eq!(checksum(&first), checksum(&second));
    assert_eq!(get(&second, "02999").await.map(|value| value.len()), Some(1));

    let list = |after: Option<String>| KvRequestV1::List { prefix: "02".to_owned(), after, limit: 600 };
    let Ok(KvResponseV1::Page(page)) = second.handle(STORE, list(None)).await else { panic!("no list") };
    assert_eq!((page.keys.len(), page.next.as_deref()), (600, Some("02599")));
    let Ok(KvResponseV1::Page(page)) = second.handle(STORE, list(page.next)).await else { panic!("no list") };
    assert_eq!((page.keys.len(), page.next), (400, None));
}

#[tokio::test]
async fn long_partitioned_replica_does_not_resurrect_deleted_keys() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let all = [1, 2, 3].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    put(&all[0], "deleted", "x", None).await;
    put(&all[0], "session", "x", Some(60)).await;
    net.advance(1_000);
    sync_all(&all).await;
    net.cut_off(3);
    delete(&all[0], "deleted").await;
    net.advance(DAY_MS);
    net.allow_local_writes();
    put(&all[2], "own", "x", None).await;
    net.advance(7 * DAY_MS);
    sync_all(&all[..2]).await;
    assert_eq!(checksum(&all[0]), 0, "neither the deletion nor the session is remembered");

    net.heal();
    sync_all(&all).await;
    sync_all(&all).await;
    for replica in &all {
        assert_eq!((get(replica, "deleted").await, get(replica, "own").await.as_deref()), (None, Some("x")));
    }
}

#[tokio::test]
async fn long_absent_replica_keeps_keys_that_its_successors_never_had() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let old = net.add(1, data.path());
    net.advance(1_000);
    put(&old, "only-here", "old", None).await;
    put(&old, "both", "old", None).await;
    net.advance(1_000);
    old.sync_once().await.unwrap();
    net.cut_off(1);
    net.advance(DAY_MS);
    let mut all = vec![net.add(2, data.path()), net.add(3, data.path())];
    sync_all(&all).await;
    put(&all[0], "both", "new", None).await;
    net.advance(7 * DAY_MS);
    sync_all(&all).await;

    net.heal();
    all.insert(0, old);
    sync_all(&all).await;
    for replica in &all {
        assert_eq!(get(replica, "only-here").await.as_deref(), Some("old"));
        assert_eq!(get(replica, "both").await.as_deref(), Some("new"));
    }
}

#[tokio::test]
async fn replica_filled_during_a_long_absence_inherits_the_deletions() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let mut all = Vec::from([1, 2, 3].map(|node| net.add(node, data.path())));
    net.advance(1_000);
    put(&all[0], "deleted", "x", None).await;
    net.advance(1_000);
    sync_all(&all).await;
    net.cut_off(3);
    delete(&all[0], "deleted").await;
    net.advance(8 * DAY_MS);
    sync_all(&all[..2]).await;
    // The returning replica meets this new one first.
    all.insert(0, net.add(0, data.path()));
    all[0].sync_once().await.unwrap();

    net.heal();
    all[3].sync_once().await.unwrap();
    for replica in &all {
        assert_eq!(get(replica, "deleted").await, None);
    }
}

async fn export_parts(replica: &Replica) -> Vec<PushV1> {
    let (mut contents, mut parts) = (replica.export().await.unwrap(), Vec::new());
    while let Some(part) = contents.next_part().await.unwrap() {
        parts.push(part);
    }
    parts
}

#[tokio::test]
async fn replica_is_restored_from_its_backup() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let all = [1, 2].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    sync_all(&all).await;
    let entry = |number: u64| {
        let head = EntryHeaderV1 {
            stamp: StampV1 { time: number + 1, node: 1 },
            length: Some(1_000),
            ..EntryHeaderV1::default()
        };
        EntryV1 { key: format!("{number:05}"), head, value: Some(vec![b'a' + (number % 26) as u8; 1_000]) }
    };
    let entries = (0..3_000).map(entry).collect();
    all[0].commit(Write::Replicated(PushV1 { store: STORE.to_owned(), entries })).await.unwrap();
    put(&all[0], "session", "short", Some(60)).await;
    delete(&all[0], "00007").await;
    sync_all(&all).await;
    let parts = export_parts(&all[1]).await;
    assert_eq!(parts.iter().map(|part| part.entries.len()).sum::<usize>(), 3_000, "deleted keys are omitted");

    // Adding a key changes only the part that contains it.
    put(&all[0], "00100x", "new", None).await;
    sync_all(&all).await;
    let new_parts = export_parts(&all[1]).await;
    let changed = new_parts.iter().filter(|part| !parts.contains(part)).count();
    assert!(parts.len() > 5 && changed == 1, "{changed} of {}", parts.len());

    let (new_net, disk) = (Arc::new(Net::default()), HostDirectory::open(&data.path().join("9")).unwrap());
    new_net.advance(100_000);
    let importer = KvRestore::begin(&disk, 100_000).unwrap();
    parts.into_iter().for_each(|part| importer.add(part).unwrap());
    drop((importer, disk));
    let restored = new_net.add(9, data.path());
    restored.sync_once().await.unwrap();
    assert_eq!(get(&restored, "02999").await.map(|value| value.len()), Some(1_000));
    assert_eq!((get(&restored, "00007").await, get(&restored, "session").await), (None, None), "its time is over");
}

#[tokio::test]
async fn sites_merge_the_namespaces_of_one_app_in_both_directions() {
    let data = tempfile::tempdir().unwrap();
    let [here, there] = [1, 2].map(|node| Arc::new(Net::default()).add(node, data.path()));
    let id = |tenant: &str, app: &str, binding: &str| {
        format!("{tenant}/{}", crate::namespace::store_name(&app.parse().unwrap(), binding).unwrap())
    };
    let put = KvRequestV1::Put { key: "a".into(), value: vec![1], metadata: None, expiry: None };
    here.handle(&id("acme.1", "shop", "HERE"), put.clone()).await.unwrap();
    for (app, binding) in [("shop", "KV"), ("shop", "THERE"), ("blog", "THERE")] {
        there.handle(&id("acme.2", app, binding), put.clone()).await.unwrap();
    }
    sync_all(&[here.clone(), there.clone()]).await;
    let call = |kind: RpcKind, body: Vec<u8>| -> fabric::BoxFuture<_> {
        let there = there.clone();
        Box::pin(async move { there.serve_site("acme.2/shop", kind, body).await })
    };
    here.merge_with_site("acme.1/shop", &call).await.unwrap();
    let stores = |replica: &Replica| -> BTreeSet<String> {
        replica.with_storage(Storage::store_checksums).unwrap().into_iter().map(|one| one.store).collect()
    };
    let merged = |tenant: &str| BTreeSet::from(["KV", "HERE", "THERE"].map(|binding| id(tenant, "shop", binding)));
    assert_eq!(stores(&here), merged("acme.1"));
    assert_eq!(stores(&there), merged("acme.2").into_iter().chain([id("acme.2", "blog", "THERE")]).collect());
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_replica_covers_a_lost_push() {
    let (data, net) = (tempfile::tempdir().unwrap(), Arc::new(Net::default()));
    let replicas = [1, 2].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    sync_all(&replicas).await;
    net.allow_local_writes();
    net.cut_off(2);
    put(&replicas[0], "a", "new", None).await;
    net.heal();
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(replicas[1].refresh().await.unwrap().age >= Duration::from_secs(20));
    assert_eq!(get(&replicas[1], "a").await, None);

    let (age, synced) = tokio::join!(replicas[1].refresh(), replicas[1].sync_once());
    let age = synced.and(age).unwrap();
    assert!(age.age < Duration::from_secs(5) && !age.is_partial, "{age:?}");
    assert_eq!(get(&replicas[1], "a").await.as_deref(), Some("new"));

    net.cut_off(1);
    sync_all(&replicas[1..]).await;
    assert!(replicas[1].refresh().await.unwrap().is_partial);
}
