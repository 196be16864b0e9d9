//! Response headers that state the age of the data, whether some is missing, and which nodes lag behind a revocation.
//!
//! The server runs each handler inside [`collect`] and adds the headers afterwards, so no operation can omit its age.
//! Code below a handler adds details with the `note_` functions, which do nothing outside a request. Headers also work
//! for raw values, streams, errors and empty responses.

use std::cell::RefCell;
use std::fmt;
use std::ops::Deref;

use hyper::http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Serialize, Serializer};

pub const STALENESS_HEADER: HeaderName = HeaderName::from_static("smartnode-staleness-ms");
pub const PARTIAL_HEADER: HeaderName = HeaderName::from_static("smartnode-partial");
pub const MISSING_MACHINES_HEADER: HeaderName = HeaderName::from_static("smartnode-missing-machines");
pub const UNCONFIRMED_COUNT_HEADER: HeaderName = HeaderName::from_static("smartnode-unconfirmed-count");
pub const UNCONFIRMED_NODES_HEADER: HeaderName = HeaderName::from_static("smartnode-unconfirmed-nodes");
pub const ACCEPTED_UNTIL_HEADER: HeaderName = HeaderName::from_static("smartnode-accepted-until-ms");

/// Maximum names in a header. Reverse proxies reject responses with more than 4 KiB of headers.
const NAMES_MAX: usize = 20;
/// The start of the text of a [`PendingRevocation`], by which clients find it among an operation's notes.
pub const PENDING_REVOCATION_PREFIX: &str = "revocation not confirmed by ";

/// A revocation that is committed, but that some nodes have not confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRevocation {
    pub node_count: usize,
    /// The first few names. Empty for tenants.
    pub nodes: Vec<String>,
    /// After this time, every node rejects the revoked access. `None` if a VPN gateway is among the nodes, since
    /// gateways keep serving their clients while they are cut off.
    pub accepted_until_ms: Option<u64>,
}

impl PendingRevocation {
    /// Returns `None` if all nodes have confirmed.
    pub fn new(mut nodes: Vec<String>, accepted_until_ms: Option<u64>) -> Option<Self> {
        let node_count = nodes.len();
        nodes.sort();
        nodes.truncate(NAMES_MAX);
        (node_count > 0).then_some(PendingRevocation { node_count, nodes, accepted_until_ms })
    }
}

impl fmt::Display for PendingRevocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PENDING_REVOCATION_PREFIX}{}", fabric::human::count(self.node_count, "node"))?;
        if !self.nodes.is_empty() {
            let more = if self.node_count > self.nodes.len() { ", ..." } else { "" };
            write!(f, " ({}{more})", self.nodes.join(", "))?;
        }
        let until = self.accepted_until_ms.map_or_else(|| "reconnected".to_owned(), fabric::human::deadline);
        write!(f, ", which may accept the revoked access until {until}")
    }
}

/// The content of the headers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Freshness {
    /// The response includes all ledger writes that were acknowledged this long before it was read.
    pub staleness_ms: Option<u64>,
    /// Data may be missing, because it is on nodes that did not respond or because this node is a worker.
    pub is_partial: bool,
    /// The machines whose logs are missing.
    pub missing_machines: Vec<String>,
    pub revocation: Option<PendingRevocation>,
}

impl Freshness {
    pub fn write_to(&self, headers: &mut HeaderMap) {
        if let Some(staleness_ms) = self.staleness_ms {
            headers.insert(STALENESS_HEADER, HeaderValue::from(staleness_ms));
        }
        if self.is_partial {
            headers.insert(PARTIAL_HEADER, HeaderValue::from_static("true"));
        }
        insert_names(headers, MISSING_MACHINES_HEADER, &self.missing_machines);
        if let Some(revocation) = &self.revocation {
            headers.insert(UNCONFIRMED_COUNT_HEADER, HeaderValue::from(revocation.node_count));
            if let Some(until_ms) = revocation.accepted_until_ms {
                headers.insert(ACCEPTED_UNTIL_HEADER, HeaderValue::from(until_ms));
            }
            insert_names(headers, UNCONFIRMED_NODES_HEADER, &revocation.nodes);
        }
    }

    /// Ignores invalid values.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let names = |name: HeaderName| -> Vec<String> {
            text(name).split(", ").filter(|name| !name.is_empty()).take(NAMES_MAX).map(str::to_owned).collect()
        };
        let node_count = text(UNCONFIRMED_COUNT_HEADER).parse::<usize>().ok();
        let accepted_until_ms = text(ACCEPTED_UNTIL_HEADER).parse::<u64>().ok();
        Freshness {
            staleness_ms: text(STALENESS_HEADER).parse().ok(),
            is_partial: text(PARTIAL_HEADER) == "true",
            missing_machines: names(MISSING_MACHINES_HEADER),
            revocation: node_count.map(|node_count| PendingRevocation {
                node_count,
                nodes: names(UNCONFIRMED_NODES_HEADER),
                accepted_until_ms,
            }),
        }
    }
}

