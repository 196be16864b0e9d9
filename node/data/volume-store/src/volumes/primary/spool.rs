//! Completes a sync although writes outpace the link, by taking the checkpoint first and sending it afterwards.
//!
//! The missing blocks are copied to an unlinked file beside the image, as of one instant. Later passes send that file,
//! however much is written meanwhile, and then commit its checkpoint.

use std::fs::File;
use std::io;
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};
use smartnode_data_io::space::{space, usable_bytes};

use super::converge::Pace;
use crate::volumes::blocks::BlockSet;
use crate::volumes::image::Image;
use crate::volumes::messages::CommitV1;

pub(super) struct Spool {
    pub image: Arc<Image>,
    /// The blocks in the file that are not sent yet.
    pub blocks: BlockSet,
    /// Set once the file has all blocks of this checkpoint.
    pub commit: Option<CommitV1>,
    pub pace: Pace,
}

pub(super) fn has_space(image: &Image, bytes: u64) -> bool {
    image.path.parent().and_then(space).is_none_or(|disk| usable_bytes(disk) >= bytes)
}

impl Spool {
    /// Creates a spool on the file system of `image`. Returns `None` unless that has space for `bytes` twice, since the
    /// volume keeps growing meanwhile.
    pub(super) fn create(image: &Image, bytes: u64) -> Option<Self> {
        let created = || -> io::Result<File> {
            let dir = image.path.parent().ok_or(io::ErrorKind::NotFound)?;
            if !has_space(image, 2 * bytes) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            Ok(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?.into())
        };
        let file =
            created().inspect_err(|error| tracing::debug!(%error, "failed to create a spool for a sync")).ok()?;
        let image = Arc::new(Image { file: Arc::new(file), path: image.path.clone() });
        Some(Spool { image, blocks: BlockSet::default(), commit: None, pace: Pace::default() })
    }

    pub(super) fn is_sent(&self) -> bool {
        self.commit.is_some() && self.blocks.is_empty()
    }
}
