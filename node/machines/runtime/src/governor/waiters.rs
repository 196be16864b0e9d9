//! Detects priority inversion: threads that may be waiting for a limited tenant's writes.
//!
//! A limited tenant can have gigabytes of dirty pages. Syncing the file system waits for all of them, as every image
//! pull and every unmount of a writable layer does, and so can a commit of the shared journal. The kernel does not
//! report what a thread waits for, so any long uninterruptible wait counts.
#![expect(clippy::disallowed_methods, reason = "accesses /proc, not the data directory")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cgroup::is_busy_sync_volume;
use crate::process::FLUSHER_NAME_PREFIX;

/// How long a thread may wait in a file system sync.
const SYNC_WAIT_MAX: Duration = Duration::from_millis(400);
/// How long any other thread may wait without being woken.
const STALL_MAX: Duration = Duration::from_millis(1_400);
/// A thread that still waits after this long has another problem, such as a dead NFS server.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// System calls that can write back a whole file system. `ioctl` stands for `FIFREEZE`.
const SYNC_CALLS: [libc::c_long; 4] = [libc::SYS_sync, libc::SYS_syncfs, libc::SYS_umount2, libc::SYS_ioctl];

/// A thread in uninterruptible sleep.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Waiter {
    thread: PathBuf,
    /// The thread's count of context switches. `None` during a sync, which wakes up for each page.
    wakeups: Option<u64>,
}

/// The current waiters, and when each was first seen.
#[derive(Debug, Default)]
pub(super) struct Waiters(Vec<(Waiter, Duration)>);

impl Waiters {
    /// Records the result of a [`scan`], and returns whether a thread has waited too long.
    pub(super) fn observe(&mut self, now: Duration, found: Vec<Waiter>, is_disk_busy: bool) -> bool {
        let (known, mut is_stalled) = (std::mem::take(&mut self.0), false);
        for waiter in found {
            let since = known.iter().find(|(it, _)| *it == waiter).map_or(now, |(_, since)| *since);
            // The thread is waiting for the disk itself, and lifting a limit would prolong that.
            if is_disk_busy && since == now && waiter.wakeups.is_some() {
                continue;
            }
            let wait_max = if waiter.wakeups.is_some() { STALL_MAX } else { SYNC_WAIT_MAX };
            is_stalled |= (wait_max..GIVE_UP_AFTER).contains(&(now - since));
            self.0.push((waiter, since));
        }
        is_stalled
    }
}

/// Lists the host's waiting threads. `is_limited` receives the content of a thread's `cgroup` file.
pub(super) fn scan(is_limited: &dyn Fn(&str) -> bool) -> Vec<Waiter> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found = Vec::new();
    // Most entries are kernel threads or not processes at all, and reading them would take milliseconds.
    let kernel_threads = fs::read_to_string("/proc/2/task/2/children").unwrap_or_default();
    let is_user_process = |name: &str| name.parse::<u32>().is_ok() && !kernel_threads.split(' ').any(|it| it == name);
    for process in entries(Path::new("/proc")) {
        if !process.file_name().and_then(|name| name.to_str()).is_some_and(is_user_process) {
            continue;
        }
        found.extend(
            entries(&process.join("task")).filter_map(|thread| inspect(thread, is_limited, is_busy_sync_volume)),
        );
    }
    found
}

fn inspect(thread: PathBuf, is_limited: &dyn Fn(&str) -> bool, is_blocked_device: fn(&str) -> bool) -> Option<Waiter> {
    let read = |file| fs::read_to_string(thread.join(file)).unwrap_or_default();
    // Unlike `stat`, this file is read without a lock that a blocked `execve` can hold.
    let status = read("status");
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let is_kernel_thread = field("PPid:")? == "2";
    if is_kernel_thread || !field("State:")?.starts_with('D') {
        return None;
    }
    // An exiting thread has released its memory by the time it unmounts its namespace.
    let is_killed = u64::from_str_radix(field("SigPnd:")?, 16).ok()? & (1 << (libc::SIGKILL - 1)) != 0;
    let is_exiting = is_killed || field("VmSize:").is_none();
    // A flusher runs outside the cgroup of the machine that it waits for. Any process can take its name, but no
    // machine's process is host root.
    let is_host_root = field("Uid:").is_some_and(|ids| ids.starts_with("0\t"));
    let machine = field("Name:").and_then(|name| name.strip_prefix(FLUSHER_NAME_PREFIX)?.parse::<u32>().ok());
    let groups = match machine.filter(|_| is_host_root) {
        Some(pid) => fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default(),
        None => read("cgroup"),
    };
    if !is_exiting && is_limited(&groups) {
        return None;
    }
    // The thread may be waiting for a copy. If it waits for this disk instead, so does the volume's block server.
    if devices_in_use(&thread).iter().any(|device| is_blocked_device(device)) {
        return None;
    }
    let is_sync = is_exiting || read("syscall").split(' ').next()?.parse().is_ok_and(|call| SYNC_CALLS.contains(&call));
    let wakeups = if is_sync { None } else { Some(field("voluntary_ctxt_switches:")?.parse().ok()?) };
    Some(Waiter { thread, wakeups })
}

