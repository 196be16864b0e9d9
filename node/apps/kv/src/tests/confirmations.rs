//! When a write is acknowledged.

use super::*;
use crate::limits::SMALL_VALUE_BYTES_MAX;

fn put_request(bytes: usize) -> KvRequestV1 {
    KvRequestV1::Put { key: "key".to_owned(), value: vec![b'x'; bytes], metadata: None, expiry: None }
}

#[tokio::test]
async fn cut_off_replica_serves_reads_and_refuses_writes() {
    let data = tempfile::tempdir().unwrap();
    let net = Arc::new(Net::default());
    let all = [1, 2, 3].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    put(&all[2], "key", "old", None).await;
    sync_all(&all).await;
    net.cut_off(3);
    for request in [put_request(1), put_request(SMALL_VALUE_BYTES_MAX + 1), KvRequestV1::Delete { key: "key".into() }] {
        assert_eq!(all[2].handle(STORE, request).await.unwrap_err().code, Code::NotReady);
    }
    assert_eq!(get(&all[2], "key").await.as_deref(), Some("old"));
    put(&all[0], "other", "new", None).await;
    net.heal();
    sync_all(&all).await;
    assert_eq!(get(&all[0], "key").await.as_deref(), Some("old"), "a refused write does not appear later");
}

#[tokio::test]
async fn write_fails_if_a_live_peer_does_not_confirm_it() {
    let data = tempfile::tempdir().unwrap();
    let net = Arc::new(Net::default());
    let all = [1, 2].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    *net.lone_leader.lock() = Some(NodeId([1; 32]));
    net.drops_large.store(true, Ordering::Relaxed);
    let result = all[0].handle(STORE, put_request(SMALL_VALUE_BYTES_MAX + 1)).await;
    assert_eq!(result.unwrap_err().code, Code::NotReady);
}

#[tokio::test]
async fn one_replica_suffices_if_a_quorum_confirms_that_the_others_are_down() {
    let data = tempfile::tempdir().unwrap();
    let net = Arc::new(Net::default());
    let all = [1, 2].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    net.cut_off(2);
    assert_eq!(all[0].handle(STORE, put_request(1)).await.unwrap_err().code, Code::NotReady);
    *net.lone_leader.lock() = Some(NodeId([1; 32]));
    put(&all[0], "key", "alone", None).await;
    assert_eq!(all[1].handle(STORE, put_request(1)).await.unwrap_err().code, Code::NotReady);
    net.heal();
    sync_all(&all).await;
    assert_eq!(get(&all[1], "key").await.as_deref(), Some("alone"));
}

#[tokio::test]
async fn catching_up_fails_if_unreachable_replicas_may_have_a_write() {
    let data = tempfile::tempdir().unwrap();
    let net = Arc::new(Net::default());
    let all = [1, 2, 3].map(|node| net.add(node, data.path()));
    net.advance(1_000);
    assert_eq!(all[0].catch_up(STORE).await, Ok(()));
    net.cut_off(1);
    put(&all[1], "key", "new", None).await;
    net.heal();
    net.cut_off(2);
    net.cut_off(3);
    assert_eq!(all[0].catch_up(STORE).await.unwrap_err().code, Code::NotReady);
    net.heal();
    net.cut_off(2);
    assert_eq!(all[0].catch_up(STORE).await, Ok(()));
    assert_eq!(get(&all[0], "key").await.as_deref(), Some("new"));
    net.allow_local_writes();
    assert_eq!(all[0].catch_up(STORE).await.unwrap_err().code, Code::NotReady);
}
