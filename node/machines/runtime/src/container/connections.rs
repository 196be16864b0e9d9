//! Detects open client connections to a machine from the kernel's socket table.
//!
//! The table covers all inbound connections: those from the machine's networks, and those from published ports and the
//! ingress, which arrive on its loopback interface. Outbound connections do not count.
#![expect(clippy::disallowed_methods, reason = "reads the kernel's list of sockets")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};

/// Maximum sockets to examine. A machine with more counts as in use.
const SOCKETS_MAX: usize = 4_096;
/// `TCP_LISTEN` in `include/net/tcp_states.h`.
const LISTEN_STATE: &str = "0A";
/// States in which the machine may still send or receive: `ESTABLISHED`, `SYN_RECV`, `FIN_WAIT1` (data in flight) and
/// `CLOSE_WAIT` (the client may await a response).
const OPEN_STATES: [&str; 4] = ["01", "03", "04", "08"];

/// The kernel fills a page per read, so a shorter read than this has reached the end of a table.
const SHORT_READ_BYTES: usize = 2_048;

/// A socket table. Reading its end makes the kernel scan the connections of all namespaces, which takes several
/// milliseconds, so the end is read only once.
struct Table {
    file: File,
    is_complete: bool,
}

impl Read for Table {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = if self.is_complete { 0 } else { self.file.read(buffer)? };
        self.is_complete = count < SHORT_READ_BYTES.min(buffer.len());
        Ok(count)
    }
}
/// Whether the machine with this pid has open client connections. Fails if the process has exited.
pub(crate) fn has_open_clients(pid: u32) -> io::Result<bool> {
    let path = |name: &str| format!("/proc/{pid}/net/{name}");
    let list = |name: &str| File::open(path(name)).map(|file| BufReader::new(Table { file, is_complete: false }));
    if has_client(list("tcp")?)? {
        return Ok(true);
    }
    match fs::read_to_string(path("sockstat6")) {
        Ok(counts) if counts.lines().any(|line| line == "TCP6: inuse 0") => Ok(false),
        Ok(_) => has_client(list("tcp6")?),
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether the table has a connection to a listening port. The kernel lists listening sockets first.
fn has_client(sockets: impl BufRead) -> io::Result<bool> {
    let mut ports = BTreeSet::new();
    for (at, line) in sockets.lines().skip(1).enumerate() {
        if at >= SOCKETS_MAX {
            return Ok(true);
        }
        let line = line?;
        let mut fields = line.split_whitespace().skip(1);
        let (local, state) = (fields.next().unwrap_or_default(), fields.nth(1).unwrap_or_default());
        let port = local.rsplit(':').next().unwrap_or_default();
        if state == LISTEN_STATE {
            ports.insert(port.to_owned());
        } else if OPEN_STATES.contains(&state) && ports.contains(port) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    const HEAD: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n";

    fn in_use(sockets: &[&str]) -> bool {
        let lines: Vec<String> = sockets.iter().map(|socket| format!("   0: {socket} 00000000:00000000\n")).collect();
        has_client(format!("{HEAD}{}", lines.concat()).as_bytes()).unwrap()
    }

    #[test]
    fn only_inbound_connections_count() {
        let (listening, outbound) = ("00000000:0050 00000000:0000 0A", "0100007F:9C40 0100007F:1538 01");
        assert!(!in_use(&[]) && !in_use(&[listening, outbound]));
        assert!(in_use(&[listening, outbound, "0100007F:0050 0100007F:9C41 01"]));
        assert!(in_use(&[listening, "0100007F:0050 0100007F:9C41 08"]), "the client waits for its answer");
        assert!(!in_use(&[listening, "0100007F:0050 0100007F:9C41 06"]), "it is over");
        assert!(in_use(&[outbound; SOCKETS_MAX + 1]), "there are too many to look at");
    }

    #[test]
    fn table_of_several_pages_is_read_completely() {
        let listeners: Vec<_> = (0..100).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let table = Table { file: File::open("/proc/self/net/tcp").unwrap(), is_complete: false };
        // Other tests close sockets between two reads, which can make the kernel skip a few lines.
        assert!(BufReader::new(table).lines().count() > listeners.len() / 2);
    }

    #[test]
    fn detects_a_real_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(has_open_clients(std::process::id()).unwrap());
        assert!(has_open_clients(u32::MAX).is_err());
    }
}
