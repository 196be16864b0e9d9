//! The nodes whose loss would take a backup directory with it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use fabric::NodeId;
use futures_util::future::join_all;
use raft_store::state::State;
use smartnode_cluster::Cluster;
use smartnode_volumes::directory_servers;

/// The directories that the live nodes write backups to.
#[derive(Debug, Default)]
pub(super) struct Directories {
    /// For a directory and a node that writes to it, the node that may store it; `None` for another host.
    pub hosts: BTreeMap<String, BTreeMap<NodeId, Option<NodeId>>>,
    /// The nodes that can become the leader, which writes the backups of units and of the cluster.
    pub leaders: Vec<NodeId>,
}

fn is_directory(location: &str) -> bool {
    !location.starts_with("s3://")
}

/// The directories to look up on each node. The `leaders` also stand in for a primary that is down.
fn lookups(state: &State, leaders: &[NodeId], is_up: &dyn Fn(NodeId) -> bool) -> BTreeMap<NodeId, BTreeSet<String>> {
    let mut all = BTreeMap::<NodeId, BTreeSet<String>>::new();
    let mut add = |location: &str, writer: Option<NodeId>| {
        let nodes = writer.filter(|node| is_up(*node)).map_or_else(|| leaders.to_vec(), |node| vec![node]);
        for node in nodes.into_iter().filter(|node| is_up(*node) && is_directory(location)) {
            all.entry(node).or_default().insert(location.to_owned());
        }
    };
    state.named_targets().iter().for_each(|(_, target)| add(&target.location, None));
    state.settings.extension.backup.iter().for_each(|plan| add(&plan.target, None));
    for volume in state.volumes.values() {
        volume.backup.iter().for_each(|plan| add(&plan.target, volume.primary.map(|primary| primary.node)));
    }
    all
}

/// The node that may store a directory which `writer` mounts from `server`.
fn host_of(writer: NodeId, server: Option<IpAddr>, nodes: &BTreeMap<IpAddr, NodeId>) -> Option<NodeId> {
    match server {
        Some(address) if !address.is_loopback() => nodes.get(&address).copied(),
        _ => Some(writer),
    }
}

impl Directories {
    pub(super) async fn observe(cluster: &Cluster, leaders: &[NodeId]) -> Self {
        let active = cluster.membership().active();
        let is_up = |node: NodeId| node == cluster.me() || active.contains_key(&node);
        let lookups = cluster.ledger().read(|state| lookups(state, leaders, &is_up));
        let responses = join_all(lookups.into_iter().map(|(node, directories)| async move {
            let directories = Vec::from_iter(directories);
            let servers = directory_servers(cluster, node, &directories).await;
            (node, directories, servers)
        }));
        let (responses, mut nodes) = (responses.await, BTreeMap::new());
        for (node, reported) in cluster.gossip_states().iter() {
            let addresses = reported.host_addresses.iter().copied().chain([reported.address.ip()]);
            nodes.extend(addresses.map(|address| (address, *node)));
        }
        let mut hosts = BTreeMap::<String, BTreeMap<NodeId, Option<NodeId>>>::new();
        for (writer, directories, servers) in responses {
            for (directory, server) in directories.into_iter().zip(servers) {
                hosts.entry(directory).or_default().insert(writer, host_of(writer, server, &nodes));
            }
        }
        Directories { hosts, leaders: leaders.to_vec() }
    }

    /// The nodes that may store the backups which `writer`, or else the leader, writes to `location`.
    pub(super) fn hosts(&self, location: &str, writer: Option<NodeId>) -> Vec<NodeId> {
        if !is_directory(location) {
            return Vec::new();
        }
        let host_for = |node: &NodeId| self.hosts.get(location)?.get(node).copied();
        if let Some(host) = writer.as_ref().and_then(host_for) {
            return Vec::from_iter(host);
        }
        let of_leaders: Vec<Option<NodeId>> = self.leaders.iter().filter_map(host_for).collect();
        match !of_leaders.is_empty() && of_leaders.iter().all(Option::is_none) {
            true => Vec::new(),
            // The directory may also be on a disk of each writer that is down.
            false => {
                let unknown = writer.iter().chain(&self.leaders).filter(|node| host_for(node).is_none());
                of_leaders.iter().flatten().chain(unknown).copied().collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: NodeId = NodeId([1; 32]);
    const N2: NodeId = NodeId([2; 32]);

    #[test]
    fn only_a_server_outside_the_cluster_survives_all_nodes() {
        let address = |text: &str| Some(text.parse::<IpAddr>().unwrap());
        let nodes = BTreeMap::from([(address("192.0.2.2").unwrap(), N2)]);
        assert_eq!(host_of(N1, address("192.0.2.9"), &nodes), None);
        assert_eq!(host_of(N1, address("192.0.2.2"), &nodes), Some(N2));
        assert_eq!([None, address("127.0.0.1")].map(|server| host_of(N1, server, &nodes)), [Some(N1); 2]);
    }

    #[test]
    fn a_directory_that_no_node_reports_may_be_on_any_writer() {
        let hosts = BTreeMap::from([("/nas".to_owned(), BTreeMap::from([(N1, None)]))]);
        let directories = Directories { hosts, leaders: vec![N1, N2] };
        assert!(directories.hosts("/nas", Some(N2)).is_empty() && directories.hosts("s3://backups", None).is_empty());
        assert_eq!(directories.hosts("/other", None), [N1, N2]);
    }
}
