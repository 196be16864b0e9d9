//! The lock of a machine's directory: a machine has one supervisor at a time.

use std::fs::File;
use std::io;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollTimeout, poll};

use super::clock::boottime;

/// How long a supervisor waits for the lock of its machine's directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks the machine's directory for this process. Waits a moment, since a dead supervisor, or the process that cleans
/// up after it, may still have the lock.
///
/// # Errors
/// When another supervisor keeps it.
pub fn lock(file: File) -> io::Result<Flock<File>> {
    let deadline = boottime() + LOCK_TIMEOUT;
    let mut file = file;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((returned, Errno::EAGAIN)) if boottime() < deadline => file = returned,
            Err(_) => return Err(io::Error::other("another supervisor has this machine")),
        }
        let _ = poll(&mut [], PollTimeout::from(5u8));
    }
}
