//! Domains, and certificates for them.

use serde::{Deserialize, Serialize};

/// A domain that leads to machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Domain {
    /// Its name, without a path.
    pub domain: String,
    /// The machines that it leads to, by path and name.
    pub machines: Vec<DomainMachine>,
    /// Its certificate; without one, front doors show one that nobody trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Certificate>,
    /// Only people with a role in the tenant get through.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub login: bool,
    /// What all front doors together have answered of late; absent when none is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<f64>,
}

/// A machine that a domain leads to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DomainMachine {
    /// What paths begin with that lead to it; empty for all that lead nowhere else.
    pub path: String,
    /// Its name.
    pub machine: String,
    /// Name of its owner; absent while it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Its port; absent for the one that its image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// It gets requests: it runs, and its health check says nothing against it.
    pub ready: bool,
}

/// The certificate of a domain, without its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Certificate {
    /// The domain, or `*.` and the domain above it.
    pub domain: String,
    /// It was given; otherwise front doors order it, and renew it.
    pub given: bool,
    /// Valid until then; absent until there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// Why the last order failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub error: Option<String>,
    /// Changes with every change.
    pub revision: u64,
}

/// A certificate to be given to front doors.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = GiveCertificate))]
pub struct PutCertificate {
    /// It, and behind it those that it follows from, in PEM.
    pub chain: String,
    /// Its private key, in PEM.
    pub key: String,
}
