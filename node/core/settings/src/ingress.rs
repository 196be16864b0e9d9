//! Ingress options. Pure.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use fabric::model::{Subnet, SubnetError};
use serde::{Deserialize, Serialize};

use crate::limits::PROXIES_MAX;

/// Default ports of HTTP and HTTPS.
const DEFAULT_PORTS: [u16; 2] = [80, 443];
/// Disables an option that an earlier start saved.
pub(crate) const OFF: &str = "off";

/// The directory that `--acme-directory letsencrypt` stands for.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Limit for the ACME directory and contact, which the ledger stores.
const ACME_TEXT_BYTES_MAX: usize = 2_048;

/// An invalid ingress option.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    #[error("invalid ports {text:?}: expected HTTP,HTTPS (such as 80,443) or {OFF}")]
    Ports { text: String },
    #[error("invalid ACME directory {directory:?}: expected letsencrypt, an https:// URL or {OFF}")]
    AcmeDirectory { directory: String },
    #[error("the ACME directory or contact exceeds the limit of {ACME_TEXT_BYTES_MAX} bytes")]
    AcmeLength,
    #[error("{count} proxies exceed the limit of {PROXIES_MAX}; specify subnets instead")]
    TooManyProxies { count: usize },
    #[error(transparent)]
    Proxy(SubnetError),
}

/// The ports on which a node accepts HTTP and HTTPS for machines on all nodes. `None` disables the ingress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawPorts", into = "String")]
pub struct IngressPorts(pub Option<[u16; 2]>);

/// `true`, `false`, or the ports.
#[derive(Deserialize)]
#[serde(untagged)]
enum RawPorts {
    Usual(bool),
    Ports(String),
}

impl FromStr for IngressPorts {
    type Err = OptionError;
    fn from_str(text: &str) -> Result<Self, OptionError> {
        if text == OFF {
            return Ok(IngressPorts(None));
        }
        let port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port > 0);
        let ports = text.split_once(',').and_then(|(http, https)| Some([port(http)?, port(https)?]));
        let error = || OptionError::Ports { text: text.to_owned() };
        ports.filter(|[http, https]| http != https).map(|ports| IngressPorts(Some(ports))).ok_or_else(error)
    }
}

impl TryFrom<RawPorts> for IngressPorts {
    type Error = OptionError;
    fn try_from(raw: RawPorts) -> Result<Self, OptionError> {
        match raw {
            RawPorts::Usual(is_on) => Ok(IngressPorts(is_on.then_some(DEFAULT_PORTS))),
            RawPorts::Ports(text) => text.parse(),
        }
    }
}

impl fmt::Display for IngressPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some([http, https]) => write!(f, "{http},{https}"),
            None => f.write_str(OFF),
        }
    }
}

impl From<IngressPorts> for String {
    fn from(ports: IngressPorts) -> String {
        ports.to_string()
    }
}

/// The ACME server from which a node orders certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AcmeDirectory {
    /// The cluster's default, if it has one.
    Inherited,
    Off,
    Url(String),
}

/// A node's ACME options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeOptions {
    pub directory: AcmeDirectory,
    /// Contact email address for the ACME account.
    pub contact: Option<String>,
    /// The file with DNS providers and an external account binding.
    pub config: Option<PathBuf>,
}

impl AcmeOptions {
    /// # Errors
    /// Rejects plain HTTP to a remote host, which others could eavesdrop on.
    pub fn parse(directory: Option<&str>, contact: Option<&str>) -> Result<Self, OptionError> {
        if directory.into_iter().chain(contact).any(|text| text.len() > ACME_TEXT_BYTES_MAX) {
            return Err(OptionError::AcmeLength);
        }
        let directory = match directory {
            None => AcmeDirectory::Inherited,
            Some(OFF) => AcmeDirectory::Off,
            Some(url) if url.starts_with("https://") || is_local_http(url) => AcmeDirectory::Url(url.to_owned()),
            Some(other) => return Err(OptionError::AcmeDirectory { directory: other.to_owned() }),
        };
        let contact = contact.filter(|contact| !contact.is_empty() && *contact != OFF).map(str::to_owned);
        Ok(AcmeOptions { directory, contact, config: None })
    }
}

