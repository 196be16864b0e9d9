//! Domains and their certificates.

use serde::{Deserialize, Serialize};

/// A domain that routes to machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Domain {
    /// Domain name, without a path.
    pub domain: String,
    /// The address for browsers, with the ingress port unless it is the default.
    #[serde(default)]
    pub url: String,
    /// The target machines, sorted by path and name.
    pub machines: Vec<DomainMachine>,
    /// The certificate. Without one, the ingress serves an untrusted certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Certificate>,
    /// Whether access is restricted to users with a role in the tenant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub login: bool,
    /// Recent request rate across all ingress nodes. Absent if no ingress is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<f64>,
}

/// A machine that a domain routes to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DomainMachine {
    /// Path prefix. Empty for the default route.
    pub path: String,
    /// Machine name.
    pub machine: String,
    /// The machine's node. Absent while unscheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Target port. Absent for the port that the image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Whether the machine receives requests: it is running and not failing its health check.
    pub ready: bool,
}

/// The certificate of a domain, without its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Certificate {
    /// The domain, or a wildcard such as `*.example.org`.
    pub domain: String,
    /// Whether the certificate was uploaded. Otherwise the ingress orders and renews it.
    pub given: bool,
    /// Expiry time. Absent until a certificate is issued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// Why the last certificate order failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub error: Option<String>,
    /// Revision, as in the ETag.
    pub revision: u64,
}

/// A request to upload a certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = GiveCertificate))]
pub struct PutCertificate {
    /// The PEM certificate chain, leaf first.
    pub chain: String,
    /// The PEM private key.
    pub key: String,
}
