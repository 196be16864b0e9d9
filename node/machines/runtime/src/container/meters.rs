//! Reads a machine's resource usage from its control group and its process and network counters.
#![expect(clippy::disallowed_methods, reason = "accesses /proc, not the data directory")]

use std::fs::File;
use std::io::Read;

use crate::Meters;
use crate::cgroup::Group;

/// Maximum number of processes whose disk I/O is read, oldest first. The I/O of the others is added to their parents'
/// counters when they exit.
const PROCESSES_MAX: usize = 64;
/// Read limit per file: a machine may create many interfaces.
const FILE_BYTES_MAX: u64 = 16 << 10;

/// Reads the usage counters of the machine that runs in `group`.
pub(crate) fn collect(group: &dyn Group, is_vm: bool) -> Meters {
    let (usage, mut processes) = (group.usage(), group.processes());
    processes.sort();
    let read = |pid: &u32, name: &str| {
        let mut text = String::new();
        // The process may have exited.
        let _ = File::open(format!("/proc/{pid}/{name}")).map(|it| it.take(FILE_BYTES_MAX).read_to_string(&mut text));
        text
    };
    Meters {
        cpu_micros: usage.cpu_micros,
        memory_bytes: usage.memory_bytes,
        disk_bytes: processes.iter().take(PROCESSES_MAX).map(|pid| disk_bytes(&read(pid, "io"))).sum(),
        network_bytes: processes.first().map_or(0, |pid| network_bytes(&read(pid, "net/dev"), is_vm)),
    }
}

/// Bytes that a process has read from disks and written to them, by `/proc/PID/io`.
fn disk_bytes(text: &str) -> u64 {
    let counts = text.lines().filter_map(|line| line.split_once(": "));
    counts.filter(|(key, _)| matches!(*key, "read_bytes" | "write_bytes")).flat_map(|(_, n)| n.parse::<u64>()).sum()
}

/// Total bytes received and sent, from `/proc/PID/net/dev`. The loopback interface, which carries proxied
/// traffic, reports each byte as both received and sent, so it is counted once. Traffic on a VM's port link is already
/// counted on its bridge.
fn network_bytes(text: &str, is_vm: bool) -> u64 {
    let total = |(name, counts): (&str, &str)| {
        let count = |at: usize| counts.split_whitespace().nth(at).and_then(|n| n.parse::<u64>().ok()).unwrap_or(0);
        count(0).saturating_add(if name.trim() == "lo" { 0 } else { count(8) })
    };
    let interfaces = text.lines().filter_map(|line| line.split_once(':'));
    interfaces.filter(|(name, _)| !is_vm || name.trim() != "pub0").map(total).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_io_and_net_counters() {
        assert_eq!(disk_bytes("rchar: 900\nread_bytes: 4096\nwrite_bytes: 512\ncancelled_write_bytes: 7\n"), 4_608);
        let interfaces = "Inter-|   Receive |  Transmit\n face |bytes packets|bytes\n    \
            lo:     100 1 0 0 0 0 0 0      100 1 0 0 0 0 0 0\n  eth0:20 1 0 0 0 0 0 0 3 1 0 0 0 0 0 0\n";
        assert_eq!(network_bytes(interfaces, false), 123);
        assert_eq!([false, true].map(|is_vm| network_bytes(&interfaces.replace("eth0", "pub0"), is_vm)), [123, 100]);
        assert_eq!((disk_bytes(""), network_bytes("x:", false)), (0, 0));
    }
}
