//! Selects the certificate for a host name, for the routing table and the API alike.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::{Name, wildcard_of};
use raft_store::state::{CertificateRecord, State};
use smartnode_http_proxy::certificates::{Chain, ChainError};

/// Names per certificate that are used besides its record's domain. Each may become an entry of the routing table.
const NAMES_MAX: usize = 250;

#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    #[error("the new certificate does not cover {0}, which uses the current one")]
    NameLost(String),
    #[error("clients of {0} could reject the new certificate")]
    Rejected(String, #[source] ChainError),
}

pub(crate) fn chain_of(record: &CertificateRecord) -> Option<Chain> {
    Chain::from_pem(&record.certificate.as_ref()?.chain).ok()
}

/// The names that a record serves. An ordered certificate has only one.
fn names_of(record: &CertificateRecord) -> BTreeSet<String> {
    let chain = if record.is_uploaded { chain_of(record) } else { None };
    chain.into_iter().flat_map(|chain| chain.names).take(NAMES_MAX).chain([record.domain.clone()]).collect()
}

fn is_valid(record: &CertificateRecord, now_ms: u64) -> bool {
    record.certificate.as_ref().is_some_and(|it| (it.not_before_ms..it.not_after_ms).contains(&now_ms))
}

/// Whether the record's tenant has a route for one of the certificate's names.
pub fn is_certificate_routed(state: &State, record: &CertificateRecord) -> bool {
    let has_wildcard_route = |name: &str| wildcard_of(name).is_some_and(|it| state.has_route_at(&record.tenant, &it));
    let is_routed = |name: &String| {
        state.has_route_matching(&record.tenant, name) || (record.is_uploaded && has_wildcard_route(name))
    };
    is_routed(&record.domain) || names_of(record).iter().any(is_routed)
}

/// An index of certificates by the names in them.
#[derive(Default, Clone)]
pub(crate) struct Coverage {
    /// By tenant and domain.
    records: BTreeMap<(Name, String), Arc<CertificateRecord>>,
    /// By tenant and name.
    by_name: BTreeMap<(Name, String), Vec<Arc<CertificateRecord>>>,
}

impl Coverage {
    pub(crate) fn of_tenant(state: &State, tenant: &Name) -> Self {
        let mut coverage = Coverage::default();
        let from = state.certificates.range((tenant.clone(), String::new())..);
        from.take_while(|(_, it)| it.tenant == *tenant).for_each(|(_, record)| coverage.insert(record));
        coverage
    }

    /// Follows the ledger's records, which must be sorted. Parses only those that have changed.
    pub(crate) fn update(&mut self, records: &[Arc<CertificateRecord>]) {
        let is_gone = |(tenant, domain): &&(Name, String)| {
            records.binary_search_by(|it| (&it.tenant, &it.domain).cmp(&(tenant, domain))).is_err()
        };
        let gone: Vec<(Name, String)> = self.records.keys().filter(is_gone).cloned().collect();
        gone.iter().for_each(|key| self.remove(key));
        records.iter().for_each(|record| self.insert(record));
    }

    pub(crate) fn insert(&mut self, record: &Arc<CertificateRecord>) {
        let key = (record.tenant.clone(), record.domain.clone());
        if self.records.get(&key).is_some_and(|old| old.revision == record.revision) {
            return;
        }
        self.remove(&key);
        if record.certificate.is_some() {
            for name in names_of(record) {
                self.by_name.entry((record.tenant.clone(), name)).or_default().push(record.clone());
            }
            self.records.insert(key, record.clone());
        }
    }

    fn remove(&mut self, key: &(Name, String)) {
        let Some(record) = self.records.remove(key) else { return };
        for name in names_of(&record) {
            let key = (record.tenant.clone(), name);
            let mut others = self.by_name.remove(&key).unwrap_or_default();
            others.retain(|it| it.domain != record.domain);
            if !others.is_empty() {
                self.by_name.insert(key, others);
            }
        }
    }

    /// Prefers a valid certificate, then the host's own record, then its wildcard's, then the newest. An expired one
    /// is better than none: clients report the real problem, and the domain stays on HTTPS.
    pub(crate) fn select(&self, tenant: &Name, host: &str, now_ms: u64) -> Option<&CertificateRecord> {
        let wildcard = wildcard_of(host);
        let names = std::iter::once(host.to_owned()).chain(wildcard.clone());
        let candidates = names.filter_map(|name| self.by_name.get(&(tenant.clone(), name))).flatten();
        candidates.map(|record| &**record).max_by_key(|it| {
            (is_valid(it, now_ms), it.domain == host, wildcard.as_ref() == Some(&it.domain), it.revision)
        })
    }

    pub(crate) fn uploaded_names(&self) -> impl Iterator<Item = (&Name, &String)> {
        let uploaded = self.by_name.iter().filter(|(_, records)| records.iter().any(|it| it.is_uploaded));
        uploaded.map(|((tenant, name), _)| (tenant, name))
    }

