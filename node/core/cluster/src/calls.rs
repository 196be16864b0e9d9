//! RPC helpers that replace node IDs in errors with node names.

use std::time::Duration;

use fabric::{CallError, ConnectionClass, NodeId, Refusal, Rpc, RpcKind, Stream};

use crate::cluster::Cluster;

const SHORT_ID_DIGITS: usize = 10;

impl Cluster {
    /// Sends a request to a node.
    pub async fn call(
        &self,
        node: NodeId,
        kind: RpcKind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, Refusal> {
        self.transport().call(node, kind, body, timeout).await.map_err(|error| self.to_refusal(error))
    }

    pub async fn open_stream(
        &self,
        node: NodeId,
        class: ConnectionClass,
        kind: RpcKind,
        header: Vec<u8>,
        timeout: Duration,
    ) -> Result<Stream, Refusal> {
        self.transport().open_stream(node, class, kind, header, timeout).await.map_err(|error| self.to_refusal(error))
    }

    /// Converts an RPC error to a refusal whose message uses node names instead of IDs.
    pub fn to_refusal(&self, error: CallError) -> Refusal {
        match error {
            CallError::Refused(refusal) => self.with_node_names(refusal),
            error => error.into_refusal(|node| self.node_name(node)),
        }
    }

    /// Replaces short node IDs in an error message with node names. Such IDs come from components without ledger
    /// access, such as the image store.
    pub fn with_node_names(&self, refusal: Refusal) -> Refusal {
        let reason = self.ledger().read(|state| {
            let node = |short: &str| state.nodes.values().find(|node| node.id.short() == short);
            refusal.reason().map_text(&|text| replace_ids(text, |short| node(short).map(|node| node.name.to_string())))
        });
        refusal.with_reason(reason)
    }
}

/// Replaces each short node ID that `name_of` resolves.
fn replace_ids(text: &str, name_of: impl Fn(&str) -> Option<String>) -> String {
    let is_id = |word: &&str| word.len() == SHORT_ID_DIGITS && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut out = String::with_capacity(text.len());
    for segment in text.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
        let word = segment.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        out.push_str(Some(word).filter(is_id).and_then(&name_of).as_deref().unwrap_or(word));
        out.push_str(&segment[word.len()..]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_node_ids_are_replaced_with_names() {
        let name_of = |short: &str| (short == "213fbb09fc").then(|| "n2".to_owned());
        let replace = |text: &str| replace_ids(text, name_of);
        assert_eq!(replace("node 213fbb09fc did not answer within 5s"), "node n2 did not answer within 5s");
        assert_eq!(replace("voters: [213fbb09fc, 0011223344]"), "voters: [n2, 0011223344]", "others stay");
        assert_eq!(replace("x213fbb09fc, 213fbb09fcé 213fbb09fc"), "x213fbb09fc, n2é n2");
        assert_eq!(replace(""), "");
    }
}
