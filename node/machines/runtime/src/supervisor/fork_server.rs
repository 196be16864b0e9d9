//! The process that forks supervisors. The daemon starts it once, so that all supervisors share its memory pages.
//!
//! The fork server exits with the daemon. Supervisors detach from it right after the fork and outlive both (see
//! [`supervise`](super::supervise)).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::wait::waitpid;
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout};

use super::{ARGV0, supervisor_main};
use crate::{fd_passing, process, sys};

const PATH_BYTES_MAX: usize = 4096;

/// Forks a supervisor for each request on stdin. A request is a directory with three stdio descriptors.
pub(crate) fn main() -> i32 {
    match serve(&sys::take_initial_connection()) {
        Ok(()) => 0,
        Err(error) => {
            super::log_error(&error);
            1
        }
    }
}

fn serve(requests: &OwnedFd) -> io::Result<()> {
    // Do not receive signals from the daemon's terminal.
    nix::unistd::setsid()?;
    loop {
        poll(&mut [PollFd::new(requests.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE)?;
        let (dir, stdio) = fd_passing::receive_with_fds(requests, PATH_BYTES_MAX)?;
        if dir.is_empty() {
            return Ok(());
        }
        let Some(child) = sys::fork()? else { become_supervisor(&dir, &stdio) };
        waitpid(child, None)?;
    }
}

/// Turns this forked process into a supervisor. It must not return: the inherited descriptors are closed and their
/// numbers reused, so the caller's destructors would close the wrong files.
fn become_supervisor(dir: &[u8], stdio: &[OwnedFd]) -> ! {
    use std::os::unix::ffi::OsStrExt;
    let prepare = || -> io::Result<()> {
        let [connection, secrets, errors] = stdio else { return Err(io::ErrorKind::InvalidInput.into()) };
        dup2_stdin(connection)?;
        dup2_stdout(secrets)?;
        dup2_stderr(errors)?;
        sys::close_non_stdio()?;
        if let Some(range) = process::argv_range() {
            sys::set_process_title(&[ARGV0.as_bytes(), &[0], dir].concat(), range);
        }
        Ok(())
    };
    let code = match prepare() {
        Ok(()) => supervisor_main(Path::new(std::ffi::OsStr::from_bytes(dir))),
        Err(error) => {
            super::log_error(&error);
            1
        }
    };
    sys::exit_now(code)
}
