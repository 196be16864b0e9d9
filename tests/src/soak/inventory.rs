//! The resources that both sites list at one time.

use std::collections::BTreeMap;

use serde_json::Value;

use super::step::NO_TENANT;
use crate::sites::{SITE_NAMES, other_site};

/// Resource kinds and their API collections.
pub(super) const TENANT_KINDS: [(&str, &str); 7] = [
    ("machine", "machines"),
    ("service", "services"),
    ("volume", "volumes"),
    ("secret", "secrets"),
    ("image", "images"),
    ("network", "networks"),
    ("standby", "standbys"),
];
pub(super) const CLUSTER_KINDS: [(&str, &str); 4] =
    [("node", "nodes"), ("tenant", "tenants"), ("site", "sites"), ("retained", "kept-volumes")];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{} {}/{} at {}", self.kind, self.tenant, self.name, SITE_NAMES[self.site])]
pub(super) struct Key {
    pub site: usize,
    pub tenant: String,
    pub kind: String,
    pub name: String,
}

impl Key {
    pub(super) fn new(site: usize, tenant: &str, kind: &str, name: &str) -> Self {
        let tenant = if CLUSTER_KINDS.iter().any(|(it, _)| *it == kind) { NO_TENANT } else { tenant };
        Key { site, tenant: tenant.into(), kind: kind.into(), name: name.into() }
    }

    /// The key of a listed item. Some collections hold two kinds, which users manage with different commands.
    pub(super) fn of_item(site: usize, tenant: &str, kind: &str, item: &Value) -> Self {
        let kind = match kind {
            "volume" if item["snapshot_of"].is_string() => "snapshot",
            "service" if item["spec"]["machine"]["labels"]["app"].is_string() => "app",
            "machine" if item["spec"]["labels"]["service"].is_string() => "replica",
            kind => kind,
        };
        Key::new(site, tenant, kind, text(item.get("name").unwrap_or(&item["id"])))
    }

    /// Another resource of the same site and tenant.
    pub(super) fn sibling(&self, kind: &str, name: &str) -> Self {
        Key::new(self.site, &self.tenant, kind, name)
    }

    pub(super) fn at_other_site(&self) -> Self {
        Key { site: other_site(self.site), ..self.clone() }
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The value at a dotted path.
pub(super) fn field<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split_terminator('.').fold(value, |value, name| &value[name])
}

#[derive(Debug, Clone, Default)]
pub(super) struct Inventory {
    pub items: BTreeMap<Key, Value>,
    /// By site: whether the last attempt to read it succeeded. Otherwise its items are older.
    pub is_current: [bool; 2],
}

impl Inventory {
    /// The resource, or null.
    pub(super) fn get(&self, key: &Key) -> &Value {
        self.items.get(key).unwrap_or(&Value::Null)
    }

    pub(super) fn all<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = (&'a Key, &'a Value)> {
        self.items.iter().filter(move |(key, _)| key.kind == kind)
    }

    pub(super) fn at<'a>(&'a self, site: usize, kind: &'a str) -> impl Iterator<Item = (&'a Key, &'a Value)> {
        self.all(kind).filter(move |(key, _)| key.site == site)
    }

    /// The role of the standby group that contains a workload or volume.
    pub(super) fn standby_role(&self, key: &Key) -> Option<&str> {
        let list = match key.kind.as_str() {
            "volume" => "volumes",
            "machine" | "replica" | "service" | "app" => "machines",
            _ => return None,
        };
        let contains = |group: &Value| {
            array(&group[list]).iter().any(|it| *it == key.name) || (list == "machines" && group["name"] == key.name)
        };
        let found = self.at(key.site, "standby").find(|(it, group)| it.tenant == key.tenant && contains(group));
        found.map(|(_, group)| text(&group["role"]))
    }

    /// A tenant's name and those of its ancestors.
    pub(super) fn tenant_path(&self, site: usize, tenant: &str) -> Vec<String> {
        let parent =
            |name: &String| self.get(&Key::new(site, "", "tenant", name))["parent"].as_str().map(str::to_owned);
        std::iter::successors(Some(tenant.to_owned()), parent).collect()
    }
}
