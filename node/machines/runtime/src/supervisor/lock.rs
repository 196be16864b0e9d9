//! The directory lock that limits a machine to one supervisor.

use std::fs::File;
use std::io;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollTimeout, poll};

use super::clock::boottime;

const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks the machine's directory. Waits briefly, since a dying supervisor or its cleanup process may still hold the
/// lock.
pub(crate) fn lock(file: File) -> io::Result<Flock<File>> {
    let deadline = boottime() + LOCK_TIMEOUT;
    let mut file = file;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((returned, Errno::EAGAIN)) if boottime() < deadline => file = returned,
            Err(_) => return Err(io::Error::other("the machine is locked by another supervisor")),
        }
        let _ = poll(&mut [], PollTimeout::from(5u8));
    }
}
