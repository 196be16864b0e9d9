//! The process that owns one machine: its namespaces, cgroup, output, restarts and lease deadline.
//!
//! A supervisor is forked from the `fork_server` and detached from the daemon, which may die, hang or be upgraded
//! while machines run. It has one thread and no async runtime, and does no disk IO while its machine runs (children
//! write the log and serve `sync`), so a slow disk cannot delay a freeze on lease expiry. If it dies, so does the
//! machine: PID 1 gets a parent-death signal and sees its socket close.
//!
//! Its only decisions are those in [`restart_policy`](super::restart_policy) and `lease`.

mod clock;
pub(crate) mod control;
pub mod copy_helper;
pub mod exec_helper;
mod flusher;
mod fork_server;
mod fs_probe;
mod health;
mod health_checker;
mod history;
mod init;
mod launcher;
mod lock;
mod log_writer;
mod logger;
mod machine;
pub(crate) mod net;
mod run;

use std::io;
use std::path::Path;

pub(crate) use fs_probe::PROBE_UNSUPPORTED;
use nix::sys::signal::Signal;
pub use run::supervise;

/// `argv[0]` of a supervisor; the only argument is the machine's directory.
pub const ARGV0: &str = "smartnode-supervisor";
pub const ARGV0_FORK_SERVER: &str = "smartnode-nursery";
/// `argv[0]` of the exec helper.
pub const ARGV0_EXEC: &str = "smartnode-exec";

/// `argv[0]` of the file copy helper.
pub const ARGV0_COPY: &str = "smartnode-copy";
/// `argv[0]` of the file copy helper when it exports a builder's image.
pub const ARGV0_EXPORT: &str = "smartnode-export";

/// `argv[0]` of the file system probe; the only argument is the directory.
pub const ARGV0_PROBE: &str = "smartnode-probe";

/// Runs the helper selected by `argv[0]`, if any. `main` calls this first.
///
/// Returns the exit code, or `None` for an ordinary invocation.
pub fn dispatch(args: &[std::ffi::OsString]) -> Option<i32> {
    match args.first()?.to_str()? {
        ARGV0_FORK_SERVER => Some(fork_server::main()),
        ARGV0_EXEC => Some(exec_helper::main(&args[1..])),
        ARGV0_COPY => Some(copy_helper::main(copy_helper::copy, &args[1..])),
        ARGV0_EXPORT => Some(copy_helper::main(copy_helper::export, &args[1..])),
        ARGV0_PROBE => Some(fs_probe::main(Path::new(args.get(1)?))),
        crate::governor::ARGV0 => Some(crate::governor::main(args.get(1)?.to_str()?, Path::new(args.get(2)?))),
        _ if args.get(1)? == fabric::model::IDLE_FLAG => loop {
            std::thread::park();
        },
        _ => None,
    }
}

/// Supervises the machine in `dir` until it stops. File descriptor 0 is the daemon's initial connection.
pub fn supervisor_main(dir: &Path) -> i32 {
    match supervise(dir) {
        Ok(()) => 0,
        Err(error) => {
            log_error(&error);
            1
        }
    }
}

/// Continues in a child process with its own session, so that the daemon has nothing to reap. The calling process exits.
/// It must have a single thread.
pub fn detach() -> io::Result<()> {
    if crate::sys::fork()?.is_some() {
        crate::sys::exit_now(0);
    }
    nix::unistd::setsid()?;
    crate::sys::close_non_stdio()
}

/// Describes an exit code, with the signal name for 128 + signal.
pub fn describe_exit(code: i32) -> String {
    match Signal::try_from(code.saturating_sub(128)) {
        Ok(signal) => format!("exited with code {code} ({signal})"),
        Err(_) => format!("exited with code {code}"),
    }
}

/// Writes an error to standard error, which is a file in the machine's directory.
fn log_error(error: &io::Error) {
    use std::io::Write;
    let _ = writeln!(io::stderr(), "smartnode-supervisor: {error}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_description_names_the_signal() {
        assert_eq!(describe_exit(139), "exited with code 139 (SIGSEGV)");
        assert_eq!([describe_exit(3), describe_exit(128)], ["exited with code 3", "exited with code 128"]);
    }
}
