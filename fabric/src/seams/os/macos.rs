//! The client needs only the clock, and a database for `app dev`.

use std::fs::File;

use nix::errno::Errno;
pub(crate) use nix::sys::socket::sockopt::RcvBuf as RcvBufForce;
use nix::time::ClockId;

/// On macOS, this clock advances during sleep.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

pub(crate) fn preallocate(_: &File, _at: i64, _length: i64) -> nix::Result<()> {
    Err(Errno::EOPNOTSUPP)
}

pub(crate) fn evict_from_page_cache(_: &File) -> nix::Result<()> {
    Err(Errno::EOPNOTSUPP)
}
