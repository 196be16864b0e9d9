//! Reads a process's resource usage from Linux.

use std::fs;

use nix::unistd::Pid;

use crate::watchdog::Sample;

/// The state `ESTABLISHED` in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

pub(crate) fn sample(pid: Pid) -> Sample {
    let cpu = crate::os::cpu_time(pid).unwrap_or_default();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok());
    Sample { cpu, memory_bytes: kib.unwrap_or(0u64) << 10 }
}

/// Counts the connections to these local ports on which a request may be in progress.
pub(crate) fn active_connections(ports: &[u16]) -> u32 {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    tables.iter().map(|table| count_active(table, ports)).sum()
}

/// A connection with unread data does not count, since its request has not started. Idle connections look the same
/// as active ones, but a blocked process loses them to new requests.
fn count_active(table: &str, ports: &[u16]) -> u32 {
    let is_active = |line: &str| {
        let mut fields = line.split_whitespace();
        let port = u16::from_str_radix(fields.nth(1)?.rsplit_once(':')?.1, 16).ok()?;
        let (state, queues) = (fields.nth(1)?, fields.next()?);
        Some(ports.contains(&port) && state == ESTABLISHED && queues.ends_with(":00000000"))
    };
    table.lines().filter(|line| is_active(line) == Some(true)).count() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_established_connections_without_unread_data_count() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when
            0: 00000000:1F90 00000000:0000 0A 00000000:00000000 00:00000000
            1: 0100007F:1F90 0100007F:A001 01 00000010:00000000 00:00000000
            2: 0100007F:1F90 0100007F:A002 01 00000000:0000004E 00:00000000
            3: 0100007F:A001 0100007F:1F90 01 00000000:00000000 00:00000000";
        assert_eq!(count_active(table, &[8080]), 1);
    }

    #[test]
    fn own_process_uses_cpu_time_and_memory() {
        let sample = sample(Pid::this());
        assert!(!sample.cpu.is_zero() && sample.memory_bytes > 0);
    }
}
