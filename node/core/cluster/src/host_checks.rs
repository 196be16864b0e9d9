//! Rejects the creation of a resource that no node's host could use.
//!
//! Nodes do not gossip their packages or interfaces, so they are queried.

use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, MissingRequirement, NodeId, Refusal, RpcKind, records, wire};
use rkyv::{Archive, Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::host::Host;

/// Sends a [`HostNeedV1`].
pub const HOST_CHECK_RPC: RpcKind = 1041;
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// A host feature that a resource needs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub enum HostNeedV1 {
    OverlayNetwork,
    /// Formatting a new volume.
    Volume,
    /// A network interface with this name.
    Interface(String),
    /// Holding the primary or a copy of a synchronous volume.
    SyncVolume,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HostCheckResponseV1 {
    /// The missing part and the remedy.
    pub missing: Option<String>,
}

records!(HostNeedV1 = (1042, 1), HostCheckResponseV1 = (1043, 1));

impl HostNeedV1 {
    pub fn check(&self, host: &dyn Host) -> HostCheckResponseV1 {
        let missing = match self {
            HostNeedV1::OverlayNetwork => host.missing_network_feature().map(str::to_owned),
            HostNeedV1::Volume => host.missing_volume_feature().map(str::to_owned),
            HostNeedV1::Interface(name) => host
                .lacks_interface(name)
                .then(|| format!("interface {name} not found on this host: list its interfaces with `ip link`")),
            HostNeedV1::SyncVolume => host.missing_sync_volume_feature().map(str::to_owned),
        };
        HostCheckResponseV1 { missing }
    }
}

impl Cluster {
    /// Checks the nodes that match `pinned` and `constraints`. `host` is this node's host.
    ///
    /// # Errors
    /// `conflict` if each of them reports that it does not meet `need`. A node that does not respond may meet it.
    pub async fn check_hosts(
        &self,
        host: &dyn Host,
        need: &HostNeedV1,
        pinned: Option<NodeId>,
        constraints: &[String],
    ) -> Result<(), Refusal> {
        // Simulated hosts have no packages or interfaces.
        if self.seams().disk.instance_id().is_none() {
            return Ok(());
        }
        let mut nodes: Vec<NodeId> = self.ledger().read(|state| {
            let is_eligible = |node: &NodeId| {
                !state.is_witness(*node)
                    && pinned.is_none_or(|it| it == *node)
                    && state.find_mismatch(*node, constraints).is_none()
            };
            state.nodes.keys().copied().filter(is_eligible).collect()
        });
        // This node comes first, so that the usual case needs no RPC.
        nodes.sort_by_key(|node| *node != self.me());
        let Some((node, missing)) = missing_on_all(nodes, move |node| self.query_host(host, need, node)).await else {
            return Ok(());
        };
        let missing = MissingRequirement(format!("node {}: {missing}", self.node_name(node)));
        Err(Refusal::new(Code::Conflict, missing.reason())
            .hint("no eligible node meets the requirement; fix at least one host, then try again"))
    }

    /// Checks that two nodes that match `constraints` could hold a synchronous volume. `host` is this node's host.
    ///
    /// # Errors
    /// `conflict` unless two voters could. Workers store no copies, so with one voter, a primary that is placed there or
    /// fails over to it would have none. A node that does not respond counts.
    pub async fn check_sync_volume_hosts(&self, host: &dyn Host, constraints: &[String]) -> Result<(), Refusal> {
        if self.seams().disk.instance_id().is_none() {
            return Ok(());
        }
        let mut candidates: Vec<Candidate> = self.ledger().read(|state| {
            let eligible = state.nodes.values().filter(|node| {
                node.capacity.memory_bytes > 0
                    && !state.is_witness(node.id)
                    && state.find_mismatch(node.id, constraints).is_none()
            });
            eligible.map(|node| Candidate { node: node.id, is_voter: node.role == Role::Voter }).collect()
        });
        candidates.sort_by_key(|it| it.node != self.me());
        let need = &HostNeedV1::SyncVolume;
        let Some(shortage) = find_shortage(candidates, move |node| self.query_host(host, need, node)).await else {
            return Ok(());
        };
        Err(match shortage {
            Shortage::Requirement { node, missing } => {
                let missing = MissingRequirement(format!("node {}: {missing}", self.node_name(node)));
                Refusal::new(Code::Conflict, missing.reason()).hint(
                    "a synchronous volume needs two voters that meet the requirement; fix the host, then try again",
                )
            }
            Shortage::SecondNode => {
                let scope = if constraints.is_empty() { "" } else { " and matches its constraints" };
                let message = format!("a synchronous volume needs a second node that runs machines{scope}");
                Refusal::new(Code::Conflict, message).hint("add a node, or use --replication async")
            }
            Shortage::Voter => Refusal::new(
                Code::Conflict,
                "a synchronous volume needs two eligible voters, because workers store no copies",
            )
            .hint("promote a worker with `smartnode node promote NODE`, or use --replication async"),
        })
    }

    async fn query_host(&self, host: &dyn Host, need: &HostNeedV1, node: NodeId) -> Option<String> {
        if node == self.me() {
            return need.check(host).missing;
        }
        let response = self.call(node, HOST_CHECK_RPC, wire::encode(need), RPC_TIMEOUT).await.ok()?;
        wire::decode::<HostCheckResponseV1>(&response).ok()?.missing
    }
}

/// The first node and its missing requirement, if every node reports one. Stops at the first node that does not.
async fn missing_on_all<F: Future<Output = Option<String>>>(
    nodes: Vec<NodeId>,
    query: impl Fn(NodeId) -> F,
) -> Option<(NodeId, String)> {
    let mut first = None;
    for node in nodes {
        let missing = query(node).await?;
        first = first.or(Some((node, missing)));
    }
    first
}

/// A node that could hold a synchronous volume if its host meets the requirements.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    node: NodeId,
    is_voter: bool,
}

