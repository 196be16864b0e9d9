//! Route options for the connection between the ingress and a machine.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

use super::units::{format_seconds, parse_seconds};

/// The protocol between the ingress and a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BackendProtocol {
    #[default]
    Http,
    Https,
    /// HTTP/2 without TLS.
    H2c,
    /// HTTP/2 over TLS.
    H2,
}

impl BackendProtocol {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::H2c => "h2c",
            Self::H2 => "h2",
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "http" => Some(Self::Http),
            "https" => Some(Self::Https),
            "h2c" | "grpc" => Some(Self::H2c),
            "h2" | "grpcs" => Some(Self::H2),
            _ => None,
        }
    }
}

/// The address from which the ingress connects to a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum RouteSource {
    /// A non-loopback address, unless the server listens only on loopback.
    #[default]
    Network,
    /// 127.0.0.1.
    Loopback,
}

impl RouteSource {
    /// The source that options in canonical form select, without parsing the others. It is always the last word.
    pub fn in_options(options: &str) -> Option<Self> {
        Self::parse(options.rsplit(' ').next()?.strip_prefix("source=")?)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Loopback => "loopback",
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        [Self::Network, Self::Loopback].into_iter().find(|source| source.name() == text)
    }
}

/// How long an idle connection to a machine is kept for reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum KeepAlive {
    /// Each request gets a new connection.
    Off,
    Seconds(u32),
}

impl KeepAlive {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "off" | "false" | "no" => Some(Self::Off),
            _ => parse_seconds(text).map(Self::Seconds),
        }
    }
}

impl fmt::Display for KeepAlive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Seconds(seconds) => f.write_str(&format_seconds(*seconds)),
        }
    }
}

/// How the ingress verifies a machine's TLS certificate. Without `authorities` and `pins`, it trusts public CAs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct BackendVerify {
    /// The name that is sent (SNI) and verified. `None` uses the route's host.
    pub server_name: Option<String>,
    /// DER certificates of the only CAs to trust.
    pub authorities: Vec<Vec<u8>>,
    /// SHA-256 fingerprints of the only server certificates to accept, whatever their names, issuers and dates. Never
    /// combined with `authorities`.
    pub pins: Vec<[u8; 32]>,
}

/// Parses a certificate in PEM form, or its base64 text alone.
pub(super) fn parse_authority(text: &str) -> Option<Vec<u8>> {
    let text = text.trim().trim_start_matches("-----BEGIN CERTIFICATE-----");
    let base64: String = text.trim_end_matches("-----END CERTIFICATE-----").split_whitespace().collect();
    let der = STANDARD.decode(base64).ok()?;
    let is_certificate = x509_parser::parse_x509_certificate(&der).is_ok_and(|(rest, _)| rest.is_empty());
    is_certificate.then_some(der)
}

pub(super) fn format_authority(der: &[u8]) -> String {
    STANDARD.encode(der)
}

/// Parses 64 hexadecimal digits. Colons, which `openssl x509 -fingerprint` prints, are ignored.
pub(super) fn parse_pin(text: &str) -> Option<[u8; 32]> {
    let digits = text.trim_start_matches("sha256:").replace(':', "");
    HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?.try_into().ok()
}

pub(super) fn format_pin(pin: &[u8; 32]) -> String {
    HEXLOWER.encode(pin)
}
