//! Node options that tune the ingress, published ports and IP forwarding. Pure.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;
use fabric::model::parse_host;
use serde::{Deserialize, Serialize};

use crate::units;

const THREADS_MAX: usize = 256;
const INTERFACES_MAX: usize = 32;
const INTERFACE_BYTES_MAX: usize = 15;
const IDLE_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3_600);

// The options as the operator gave them, in flags, in the file, or at an earlier start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficArgs {
    /// Domain whose routes serve requests for unknown host names [default: off]
    #[arg(long, env = "SMARTNODE_INGRESS_DEFAULT_DOMAIN", value_name = "DOMAIN")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_default_domain: Option<String>,
    /// Close idle client connections after this time, from 1s to 1h; "auto" is 60s, or 620s for trusted proxies
    /// [default: auto]
    #[arg(long, env = "SMARTNODE_INGRESS_IDLE_TIMEOUT", value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_idle_timeout: Option<String>,
    /// Number of threads for the ingress and proxied ports, up to 256; 0 uses one per core [default: 0]
    #[arg(long, env = "SMARTNODE_INGRESS_THREADS", value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_threads: Option<usize>,
    /// Forward published ports in the kernel where possible; "off" always uses the proxy [default: on]
    #[arg(long, env = "SMARTNODE_DNAT", value_name = "on|off", hide_possible_values = true,
        value_parser = clap::builder::BoolishValueParser::new())]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dnat: Option<bool>,
    /// Carry busy ingress connections between nodes over TCP, on the port of --listen; "off" uses only QUIC
    /// [default: on]
    #[arg(long, env = "SMARTNODE_TCP_TUNNELS", value_name = "on|off", hide_possible_values = true,
        value_parser = clap::builder::BoolishValueParser::new())]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp_tunnels: Option<bool>,
    /// Other interfaces whose traffic this host may route, such as "tailscale0,wg*", or "all" [default: none]
    #[arg(long, env = "SMARTNODE_FORWARD_INTERFACES", value_name = "NAMES")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_interfaces: Option<String>,
}

/// The validated form of [`TrafficArgs`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficOptions {
    /// The normalized domain that serves unknown hosts.
    pub default_host: Option<String>,
    /// `None` uses the ingress's defaults.
    pub client_idle_timeout: Option<Duration>,
    /// At least 1. `None` means one per core.
    pub threads: Option<usize>,
    pub uses_dnat: bool,
    pub uses_tcp_tunnels: bool,
    /// Interface names, in which a final `*` matches any rest.
    pub forward_interfaces: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct InvalidOption {
    pub option: &'static str,
    pub message: String,
}

fn invalid(option: &'static str, expected: &str, value: impl fmt::Debug) -> InvalidOption {
    InvalidOption { option, message: format!("expected {expected}, got {value:?}") }
}

fn parse_interfaces(text: &str) -> Result<Vec<String>, InvalidOption> {
    let names = || text.split(',').map(str::trim);
    let is_valid = |name: &str| {
        let mut stem = name.strip_suffix('*').unwrap_or(name).bytes();
        (1..=INTERFACE_BYTES_MAX).contains(&name.len())
            && stem.all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it))
    };
    match text {
        "none" => Ok(Vec::new()),
        "all" => Ok(vec!["*".to_owned()]),
        _ if names().count() <= INTERFACES_MAX && names().all(is_valid) => Ok(names().map(str::to_owned).collect()),
        _ => {
            let expected = format!("all, none, or up to {INTERFACES_MAX} interface names such as tailscale0,wg*");
            Err(invalid("forward_interfaces", &expected, text))
        }
    }
}

impl TrafficArgs {
    /// Takes each unset option from `fallback`.
    pub(crate) fn or(self, fallback: Self) -> Self {
        TrafficArgs {
            ingress_default_domain: self.ingress_default_domain.or(fallback.ingress_default_domain),
            ingress_idle_timeout: self.ingress_idle_timeout.or(fallback.ingress_idle_timeout),
            ingress_threads: self.ingress_threads.or(fallback.ingress_threads),
            dnat: self.dnat.or(fallback.dnat),
            tcp_tunnels: self.tcp_tunnels.or(fallback.tcp_tunnels),
            forward_interfaces: self.forward_interfaces.or(fallback.forward_interfaces),
        }
    }

    pub(crate) fn resolve(&self) -> Result<TrafficOptions, InvalidOption> {
        let host = self.ingress_default_domain.as_deref().filter(|text| *text != "off").map(|text| {
            let host = parse_host(text).filter(|host| !host.contains('*'));
            host.ok_or_else(|| invalid("ingress_default_domain", "a domain such as www.example.org, or off", text))
        });
        let timeout = self.ingress_idle_timeout.as_deref().filter(|text| *text != "auto").map(|text| {
            let timeout = units::parse_duration(text).ok().filter(|timeout| IDLE_TIMEOUTS.contains(timeout));
            timeout.ok_or_else(|| invalid("ingress_idle_timeout", "a duration from 1s to 1h, or auto", text))
        });
        if let Some(threads) = self.ingress_threads.filter(|threads| *threads > THREADS_MAX) {
            return Err(invalid("ingress_threads", &format!("0 to {THREADS_MAX}"), threads));
        }
        Ok(TrafficOptions {
            default_host: host.transpose()?,
            client_idle_timeout: timeout.transpose()?,
            threads: self.ingress_threads.filter(|threads| *threads > 0),
            uses_dnat: self.dnat.unwrap_or(true),
            uses_tcp_tunnels: self.tcp_tunnels.unwrap_or(true),
            forward_interfaces: parse_interfaces(self.forward_interfaces.as_deref().unwrap_or("none"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_are_validated() {
        assert_eq!(parse_interfaces("eth0.7, wg*").unwrap(), ["eth0.7", "wg*"]);
        assert_eq!(parse_interfaces("all").unwrap(), ["*"]);
        for text in ["", "wg0,", "w*g", "a\" drop", "sixteen-bytes-16", &["a"; 33].join(",")] {
            assert!(parse_interfaces(text).is_err(), "{text}");
        }
    }
}
