//! Keeps clients that connect to an app's port from describing themselves in the headers of proxies.
//!
//! The ingress connects from a loopback address, and has already removed what its own clients must not set. A client of
//! a published port arrives from its own address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hyper::header::{FORWARDED, HeaderMap, HeaderValue};
use smartnode_http_escape::edge_headers;

use crate::engine::Log;

/// The app variable that lists further proxies, as comma-separated addresses and subnets.
const PROXIES_VARIABLE: &str = "SMARTNODE_TRUSTED_PROXIES";
const PROXIES_MAX: usize = 64;
pub const FORWARDED_FOR: &str = "x-forwarded-for";
pub const REAL_IP: &str = "x-real-ip";

#[derive(Debug, Clone, Copy)]
struct Subnet {
    base: IpAddr,
    prefix_bits: u32,
}

/// The address in the highest bits.
fn aligned_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Subnet {
    fn parse(text: &str) -> Option<Self> {
        let (base, prefix) = text.split_once('/').map_or((text, None), |(base, prefix)| (base, Some(prefix)));
        let base: IpAddr = base.parse().ok()?;
        let bits = if base.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.map_or(Some(bits), |prefix| prefix.parse().ok().filter(|it| *it <= bits))?;
        Some(Subnet { base, prefix_bits })
    }

    fn contains(self, address: IpAddr) -> bool {
        self.base.is_ipv4() == address.is_ipv4()
            && (aligned_bits(self.base) ^ aligned_bits(address)).leading_zeros() >= self.prefix_bits
    }
}

/// The peers besides loopback addresses whose headers reach the app.
#[derive(Debug, Clone, Default)]
pub struct TrustedProxies(Vec<Subnet>);

impl TrustedProxies {
    /// Logs and skips invalid entries.
    pub fn from_variables(variables: &BTreeMap<String, String>, log: &Log) -> Self {
        let entries = variables.get(PROXIES_VARIABLE).into_iter().flat_map(|list| list.split(',')).map(str::trim);
        let mut subnets = Vec::new();
        for entry in entries.filter(|entry| !entry.is_empty()) {
            if subnets.len() == PROXIES_MAX {
                log(true, &format!("warning: only the first {PROXIES_MAX} entries of {PROXIES_VARIABLE} are used"));
                break;
            }
            match Subnet::parse(entry) {
                Some(subnet) => subnets.push(subnet),
                None => log(true, &format!("warning: {entry:?} in {PROXIES_VARIABLE} is not an address or subnet")),
            }
        }
        TrustedProxies(subnets)
    }

    /// Unless `peer` is trusted, replaces its claims with its address. A trusted peer that names no client is itself
    /// the client. `None` is a Unix socket, which is local.
    pub fn sanitize(&self, headers: &mut HeaderMap, peer: Option<IpAddr>) {
        let Some(peer) = peer.map(|peer| peer.to_canonical()) else { return };
        if !peer.is_loopback() && !self.0.iter().any(|subnet| subnet.contains(peer)) {
            let forged: Vec<_> = headers.keys().filter(|name| edge_headers::contains(name.as_str())).cloned().collect();
            for name in forged.into_iter().chain([FORWARDED]) {
                headers.remove(name);
            }
        } else if names_client(headers) {
            return;
        }
        let address = HeaderValue::try_from(peer.to_string()).expect("an IP address is a valid header value");
        headers.insert(REAL_IP, address.clone());
        headers.insert(FORWARDED_FOR, address);
    }
}

fn names_client(headers: &HeaderMap) -> bool {
    [FORWARDED_FOR, REAL_IP, "forwarded"]
        .into_iter()
        .chain(edge_headers::ADDRESS)
        .any(|name| headers.contains_key(name))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn trusted_peer_that_names_no_client_is_the_client() {
        let received = |name: &'static str, peer: Option<&str>| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static("sent"));
            TrustedProxies::default().sanitize(&mut headers, peer.map(|peer| peer.parse().unwrap()));
            assert_eq!(headers[name], "sent");
            headers
        };
        let headers = received("cf-ipcountry", Some("::ffff:127.0.0.1"));
        assert!(headers[FORWARDED_FOR] == "127.0.0.1" && headers[REAL_IP] == "127.0.0.1", "{headers:?}");
        assert_eq!(received("accept", None).len(), 1);
        for name in [FORWARDED_FOR, REAL_IP, "forwarded", "cf-connecting-ip"] {
            assert_eq!(received(name, Some("127.0.0.1")).len(), 1, "{name}");
        }
    }

    #[test]
    fn only_local_and_listed_peers_can_describe_the_client() {
        let warnings = Arc::new(Mutex::new(Vec::new()));
        let logged = warnings.clone();
        let log: Log = Arc::new(move |_, line| logged.lock().push(line.to_owned()));
        let variables = [(PROXIES_VARIABLE.to_owned(), "10.1.0.0/16, fd00::7,10.0.0.0/33,".to_owned())].into();
        let proxies = TrustedProxies::from_variables(&variables, &log);
        assert!(matches!(&warnings.lock()[..], [only] if only.contains("10.0.0.0/33")));

        let mut sent = HeaderMap::new();
        for name in edge_headers::all().chain([FORWARDED_FOR, REAL_IP, "forwarded", "accept"]) {
            sent.append(name, HeaderValue::from_static("192.0.2.9"));
        }
        let received = |peer: &str| {
            let mut headers = sent.clone();
            proxies.sanitize(&mut headers, Some(peer.parse().unwrap()));
            headers
        };
        for peer in ["127.0.0.1", "::1", "10.1.255.1", "::ffff:10.1.0.1", "fd00::7"] {
            assert_eq!(received(peer), sent, "{peer}");
        }
        for peer in ["10.2.0.1", "169.254.0.1", "fd00::8", "a01::1"] {
            let headers = received(peer);
            assert!(headers.len() == 3 && headers[FORWARDED_FOR] == peer && headers[REAL_IP] == peer, "{headers:?}");
        }
    }
}