/// Why a cluster cannot hold a synchronous volume.
#[derive(Debug, PartialEq, Eq)]
enum Shortage {
    Requirement { node: NodeId, missing: String },
    SecondNode,
    Voter,
}

/// Queries the voters among the candidates in order, until two meet the requirements.
async fn find_shortage<F: Future<Output = Option<String>>>(
    candidates: Vec<Candidate>,
    query: impl Fn(NodeId) -> F,
) -> Option<Shortage> {
    if candidates.len() < 2 {
        return Some(Shortage::SecondNode);
    }
    let voters: Vec<NodeId> = candidates.iter().filter(|it| it.is_voter).map(|it| it.node).collect();
    if voters.len() < 2 {
        return Some(Shortage::Voter);
    }
    let (mut capable, mut first) = (0, None);
    for node in voters {
        match query(node).await {
            Some(missing) => first = first.or(Some(Shortage::Requirement { node, missing })),
            None => capable += 1,
        }
        if capable >= 2 {
            return None;
        }
    }
    first
}

#[cfg(test)]
mod tests {
    use fabric::model::Capacity;

    use super::*;
    use crate::host::Usage;

    #[derive(Debug)]
    struct BareHost;

    impl Host for BareHost {
        fn total(&self) -> Capacity {
            Capacity::default()
        }
        fn usage(&self) -> Usage {
            Usage::default()
        }
        fn missing_network_feature(&self) -> Option<&'static str> {
            Some("install nftables")
        }
        fn missing_volume_feature(&self) -> Option<&'static str> {
            Some("install e2fsprogs")
        }
        fn missing_sync_volume_feature(&self) -> Option<&'static str> {
            Some("modprobe fuse")
        }
        fn lacks_interface(&self, name: &str) -> bool {
            name != "eth0"
        }
    }

    #[test]
    fn host_check_names_the_package_or_interface() {
        let missing = |need: HostNeedV1| need.check(&BareHost).missing;
        assert_eq!(missing(HostNeedV1::OverlayNetwork).as_deref(), Some("install nftables"));
        assert_eq!(missing(HostNeedV1::Volume).as_deref(), Some("install e2fsprogs"));
        assert_eq!(missing(HostNeedV1::SyncVolume).as_deref(), Some("modprobe fuse"));
        assert!(missing(HostNeedV1::Interface("eth1".into())).unwrap().starts_with("interface eth1 not found"));
        assert_eq!(missing(HostNeedV1::Interface("eth0".into())), None, "a LAN network needs no nftables");
    }

    #[tokio::test]
    async fn host_check_fails_only_if_every_node_reports_a_lack() {
        let node = |number: u8| NodeId([number; 32]);
        // Node 3 meets the requirement, or is down.
        let query = |it: NodeId| std::future::ready((it != node(3)).then(|| format!("lack {}", it.0[0])));
        assert_eq!(missing_on_all(vec![node(1), node(2)], query).await, Some((node(1), "lack 1".to_owned())));
        assert_eq!(missing_on_all(vec![node(1), node(3), node(2)], query).await, None);
        assert_eq!(missing_on_all(Vec::new(), query).await, None);
    }

    #[tokio::test]
    async fn sync_volume_needs_two_capable_voters() {
        let node = |number: u8| NodeId([number; 32]);
        // Nodes 1 to 3 are voters. Only node 1 lacks FUSE.
        let query = |it: NodeId| std::future::ready((it == node(1)).then(|| "no FUSE".to_owned()));
        let lack = || Some(Shortage::Requirement { node: node(1), missing: "no FUSE".to_owned() });
        for (numbers, expected) in [
            (vec![1_u8, 2, 3], None),
            (vec![2, 4], Some(Shortage::Voter)),
            (vec![1, 2], lack()),
            (vec![1, 2, 4, 5], lack()),
            (vec![2], Some(Shortage::SecondNode)),
            (vec![4, 5], Some(Shortage::Voter)),
        ] {
            let candidates = numbers.iter().map(|it| Candidate { node: node(*it), is_voter: *it <= 3 }).collect();
            assert_eq!(find_shortage(candidates, query).await, expected, "{numbers:?}");
        }
    }
}
