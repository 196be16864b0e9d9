//! Values above the size of an ordinary message.

use fabric::{BoxFuture, wire};

use super::*;
use crate::limits::{SMALL_VALUE_BYTES_MAX, VALUE_BYTES_MAX};
use crate::messages::{OFFER_LARGE, PUSH_LARGE, ValuePartV1};
use crate::request::bytes_to_reserve;
use crate::{DB_FILE, OwnWrites};

const APP: &str = "acme.1/shop";

/// A value whose parts all differ.
fn large(seed: u8, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut value);
    value
}

async fn write(replica: &Replica, key: &str, value: &[u8]) -> Result<KvResponseV1, Refusal> {
    replica.handle(APP, KvRequestV1::Put { key: key.into(), value: value.into(), metadata: None, expiry: None }).await
}

/// Reads the replica's file, even before its first sync.
fn stored(replica: &Replica, store: &str, key: &str) -> Option<Vec<u8>> {
    replica.load_large(store, key).unwrap().entries.pop()?.value
}

fn cluster<const N: usize>(data: &Path, nodes: [u8; N]) -> (Arc<Net>, [Replica; N]) {
    let net = Arc::new(Net::default());
    net.advance(1_000);
    let replicas = nodes.map(|node| net.add(node, data));
    (net, replicas)
}

#[tokio::test]
async fn the_largest_value_is_pushed_and_synced_in_both_directions() {
    let data = tempfile::tempdir().unwrap();
    let (net, all) = cluster(data.path(), [1, 2, 3]);
    let (first, second) = (large(1, VALUE_BYTES_MAX), large(2, SMALL_VALUE_BYTES_MAX + 1));
    net.cut_off(3);
    write(&all[0], "first", &first).await.unwrap();
    assert!(stored(&all[1], APP, "first").as_ref() == Some(&first), "it is on two disks when it is acknowledged");
    net.allow_local_writes();
    write(&all[2], "second", &second).await.unwrap();
    net.heal();
    all[2].sync_once().await.unwrap();
    for replica in &all {
        assert!(stored(replica, APP, "first").as_ref() == Some(&first));
        assert!(stored(replica, APP, "second").as_ref() == Some(&second));
    }
    let refused = all[2].handle_up_to(APP, KvRequestV1::Get { key: "first".into() }, second.len()).await;
    assert_eq!(bytes_to_reserve(&refused.unwrap_err()), Some(VALUE_BYTES_MAX));
    assert_eq!(write(&all[0], "over", &vec![0; VALUE_BYTES_MAX + 1]).await.unwrap_err().code, Code::TooLarge);
}

#[tokio::test]
async fn a_failed_transfer_keeps_the_old_value_and_delays_no_small_one() {
    let data = tempfile::tempdir().unwrap();
    let (net, all) = cluster(data.path(), [1, 2]);
    let (old, new) = (large(1, 3 << 20), large(2, 2 << 20));
    write(&all[0], "a", &old).await.unwrap();
    net.allow_local_writes();
    net.cut_off(2);
    write(&all[0], "a", &new).await.unwrap();
    write(&all[0], "z", b"small").await.unwrap();
    net.heal();
    net.drops_large.store(true, Ordering::Relaxed);
    sync_all(&all).await;
    assert!(stored(&all[1], APP, "a") == Some(old) && stored(&all[1], APP, "z") == Some(b"small".into()));
    assert!(!all[1].is_complete() && all[0].hand_over(&[NodeId([2; 32])]).await.is_err());

    let mut truncated = all[0].load_large(APP, "a").unwrap().encode_large();
    truncated.drain(..1);
    assert_eq!(all[1].serve_large(PUSH_LARGE, truncated).await.unwrap_err().code, Code::Garbled);
    net.drops_large.store(false, Ordering::Relaxed);
    sync_all(&all).await;
    assert!(stored(&all[1], APP, "a") == Some(new) && all[1].is_complete());
}

#[tokio::test]
async fn replaced_deleted_and_expired_values_free_their_space() {
    let data = tempfile::tempdir().unwrap();
    let (net, [replica]) = cluster(data.path(), [1]);
    let value = large(1, 4 << 20);
    for round in 0..30 {
        let key = round.to_string();
        write(&replica, &key, &value).await.unwrap();
        let metadata = None;
        let removal = match round % 3 {
            0 => KvRequestV1::Delete { key },
            1 => KvRequestV1::Put { key, value: vec![1], metadata, expiry: None },
            _ => KvRequestV1::Put { key, value: value.clone(), metadata, expiry: Some(ExpiryV1::After(60)) },
        };
        replica.handle(APP, removal).await.unwrap();
        net.advance(60_000);
        replica.sync_once().await.unwrap();
    }
    assert!(replica.store_sizes().unwrap()[0].1 < 10_000);
    let file_bytes = data.path().join("1").join(DB_FILE).metadata().unwrap().len();
    assert!(file_bytes < 40 << 20, "160 MiB were written, and the file has {file_bytes} bytes");
}

