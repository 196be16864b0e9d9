//! The process that owns one machine: its namespaces, control group, output, restarts and lease deadline.
//!
//! It is this binary, forked from the [`nursery`] and detached from the daemon, which may die, hang and be upgraded while
//! machines run. It has one thread, no async runtime, and touches no disk while its machine runs (a child writes
//! the log): a slow disk must not delay the freeze that a lease demands. If it dies, its machine dies with it: pid 1 of
//! the machine has it as the parent-death signal and as the other end of a socket.
//!
//! It takes no decision of its own beyond [`policy`](super::policy) and [`lease`](super::lease).

mod checks;
mod clock;
mod control;
pub mod copy_helper;
pub mod exec_helper;
mod fork_server;
mod health;
mod history;
mod init;
mod launcher;
mod lock;
mod logger;
mod machine;
pub(crate) mod net;
mod probe;
mod run;
mod writer;

use std::io;
use std::path::Path;

use nix::sys::signal::Signal;
pub use run::supervise;

/// argv[0] of a supervisor; the only argument is the machine's directory.
pub const ARGV0: &str = "smartnode-supervisor";
/// argv[0] of this binary when it is to fork supervisors.
pub const ARGV0_FORK_SERVER: &str = "smartnode-nursery";
/// argv[0] of this binary when it is to execute a program inside a machine.
pub const ARGV0_EXEC: &str = "smartnode-exec";

/// argv[0] of this binary when it is to copy files of a machine.
pub const ARGV0_COPY: &str = "smartnode-copy";

/// argv[0] of this binary when it is to try a directory, which is the only argument.
pub const ARGV0_PROBE: &str = "smartnode-probe";

/// Runs a hidden role of the binary if argv[0] asks for one: `main` calls this before anything else.
///
/// Returns the exit code, or none when this is an ordinary run.
pub fn dispatch(args: &[std::ffi::OsString]) -> Option<i32> {
    match args.first()?.to_str()? {
        ARGV0_FORK_SERVER => Some(fork_server::main()),
        ARGV0_EXEC => Some(exec_helper::main(&args[1..])),
        ARGV0_COPY => Some(copy_helper::main(&args[1..])),
        ARGV0_PROBE => Some(probe::main(Path::new(args.get(1)?))),
        _ => None,
    }
}

/// Supervises the machine of a directory until it ends; file descriptor 0 is the daemon's first connection.
pub fn supervisor_main(dir: &Path) -> i32 {
    match supervise(dir) {
        Ok(()) => 0,
        Err(error) => {
            report(&error);
            1
        }
    }
}

/// The end of a program in words: its exit code, or 128 + signal with the signal's name.
pub fn describe_exit(code: i32) -> String {
    match Signal::try_from(code.saturating_sub(128)) {
        Ok(signal) => format!("its program ended with {code} ({signal})"),
        Err(_) => format!("its program ended with {code}"),
    }
}

/// Writes an error to standard error, which is a file in the machine's directory.
fn report(error: &io::Error) {
    use std::io::Write;
    let _ = writeln!(io::stderr(), "smartnode-supervisor: {error}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_description_names_the_signal() {
        assert_eq!(describe_exit(139), "its program ended with 139 (SIGSEGV)");
        assert_eq!([describe_exit(3), describe_exit(128)], ["its program ended with 3", "its program ended with 128"]);
    }
}
