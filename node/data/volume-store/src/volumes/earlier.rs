//! A copy's earlier checkpoint, kept while its primary is unverified. Writes that depend on corrupt data can then be
//! undone.
//!
//! Before a sync overwrites a block for the first time, the block is saved in the sparse file `earlier`, at its position
//! in the image. The file `earlier-blocks` has a header, then one byte per block, which is set once the saved block is
//! durable. The image with these blocks restored equals the earlier checkpoint.

use std::io;
use std::sync::Arc;

use fabric::{records, wire};
use rkyv::{Archive, Deserialize, Serialize};

use super::blocks::{BLOCK, CHUNK_BLOCKS};
use super::dir::{EARLIER_BLOCKS, EARLIER_DATA, VolumeDir};
use super::files::{BlockFile, OpenMode};
use super::image::{Image, write_blocks};
use super::messages::{Stamp, StampV1};

const FLAGS_OFFSET: u64 = BLOCK;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EarlierHeaderV1 {
    stamp: Option<StampV1>,
    size_bytes: u64,
}

records!(EarlierHeaderV1 = (1050, 1));

#[derive(Debug)]
pub(crate) struct Earlier {
    pub stamp: Stamp,
    size_bytes: u64,
    data: Image,
    flags: Arc<dyn BlockFile>,
}

/// The names of a log's files.
pub(crate) struct LogFiles {
    pub data: String,
    pub flags: String,
}

fn copy_files() -> LogFiles {
    LogFiles { data: EARLIER_DATA.to_owned(), flags: EARLIER_BLOCKS.to_owned() }
}

impl Earlier {
    pub(crate) fn find(dir: &VolumeDir) -> io::Result<Option<Self>> {
        Self::open(dir, &copy_files())
    }

    pub(crate) fn open(dir: &VolumeDir, files: &LogFiles) -> io::Result<Option<Self>> {
        let Some(flags) = fabric::if_found(dir.open(&files.flags, OpenMode::Write))? else { return Ok(None) };
        let mut frame = wire::encode(&EarlierHeaderV1::default());
        if flags.length()? < frame.len() as u64 {
            return Ok(None);
        }
        flags.read_into(&mut frame, 0)?;
        let Ok(EarlierHeaderV1 { stamp: Some(stamp), size_bytes }) = wire::decode(&frame) else { return Ok(None) };
        let data = fabric::if_found(dir.open(&files.data, OpenMode::Write))?;
        Ok(data.map(|file| Earlier { stamp, size_bytes, data: Image { file, path: dir.file(&files.data) }, flags }))
    }

    /// Starts to keep the checkpoint `stamp`, which the image equals.
    pub(crate) fn begin(dir: &VolumeDir, stamp: Stamp, size_bytes: u64) -> io::Result<()> {
        dir.remove_earlier()?;
        Self::create(dir, &copy_files(), stamp, size_bytes)
    }

    /// Like [`Earlier::begin`], in files that do not exist.
    pub(crate) fn create(dir: &VolumeDir, files: &LogFiles, stamp: Stamp, size_bytes: u64) -> io::Result<()> {
        let (data, flags) = (dir.open(&files.data, OpenMode::Create)?, dir.open(&files.flags, OpenMode::Create)?);
        data.resize(size_bytes)?;
        flags.resize(FLAGS_OFFSET + size_bytes / BLOCK)?;
        dir.files().sync_files(&[&*data, &*flags])?;
        flags.write_from(&wire::encode(&EarlierHeaderV1 { stamp: Some(stamp), size_bytes }), 0)?;
        flags.sync_content()
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.flags.sync_content()
    }

    /// The runs within a range whose blocks are saved, or are not.
    fn runs(&self, (first, count): (u64, u64), is_saved: bool) -> io::Result<Vec<(u64, u64)>> {
        let mut flags = vec![0; count.min((self.size_bytes / BLOCK).saturating_sub(first)) as usize];
        if !flags.is_empty() {
            self.flags.read_into(&mut flags, FLAGS_OFFSET + first)?;
        }
        let (mut runs, mut at) = (Vec::new(), first);
        for same in flags.chunk_by(|a, b| a == b) {
            runs.extend(((same[0] != 0) == is_saved).then_some((at, same.len() as u64)));
            at += same.len() as u64;
        }
        Ok(runs)
    }

    /// Durably saves the blocks of `runs` that are about to be overwritten for the first time.
    pub(crate) fn save(&self, image: &Image, runs: impl Iterator<Item = (u64, u64)>) -> io::Result<()> {
        let mut unsaved = Vec::new();
        for run in runs {
            unsaved.extend(self.runs(run, false)?);
        }
        for &(first, count) in &unsaved {
            write_blocks(&*self.data.file, first, count as u32, image.read_data(first, count)?.as_deref())?;
        }
        self.data.file.sync_content()?;
        for (first, count) in unsaved {
            self.flags.write_from(&vec![1; count as usize], FLAGS_OFFSET + first)?;
        }
        // Also without new flags: a killed daemon may have set some and not flushed them.
        self.flags.sync_content()
    }

    fn saved_runs(&self) -> io::Result<Vec<(u64, u64)>> {
        let (mut runs, mut at) = (Vec::new(), 0);
        while at < self.size_bytes / BLOCK
            && let Some(offset) = self.flags.next_data(FLAGS_OFFSET + at)
        {
            at = offset - FLAGS_OFFSET;
            runs.extend(self.runs((at, CHUNK_BLOCKS), true)?);
            at += CHUNK_BLOCKS;
        }
        Ok(runs)
    }

    /// Adds the blocks of the log that followed this one, which is then no longer needed.
    pub(crate) fn merge(&self, next: &Earlier) -> io::Result<()> {
        self.save(&next.data, next.saved_runs()?.into_iter())
    }

    /// Turns a duplicate of the image into the earlier checkpoint.
    pub(crate) fn restore_into(&self, duplicate: &dyn BlockFile) -> io::Result<()> {
        for (first, count) in self.saved_runs()? {
            write_blocks(duplicate, first, count as u32, self.data.read_data(first, count)?.as_deref())?;
        }
        duplicate.resize(self.size_bytes)
    }
}
