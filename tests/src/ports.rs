//! Shows whether the kernel or the proxy serves a published port.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use fabric::testing::deadline;

use crate::{Cluster, poll};

impl Cluster {
    /// Waits until a host has a DNAT rule for a port, such as `tcp . 8080`.
    pub fn wait_for_dnat(&self, at: usize, port: &str) {
        let rules = || self.run_on(at, "nft", &["--terse", "list", "ruleset"]).stdout;
        let has_rule = || rules().contains(&format!("{port} : goto port")).then_some(());
        poll::until_or(has_rule, || format!("no DNAT rule for {port}:\n{}\n{}", rules(), self.log(at)));
    }

    /// Waits until a host leaves all new connections to a port to the proxy.
    pub fn wait_for_no_dnat(&self, at: usize, port: &str) {
        let rules = || self.run_on(at, "nft", &["--terse", "list", "ruleset"]).ok().stdout;
        let is_gone = || (!rules().contains(&format!("{port} : goto port"))).then_some(());
        poll::until_or(is_gone, || format!("{port} still has a DNAT rule:\n{}\n{}", rules(), self.log(at)));
    }

    /// Gives the first hosts the addresses `fd77::1` and up, and outside clients `fd77::9`.
    pub fn add_ipv6_addresses(&self, hosts: usize) {
        let outside = format!("ip -n {} address replace fd77::9/64 dev br0 nodad", self.lab.switch_namespace());
        for at in 0..hosts {
            let script = format!("{outside}; ip address add fd77::{}/64 dev eth0 nodad", at + 1);
            self.run_on(at, "sh", &["-ec", &script]).ok();
        }
    }

    /// Whether a host translates this client's connection to a machine's port link.
    pub fn is_forwarded_by_kernel(&self, at: usize, client: SocketAddr) -> bool {
        let family = if client.is_ipv4() { "ipv4" } else { "ipv6" };
        let flows = self.run_on(at, "conntrack", &["--dump", "--family", family, "--dst-nat"]).ok().stdout;
        flows.contains(&format!(" sport={} ", client.port()))
    }

    /// Connects from outside the cluster.
    pub fn connect_from_outside(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let stream = self.in_network(None, || TcpStream::connect_timeout(&to, deadline()))?;
        stream.set_read_timeout(Some(deadline()))?;
        Ok(stream)
    }
}

/// Sends a line, and returns the next line of the response.
pub fn exchange_line(mut stream: &TcpStream, line: &str) -> io::Result<String> {
    stream.write_all(format!("{line}\n").as_bytes())?;
    BufReader::new(stream).lines().next().ok_or(io::ErrorKind::UnexpectedEof)?
}

/// Asserts that a client which only reads notices the end of its connection.
pub fn expect_closed(stream: &TcpStream) {
    let read = stream.peek(&mut [0]).map_err(|error| error.kind());
    assert!(matches!(read, Ok(0) | Err(io::ErrorKind::ConnectionReset)), "{stream:?}: {read:?}");
}
