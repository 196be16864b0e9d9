//! The receiving side of a set commit, interrupted at each step.

use std::fs::OpenOptions;
use std::sync::Arc;

use fabric::Digest;
use fabric::model::EpochOrigin;
use smartnode_data_io::stream::{IDLE_TIMEOUT, write_block};
use tempfile::TempDir;

use super::*;
use crate::volumes::dir::IMAGE;
use crate::volumes::messages::{BlockRunV1, CommitV1, CopyHelloV1, PreparedV1};
use crate::volumes::traits::*;
use crate::volumes::{BLOCK, Image, PendingCommit, commit_set, superblock};

const MEMBERS: [VolumeId; 2] = [VolumeId([1; 16]), VolumeId([2; 16])];
const SIZE: u64 = 1 << 20;

fn commit(nonce: u64) -> CommitV1 {
    CommitV1 { stamp: Stamp { epoch: 1, at_ms: nonce, nonce }, size_bytes: SIZE }
}

fn second_decision() -> DecideV1 {
    DecideV1 { members: MEMBERS.map(|volume| PreparedV1 { volume, stamp: commit(2).stamp }).to_vec() }
}

async fn connect(node: Arc<HostVolumes>, volume: VolumeId) -> Pipe {
    let [mut near, far] = <[_; 2]>::from(tokio::io::duplex(1 << 20)).map(Pipe::split);
    tokio::spawn(async move { node.receive(volume, far, &mut |_| None).await });
    read_record::<CopyHelloV1>(&mut near.reader, IDLE_TIMEOUT).await.unwrap();
    near
}

async fn send_block(pipe: &mut Pipe, first: u64, bytes: &[u8]) {
    write_record(&mut pipe.writer, &BlockRunV1 { first, count: 1, digest: Digest::of(bytes) }).await.unwrap();
    write_block(&mut pipe.writer, Some(bytes)).await.unwrap();
}

async fn send_and_await_ack(pipe: &mut Pipe, message: &impl Record) -> bool {
    write_record(&mut pipe.writer, message).await.unwrap();
    read_record::<CommitAckV1>(&mut pipe.reader, IDLE_TIMEOUT).await.is_ok()
}

fn start_node(directory: &TempDir) -> Arc<HostVolumes> {
    Arc::new(HostVolumes::new(directory.path().join("volumes"), "test".into()))
}

/// Creates a node on which both volumes have committed checkpoint 1, and the first `count` have prepared checkpoint 2.
async fn prepared_node(count: usize) -> (TempDir, Arc<HostVolumes>, Vec<Pipe>) {
    let directory = tempfile::tempdir().unwrap();
    let (node, mut pipes) = (start_node(&directory), Vec::new());
    for volume in MEMBERS {
        let mut pipe = connect(node.clone(), volume).await;
        send_block(&mut pipe, 0, &superblock::fake(SIZE)).await;
        send_block(&mut pipe, 1, &[1; BLOCK as usize]).await;
        pipes.push(pipe);
    }
    let pending = pipes.iter_mut().zip(MEMBERS).map(|(pipe, volume)| PendingCommit { volume, commit: commit(1), pipe });
    commit_set(&mut pending.collect::<Vec<_>>(), true).await.unwrap();
    for pipe in &mut pipes[..count] {
        send_block(pipe, 1, &[2; BLOCK as usize]).await;
        assert!(send_and_await_ack(pipe, &PrepareV1 { commit: commit(2) }).await);
    }
    (directory, node, pipes)
}

/// Promotes the copy by starting the next epoch. Returns the marker byte that identifies its checkpoint.
async fn fail_over(node: &HostVolumes, volume: VolumeId) -> u8 {
    node.begin_epoch(volume, 2, EpochOrigin::Epoch(1), SIZE).await.unwrap();
    Image::open(&node.dir(volume).file(IMAGE)).unwrap().read(1, 1).unwrap()[0]
}

async fn fail_over_all(node: &HostVolumes) -> [u8; 2] {
    [fail_over(node, MEMBERS[0]).await, fail_over(node, MEMBERS[1]).await]
}

#[tokio::test]
async fn a_crash_before_the_decision_commits_no_member() {
    for count in [1, 2] {
        let (directory, ..) = prepared_node(count).await;
        assert_eq!(fail_over_all(&start_node(&directory)).await, [1, 1]);
    }
}

#[tokio::test]
async fn a_crash_after_one_member_was_applied_commits_all() {
    let (directory, node, mut pipes) = prepared_node(2).await;
    assert!(send_and_await_ack(&mut pipes[0], &second_decision()).await);
    assert_eq!(fail_over(&node, MEMBERS[0]).await, 2);
    node.remove(MEMBERS[0]).await.unwrap();
    assert_eq!(fail_over(&start_node(&directory), MEMBERS[1]).await, 2);
}

#[tokio::test]
async fn a_torn_decision_commits_no_member() {
    let (directory, node, _pipes) = prepared_node(2).await;
    node.record_decision(second_decision()).await.unwrap();
    OpenOptions::new().write(true).open(node.dir(MEMBERS[0]).file("decision")).unwrap().set_len(30).unwrap();
    assert_eq!(fail_over_all(&start_node(&directory)).await, [1, 1]);
}

#[tokio::test]
async fn a_decision_is_refused_once_a_failover_uses_a_member() {
    let (_directory, node, mut pipes) = prepared_node(2).await;
    fail_over(&node, MEMBERS[1]).await;
    assert!(!send_and_await_ack(&mut pipes[0], &second_decision()).await);
    assert_eq!(fail_over_all(&node).await, [1, 1]);
}

#[tokio::test]
async fn a_decision_is_refused_if_a_member_is_not_prepared() {
    let (_directory, node, mut pipes) = prepared_node(1).await;
    assert!(!send_and_await_ack(&mut pipes[0], &second_decision()).await);
    assert_eq!(fail_over_all(&node).await, [1, 1]);
}