    /// The names that `routes` serve with the certificate that is stored for `domain`, sorted.
    pub(crate) fn served_names(&self, tenant: &Name, domain: &str, routes: &[String], now_ms: u64) -> Vec<String> {
        let routes: BTreeSet<&String> = routes.iter().collect();
        let named = self.uploaded_names().map(|(_, name)| name);
        let below_wildcards = named.filter(|name| wildcard_of(name).is_some_and(|it| routes.contains(&it)));
        let mut names: BTreeSet<&String> = routes.iter().copied().chain(below_wildcards).collect();
        names.retain(|name| self.select(tenant, name, now_ms).is_some_and(|it| it.domain == domain));
        names.into_iter().cloned().collect()
    }

    /// Compares the certificate of each name that `routes` serve before and after an upload.
    pub(crate) fn check_upload(
        &self,
        upload: CertificateRecord,
        routes: &[String],
        now_ms: u64,
    ) -> Result<(), UploadError> {
        let (upload, mut after) = (Arc::new(upload), self.clone());
        after.insert(&upload);
        let routes: BTreeSet<&String> = routes.iter().collect();
        let named = self.uploaded_names().chain(after.uploaded_names()).map(|(_, name)| name);
        let below_wildcards = named.filter(|name| wildcard_of(name).is_some_and(|it| routes.contains(&it)));
        let mut compared = BTreeSet::new();
        for host in routes.iter().copied().chain(below_wildcards).chain([&upload.domain]) {
            let [old, new] =
                [self, &after].map(|it| it.select(&upload.tenant, host, now_ms).filter(|it| is_valid(it, now_ms)));
            let Some(old) = old else { continue };
            let new = new.ok_or_else(|| UploadError::NameLost(host.clone()))?;
            if old != new
                && compared.insert((&old.domain, &new.domain))
                && let (Some(old), Some(new)) = (chain_of(old), chain_of(new))
            {
                new.check_replaces(&old, now_ms).map_err(|error| UploadError::Rejected(host.clone(), error))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use raft_store::command::Certificate;

    use super::*;

    /// A record for the first of the names. Its revision equals its expiry time.
    pub(crate) fn uploaded(names: &[&str], not_after_ms: u64) -> Arc<CertificateRecord> {
        let owned: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let generated = rcgen::generate_simple_self_signed(owned).unwrap();
        let (chain, key) = (generated.cert.pem(), Some(generated.signing_key.serialize_pem()));
        Arc::new(CertificateRecord {
            certificate: Some(Certificate { chain, key, not_before_ms: 0, not_after_ms }),
            is_uploaded: true,
            ..CertificateRecord::new("default".parse().unwrap(), names[0], not_after_ms)
        })
    }

    #[test]
    fn closest_valid_certificate_is_selected() {
        let (mut coverage, tenant) = (Coverage::default(), "default".parse::<Name>().unwrap());
        coverage.update(&[
            uploaded(&["*.c.test"], 20),
            uploaded(&["a.c.test"], 10),
            uploaded(&["c.test", "*.c.test"], 30),
        ]);
        let selected =
            [0, 10, 20, 30].map(|now_ms| coverage.select(&tenant, "a.c.test", now_ms).unwrap().domain.clone());
        assert_eq!(selected, ["a.c.test", "*.c.test", "c.test", "a.c.test"]);
        coverage.update(&[uploaded(&["c.test"], 40)]);
        assert!(coverage.select(&tenant, "a.c.test", 0).is_none());
        assert_eq!(coverage.by_name.len(), 1);
    }

    #[test]
    fn served_names_omit_unrouted_names_and_those_with_a_closer_certificate() {
        let (mut coverage, tenant) = (Coverage::default(), "default".parse::<Name>().unwrap());
        coverage.update(&[uploaded(&["*.c.test", "c.test", "x.d.test", "e.test"], 20), uploaded(&["a.c.test"], 10)]);
        let routes = ["c.test", "a.c.test", "b.c.test", "c.test", "*.d.test"].map(str::to_owned);
        assert_eq!(coverage.served_names(&tenant, "*.c.test", &routes, 0), ["b.c.test", "c.test", "x.d.test"]);
    }

    #[test]
    fn upload_must_keep_the_names_in_use() {
        let mut coverage = Coverage::default();
        coverage.update(&[uploaded(&["c.test", "www.c.test"], 10)]);
        let is_accepted = |route: &str, now_ms| {
            coverage.check_upload(Arc::unwrap_or_clone(uploaded(&["c.test"], 20)), &[route.to_owned()], now_ms).is_ok()
        };
        assert_eq!(["c.test", "www.c.test", "*.c.test"].map(|route| is_accepted(route, 0)), [true, false, false]);
        assert!(is_accepted("www.c.test", 10), "the old certificate has expired");
    }
}
