//! openraft's own conformance suite, run on this store.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::{LogStore, StateMachine, Store};
use crate::types::{Member, TC};

#[path = "../../tests/ledger/common/disk.rs"]
#[expect(dead_code, reason = "shared with the integration tests")]
pub(super) mod disk;

impl From<u64> for Member {
    fn from(number: u64) -> Self {
        let mut bytes = [0; 32];
        bytes[24..].copy_from_slice(&number.to_be_bytes());
        Member(fabric::NodeId(bytes))
    }
}

struct Builder;

impl StoreBuilder<TC, LogStore, StateMachine> for Builder {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TC>> {
        let disk = std::sync::Arc::new(disk::MemoryDisk::new(1));
        let store = Store::open(&*disk, &fabric::KernelEntropy, false).unwrap();
        let clock = std::sync::Arc::new(fabric::KernelClock);
        let machine = StateMachine::load(store.clone(), clock, crate::limits::FEATURE_LEVEL).unwrap();
        Ok(((), LogStore::new(store, disk, machine.shared.halt.clone()), machine))
    }
}

#[test]
fn the_store_passes_openrafts_conformance_suite() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async { Suite::test_all(Builder).await.unwrap() });
}
