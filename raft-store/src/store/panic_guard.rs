//! Converts redb's panics on a corrupt file into errors.
//!
//! The startup check and every transaction run inside [`catch_db_panic`]. Corruption is thus reported like any other
//! error, and no task is left waiting for a task that has panicked.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

use super::error::{StoreError, damaged};

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `operation`, converting a panic into a logged corruption error.
///
/// Unwinding drops the values that `operation` uses, so no half-finished work is visible afterwards.
pub(super) fn catch_db_panic<T>(operation: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let previous_hook = take_hook();
        set_hook(Box::new(move |panic| {
            if GUARDED.get() {
                tracing::warn!(%panic, "the ledger database panicked");
            } else {
                previous_hook(panic);
            }
        }));
    });
    let outer = GUARDED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(operation));
    GUARDED.set(outer);
    result.unwrap_or_else(|panic| Err(damaged("a page", panic_message(&*panic))))
}

/// The message of a panic, on one line.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("unknown panic").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use fabric::{KernelClock, KernelEntropy};
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;

    use super::super::conformance::disk::MemoryDisk;
    use super::super::{FILE, JOURNAL, LogStore, StateMachine, Store};
    use super::*;
    use crate::limits::FEATURE_LEVEL;
    use crate::types::{Entry, Proposal, TC, log_id};

    /// Opens the store and loads the state, as at startup.
    fn open_and_load(disk: &MemoryDisk) -> Result<(), StoreError> {
        let store = Store::open(disk, &KernelEntropy, false)?;
        StateMachine::load(store, std::sync::Arc::new(KernelClock), FEATURE_LEVEL).map(drop)
    }

    async fn fill_log(disk: &MemoryDisk) {
        let store = Store::open(disk, &KernelEntropy, false).unwrap();
        let machine = StateMachine::load(store.clone(), std::sync::Arc::new(KernelClock), FEATURE_LEVEL).unwrap();
        let mut log = LogStore::new(store, std::sync::Arc::new(disk.clone()), machine.shared.halt.clone());
        for index in 0..60 {
            let payload = openraft::EntryPayload::Normal(Proposal(bytes::Bytes::from(vec![7; 300])));
            let (ack_tx, ack_rx) = TC::oneshot();
            let entry = Entry { log_id: log_id(1, index), payload };
            log.append(vec![entry], IOFlushed::signal(ack_tx)).await.unwrap();
            ack_rx.await.unwrap().unwrap();
        }
    }

    #[test]
    fn flipped_byte_never_causes_a_panic() {
        let disk = MemoryDisk::new(1);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(fill_log(&disk));
        drop(open_and_load(&disk));
        let (database, journal) = (disk.bytes(FILE), disk.bytes(JOURNAL));
        let (mut refused, mut caught) = (0, 0);
        // Concentrate on the page headers, at the start of each page.
        let offsets = (0..database.len()).filter(|at| at % 4096 < 64 || at % 509 == 0).filter(|at| at % 3 == 0);
        for at in offsets {
            let mut bytes = database.clone();
            bytes[at] ^= 0x41;
            disk.set_bytes(FILE, bytes);
            // Restore the journal too, since a successful start writes to it.
            disk.set_bytes(JOURNAL, journal.clone());
            match open_and_load(&disk) {
                Ok(()) => {}
                Err(StoreError::Damaged { file, what, .. }) => {
                    assert_eq!(file, FILE);
                    refused += 1;
                    caught += u32::from(what == "a page");
                }
                Err(_) => refused += 1,
            }
        }
        assert!(caught > 0 && refused > caught, "{caught} of {refused} were panics");
        // The undamaged files must still load.
        disk.set_bytes(FILE, database);
        disk.set_bytes(JOURNAL, journal);
        open_and_load(&disk).unwrap();
    }

    #[test]
    fn panic_is_reported_as_one_line_of_file_damage() {
        let error = catch_db_panic::<()>(|| panic!("two\n lines")).unwrap_err();
        assert!(error.to_string().starts_with("a page in ledger file ledger.redb is damaged (two lines)"), "{error}");
        assert!(!GUARDED.get());
    }
}
