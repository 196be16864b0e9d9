//! Tests with more data than the window holds. The simulator covers faults.
#![expect(clippy::disallowed_methods, reason = "tests use real files")]

use std::fs::{File, OpenOptions};
use std::path::Path;
use std::sync::Arc;

use fabric::NodeId;
use fabric::model::{CopySet, CopyState};

use super::{Primary, Progress, Receiver, WINDOW_BYTES};
use crate::block::{BLOCK_BYTES, BLOCK_LEN};
use crate::change::{Blocks, Change};
use crate::store::{Store, StoreOptions};

const VOLUME_BYTES: u64 = 2 * WINDOW_BYTES;

fn new_store(dir: &Path, nonce: u64, byte: u8) -> Arc<Store> {
    std::fs::write(dir.join(Store::IMAGE), vec![byte; VOLUME_BYTES as usize]).unwrap();
    let open = |name: &str| -> File {
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(name)).unwrap()
    };
    let options = StoreOptions { log_bytes: 4 * VOLUME_BYTES, nonce };
    Arc::new(Store::open(&|name| Ok(Arc::new(open(name))), options).unwrap())
}

#[test]
fn catch_up_and_writers_share_a_saturated_link() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (store, copy_node) = (new_store(dirs[0].path(), 1, 7), NodeId([2; 32]));
    let mut set = CopySet::new(NodeId([1; 32]), store.id(), false);
    set.copies.insert(copy_node, CopyState::Behind { fallback: None });
    let mut primary = Primary::new(store, &set).unwrap();
    let mut receiver = Receiver::new(new_store(dirs[1].path(), 2, 8));
    let link = primary.connect(copy_node).unwrap();
    let (write, mut written_bytes) = (Change::Write { first: 0, blocks: Blocks::new(&vec![9; 16 * BLOCK_LEN]) }, 0);
    // Until its first reply, a copy does not slow writers.
    receiver.handle(primary.next_request(link).unwrap(), &mut |reply| primary.receive(link, reply).unwrap()).unwrap();

    while !matches!(primary.report().copies[&copy_node].progress, Progress::CaughtUp { .. }) {
        while primary.accepts_writes() {
            primary.write(&write).unwrap();
            written_bytes += 16 * BLOCK_BYTES;
        }
        assert!(written_bytes < 2 * VOLUME_BYTES, "writers starve the catch-up");
        let request = primary.next_request(link).unwrap();
        receiver.handle(request, &mut |reply| primary.receive(link, reply).unwrap()).unwrap();
    }
    assert!(written_bytes > VOLUME_BYTES / 2, "the catch-up starves writers");
}
