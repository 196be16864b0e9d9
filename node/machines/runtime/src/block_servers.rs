//! The block servers of synchronous volumes, as seen from outside: host requirements and leftover processes.
#![expect(clippy::disallowed_methods, reason = "accesses /proc and /dev, not the data directory")]

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::LazyLock;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const CAP_SYS_RESOURCE: u32 = 24;
/// The start of `argv[0]` of a block server and of its parent.
const ARGV0_PREFIX: &[u8] = b"smartnode-block-";

/// If this process cannot use FUSE, returns a message of the form `problem: fix`.
pub fn missing_fuse() -> Option<&'static str> {
    let error = OpenOptions::new().read(true).write(true).open("/dev/fuse").err()?;
    Some(match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "access to /dev/fuse is denied on this host: allow the device in the daemon's unit or container"
        }
        _ => "failed to open /dev/fuse on this host: run `modprobe fuse`",
    })
}

/// Whether this process has `CAP_SYS_RESOURCE`, which a block server needs to avoid deadlocks in memory reclaim.
pub fn has_resource_capability() -> bool {
    static CAPABILITIES: LazyLock<u64> = LazyLock::new(crate::preflight::effective_capabilities);
    *CAPABILITIES & (1 << CAP_SYS_RESOURCE) != 0
}

/// Process ids of the block servers, and their parents, whose volumes are below `data_dir`.
pub fn find(data_dir: &Path) -> Vec<i32> {
    let data_dir = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let is_match = |pid: &i32| {
        fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|dir| dir.starts_with(&data_dir))
            && fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|command| command.starts_with(ARGV0_PREFIX))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()).filter(is_match).collect()
}

/// Kills the processes that [`find`] returns. All I/O on their volumes then fails, and no flushed write is lost.
pub fn kill_all(data_dir: &Path) {
    for pid in find(data_dir) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_block_servers_of_the_data_directory_are_killed() {
        let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let start = |name: &str, dir: &Path| {
            let mut command = Command::new("sh");
            command.arg0(name).args(["-c", "echo; read line"]).current_dir(dir);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            child
        };
        let name = "smartnode-block-parent";
        let children = [start(name, own.path()), start(name, other.path()), start("sh", own.path())];
        kill_all(own.path());
        // Waiting closes standard input, so the survivors exit normally.
        assert_eq!(children.map(|mut child| child.wait().unwrap().signal()), [Some(libc::SIGKILL), None, None]);
    }
}
