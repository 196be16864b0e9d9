//! Peers and disks can supply arbitrary bytes. Decoding may fail but must never panic.

use bytes::Bytes;
use fabric::wire::{self, Record};
use fabric::{Digest, NodeId};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use proptest::prelude::*;

use super::*;
use crate::feed::{FeedView, Frames};

/// A frame of type `T` with a valid checksum around any body, as a hostile peer can make it.
pub(crate) fn framed<T: Record>(body: &[u8]) -> Vec<u8> {
    let mut head = Vec::new();
    head.extend_from_slice(&wire::MAGIC);
    for word in [wire::PROTOCOL, T::TYPE, T::VERSION, 0] {
        head.extend_from_slice(&word.to_le_bytes());
    }
    head.extend_from_slice(&(body.len() as u32).to_le_bytes());
    let sum = *blake3::Hasher::new().update(&head).update(body).finalize().as_bytes();
    [&head[..], &sum, body].concat()
}

fn run_all_decoders(body: &[u8]) {
    macro_rules! feed {
        ($($record:ty),+ $(,)?) => { $( let _ = wire::decode::<$record>(&framed::<$record>(body)); let _ = wire::decode::<$record>(body); )+ };
    }
    feed!(
        VoteV1,
        LogIdV1,
        AppendResponseV1,
        VoteRequestV1,
        VoteResponseV1,
        SnapshotPartResponseV1,
        TransferLeaderRequestV1
    );
    feed!(TransferLeaderResponseV1, SnapshotChunkV1, FormatV1, JournalEpochV1, JournalRecordV1, CommitV1);
    if let Ok(entry) = wire::decode::<EntryV1>(&framed::<EntryV1>(body)) {
        let _ = entry.into_entry();
    }
    if let Ok(request) = wire::decode::<AppendV1>(&framed::<AppendV1>(body)) {
        let _ = AppendEntriesRequest::try_from(request);
    }
    if let Ok(part) = wire::decode::<SnapshotPartV1>(&framed::<SnapshotPartV1>(body)) {
        let _ = SnapshotMeta::try_from(part.meta);
    }
    if let Ok(head) = wire::decode::<SnapshotHeadV1>(&framed::<SnapshotHeadV1>(body)) {
        let _ = SnapshotMeta::try_from(head.meta);
    }
    crate::ledger::fuzz_decoders(body);
    let _ = FeedView::decode(((0, 0), 0), body);
    let _ = (crate::feed::Update::parse(body), crate::feed::IngressTable::decode(body));
    assert!(Frames(body).take(body.len() + 2).count() <= body.len() + 1);
}

fn sample_append() -> AppendV1 {
    let (one, two) = (NodeId([1; 32]), NodeId([2; 32]));
    let membership = MembershipV1 {
        configs: vec![vec![one], vec![one, two]],
        nodes: vec![(one, "a:1".into()), (two, "b:2".into())],
    };
    let id = |index| LogIdV1 { term: 3, index };
    AppendV1 {
        vote: VoteV1 { term: 3, node: one, committed: true },
        previous: Some(id(4)),
        committed: Some(id(2)),
        entries: vec![
            EntryV1 { id: id(5), payload: PayloadV1::Blank },
            EntryV1 { id: id(6), payload: PayloadV1::Command(vec![1, 2, 3]) },
            EntryV1 { id: id(7), payload: PayloadV1::Membership(membership) },
        ],
    }
}

#[test]
fn append_request_round_trips() {
    let request = AppendEntriesRequest::try_from(sample_append()).unwrap();
    assert!(matches!(&request.entries[1].payload, EntryPayload::Normal(p) if p.0 == Bytes::from_static(&[1, 2, 3])));
    let decoded: AppendV1 = wire::decode(&wire::encode(&AppendV1::from(&request))).unwrap();
    assert_eq!(decoded, sample_append());
}

#[test]
fn membership_with_unknown_voters_is_rejected() {
    let mut bad = sample_append();
    let EntryV1 { payload: PayloadV1::Membership(membership), .. } = &mut bad.entries[2] else { panic!("it is one") };
    membership.nodes.clear();
    assert!(AppendEntriesRequest::try_from(bad).is_err());
}

/// Released types never change: bytes of an older node must keep their meaning for ever.
#[test]
fn golden_digests_of_released_types() {
    let digest = |frame: Vec<u8>| Digest::of(&frame).short();
    assert_eq!(digest(wire::encode(&sample_append())), "f4002ef778");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn no_bytes_panic(body in proptest::collection::vec(any::<u8>(), 0..600)) {
        run_all_decoders(&body);
    }

    /// Mutated valid messages reach deeper into the decoder than random bytes do.
    #[test]
    fn no_changed_message_panics(at in any::<prop::sample::Index>(), bits in 1u8..) {
        let frame = wire::encode(&sample_append());
        let mut body = frame[wire::HEADER_BYTES..].to_vec();
        let at = at.index(body.len());
        body[at] ^= bits;
        run_all_decoders(&body);
    }
}
