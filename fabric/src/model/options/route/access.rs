//! Route options that decide which requests reach a machine: addresses, rates and authentication.

use std::fmt;
use std::net::IpAddr;

use super::units::TIME_UNITS;
use crate::model::{Subnet, SubnetError, parse_host};
use crate::reason;
use crate::reason::Reason;

/// Maximum requests of `rate` and `burst`.
const REQUESTS_MAX: u32 = 1_000_000;
const USER_BYTES_MAX: usize = 64;
const URL_BYTES_MAX: usize = 1_024;

/// A request rate per client: `rate=10/s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestRate {
    /// At least 1.
    pub requests: u32,
    /// 1, 60 or 3,600.
    pub period_seconds: u32,
}

impl RequestRate {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (requests, period) = text.split_once('/')?;
        let (_, period_seconds) = TIME_UNITS.into_iter().find(|(unit, _)| period.chars().eq([*unit]))?;
        Some(RequestRate { requests: parse_requests(requests)?, period_seconds })
    }
}

impl fmt::Display for RequestRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = TIME_UNITS.into_iter().find(|(_, seconds)| *seconds == self.period_seconds);
        write!(f, "{}/{}", self.requests, unit.map_or('s', |(unit, _)| unit))
    }
}

pub(super) fn parse_requests(text: &str) -> Option<u32> {
    text.parse().ok().filter(|requests| (1..=REQUESTS_MAX).contains(requests))
}

/// Parses a subnet or a single address.
pub(super) fn parse_subnet(text: &str) -> Result<Subnet, Reason> {
    let parsed = match text.parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(address) => format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 }).parse::<Subnet>(),
        Err(_) => text.parse(),
    };
    parsed.map_err(|error| match error {
        SubnetError::HostBits { subnet, .. } => reason!(RouteAllowHostBits, subnet),
        _ => reason!(RouteAllow),
    })
}

/// A user of HTTP basic authentication.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BasicUser {
    pub name: String,
    /// A bcrypt hash: `$2b$10$...`.
    pub hash: String,
}

impl BasicUser {
    pub const COST_MIN: u32 = 4;
    /// Each step doubles the CPU time that a wrong password costs the ingress.
    pub const COST_MAX: u32 = 12;

    /// Whether `name` is a valid user name.
    pub fn is_name(name: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@+".contains(&byte);
        (1..=USER_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
    }

    pub(super) fn parse(text: &str) -> Result<Self, Reason> {
        let (name, hash) = text.split_once(':').ok_or(reason!(RouteBasicAuth))?;
        if !Self::is_name(name) {
            return Err(reason!(RouteUserName));
        }
        if !(Self::COST_MIN..=Self::COST_MAX).contains(&bcrypt_cost(hash).ok_or(reason!(RouteBasicAuth))?) {
            return Err(reason!(RouteBcryptCost, Self::COST_MIN, Self::COST_MAX));
        }
        Ok(BasicUser { name: name.to_owned(), hash: hash.to_owned() })
    }
}

impl fmt::Display for BasicUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.hash)
    }
}

/// Returns `None` unless `hash` has the form of a bcrypt hash.
fn bcrypt_cost(hash: &str) -> Option<u32> {
    let rest = ["$2a$", "$2b$", "$2y$"].into_iter().find_map(|version| hash.strip_prefix(version))?;
    let (cost, digest) = rest.split_once('$')?;
    let is_cost = cost.len() == 2 && cost.bytes().all(|byte| byte.is_ascii_digit());
    let is_digest = digest.len() == 53 && digest.bytes().all(|it| it.is_ascii_alphanumeric() || b"./".contains(&it));
    cost.parse().ok().filter(|_| is_cost && is_digest)
}

/// The URL of a forward authentication service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AuthUrl {
    /// `http` or `https`.
    pub scheme: &'static str,
    /// A normalized domain, which the ingress looks up among the routes of the same tenant.
    pub host: String,
    pub port: Option<u16>,
    /// Path and query. Starts with a slash.
    pub path: String,
}

impl AuthUrl {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let scheme = ["http", "https"].into_iter().find(|known| *known == scheme)?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) => (host, Some(port.parse::<u16>().ok().filter(|port| *port > 0)?)),
            None => (authority, None),
        };
        let host = parse_host(host).filter(|host| !host.contains('*'))?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/?%".contains(&byte);
        let path = if path.is_empty() { "/" } else { path };
        (path.len() <= URL_BYTES_MAX && path.bytes().all(is_allowed)).then(|| AuthUrl {
            scheme,
            host,
            port,
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for AuthUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host)?;
        self.port.iter().try_for_each(|port| write!(f, ":{port}"))?;
        f.write_str(&self.path)
    }
}
