//! Replicas of the merge store on an in-memory network and disks, for tests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{CallError, Disk, NodeId, Rpc, RpcKind, StorageBackend};
use parking_lot::Mutex;
use raft_store::ledger::RaftGroup;

use super::replica::{MergeStore, StoreEnv};

#[derive(Debug, Clone, Default)]
struct MemoryFile(Arc<Mutex<Vec<u8>>>);

impl StorageBackend for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let range = offset as usize..offset as usize + out.len();
        out.copy_from_slice(self.0.lock().get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.lock().resize(len as usize, 0);
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut bytes = self.0.lock();
        assert_eq!(offset as usize, bytes.len(), "the store only appends");
        bytes.extend_from_slice(data);
        Ok(())
    }
}

#[derive(Debug, Default)]
pub struct MemoryDisk(Mutex<BTreeMap<String, MemoryFile>>);

impl Disk for MemoryDisk {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().get(name).map(|file| file.0.lock().clone()))
    }
    /// Writes in place, so that tests can damage an open file.
    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        *self.0.lock().entry(name.to_owned()).or_default().0.lock() = content.to_vec();
        Ok(())
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().remove(name);
        Ok(())
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let file = self.0.lock().remove(from).ok_or(io::ErrorKind::NotFound)?;
        self.0.lock().insert(to.to_owned(), file);
        Ok(())
    }
    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.0.lock().contains_key(name))
    }
    fn open_storage(&self, name: &str, _: bool) -> io::Result<Box<dyn StorageBackend>> {
        Ok(Box::new(self.0.lock().entry(name.to_owned()).or_default().clone()))
    }
}

#[derive(Default)]
struct NetworkState {
    stores: BTreeMap<u8, MergeStore>,
    voters: Vec<u8>,
    isolated: Vec<u8>,
    starts: u64,
    bytes_sent: usize,
    now_ms: u64,
}

/// Connects stores. Node `n` has the id `[n; 32]`.
#[derive(Clone, Default)]
pub struct StoreNetwork(Arc<Mutex<NetworkState>>);

impl StoreNetwork {
    /// Starts these voters on empty disks.
    pub fn with_voters(voters: &[u8]) -> Self {
        let network = StoreNetwork::default();
        network.set_voters(voters);
        voters.iter().for_each(|node| drop(network.start(*node, Arc::new(MemoryDisk::default()))));
        network
    }

    /// Starts or restarts a node, without its background tasks.
    pub fn start(&self, node: u8, disk: Arc<dyn Disk>) -> MergeStore {
        let mut state = self.0.lock();
        state.starts += 1;
        let store = MergeStore::new(Box::new(TestEnv { node, network: self.clone() }), disk, state.starts);
        state.stores.insert(node, store.clone());
        store
    }

    pub fn store(&self, node: u8) -> MergeStore {
        self.0.lock().stores[&node].clone()
    }

    pub fn set_voters(&self, voters: &[u8]) {
        self.0.lock().voters = voters.to_vec();
    }

    /// Separates these nodes from the others. An empty list heals the partition.
    pub fn partition(&self, nodes: &[u8]) {
        self.0.lock().isolated = nodes.to_vec();
    }

    pub fn is_connected(&self, one: u8, other: u8) -> bool {
        let state = self.0.lock();
        state.isolated.contains(&one) == state.isolated.contains(&other)
    }

    pub fn set_time(&self, now_ms: u64) {
        self.0.lock().now_ms = now_ms;
    }

    /// The size of all requests and responses since the last call.
    pub fn take_bytes_sent(&self) -> usize {
        std::mem::take(&mut self.0.lock().bytes_sent)
    }
}

impl MergeStore {
    /// The store of a one-node cluster.
    pub fn standalone(disk: Arc<dyn Disk>) -> Self {
        StoreNetwork::with_voters(&[0]).start(0, disk)
    }
}

struct TestEnv {
    node: u8,
    network: StoreNetwork,
}

#[async_trait]
impl Rpc for TestEnv {
    async fn call(&self, to: NodeId, _: RpcKind, body: Vec<u8>, _: Duration) -> Result<Vec<u8>, CallError> {
        if !self.network.is_connected(self.node, to.0[0]) {
            return Err(CallError::Unreachable { node: to, cause: "partitioned".to_owned() });
        }
        let request_bytes = body.len();
        let response = self.network.store(to.0[0]).serve(self.me(), body).await?;
        self.network.0.lock().bytes_sent += request_bytes + response.len();
        Ok(response)
    }
}

impl StoreEnv for TestEnv {
    fn me(&self) -> NodeId {
        NodeId([self.node; 32])
    }
    fn rpc(&self) -> &dyn Rpc {
        self
    }
    fn is_replica(&self) -> bool {
        self.network.0.lock().voters.contains(&self.node)
    }
    fn group(&self) -> RaftGroup {
        let voters = self.network.0.lock().voters.iter().map(|node| NodeId([*node; 32])).collect();
        RaftGroup { voters, standbys: Vec::new(), witnesses: Vec::new() }
    }
    fn is_alive(&self, _: NodeId) -> bool {
        true
    }
    fn confirmed_ms(&self) -> u64 {
        self.network.0.lock().now_ms
    }
}