fn insert_names(headers: &mut HeaderMap, header: HeaderName, names: &[String]) {
    if !names.is_empty()
        && let Ok(value) = HeaderValue::try_from(names[..names.len().min(NAMES_MAX)].join(", "))
    {
        headers.insert(header, value);
    }
}

tokio::task_local! {
    static NOTED: RefCell<Freshness>;
}

/// Runs a handler, and returns its response with the details that were noted meanwhile.
pub async fn collect<F: Future>(handler: F) -> (F::Output, Freshness) {
    let noting = async {
        let response = handler.await;
        (response, NOTED.with(RefCell::take))
    };
    NOTED.scope(RefCell::default(), noting).await
}

fn note(change: impl FnOnce(&mut Freshness)) {
    // Background tasks share code with handlers, and have no response.
    let _ = NOTED.try_with(|noted| change(&mut noted.borrow_mut()));
}

/// Notes the ledger's age before a read. The first call counts, since the response may contain what was read then.
pub fn note_staleness(staleness_ms: u64) {
    note(|noted| noted.staleness_ms = noted.staleness_ms.or(Some(staleness_ms)));
}

/// Notes the age of data that does not come from this node's ledger. The highest age counts.
pub fn note_data_age(age_ms: u64) {
    note(|noted| noted.staleness_ms = noted.staleness_ms.max(Some(age_ms)));
}

pub fn note_partial() {
    note(|noted| noted.is_partial = true);
}

pub fn note_missing_machines(machines: &[String]) {
    note(|noted| {
        noted.is_partial |= !machines.is_empty();
        noted.missing_machines.extend_from_slice(machines);
    });
}

pub fn note_revocation(revocation: Option<PendingRevocation>) {
    note(|noted| noted.revocation = revocation);
}

/// Serializes a `partial` field, and sets the header to match.
pub(crate) fn serialize_partial<S: Serializer>(is_partial: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    if *is_partial {
        note_partial();
    }
    serializer.serialize_bool(*is_partial)
}

/// Serializes an `unreachable` field, and sets the header to match. Tenants receive an empty list, so only the header
/// shows them that data is missing.
pub(crate) fn serialize_unreachable<L, S>(nodes: &L, serializer: S) -> Result<S::Ok, S::Error>
where
    L: Serialize + Deref<Target = Vec<String>>,
    S: Serializer,
{
    if !nodes.is_empty() {
        note_partial();
    }
    L::serialize(nodes, serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revocation(nodes: &[&str]) -> Option<PendingRevocation> {
        PendingRevocation::new(nodes.iter().map(|&node| node.to_owned()).collect(), Some(1_800_000_000_001))
    }

    #[test]
    fn headers_round_trip() {
        let full = Freshness {
            staleness_ms: Some(45_000),
            is_partial: true,
            missing_machines: vec!["web-1".into(), "web-2".into()],
            revocation: revocation(&["n3", "n2"]),
        };
        let unbounded = Freshness { revocation: PendingRevocation::new(vec!["n2".into()], None), ..full.clone() };
        for freshness in [Freshness::default(), full, unbounded] {
            let mut headers = HeaderMap::new();
            freshness.write_to(&mut headers);
            assert_eq!(Freshness::from_headers(&headers), freshness);
        }
    }

    #[test]
    fn revocation_states_the_nodes_and_the_deadline() {
        assert_eq!(revocation(&[]), None);
        let mut pending = revocation(&["n3", "n2"]).unwrap();
        let end = ", which may accept the revoked access until 2027-01-15T08:00:01Z";
        assert_eq!(pending.to_string(), format!("revocation not confirmed by 2 nodes (n2, n3){end}"));
        pending.nodes.clear();
        assert_eq!(pending.to_string(), format!("revocation not confirmed by 2 nodes{end}"));
        pending.accepted_until_ms = None;
        assert!(pending.to_string().ends_with("until reconnected"), "{pending}");
        let many = revocation(&["n"; 500]).unwrap();
        assert_eq!((many.node_count, many.nodes.len()), (500, NAMES_MAX));
        assert!(many.to_string().contains("n, ...)"), "{many}");
    }

    #[tokio::test]
    async fn first_age_of_a_request_counts() {
        note_partial();
        let ((), noted) = collect(async { [9_000, 3].into_iter().for_each(note_staleness) }).await;
        assert_eq!(noted, Freshness { staleness_ms: Some(9_000), ..Freshness::default() });
    }
}
