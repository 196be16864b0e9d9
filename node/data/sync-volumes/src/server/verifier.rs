//! Reads a whole volume before it loses its checksums by becoming asynchronous. That repairs corrupt blocks while the
//! copies still have them.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;

use parking_lot::Mutex;

use super::files::CORRUPTION_MARKER;
use super::volume::Volume;
use crate::block::{BLOCK_BYTES, BlockBuffer};
use crate::store::StoreError;

const STEP_BLOCKS: u64 = 64;

/// Holds whether the current pass has ended. Dropping that flag cancels the pass.
#[derive(Debug, Default)]
pub(super) struct Verifier(Mutex<Option<Arc<AtomicBool>>>);

impl Verifier {
    pub(super) fn is_done(&self) -> Option<bool> {
        self.0.lock().as_ref().map(|is_done| is_done.load(Ordering::SeqCst))
    }

    /// Starts a new pass, or forgets the current one.
    pub(super) fn set(self: &Arc<Self>, volume: &Arc<Volume>, is_wanted: bool) -> io::Result<()> {
        let mut current = self.0.lock();
        *current = None;
        if is_wanted {
            let is_done = Arc::new(AtomicBool::new(false));
            let (this, volume, pass) = (self.clone(), volume.clone(), Arc::downgrade(&is_done));
            thread::Builder::new().name("verify".into()).spawn(move || {
                if let Err(error) = run(&volume, &pass) {
                    tracing::warn!(error = &error as &dyn std::error::Error, "failed to verify the volume");
                    // The daemon then asks again.
                    *this.0.lock() = None;
                }
            })?;
            *current = Some(is_done);
        }
        Ok(())
    }
}

fn run(volume: &Volume, pass: &Weak<AtomicBool>) -> Result<(), StoreError> {
    let (mut buffer, mut from, mut is_corrupt) = (BlockBuffer::new(STEP_BLOCKS + 1), 0, false);
    while let Some(offset) = volume.seek(from, true).filter(|_| pass.strong_count() > 0) {
        from = match volume.read(offset, STEP_BLOCKS * BLOCK_BYTES, &mut buffer) {
            Err(StoreError::Corrupt { block }) => {
                is_corrupt = true;
                (block + 1) * BLOCK_BYTES
            }
            read => offset + read?.len() as u64,
        };
    }
    if is_corrupt {
        File::create(CORRUPTION_MARKER)?;
        File::open(".")?.sync_all()?;
    }
    pass.upgrade().iter().for_each(|is_done| is_done.store(true, Ordering::SeqCst));
    Ok(())
}
