//! Writes keys through nodes that leave or are cut off, and samples each replica for `invariants::kv_handover`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, Role};
use parking_lot::{Mutex, MutexGuard};
use raft_store::state::State;
use smartnode_cluster::DEFAULT_TENANT;
use smartnode_daemon::Node;
use smartnode_kv::Replica;
use smartnode_kv::limits::{LIST_MAX, SMALL_VALUE_BYTES_MAX};
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use tokio::time::sleep;

use crate::actor::Boot;
use crate::invariants::kv_handover::KvChecker;
use crate::software::roster::Roster;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Writes per boot before the node is sealed, and again afterwards.
const WRITES_MAX: usize = 5;
/// The number of the write that has a large value.
const LARGE_WRITE: usize = 2;

/// Clones share state.
#[derive(Clone, Default)]
pub struct KvWorkload(Arc<Mutex<KvChecker>>);

async fn stored_keys(replica: &Replica) -> Option<BTreeSet<u64>> {
    let mut keys = BTreeSet::new();
    for (store, _) in replica.store_sizes().ok()? {
        let list = KvRequestV1::List { prefix: String::new(), after: None, limit: LIST_MAX };
        let Ok(KvResponseV1::Page(page)) = replica.handle(&store, list).await else { return None };
        keys.extend(page.keys.iter().filter_map(|key| key.name.parse::<u64>().ok()));
    }
    Some(keys)
}

/// Whether the node sees no other replica, although every quorum includes one.
fn is_cut_off(node: &Node) -> bool {
    let ledger = node.cluster().ledger();
    let group = ledger.raft_group();
    let needs_peer = group.voters.len() > 1 && group.witnesses.is_empty();
    needs_peer && ledger.read(State::has_safe_defaults) && node.kv_replica().live_peers().is_empty()
}

impl KvWorkload {
    pub fn checker(&self) -> MutexGuard<'_, KvChecker> {
        self.0.lock()
    }

    /// Deletes a replica that may be damaged, as the manual tells operators to.
    pub fn discard_if_corrupted(&self, boot: &Boot, roster: &Roster) -> std::io::Result<()> {
        if roster.is_corrupted(boot.host) && boot.seams.disk.exists(smartnode_kv::DB_FILE)? {
            self.checker().record_disk_loss(roster.node(boot.host));
            boot.seams.disk.remove(smartnode_kv::DB_FILE)?;
        }
        Ok(())
    }

    pub async fn run(&self, boot: &Boot, node: &Node, roster: &Roster) {
        tokio::join!(self.write(boot, node, roster), self.sample(node, roster));
    }

    async fn write(&self, boot: &Boot, node: &Node, roster: &Roster) {
        let (name, mut writes): (Name, usize) = (DEFAULT_TENANT.parse().expect("a valid name"), 0);
        while node.cluster().role() == Role::Voter && boot.recorder.world_us() < boot.calm_us {
            let limit = if node.cluster().data_stores().is_sealed() { 2 * WRITES_MAX } else { WRITES_MAX };
            if roster.is_leaving(boot.host) && writes < limit {
                writes += 1;
                let key = self.checker().begin_write();
                let value = vec![0; if writes == LARGE_WRITE { SMALL_VALUE_BYTES_MAX + 1 } else { 0 }];
                let put = KvRequestV1::Put { key: key.to_string(), value, metadata: None, expiry: None };
                if node.kv().kv_request(&name, &name, put).await.is_ok() {
                    self.checker().acknowledge(key);
                    roster.record_coverage("kv-written-while-leaving");
                    if writes == LARGE_WRITE {
                        roster.record_coverage("kv-large-value-written");
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Uses the replica itself, since the service would forward the write once the partition heals.
    async fn write_while_cut_off(&self, node: &Node, roster: &Roster) {
        let put = KvRequestV1::Put { key: "cut-off".to_owned(), value: Vec::new(), metadata: None, expiry: None };
        match node.kv_replica().handle("default.0/default", put).await {
            Ok(_) => self.checker().record_lone_write(node.cluster().me()),
            Err(_) => roster.record_coverage("kv-refused-while-cut-off"),
        }
    }

    async fn sample(&self, node: &Node, roster: &Roster) {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            if node.cluster().ledger().is_in_raft_group() && is_cut_off(node) {
                self.write_while_cut_off(node, roster).await;
            }
            let has_writes = self.checker().has_writes();
            if has_writes && let Some(keys) = stored_keys(node.kv_replica()).await {
                self.checker().record_keys(node.cluster().me(), keys);
            }
        }
    }
}
