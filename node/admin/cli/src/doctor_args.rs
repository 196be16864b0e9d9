//! The flags of `doctor`.

use std::net::SocketAddr;

use clap::Args;

use crate::arg_error::ArgError;

const HOST_BYTES_MAX: usize = 253;

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Also start temporary machines, and test DNS, egress, a volume, a published port and the ingress
    #[arg(long)]
    pub probe: bool,
    /// Node to probe [default: this node]
    #[arg(long, value_name = "NODE", requires = "probe")]
    pub node: Option<String>,
    /// Node that connects to the port and the ingress [default: any other node]
    #[arg(long, value_name = "NODE", requires = "probe")]
    pub from: Option<String>,
    /// Unused TCP port that your firewalls allow [default: a random port]
    #[arg(long, value_name = "PORT", requires = "probe", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// External TCP server for the egress test; a name also tests external DNS [default: another node]
    #[arg(long, value_name = "HOST:PORT", requires = "probe", value_parser = parse_server)]
    pub egress: Option<String>,
    /// Run one task inside a probe machine
    #[arg(long, hide = true, value_name = "JSON", conflicts_with = "probe")]
    pub task: Option<String>,
}

fn parse_server(text: &str) -> Result<String, ArgError> {
    let is_name = |host: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        (1..=HOST_BYTES_MAX).contains(&host.len()) && host.chars().all(is_allowed)
    };
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    if port.parse::<u16>().is_ok_and(|port| port > 0) && (is_name(host) || text.parse::<SocketAddr>().is_ok()) {
        return Ok(text.to_owned());
    }
    Err(ArgError::Expected("HOST:PORT, such as example.org:443 or [2001:db8::1]:443"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn egress_server_needs_a_host_and_a_port() {
        for valid in ["example.org:443", "192.0.2.1:1", "[2001:db8::1]:80"] {
            assert!(parse_server(valid).is_ok(), "{valid}");
        }
        for invalid in ["", "example.org", ":80", "a:0", "a:65536", "https://a:1", "2001:db8::1"] {
            assert!(parse_server(invalid).is_err(), "{invalid}");
        }
    }
}
