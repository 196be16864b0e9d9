//! Finds the process bound to a local port by reading `/proc/net` (`proc_pid_net(5)`).
#![expect(clippy::disallowed_methods, reason = "looks at the kernel's files, which no seam covers")]

use std::fs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }

    /// The state code of a listening socket in `/proc/net`. The kernel lists a bound UDP socket as "closed" (`07`).
    fn listen_state(self) -> &'static str {
        match self {
            Protocol::Tcp => "0A",
            Protocol::Udp => "07",
        }
    }
}

/// Describes the process that uses a port; `None` if the port is free.
pub(crate) fn port_owner(protocol: Protocol, port: u16) -> Option<String> {
    let name = protocol.name();
    let listings = [format!("/proc/net/{name}"), format!("/proc/net/{name}6")];
    let listings = listings.into_iter().filter_map(|path| fs::read_to_string(path).ok());
    let inode = listings.flat_map(|listing| listening_inodes(&listing, port, protocol.listen_state())).next()?;
    Some(socket_owner(inode).unwrap_or_else(|| "another process".into()))
}

/// Whether a UDP port is bound, but not for IPv6.
pub(crate) fn is_ipv4_only(port: u16) -> bool {
    let is_bound = |path: &str| {
        !listening_inodes(&fs::read_to_string(path).unwrap_or_default(), port, Protocol::Udp.listen_state()).is_empty()
    };
    is_bound("/proc/net/udp") && !is_bound("/proc/net/udp6")
}

/// Inodes of the sockets that listen at a port.
fn listening_inodes(listing: &str, port: u16, state: &str) -> Vec<u64> {
    let port = format!("{port:04X}");
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, local_port) = fields.get(1)?.split_once(':')?;
        let is_match = local_port == port && fields.get(3) == Some(&state);
        fields.get(9)?.parse().ok().filter(|_| is_match)
    };
    listing.lines().skip(1).filter_map(socket).collect()
}

/// The name and PID of the process that owns a socket. `None` if the current user cannot inspect that process.
fn socket_owner(inode: u64) -> Option<String> {
    let socket = format!("socket:[{inode}]");
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let pid = pids.find(|pid| {
        let fds = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        fds.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|link| link.as_os_str() == socket.as_str())
    })?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(format!("{} (pid {pid})", name.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_listening_sockets_by_port() {
        let udp = "   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops\n\
              218: 00000000:1CFC 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 34567 2 0000000000000000 0\n\
              219: 0100007F:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000   101        0 11111 2 0000000000000000 0\n";
        assert_eq!(listening_inodes(udp, 7420, "07"), [34_567]);
        assert!(listening_inodes(udp, 7421, "07").is_empty() && listening_inodes("", 7420, "07").is_empty());
        let tcp = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
               0: 0100007F:1CFD 0100007F:C350 01 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 0 0 10 0\n\
               1: 0100007F:1CFD 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 22222 1 0 100 0 0 10 0\n";
        assert_eq!(listening_inodes(tcp, 7421, "0A"), [22_222]);
    }

    #[test]
    fn finds_the_process_that_owns_a_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let found = port_owner(Protocol::Tcp, port).unwrap();
        assert!(found.contains(&format!("(pid {})", std::process::id())), "{found}");
        drop(listener);
        assert_eq!(port_owner(Protocol::Tcp, port), None);
    }
}
