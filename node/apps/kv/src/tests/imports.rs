//! Imports, which set all of their keys or none.

use tokio::io::AsyncWriteExt;

use super::*;
use crate::import_format::{END, KeyWrite};
use crate::limits::{IMPORT_HOLD, TENANT_BYTES_MAX};
use crate::storage::{is_staging, staging_id};

fn entry(key: &str, value: &str) -> Vec<u8> {
    let write = KeyWrite { key: key.into(), value: value.into(), metadata: None, expiry: None };
    (write.line() + value).into_bytes()
}

/// The entries `old` and `added`, and enough data that both are staged before more input is read.
fn entries() -> Vec<u8> {
    [entry("old", "imported"), entry("added", "imported"), entry("large", &"x".repeat(3 << 20))].concat()
}

async fn cluster(data: &Path) -> (Arc<Net>, [Replica; 2]) {
    let net = Arc::new(Net::default());
    net.advance(1_000);
    let all = [1, 2].map(|node| net.add(node, data));
    put(&all[0], "old", "before", None).await;
    sync_all(&all).await;
    (net, all)
}

fn has_staging(replica: &Replica) -> bool {
    replica.store_sizes().unwrap().iter().any(|(store, _)| is_staging(store))
}

async fn assert_unchanged(all: &[Replica]) {
    for replica in all {
        assert_eq!((get(replica, "old").await.as_deref(), get(replica, "added").await), (Some("before"), None));
    }
}

/// Charges bytes to a store without storing them.
async fn fill(replica: &Replica, store: &str, bytes: u64) {
    replica.with_write_lock(|storage, _, _| storage.charge(store, bytes as u32)).await.unwrap();
}

#[tokio::test]
async fn an_import_is_on_all_replicas_when_it_returns() {
    let data = tempfile::tempdir().unwrap();
    let (_net, all) = cluster(data.path()).await;
    put(&all[1], "kept", "before", None).await;
    let many: Vec<u8> = (0..2_500).flat_map(|number| entry(&format!("k{number}"), "first")).collect();
    let expired = b"{\"key\":\"kept\",\"bytes\":0,\"expiration\":1}\n".to_vec();
    let input = [entries(), many, entry("k0", "last"), expired, END.into()].concat();
    assert_eq!(all[0].import(STORE, &input[..], true).await, Ok(2_503));
    assert_unchanged(&all).await;
    assert_eq!(all[0].import(STORE, &input[..], false).await, Ok(2_503));
    for replica in &all {
        for (key, value) in [("old", "imported"), ("kept", "before"), ("k0", "last"), ("k2499", "first")] {
            assert_eq!(get(replica, key).await.as_deref(), Some(value));
        }
        assert!(get(replica, "large").await.is_some_and(|value| value.len() == 3 << 20) && !has_staging(replica));
    }
}

#[tokio::test]
async fn malformed_and_truncated_imports_change_nothing() {
    let data = tempfile::tempdir().unwrap();
    let (_net, all) = cluster(data.path()).await;
    for (rest, expected) in [
        ("", "entry 4: the import is incomplete"),
        ("{\"key\":\"a\",\"bytes\":5}\nab", "entry 4: the import is incomplete"),
        ("{\"key\":\"a\"}\n\n", "entry 4: expected a line"),
        ("{\"key\":\"..\",\"bytes\":0}\n\n", "entry 4: invalid key"),
        ("{\"key\":\"a\",\"bytes\":26214401}\n", "limit of 26214400 bytes"),
        ("\nmore", "data follows"),
    ] {
        let message = all[0].import(STORE, &[entries(), rest.into()].concat()[..], false).await.unwrap_err().message;
        assert!(message.contains(expected) && message.ends_with("nothing was written"), "{message}");
        assert!(!has_staging(&all[0]));
        assert_unchanged(&all).await;
    }
}

#[tokio::test]
async fn an_import_beyond_a_limit_changes_nothing() {
    let data = tempfile::tempdir().unwrap();
    let (_net, all) = cluster(data.path()).await;
    let input = [entries(), END.into()].concat();
    for (store, expected) in [(STORE, "store is full (limit: 2 GiB)"), ("acme/other", "storage is full (limit: 4 GiB)")]
    {
        fill(&all[0], store, TENANT_BYTES_MAX / 2 - (1 << 20)).await;
        let refusal = all[0].import(STORE, &input[..], false).await.unwrap_err();
        assert!(refusal.code == Code::Limit && refusal.message.contains(expected), "{refusal}");
        assert!(!has_staging(&all[0]));
        assert_unchanged(&all).await;
    }
}

