//! The storage of one copy, without the network and loop devices, so that the simulator can cut its power.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use fabric::Digest;

use super::blocks::BLOCK;
use super::dir::VolumeDir;
use super::earlier::Earlier;
use super::files::{BlockFile, Files};
use super::incoming::{self, IncomingCopy};
use super::messages::{BlockRunV1, CommitV1, DecideV1, DescribeRequestV1, Stamp};
use super::{damage, decision};

/// A copy's directory.
#[derive(Debug, Clone)]
pub struct CopyDir(VolumeDir);

impl CopyDir {
    pub fn new(files: Arc<dyn Files>, path: PathBuf) -> Self {
        CopyDir(VolumeDir::on(files, path))
    }

    /// Recovers the copy, and prepares it for a sync. A journal with more than `step_bytes` is freed in such steps.
    pub fn open(&self, step_bytes: Option<u64>) -> io::Result<CopyStore> {
        let mut copy = IncomingCopy::open(self.0.clone())?;
        step_bytes.into_iter().for_each(|bytes| copy.free_journal_in_steps(bytes));
        Ok(CopyStore(copy))
    }

    /// Recovers and verifies the copy as a failover does. Returns its checkpoint, unless it is incomplete or damaged.
    pub fn recover_and_verify(&self) -> io::Result<Option<Stamp>> {
        incoming::replay(&self.0)?;
        damage::verify_copy(&self.0, &drop)?;
        Ok(self.0.meta()?.stamp.filter(|_| matches!(damage::find(&self.0), Ok(None))))
    }

    pub fn read_image(&self) -> io::Result<Vec<u8>> {
        let image = self.0.image()?;
        image.read(0, image.block_count()?)
    }

    /// Turns a duplicate of the image into the earlier checkpoint, if the copy keeps one.
    pub fn restore_earlier(&self, duplicate: &dyn BlockFile) -> io::Result<Option<Stamp>> {
        Earlier::find(&self.0)?.map(|earlier| earlier.restore_into(duplicate).map(|()| earlier.stamp)).transpose()
    }

    /// Commits the prepared syncs of a volume set.
    pub fn decide(members: &[CopyDir], decision: &DecideV1) -> io::Result<()> {
        decision::commit(&members.iter().map(|member| member.0.clone()).collect::<Vec<_>>(), decision)
    }
}

/// A copy that receives a sync. Drop it after an error.
#[derive(Debug)]
pub struct CopyStore(IncomingCopy);

impl CopyStore {
    /// The checkpoint that the copy reports to its primary.
    pub fn stamp(&self) -> Option<Stamp> {
        self.0.stamp()
    }

    /// The block hashes of the next chunks, as a comparison requests them, and the chunk at which to continue.
    pub fn describe(&mut self, first: u64, end: u64) -> io::Result<super::messages::DescribeResponseV1> {
        self.0.describe(&DescribeRequestV1 { first, end, with_hashes: true })
    }

    /// Stores up to 256 blocks; without `bytes` they are zeros.
    pub fn store(&mut self, first: u64, count: u32, bytes: Option<&[u8]>) -> io::Result<()> {
        if bytes.is_some_and(|bytes| bytes.len() as u64 != u64::from(count) * BLOCK) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.0.store_run(&BlockRunV1 { first, count, digest: bytes.map_or_else(Digest::default, Digest::of) }, bytes)
    }

    pub fn keep_earlier(&mut self, keeps: bool) -> io::Result<()> {
        self.0.keep_earlier(keeps)
    }

    /// Gives up the checkpoint until the next commit.
    pub fn update_in_place(&mut self) -> io::Result<()> {
        self.0.update_in_place()
    }

    /// The checkpoint is acknowledged on return. [`CopyStore::apply`] must follow.
    pub fn commit(&mut self, commit: &CommitV1) -> io::Result<()> {
        self.0.commit(commit)
    }

    pub fn prepare(&mut self, commit: &CommitV1) -> io::Result<()> {
        self.0.prepare(commit)
    }

    /// Like [`CopyStore::commit`], after [`CopyStore::prepare`] and [`CopyDir::decide`].
    pub fn commit_prepared(&mut self, commit: &CommitV1) -> io::Result<()> {
        self.0.commit_prepared(commit)
    }

    pub fn apply(&mut self) -> io::Result<()> {
        self.0.apply()
    }
}
