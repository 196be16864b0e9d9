//! Removes private keys from certificate chains, which workers receive. Before version 0.6, the upload of a combined
//! file stored its key there. Such a key counts as exposed until its certificate has another one.

use std::sync::Arc;

use fabric::Digest;
use fabric::model::Name;

use super::State;
use crate::state::CertificateRecord;

const SECTION_START: &str = "-----BEGIN ";
const DASHES: &str = "-----";

/// The text between the delimiters, if the section is a private key. `section` follows [`SECTION_START`].
fn key_body(section: &str) -> Option<&str> {
    let (label, rest) = section.split_once(DASHES)?;
    if label.contains("PRIVATE KEY") { rest.split(DASHES).next() } else { None }
}

/// Identifies the first private key in PEM text, whatever its line breaks.
fn key_digest(pem: &str) -> Option<Digest> {
    let body = pem.split(SECTION_START).skip(1).find_map(key_body)?;
    let encoded: String = body.split_whitespace().collect();
    Some(Digest::of(encoded.as_bytes()))
}

fn without_keys(chain: &str) -> String {
    let kept = chain.split(SECTION_START).skip(1).filter(|section| key_body(section).is_none());
    kept.flat_map(|section| [SECTION_START, section]).collect()
}

pub(super) fn convert(state: &mut State) {
    for (key, stored) in state.certificates.clone() {
        let Some(mut certificate) = stored.certificate.clone() else { continue };
        let Some(digest) = key_digest(&certificate.chain) else { continue };
        certificate.chain = without_keys(&certificate.chain);
        let record =
            CertificateRecord { certificate: Some(certificate), revision: state.revision(), ..(*stored).clone() };
        let exposed = state.settings.extension.exposed_keys.entry(record.tenant.clone()).or_default();
        exposed.insert(record.domain.clone(), digest);
        state.certificates.insert(key, Arc::new(record));
    }
}

impl State {
    /// The tenant and domain of each certificate whose private key was sent to workers.
    pub fn exposed_keys(&self) -> impl Iterator<Item = (&Name, &str)> {
        let tenants = self.settings.extension.exposed_keys.iter();
        tenants.flat_map(|(tenant, domains)| domains.keys().map(move |domain| (tenant, domain.as_str())))
    }

    /// Records that a certificate now has `new_key`, or was deleted.
    pub(in crate::state) fn replace_exposed_key(&mut self, tenant: &Name, domain: &str, new_key: Option<&str>) {
        let exposed = &mut self.settings.extension.exposed_keys;
        let Some(domains) = exposed.get_mut(tenant) else { return };
        if domains.get(domain).copied() != new_key.and_then(key_digest) {
            domains.remove(domain);
        }
        if domains.is_empty() {
            exposed.remove(tenant);
        }
    }
}