#[tokio::test]
async fn a_backup_has_large_values_in_frames_from_any_replica() {
    let data = tempfile::tempdir().unwrap();
    let (net, all) = cluster(data.path(), [1, 2]);
    let value = large(1, (5 << 20) + 7);
    for (key, value) in [("a", &b"small"[..]), ("b", &value[..]), ("c", &b"small"[..])] {
        write(&all[0], key, value).await.unwrap();
    }
    sync_all(&all).await;
    let parts = export_parts(&all[0]).await;
    net.replicas.lock().remove(&NodeId([1; 32]));
    assert!(export_parts(&all[0]).await == parts, "a node without a replica fetches the same parts");

    let (mut read, mut pending) = (Vec::new(), Vec::new());
    for frame in parts.iter().cloned().flat_map(PushV1::into_frames) {
        let Ok(mut part) = wire::decode::<PushV1>(&frame) else {
            pending.extend(wire::decode::<ValuePartV1>(&frame).unwrap().bytes);
            continue;
        };
        assert!(part.set_large_value(std::mem::take(&mut pending)));
        read.push(part);
    }
    let importer = KvRestore::begin(&HostDirectory::open(&data.path().join("9")).unwrap(), 1_000).unwrap();
    read.into_iter().for_each(|part| importer.add(part).unwrap());
    drop(importer);
    let (_net, [restored]) = cluster(data.path(), [9]);
    assert!(stored(&restored, APP, "b") == Some(value) && stored(&restored, APP, "c").is_some());
}

#[tokio::test]
async fn sites_merge_large_values_once_both_accept_them() {
    let data = tempfile::tempdir().unwrap();
    let ((_, [here]), (_, [there])) = (cluster(data.path(), [1]), cluster(data.path(), [2]));
    let (ours, theirs) = (large(1, 5 << 20), large(2, 2 << 20));
    write(&here, "ours", &ours).await.unwrap();
    write(&here, "small", b"small").await.unwrap();
    write(&there, "theirs", &theirs).await.unwrap();
    sync_all(&[here.clone(), there.clone()]).await;
    let sent = AtomicU64::new(0);
    let refuses_offers = AtomicBool::new(true);
    let call = |kind: RpcKind, body: Vec<u8>| -> BoxFuture<_> {
        sent.fetch_add(body.len() as u64, Ordering::Relaxed);
        let there = there.clone();
        let is_refused = kind == OFFER_LARGE && refuses_offers.load(Ordering::Relaxed);
        Box::pin(async move {
            if is_refused {
                return Err(Refusal::new(Code::Limit, "the store is full"));
            }
            there.serve_site(APP, kind, body).await
        })
    };
    assert_eq!(here.merge_with_site(APP, &call).await.unwrap_err().code, Code::Limit);
    assert!(stored(&there, APP, "small").is_some() && sent.load(Ordering::Relaxed) < 10_000);
    refuses_offers.store(false, Ordering::Relaxed);
    here.merge_with_site(APP, &call).await.unwrap();
    assert!(stored(&there, APP, "ours") == Some(ours) && stored(&here, APP, "theirs") == Some(theirs));
}

#[tokio::test]
async fn a_standby_retains_the_large_values_that_a_mirror_replaces() {
    let data = tempfile::tempdir().unwrap();
    let ((_, [primary]), (standby_net, [standby])) = (cluster(data.path(), [1]), cluster(data.path(), [2]));
    let (new, newer, leftover) = (large(1, 5 << 20), large(2, 2 << 20), large(3, 3 << 20));
    write(&primary, "both", &new).await.unwrap();
    standby_net.advance(1_000);
    write(&standby, "both", &newer).await.unwrap();
    write(&standby, "leftover", &leftover).await.unwrap();
    sync_all(&[primary.clone(), standby.clone()]).await;
    let call = |kind: RpcKind, body: Vec<u8>| -> BoxFuture<_> {
        let standby = standby.clone();
        Box::pin(async move { standby.serve_mirror(APP, &OwnWrites::default(), kind, body).await })
    };
    primary.mirror_to_site(APP, &call).await.unwrap();
    assert!(stored(&standby, APP, "both") == Some(new) && stored(&standby, APP, "leftover").is_none());
    let retained = format!("acme.1/{}", standby.retained_stores(APP).unwrap()[0]);
    assert!(stored(&standby, &retained, "both") == Some(newer));
    assert!(stored(&standby, &retained, "leftover") == Some(leftover));
}
