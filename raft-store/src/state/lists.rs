//! A tenant's records in name order, starting after a cursor. A page costs the same wherever it is in the list.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::limits::NAME_BYTES_MAX;
use fabric::model::{MachineRecord, Name, ServiceRecord, VolumeRecord};
use imbl::OrdMap;

use super::State;
use super::tags::{Holders, Tag};

/// A filter's index is used if it yields at most this many records, since each page has to sort them all. With more
/// matches, a walk in name order usually fills the page sooner.
const SORTED_MATCHES_MAX: usize = 2_000;

/// Required labels as (key, value). `None` matches any value.
type LabelFilter = [(String, Option<String>)];

/// The name from which to search for the names after a cursor, which may be any text.
fn seek_name(after: &str) -> Name {
    let prefix = (1..=after.len().min(NAME_BYTES_MAX)).rev().find_map(|end| after.get(..end)?.parse::<Name>().ok());
    prefix.unwrap_or_else(|| "0".parse().expect("the smallest valid name"))
}

/// A tenant's entries in a table that is keyed by tenant and name. An empty cursor selects all of them.
pub fn entries_after<'a, V>(
    table: &'a OrdMap<(Name, Name), V>,
    tenant: &Name,
    after: &'a str,
) -> impl Iterator<Item = &'a V> + use<'a, V> {
    let tenant = tenant.clone();
    table
        .range((tenant.clone(), seek_name(after))..)
        .take_while(move |((owner, _), _)| *owner == tenant)
        .filter_map(move |((_, name), value)| (name.as_str() > after).then_some(value))
}

fn label_tags<'a>(tenant: &'a Name, labels: &'a LabelFilter) -> impl Iterator<Item = Tag<'a>> {
    labels.iter().filter_map(move |(key, value)| Some(Tag::Label { tenant, key, value: value.as_deref()? }))
}

impl State {
    /// The records with the first rare key among the labels that match any value.
    fn holders_of_rare_key(&self, tenant: &Name, labels: &LabelFilter) -> Option<Holders<'_>> {
        let mut keys = labels.iter().filter(|(_, value)| value.is_none());
        keys.find_map(|(key, _)| self.index.tags.with_label_key(tenant, key, SORTED_MATCHES_MAX))
    }

    /// `labels` and `node` only narrow the search: the caller must still apply them.
    pub fn machines_after<'a>(
        &'a self,
        tenant: &Name,
        after: &'a str,
        labels: &LabelFilter,
        node: Option<NodeId>,
    ) -> Box<dyn Iterator<Item = &'a MachineRecord> + 'a> {
        let node = node.filter(|node| self.machine_count_on(*node) <= SORTED_MATCHES_MAX);
        let tag =
            label_tags(tenant, labels).find(|tag| self.index.tags.machines(*tag).nth(SORTED_MATCHES_MAX).is_none());
        let mut matches: Vec<&MachineRecord> = if let Some(tag) = tag {
            self.tagged_machines(tag).collect()
        } else if let Some(node) = node {
            self.machines_on(node).collect()
        } else if let Some(holders) = self.holders_of_rare_key(tenant, labels) {
            holders.machines.iter().filter_map(|id| self.machines.get(id)).collect()
        } else {
            let names = self.index.machine_names.get(tenant).map(|names| names.range(seek_name(after)..));
            let names = names.into_iter().flatten().filter(move |(name, _)| name.as_str() > after);
            return Box::new(names.filter_map(move |(_, id)| self.machines.get(id)));
        };
        matches.retain(|machine| machine.tenant == *tenant && machine.name.as_str() > after);
        matches.sort_by(|a, b| a.name.cmp(&b.name));
        Box::new(matches.into_iter())
    }

    /// `labels` only narrow the search: the caller must still apply them.
    pub fn services_after<'a>(
        &'a self,
        tenant: &'a Name,
        after: &'a str,
        labels: &LabelFilter,
    ) -> Box<dyn Iterator<Item = &'a ServiceRecord> + 'a> {
        let tag =
            label_tags(tenant, labels).find(|tag| self.index.tags.services(*tag).nth(SORTED_MATCHES_MAX).is_none());
        let keys = tag.map(|tag| self.index.tags.services(tag).collect::<Vec<_>>());
        let Some(keys) = keys.or_else(|| Some(self.holders_of_rare_key(tenant, labels)?.services)) else {
            return Box::new(entries_after(&self.services, tenant, after));
        };
        let keys = keys.into_iter().filter(move |(owner, name)| owner == tenant && name.as_str() > after);
        Box::new(keys.filter_map(move |key| self.services.get(key)))
    }

    pub fn volumes_after<'a>(
        &'a self,
        tenant: &Name,
        after: &'a str,
    ) -> impl Iterator<Item = &'a VolumeRecord> + use<'a> {
        entries_after(&self.index.volume_names, tenant, after).filter_map(|id| self.volumes.get(id))
    }

    /// At least the first `count` hosts after the cursor that route to the tenant's machines or scale-to-zero services.
    pub fn hosts_after(&self, tenant: &Name, after: &str, count: usize) -> BTreeSet<String> {
        let running = self.index.domains.range(after.to_owned()..).map(|(host, _)| host);
        // All machines at one host belong to the same tenant.
        let running = running.filter(|host| self.machines_at(host).next().is_some_and(|it| it.tenant == *tenant));
        let idle = self.index.scale_to_zero.range(after.to_owned()..);
        let idle = idle.filter(|(_, keys)| keys.iter().any(|(owner, _)| owner == tenant)).map(|(host, _)| host);
        // Both ranges may start with the cursor itself.
        let count = count.saturating_add(1);
        let hosts = running.take(count).chain(idle.take(count));
        hosts.filter(|host| host.as_str() > after).cloned().collect()
    }
}
