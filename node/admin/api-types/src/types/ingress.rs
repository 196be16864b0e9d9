//! Domains and their certificates.

use serde::{Deserialize, Serialize};

use super::{NodeList, NodeName};

/// A domain that routes to machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Domain {
    /// Domain name, without a path.
    pub domain: String,
    /// The display form of an international name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unicode: Option<String>,
    /// The address for browsers, with the ingress port unless it is the default.
    #[serde(default)]
    pub url: String,
    /// The target machines, sorted by path and name.
    pub machines: Vec<DomainMachine>,
    /// The routes that services and standalone machines declare, sorted by path and name.
    #[serde(default)]
    pub routes: Vec<DomainRoute>,
    /// The certificate. Without one, the ingress serves an untrusted certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Certificate>,
    /// The ingress nodes that cannot serve the certificate, because workers receive no private keys.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub nodes_without_key: NodeList,
    /// Whether access is restricted to users with a role in the tenant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub login: bool,
    /// Recent request rate across all ingress nodes. Absent if no ingress is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<f64>,
}

/// A route in the spec of a service or a standalone machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DomainRoute {
    /// Path prefix. Empty for the default route.
    pub path: String,
    /// `service` or `machine`.
    pub kind: String,
    /// Name of the service or machine.
    pub name: String,
    /// The options as in the spec's `domains`, such as `timeout=5m sticky`.
    pub options: String,
    /// The ingress connects from 127.0.0.1, because the route predates version 0.6 and has no `source` option.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub legacy_loopback: bool,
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
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
    /// Target port. Absent for the port that the image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Whether the machine receives requests: it is running and not failing its health check.
    pub ready: bool,
}

/// The certificate of a domain, without its key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Certificate {
    /// The domain, or a wildcard such as `*.example.org`.
    pub domain: String,
    /// The display form of an international name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unicode: Option<String>,
    /// Whether the certificate was uploaded. Otherwise the ingress orders and renews it.
    pub given: bool,
    /// Expiry time. Absent until a certificate is issued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// The distinguished name of the CA that signed the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// The DNS names in the certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The routed domains that use the certificate. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routed_domains: Option<Vec<String>>,
    /// Why the last certificate order failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub error: Option<String>,
    /// Why the certificate has not been issued or renewed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<String>,
    /// The CNAME record for DNS validation, if the cluster has a zone for it. Only wildcards require the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_record: Option<DnsRecord>,
    /// Revision, as in the ETag. 0 before the first order.
    pub revision: u64,
}

/// A record to create at a DNS provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DnsRecord {
    /// Fully qualified name, with a final dot.
    pub name: String,
    /// `CNAME`, `NS`, `A` or `AAAA`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A fully qualified name or an address.
    pub value: String,
}

/// The zone in which ingress nodes answer ACME DNS-01 challenges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AcmeDnsZone {
    /// An otherwise unused subdomain, such as `acme.example.org`.
    pub zone: String,
    /// A name outside the zone that resolves to the ingress nodes. Default: `ns-` followed by the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nameserver: Option<String>,
    /// The UDP and TCP port on the ingress nodes. Default: 53.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The records that delegate the zone. Ignored in requests.
    #[serde(default)]
    pub records: Vec<DnsRecord>,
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
    /// Replace a working certificate even if a routed name loses it, or fewer clients would trust the new one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}
