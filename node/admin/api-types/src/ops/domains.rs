//! Operations on domains and their certificates.

use super::content::{Empty, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{MANAGE, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "domains";

    /// List the domains that route to a tenant's machines, sorted by name.
    ListDomains(tenant: &str) = GET "/v1/tenants/{tenant}/domains" {
        id: "list", permission: allow("see", "domain", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Domain>,
    }

    /// List a tenant's certificates, sorted by domain. Private keys are not included.
    ListCertificates(tenant: &str) = GET "/v1/tenants/{tenant}/certificates" {
        id: "list_certificates", permission: allow("see", "certificate", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Certificate>,
    }

    /// Get the certificate that serves a domain, or the reason why it is pending.
    GetCertificate(tenant: &str, domain: &str) = GET "/v1/tenants/{tenant}/certificates/{domain}" {
        id: "get_certificate", permission: allow("see", "certificate", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::Certificate>,
    }

    /// Upload a certificate for a domain. The ingress then stops ordering certificates for that domain.
    PutCertificate(tenant: &str, domain: &str) = PUT "/v1/tenants/{tenant}/certificates/{domain}" {
        id: "give_certificate", permission: allow("set", "certificate", USE), options: [WriteOptions],
        request: Json<types::PutCertificate>, response: 200 Json<types::Certificate>,
    }

    /// Delete the certificate of a domain.
    DeleteCertificate(tenant: &str, domain: &str) = DELETE "/v1/tenants/{tenant}/certificates/{domain}" {
        id: "delete_certificate", permission: allow("delete", "certificate", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// List the domains that a tenant owns, sorted by name.
    ListOwnedDomains(tenant: &str) = GET "/v1/tenants/{tenant}/owned-domains" {
        id: "owned", permission: allow("see", "owned-domain", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::OwnedDomain>,
    }

    /// Claim a domain for a tenant. Callers other than operators must prove ownership. Until they do, the request fails
    /// with `unproven`, and the error describes the DNS record or web page to publish.
    ClaimDomain(tenant: &str, domain: &str) = PUT "/v1/tenants/{tenant}/owned-domains/{domain}" {
        id: "own", permission: allow("add", "owned-domain", USE), options: [WriteOptions],
        request: Empty, response: 200 Json<types::OwnedDomain>,
    }

    /// Release a domain. Machines that use it keep running.
    ReleaseDomain(tenant: &str, domain: &str) = DELETE "/v1/tenants/{tenant}/owned-domains/{domain}" {
        id: "release", permission: allow("remove", "owned-domain", MANAGE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Released",
    }
}
