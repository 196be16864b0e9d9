//! Moves logged changes to the image, and keeps or restores the fallback.

use std::io;
use std::sync::Arc;

use super::layer::{Layer, Source};
use super::log::Header;
use super::{Claim, Store, StoreError};
use crate::block::{BlockBuffer, bytes_of, runs};
use crate::change::Blocks;

impl Store {
    /// Moves all changes so far to the image, and frees their log space. Reads and appends continue meanwhile.
    pub fn checkpoint(&self) -> Result<(), StoreError> {
        let mut header = self.header.lock();
        self.check_intact()?;
        if header.start == self.end() { Ok(()) } else { self.checkpoint_locked(&mut header) }
    }

    pub(super) fn checkpoint_locked(&self, header: &mut Header) -> Result<(), StoreError> {
        let (layer, end) = {
            let mut state = self.state.lock();
            // Reads still need the layer of a failed checkpoint.
            self.check_intact()?;
            let next = Layer::new(state.active.blocks);
            state.frozen = Arc::new(std::mem::replace(&mut state.active, next));
            (state.frozen.clone(), state.end)
        };
        // Only a durable record can repair a torn write to the image.
        self.sync()?;
        self.guard(|| self.apply(&layer, header.fallback.is_some()))?;
        (header.start, header.blocks) = (end, layer.blocks);
        self.save_header(header)?;
        let mut state = self.state.lock();
        (state.start, state.frozen) = (end, Arc::default());
        Ok(())
    }

    fn apply(&self, layer: &Layer, keeps_fallback: bool) -> io::Result<()> {
        let written = runs(layer.written(), Blocks::COUNT_MAX);
        self.image.grow(layer.blocks)?;
        if keeps_fallback {
            self.fallback.save(&self.image, layer.zeroed(), written.iter().cloned())?;
        }
        layer.zeroed().try_for_each(|blocks| self.image.zero(blocks))?;
        let mut buffer = BlockBuffer::new(written.iter().map(|run| run.end - run.start).max().unwrap_or(0));
        for run in written {
            let sources: Vec<Source> = run.clone().filter_map(|block| layer.source(block)).collect();
            let data = &mut buffer[bytes_of(&run, run.start)];
            // A block that is corrupt in the log keeps its checksum, so reading it still fails.
            let checksums = self.read_sources(run.start, &sources, data)?;
            self.image.write(run.start, &checksums, data)?;
        }
        self.image.sync()
    }

    /// Starts keeping the present content as the fallback of `version`, unless that one is being kept already. `None`
    /// discards the fallback.
    pub(crate) fn keep_fallback(&self, claim: Claim, version: Option<u64>) -> Result<(), StoreError> {
        let mut header = self.header.lock();
        self.check_claim(claim)?;
        if header.fallback == version {
            return Ok(());
        }
        header.fallback = None;
        self.checkpoint_locked(&mut header)?;
        self.guard(|| self.fallback.clear())?;
        header.fallback = version;
        self.save_header(&header)
    }

    /// Returns to the fallback of `version`. If the store does not keep that one, it has not changed since.
    pub(crate) fn restore_fallback(&self, claim: Claim, version: u64) -> Result<(), StoreError> {
        if self.header.lock().fallback != Some(version) {
            return Ok(());
        }
        self.checkpoint()?;
        let mut from = 0;
        while let Some(region) = self.fallback.next_region(from) {
            self.fallback.changes(region)?.iter().try_for_each(|change| self.append(claim, change))?;
            from = region + 1;
        }
        self.checkpoint()
    }
}
