use std::sync::Arc;
use std::time::Duration;

use fabric::{Code, Disk, NodeId};

use super::log::SLACK_BYTES;
use super::*;

fn entry(key: &str, version: u64, value: &str) -> StoreEntry {
    StoreEntry::new(key.to_owned(), version, value.into())
}

fn many_entries(count: u64) -> Vec<StoreEntry> {
    (0..count).map(|n| entry(&format!("q/{n:05}"), n, &"x".repeat(300))).collect()
}

fn new_disk() -> Arc<MemoryDisk> {
    Arc::default()
}

fn keys(store: &MergeStore) -> String {
    store.scan("").into_iter().map(|entry| entry.key).collect()
}

fn run_tasks(store: &MergeStore) {
    store.tasks().into_iter().for_each(|task| drop(tokio::spawn(task)));
}

async fn pass_virtual_seconds(seconds: u64) {
    let _ = tokio::time::timeout(Duration::from_secs(seconds), std::future::pending::<()>()).await;
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_accept_writes_and_converge() {
    let network = StoreNetwork::with_voters(&[0, 1, 2]);
    let [a, b, c] = [0, 1, 2].map(|node| network.store(node));
    [&a, &b, &c].into_iter().for_each(run_tasks);
    network.partition(&[0]);
    a.put(&[entry("cursor", 9, "a"), entry("tie", 1, "a"), entry("q/1", 1, ""), entry("q/2", 2, "")]).unwrap();
    b.put(&[entry("cursor", 5, "b"), entry("tie", 1, "b"), StoreEntry::floor("q/".into(), 1)]).unwrap();
    assert_eq!((a.flush().await, a.sync().await, b.flush().await), (false, false, true));
    network.partition(&[]);
    pass_virtual_seconds(30).await;
    assert_eq!((keys(&c).as_str(), c.version("cursor")), ("cursorq/2tie", Some(9)));
    assert!(a.scan("") == c.scan("") && b.scan("") == c.scan("") && a.is_ready());
}

#[tokio::test(start_paused = true)]
async fn traffic_depends_on_neither_stored_data_nor_cluster_size() {
    let mut costs = Vec::new();
    for (entries, nodes) in [(1, 3), (2_500, 200)] {
        let network = StoreNetwork::with_voters(&[0, 1, 2]);
        (0..nodes).for_each(|node| run_tasks(&network.start(node, new_disk())));
        network.store(0).put(&many_entries(entries)).unwrap();
        pass_virtual_seconds(61).await;
        assert_eq!(network.store(2).list("").len() as u64, entries);
        network.take_bytes_sent();
        pass_virtual_seconds(60).await;
        let idle = network.take_bytes_sent();
        network.store(1).put(&[entry("new", 1, "")]).unwrap();
        pass_virtual_seconds(2).await;
        assert_eq!(network.store(0).version("new"), Some(1));
        costs.push((idle, network.take_bytes_sent()));
    }
    assert!(costs[0] == costs[1] && costs[0].0 < 4_000, "{costs:?}");
}

#[tokio::test]
async fn data_survives_the_replacement_of_the_only_voter() {
    let network = StoreNetwork::with_voters(&[0]);
    let (old, new, entries) = (network.store(0), network.start(1, new_disk()), many_entries(1_500));
    new.write(entries.clone()).await.unwrap();
    assert!(new.list("").is_empty() && new.read("q/").await.unwrap() == entries);
    assert!(old.hand_over(&[]).await.is_err());
    old.hand_over(&[NodeId([1; 32])]).await.unwrap();
    assert!(new.scan("") == entries);
}

#[tokio::test]
async fn a_restarted_peer_is_compared_from_its_first_key() {
    let network = StoreNetwork::with_voters(&[0, 1]);
    for key in ["a", "b"] {
        network.start(0, new_disk()).put(&[entry(key, 1, "")]).unwrap();
        assert!(network.store(1).sync().await);
    }
    assert_eq!(keys(&network.store(1)), "ab");
}

#[test]
fn damage_loses_only_the_rest_of_one_write() {
    let disk = new_disk();
    let store = MergeStore::standalone(disk.clone());
    store.put(&[entry("a", 1, ""), entry("b", 1, "")]).unwrap();
    store.put(&[entry("c", 1, "")]).unwrap();
    let intact = disk.read(STORE_FILE).unwrap().unwrap();
    for at in 0..intact.len() {
        let (mut flipped, frame) = (intact.clone(), 3 * at / intact.len());
        flipped[at] ^= 16;
        for (bytes, expected) in [(&flipped[..], ["cd", "acd", "abd"]), (&intact[..at], ["d", "ad", "abd"])] {
            disk.write(STORE_FILE, bytes).unwrap();
            MergeStore::standalone(disk.clone()).put(&[entry("d", 1, "")]).unwrap();
            assert_eq!(keys(&MergeStore::standalone(disk.clone())), expected[frame], "byte {at}");
        }
    }
}

#[tokio::test]
async fn a_damaged_entry_is_fetched_again() {
    let (network, disk) = (StoreNetwork::with_voters(&[0, 1]), new_disk());
    let store = network.start(0, disk.clone());
    network.store(1).put(&[entry("a", 1, "bill")]).unwrap();
    store.sync().await;
    disk.write(STORE_FILE, &vec![0; store.list("")[0].bytes]).unwrap();
    assert_eq!(store.get("a"), None);
    store.maintain();
    store.sync().await;
    assert_eq!(store.get("a"), Some(entry("a", 1, "bill")));
}

#[test]
fn overwritten_deleted_and_expired_entries_free_their_space() {
    let (network, disk, value) = (StoreNetwork::with_voters(&[0]), new_disk(), "x".repeat(10_000));
    let store = network.start(0, disk.clone());
    store.put(&[entry("a", 1, "bill")]).unwrap();
    for n in 1..=300 {
        let expiring = StoreEntry { expires_ms: n, ..entry(&format!("e{n}"), 1, &value) };
        let (queued, floor) = (entry(&format!("q/{n}"), n, &value), StoreEntry::floor("q/".into(), n - 1));
        store.put(&[entry("b", n, &value), expiring, queued, floor]).unwrap();
        network.set_time(n);
        store.maintain();
    }
    assert!((disk.read(STORE_FILE).unwrap().unwrap().len() as u64) < SLACK_BYTES + 100_000);
    let reopened = network.start(0, disk);
    reopened.maintain();
    assert_eq!([keys(&store), keys(&reopened)], ["abq/300"; 2]);
}

#[tokio::test]
async fn the_largest_value_replicates_and_a_larger_one_is_rejected() {
    let network = StoreNetwork::with_voters(&[0, 1]);
    let (store, sized) = (network.store(0), |bytes: usize| [StoreEntry::new("z".into(), 1, vec![7; bytes])]);
    assert_eq!(store.put(&sized(STORE_VALUE_BYTES_MAX + 1)).unwrap_err().code, Code::Limit);
    store.put(&sized(STORE_VALUE_BYTES_MAX)).unwrap();
    store.flush().await;
    assert_eq!(network.store(1).version("z"), Some(1));
}