/// The devices that a thread has mounted, and the loop device that its system call is using, as `MAJOR:MINOR`.
fn devices_in_use(thread: &Path) -> Vec<String> {
    let read = |file| fs::read_to_string(thread.join(file)).unwrap_or_default();
    let opened = read("syscall").split(' ').nth(1).and_then(|argument| {
        let descriptor = u32::from_str_radix(argument.strip_prefix("0x")?, 16).ok()?;
        // Following the link could block on a dead file server.
        let path = fs::read_link(thread.join(format!("fd/{descriptor}"))).ok()?;
        fs::read_to_string(format!("/sys/block/loop{}/dev", path.to_str()?.strip_prefix("/dev/loop")?)).ok()
    });
    let mounts = read("mountinfo");
    let mounted = mounts.lines().filter_map(|line| line.split(' ').nth(2));
    mounted.chain(opened.as_deref().map(str::trim)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_syncs_and_threads_without_progress_count_as_stalled() {
        let stalled = |wakeups: fn(u64) -> Option<u64>, is_disk_busy| {
            let mut waiters = Waiters::default();
            let found = |second| vec![Waiter { thread: "1".into(), wakeups: wakeups(second) }];
            [0, 1, 2, 60].map(|second| waiters.observe(Duration::from_secs(second), found(second), is_disk_busy))
        };
        assert_eq!(stalled(|_| None, true), [false, true, true, false]);
        assert_eq!(stalled(|_| Some(7), false), [false, false, true, false]);
        assert_eq!([stalled(Some, false), stalled(|_| Some(7), true)], [[false; 4]; 2]);
    }

    #[test]
    fn flusher_is_attributed_to_its_machine() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("syscall"), format!("{} 0x3", libc::SYS_syncfs)).unwrap();
        let machine_groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let counts = |uid: u32| {
            let name = format!("{FLUSHER_NAME_PREFIX}{}", std::process::id());
            let status = format!("Name:\t{name}\nState:\tD\nPPid:\t9\nUid:\t{uid}\t{uid}\nVmSize:\t8 kB\nSigPnd:\t0\n");
            fs::write(dir.path().join("status"), status).unwrap();
            inspect(dir.path().to_owned(), &|groups| groups == machine_groups, |_| false).is_some()
        };
        assert_eq!([counts(0), counts(100_000)], [false, true]);
    }

    #[test]
    fn thread_that_has_a_blocked_volume_mounted_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let status = "State:\tD\nPPid:\t9\nVmSize:\t8 kB\nSigPnd:\t0\nvoluntary_ctxt_switches:\t7\n";
        let mounts = "30 1 0:52 / / rw - overlay overlay rw\n31 30 7:3 / /data rw - ext4 /dev/loop3 rw\n";
        let syscall = format!("{} 0x3", libc::SYS_fsync);
        for (file, content) in [("status", status), ("mountinfo", mounts), ("syscall", &syscall)] {
            fs::write(dir.path().join(file), content).unwrap();
        }
        assert_eq!(devices_in_use(dir.path()), ["0:52", "7:3"]);
        assert!(inspect(dir.path().to_owned(), &|_| false, |device| device == "7:3").is_none());
        assert!(inspect(dir.path().to_owned(), &|_| false, |device| device == "7:4").is_some());
    }

    #[test]
    fn limited_tenants_thread_counts_only_once_it_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("syscall"), format!("{} 0x3", libc::SYS_fsync)).unwrap();
        let wakeups = |state: &str, pending: &str, is_limited: bool| {
            let status =
                format!("State:\t{state}\nPPid:\t9\nVmSize:\t8 kB\nSigPnd:\t{pending}\nvoluntary_ctxt_switches:\t7\n");
            fs::write(dir.path().join("status"), status).unwrap();
            inspect(dir.path().to_owned(), &|_| is_limited, |_| false).map(|waiter| waiter.wakeups)
        };
        assert_eq!([wakeups("S", "0", false), wakeups("D", "0", true)], [None; 2]);
        assert_eq!([wakeups("D", "0", false), wakeups("D", "0100", true)], [Some(Some(7)), Some(None)]);
    }
}
