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

/// An invalid ingress option.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    #[error("invalid ports {text:?}: expected HTTP,HTTPS (such as 80,443) or {OFF}")]
    Ports { text: String },
    #[error("invalid ACME directory {directory:?}: expected an https:// URL")]
    AcmeDirectory { directory: String },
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

/// The ACME server from which ingress nodes order certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acme {
    /// URL of the server's directory.
    pub directory: String,
    /// Contact email address for the ACME account.
    pub contact: Option<String>,
    /// The file with DNS providers and an external account binding.
    pub config: Option<PathBuf>,
}

impl Acme {
    /// Parses the options. `None` if the directory is unset or `off`.
    ///
    /// # Errors
    /// Rejects plain HTTP to a remote host, which others could eavesdrop on.
    pub fn from_options(directory: Option<&str>, contact: Option<&str>) -> Result<Option<Self>, OptionError> {
        let Some(directory) = directory.filter(|directory| *directory != OFF) else { return Ok(None) };
        let host = directory.strip_prefix("http://").map(|rest| rest.split(['/', '?']).next().unwrap_or_default());
        let is_local = |host: &str| {
            if host.contains('@') {
                return false;
            }
            let host = host.rsplit_once(':').map_or(host, |(host, _)| host).trim_matches(['[', ']']);
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        };
        if !directory.starts_with("https://") && !host.is_some_and(is_local) {
            return Err(OptionError::AcmeDirectory { directory: directory.to_owned() });
        }
        let contact = contact.filter(|contact| *contact != OFF).map(str::to_owned);
        Ok(Some(Acme { directory: directory.to_owned(), contact, config: None }))
    }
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
        let parse = |directory| Acme::from_options(Some(directory), None).map(|acme| acme.is_some());
        assert_eq!(
            [parse("https://acme.example/dir"), parse("http://127.0.0.1:1/dir"), parse("off")],
            [Ok(true), Ok(true), Ok(false)]
        );
        for bad in
            ["http://acme.example/dir", "acme.example", "http://localhost.example/", "http://localhost:1@a.example/"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert_eq!(Acme::from_options(None, Some("a@example.org")), Ok(None));
    }
}
