//! The client parses images but never stores or unpacks them, so it makes none of these calls.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Dev, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};

pub(crate) const LOOKUP: OFlags = OFlags::RDONLY;

pub(crate) fn open_beneath(_root: impl AsFd, _path: &[u8], _: OFlags, _: Mode) -> Result<OwnedFd> {
    Err(Errno::OPNOTSUPP)
}

pub(crate) fn mknodat(_parent: impl AsFd, _name: &[u8], _: FileType, _: Mode, _: Dev) -> Result<()> {
    Err(Errno::OPNOTSUPP)
}

pub fn syncfs(_: impl AsFd) -> Result<()> {
    Err(Errno::OPNOTSUPP)
}

pub fn start_writeback(_: &File) -> std::io::Result<()> {
    Ok(())
}
