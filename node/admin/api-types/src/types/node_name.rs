//! Fields that identify nodes. They serialize as plain strings and arrays, except in a response to a tenant.
//!
//! These types have no schema of their own: declare such a field with `schema(value_type = ...)`.

use std::fmt;
use std::ops::{Deref, DerefMut};

use fabric::HIDDEN;
use serde::{Deserialize, Serialize, Serializer};

tokio::task_local! {
    static NODES_HIDDEN: ();
}

/// Runs `serialize` for a reader who may not see nodes.
pub fn with_nodes_hidden<R>(serialize: impl FnOnce() -> R) -> R {
    NODES_HIDDEN.sync_scope((), serialize)
}

fn are_nodes_hidden() -> bool {
    NODES_HIDDEN.try_with(|_| ()).is_ok()
}

/// A node's name, id or address. Tenants receive [`HIDDEN`], so that the response keeps its shape.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(transparent)]
pub struct NodeName(String);

impl NodeName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Serialize for NodeName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(if are_nodes_hidden() { HIDDEN } else { self.as_str() })
    }
}

impl Deref for NodeName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl From<String> for NodeName {
    fn from(name: String) -> Self {
        NodeName(name)
    }
}

impl From<&str> for NodeName {
    fn from(name: &str) -> Self {
        NodeName(name.to_owned())
    }
}

impl PartialEq<&str> for NodeName {
    fn eq(&self, other: &&str) -> bool {
        self.0 == *other
    }
}

/// A list with one item per node. Tenants receive an empty list, which also hides the number of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct NodeList<T = String>(Vec<T>);

impl<T: Serialize> Serialize for NodeList<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let shown = if are_nodes_hidden() { 0 } else { self.0.len() };
        serializer.collect_seq(&self.0[..shown])
    }
}

impl<T> Default for NodeList<T> {
    fn default() -> Self {
        NodeList(Vec::new())
    }
}

impl<T> Deref for NodeList<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.0
    }
}

impl<T> DerefMut for NodeList<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        &mut self.0
    }
}

impl<T> From<Vec<T>> for NodeList<T> {
    fn from(items: Vec<T>) -> Self {
        NodeList(items)
    }
}

impl<T> FromIterator<T> for NodeList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        NodeList(items.into_iter().collect())
    }
}

impl<T> IntoIterator for NodeList<T> {
    type Item = T;
    type IntoIter = std::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct NewResponse {
        relay: Option<NodeName>,
        witnesses: NodeList,
        machine: String,
    }

    #[test]
    fn new_field_is_hidden_by_its_type() {
        let full = json!({ "relay": "192.0.2.9:7420", "witnesses": ["n1", "n2"], "machine": "n1" });
        let response: NewResponse = serde_json::from_value(full.clone()).unwrap();
        assert_eq!(with_nodes_hidden(|| json!(response)), json!({ "relay": "-", "witnesses": [], "machine": "n1" }));
        assert_eq!(json!(response), full);
    }
}
