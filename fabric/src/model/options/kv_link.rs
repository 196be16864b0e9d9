//! Links from a machine's key-value bindings to stores that have another name or belong to another app.
//!
//! A link names no tenant: the store is always one of the machine's own tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::MachineOptions;
use crate::model::Name;
use crate::model::check::Invalid;
use crate::model::check::rule::{LIST_MAX, check_at_most, invalid};
use crate::reason;

/// Maximum links per machine.
pub const KV_LINKS_MAX: usize = LIST_MAX;
/// Maximum length of a binding name.
pub const KV_BINDING_BYTES_MAX: usize = 255;

/// The address of a store: `HOME/BINDING`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KvLink {
    /// The `kv` field of the app that created the store.
    pub home: Name,
    /// The binding name under which that app created it.
    pub binding: String,
}

fn is_binding(text: &str) -> bool {
    (1..=KV_BINDING_BYTES_MAX).contains(&text.len())
}

impl KvLink {
    pub fn parse(text: &str) -> Option<Self> {
        let (home, binding) = text.split_once('/').filter(|(_, binding)| is_binding(binding))?;
        Some(KvLink { home: home.parse().ok()?, binding: binding.to_owned() })
    }

    /// The store behind a binding of a machine with these `kv` and `kv_links` fields. Links are not transitive.
    pub fn resolve(kv: &str, links: &BTreeMap<String, String>, binding: &str) -> Option<Self> {
        match links.get(binding) {
            Some(link) => KvLink::parse(link),
            None => Some(KvLink { home: kv.parse().ok()?, binding: binding.to_owned() }),
        }
    }

    /// The valid links in a `kv_links` field.
    pub fn all(links: &BTreeMap<String, String>) -> impl Iterator<Item = KvLink> + '_ {
        links.values().filter_map(|text| KvLink::parse(text))
    }
}

impl fmt::Display for KvLink {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.home, self.binding)
    }
}

impl MachineOptions {
    /// The apps whose stores the machine uses, including its own.
    pub fn kv_homes(&self) -> BTreeSet<Name> {
        KvLink::all(&self.kv_links).map(|link| link.home).chain(self.kv.parse().ok()).collect()
    }

    pub(super) fn check_kv(&self) -> Result<(), Invalid> {
        if (!self.kv.is_empty() || !self.kv_links.is_empty()) && self.kv.parse::<Name>().is_err() {
            return Err(invalid("kv", format!("{:?}", self.kv), reason!(StoreNameSyntax)));
        }
        check_at_most("kv_links", self.kv_links.len(), KV_LINKS_MAX, "entries")?;
        match self.kv_links.iter().find(|(binding, link)| !is_binding(binding) || KvLink::parse(link).is_none()) {
            Some((binding, link)) => Err(invalid("kv_links", format!("{binding}={link:?}"), "BINDING=APP/BINDING")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(kv: &str, links: &[(&str, &str)]) -> MachineOptions {
        let kv_links = links.iter().map(|(binding, link)| ((*binding).to_owned(), (*link).to_owned())).collect();
        MachineOptions { kv: kv.to_owned(), kv_links, ..MachineOptions::default() }
    }

    #[test]
    fn links_redirect_only_their_own_binding() {
        let linked = options("cron", &[("USERS", "api/ACCOUNTS"), ("NEW", "cron/USERS")]);
        let resolve = |binding| KvLink::resolve(&linked.kv, &linked.kv_links, binding).unwrap().to_string();
        assert_eq!(["USERS", "NEW", "api/KV"].map(resolve), ["api/ACCOUNTS", "cron/USERS", "cron/api/KV"]);
        assert_eq!(linked.kv_homes().iter().map(Name::as_str).collect::<Vec<_>>(), ["api", "cron"]);
        assert_eq!((linked.check_kv(), linked.needs_level()), (Ok(()), 6));
    }

    #[test]
    fn invalid_links_are_rejected() {
        for link in [("A", "api"), ("A", "api/"), ("A", "acme.1/KV"), ("", "api/KV")] {
            assert_eq!(options("cron", &[link]).check_kv().unwrap_err().field, "kv_links");
        }
        assert_eq!(options("", &[("A", "api/KV")]).check_kv().unwrap_err().field, "kv");
    }
}