#[tokio::test]
async fn staged_keys_are_invisible_and_removed_after_a_disconnect() {
    let data = tempfile::tempdir().unwrap();
    let (_net, all) = cluster(data.path()).await;
    let (mut client, input) = tokio::io::duplex(1 << 16);
    let interrupt = async {
        client.write_all(&entries()).await.unwrap();
        while !has_staging(&all[0]) {
            tokio::task::yield_now().await;
        }
        sync_all(&all).await;
        assert!(has_staging(&all[0]) && !has_staging(&all[1]) && !all[0].has_orphans());
        assert_unchanged(&all).await;
    };
    tokio::select! {
        result = all[0].import(STORE, input, false) => panic!("{result:?}"),
        () = interrupt => {}
    }
    sync_all(&all).await;
    assert!(!has_staging(&all[0]));
    assert_unchanged(&all).await;
}

#[tokio::test]
async fn the_loss_of_the_importing_node_leaves_all_keys_or_none() {
    let parts = ["a", "b", "c"].map(|key| entry(key, &"x".repeat(1 << 20))).concat();
    let (input, mut outcomes) = ([parts, entries(), END.into()].concat(), BTreeSet::new());
    for messages in 0.. {
        let data = tempfile::tempdir().unwrap();
        let (net, [lost, survivor]) = cluster(data.path()).await;
        *net.messages_left.lock() = Some(messages);
        let result = lost.import(STORE, &input[..], false).await;
        let is_uninterrupted = net.messages_left.lock().take().is_some();
        net.cut_off(1);
        net.advance(IMPORT_HOLD.as_millis() as u64);
        survivor.sync_once().await.unwrap();
        let is_imported = get(&survivor, "old").await.as_deref() == Some("imported");
        for key in ["a", "b", "c", "added", "large"] {
            assert_eq!(get(&survivor, key).await.is_some(), is_imported, "{key} after {messages} messages");
        }
        let is_unwritten = result.as_ref().is_err_and(|it| it.message.ends_with("nothing was written"));
        assert!(is_imported != is_unwritten && !has_staging(&survivor), "{result:?} after {messages} messages");
        outcomes.insert((result.is_ok(), is_imported));
        if is_uninterrupted {
            break;
        }
    }
    assert_eq!(outcomes, [(false, false), (false, true), (true, true)].into());
}

#[tokio::test]
async fn an_import_needs_a_second_voter_if_there_is_one() {
    let data = tempfile::tempdir().unwrap();
    let (net, all) = cluster(data.path()).await;
    let input = [entries(), END.into()].concat();
    net.drops_large.store(true, Ordering::Relaxed);
    for _ in 0..2 {
        let message = all[0].import(STORE, &input[..], false).await.unwrap_err().message;
        assert!(message.contains("another voter") && message.ends_with("nothing was written"), "{message}");
        assert!(!all.iter().any(has_staging));
        assert_unchanged(&all).await;
        net.cut_off(2);
    }
}

#[tokio::test]
async fn a_committed_import_resumes_after_a_crash_and_keeps_later_writes() {
    let data = tempfile::tempdir().unwrap();
    let (net, [crashing, other]) = cluster(data.path()).await;
    let staging = staging_id(STORE, 1);
    net.allow_local_writes();
    for key in ["a", "b", "old"] {
        let value = if key == "a" { vec![b'x'; 2 << 20] } else { b"imported".into() };
        let request = KvRequestV1::Put { key: key.into(), value, metadata: None, expiry: None };
        net.cut_off(2);
        crashing.handle(&staging, request).await.unwrap();
    }
    let first_batch = crashing.with_write_lock(|storage, origin, clock| {
        storage.commit_import(&staging, clock.tick(origin.now_ms, 0))?;
        storage.advance_import(&staging, origin)
    });
    assert_eq!(first_batch.await, Ok(false));
    net.advance(1_000);
    put(&other, "b", "later", None).await;

    net.replicas.lock().remove(&NodeId([1; 32]));
    drop(crashing);
    net.heal();
    let all = [net.add(1, data.path()), other];
    sync_all(&all).await;
    for replica in &all {
        assert_eq!([get(replica, "b").await.unwrap(), get(replica, "old").await.unwrap()], ["later", "imported"]);
        assert!(get(replica, "a").await.is_some() && !has_staging(replica));
    }
}
