//! How long a stopping instance waits for each kind of work. It stops as soon as none is left.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::time::Duration;

use tokio::time::sleep;

use crate::app::Bundle;
use crate::background::Watch;

/// Time for requests and `waitUntil` work, as on Cloudflare. Shorter than the stop timeout of an app's machines.
pub(crate) const REQUEST_GRACE: Duration = Duration::from_secs(30);
/// Time for connections that may never end: WebSockets, event streams and the sessions of other apps.
pub(crate) const STREAM_GRACE: Duration = Duration::from_secs(9);
/// Time for the WebSockets and event streams of an app with a volume, whose next version has to wait.
pub(crate) const EXCLUSIVE_STREAM_GRACE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The state of an open connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Whether the app may keep a client's connection open forever.
pub(crate) fn may_stream(bundle: &Bundle) -> bool {
    bundle.mentions("WebSocketPair") || bundle.mentions("text/event-stream")
}

/// Whether a line of `/proc/net/tcp` is a connection that was accepted on `port`. The others have no inode.
fn is_accepted(line: &str, port: u16) -> bool {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return false };
    local.ends_with(&format!(":{port:04X}")) && state == ESTABLISHED && inode != "0"
}

fn has_clients(port: u16) -> bool {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)).any(|line| is_accepted(&line, port))
}

/// Waits until a stopping workerd has neither a client on `port` nor `waitUntil` work.
pub(crate) async fn wait_until_idle(port: u16, work: Option<Watch>) {
    while has_clients(port) {
        sleep(POLL_INTERVAL).await;
    }
    if let Some(work) = work {
        work.wait_until_idle().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_accepted_connections_delay_a_stop() {
        let line = |local: &str, state: &str, inode: u32| {
            format!("   3: 0100007F:{local} 0100007F:9C41 {state} 00000000:00000000 00:00000000 00000000 0 0 {inode} 1")
        };
        assert!(is_accepted(&line("1F90", "01", 7), 8080));
        for other in [line("1F90", "01", 0), line("1F90", "0A", 7), line("1F91", "01", 7), "sl local".to_owned()] {
            assert!(!is_accepted(&other, 8080), "{other}");
        }
    }
}
