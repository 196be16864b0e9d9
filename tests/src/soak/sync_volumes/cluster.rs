//! A cluster for PostgreSQL on synchronous volumes, shared by the soak test and the benchmark.
#![expect(clippy::disallowed_methods, reason = "configures real daemons and reads /proc")]

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::Path;

use smartnode_lab::processes;

use crate::{Cluster, poll};

pub(super) const HOSTS: usize = 3;

/// One of the two processes that serve a synchronous volume on its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockProcess {
    Parent,
    Server,
}

impl BlockProcess {
    pub(super) fn name(self) -> &'static str {
        match self {
            BlockProcess::Parent => "smartnode-block-parent",
            BlockProcess::Server => "smartnode-block-server",
        }
    }

    /// The processes of this kind whose working directory is `directory`, or below it.
    pub fn find(self, directory: &Path) -> Vec<i32> {
        let is_match = |pid: &i32| {
            fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(self.name().as_bytes()))
        };
        processes::block_servers_of(directory).into_iter().filter(is_match).collect()
    }
}

/// Three voters that have the PostgreSQL image, and accept synchronous volumes without `CAP_SYS_RESOURCE`.
pub struct SyncCluster(Cluster);

impl SyncCluster {
    pub fn new(tag: &str, binary: &Path) -> Self {
        let mut cluster = Cluster::with_hosts(HOSTS, tag);
        fs::write(cluster.path("smartnode.toml"), "unprotected_sync_volumes = true\n").expect("the configuration");
        for at in 0..HOSTS {
            cluster.lab.host_mut(at).binary = binary.to_owned();
        }
        cluster.form();
        cluster.pack_postgres(0);
        poll::until("every node has the image", || {
            let nodes = cluster.get(0, "/v1/nodes")?;
            nodes["items"].as_array()?.iter().all(|node| node["gossip"]["images"].as_u64() > Some(0)).then_some(())
        });
        SyncCluster(cluster)
    }

    /// Whether a volume has an in-sync copy on host `at`, according to the first host.
    pub fn is_in_sync(&self, volume: &str, at: usize) -> bool {
        let volume = self.0.get(0, &format!("/v1/tenants/default/volumes/{volume}")).unwrap_or_default();
        let node = self.0.lab.host(at).name.as_str();
        volume["copies"].as_array().into_iter().flatten().any(|copy| copy["node"] == node && copy["in_sync"] == true)
    }
}

impl Deref for SyncCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl DerefMut for SyncCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.0
    }
}