/// Replaces a CA's name by its URL, which is the only form that earlier versions can read from the saved options.
pub(crate) fn expand_acme_directory(directory: String) -> String {
    if directory == "letsencrypt" { LETS_ENCRYPT.to_owned() } else { directory }
}

fn is_local_http(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("http://") else { return false };
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host).trim_matches(['[', ']']);
    !authority.contains('@') && (host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
}

/// Parses trusted proxies: addresses, subnets or `off`.
pub fn parse_proxies(entries: &[String]) -> Result<Vec<Subnet>, OptionError> {
    if entries.len() > PROXIES_MAX {
        return Err(OptionError::TooManyProxies { count: entries.len() });
    }
    let parse = |text: &String| match text.parse::<IpAddr>() {
        Ok(ip) => Subnet::new(ip, if ip.is_ipv4() { 32 } else { 128 }),
        Err(_) => text.parse(),
    };
    let enabled = entries.iter().filter(|text| *text != OFF);
    enabled.map(parse).collect::<Result<_, SubnetError>>().map_err(OptionError::Proxy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_takes_two_ports_or_off() {
        for (text, ports) in [("80,443", Some([80, 443])), ("8080, 8443", Some([8080, 8443])), ("off", None)] {
            assert_eq!(text.parse(), Ok(IngressPorts(ports)));
        }
        for bad in ["80", "80,80", "0,443", "80,443,1", "on"] {
            assert!(bad.parse::<IngressPorts>().is_err(), "{bad}");
        }
        let read = |json: &str| serde_json::from_str::<IngressPorts>(json).unwrap();
        assert_eq!(
            [read("true"), read("false"), read("\"1,2\"")],
            [Some(DEFAULT_PORTS), None, Some([1, 2])].map(IngressPorts)
        );
        assert_eq!(serde_json::to_string(&IngressPorts(Some(DEFAULT_PORTS))).unwrap(), "\"80,443\"");
    }

    #[test]
    fn proxies_are_addresses_or_subnets() {
        let read = |texts: &[&str]| parse_proxies(&texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>());
        let found = read(&["10.0.0.1", "192.0.2.0/24", "2001:db8::1"]).unwrap();
        let subnets: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(subnets, ["10.0.0.1/32", "192.0.2.0/24", "2001:db8::1/128"]);
        assert_eq!(read(&["off"]), Ok(vec![]));
        assert!(read(&["proxy.example"]).unwrap_err().to_string().contains("proxy.example"));
        assert!(read(&["10.0.0.1/8"]).unwrap_err().to_string().contains("did you mean 10.0.0.0/8?"));
        assert!(read(&["10.0.0.1"; PROXIES_MAX + 1]).unwrap_err().to_string().contains("exceed the limit of 64"));
    }

    #[test]
    fn acme_directory_requires_https_except_on_loopback() {
        let parse = |directory| AcmeOptions::parse(Some(directory), None).map(|acme| acme.directory);
        for url in ["https://acme.example/dir", "http://127.0.0.1:1/dir"] {
            assert_eq!(parse(url), Ok(AcmeDirectory::Url(url.to_owned())));
        }
        assert_eq!(parse("off"), Ok(AcmeDirectory::Off));
        for bad in
            ["http://acme.example/dir", "acme.example", "http://localhost.example/", "http://localhost:1@a.example/"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert_eq!(AcmeOptions::parse(None, Some("a@example.org")).unwrap().directory, AcmeDirectory::Inherited);
        assert_eq!(AcmeOptions::parse(None, Some(&"a".repeat(ACME_TEXT_BYTES_MAX + 1))), Err(OptionError::AcmeLength));
    }
}
