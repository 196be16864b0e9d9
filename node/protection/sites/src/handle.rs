//! [`Sites`], the entry point of this package.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use fabric::{BoxFuture, Code};
use parking_lot::Mutex;
use raft_store::command::{PolicyKey, PolicyStatus, SiteAction};
use raft_store::limits::REASON_BYTES_MAX;
use raft_store::policies::sites::site_command;
use raft_store::policies::update_status;
use raft_store::state::State;
use smartnode_agent::Agent;
use smartnode_api_types::backend::{LocalApi, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{Cluster, Requests};
use smartnode_images::ImageService;
use smartnode_ingress::Ingress;
use smartnode_kv_service::KvService;
use smartnode_scheduler::Scheduler;
use smartnode_volumes::VolumeManager;

use crate::cleared_starts::ClearedStarts;
use crate::gates::Gates;
use crate::image_locks::ImageLocks;
use crate::jobs::Mailboxes;
use crate::link_table::LinkTable;

/// A problem's numbers are rewritten at most this often, since each change is a ledger write.
const PROBLEM_UPDATE_INTERVAL_MS: u64 = 300_000;
/// The same limit for a problem whose cause has changed.
const CAUSE_UPDATE_INTERVAL_MS: u64 = 5_000;

pub struct SitesParts {
    pub requests: Requests,
    pub scheduler: Arc<Scheduler>,
    pub images: Arc<ImageService>,
    pub auth: Arc<smartnode_tenancy::Tenancy>,
    pub agent: Arc<Agent>,
    pub volumes: Arc<VolumeManager>,
    pub migrator: Arc<smartnode_migration::Migrator>,
    pub kv: Arc<KvService>,
    pub ingress: Arc<Ingress>,
    pub deployer: Arc<smartnode_deploy::Deployer>,
}

/// This node's part in the links to other sites.
pub struct Sites {
    pub(crate) cluster: Cluster,
    pub(crate) parts: SitesParts,
    pub(crate) links: LinkTable,
    pub(crate) mailboxes: Mailboxes,
    pub(crate) gates: Gates,
    pub(crate) image_locks: ImageLocks,
    pub(crate) cleared_starts: Mutex<ClearedStarts>,
    /// When this node last wrote each status, for recent writes only.
    status_written_ms: Mutex<BTreeMap<PolicyKey, u64>>,
    api: OnceLock<Weak<dyn LocalApi>>,
    this: Weak<Sites>,
}

/// Whether `new` should replace a problem's text that was stored `age_ms` ago.
fn is_update_due(old: &str, new: &str, age_ms: u64) -> bool {
    let new = &new[..new.floor_char_boundary(REASON_BYTES_MAX)];
    let cause = |text: &str| text.replace(char::is_numeric, "");
    let interval_ms = if cause(old) == cause(new) { PROBLEM_UPDATE_INTERVAL_MS } else { CAUSE_UPDATE_INTERVAL_MS };
    old != new && age_ms >= interval_ms
}

impl Sites {
    pub fn new(parts: SitesParts) -> Arc<Self> {
        let sites = Arc::new_cyclic(|this| Sites {
            cluster: parts.requests.cluster().clone(),
            parts,
            links: LinkTable::default(),
            mailboxes: Mailboxes::default(),
            gates: Gates::default(),
            image_locks: ImageLocks::default(),
            cleared_starts: Mutex::default(),
            status_written_ms: Mutex::default(),
            api: OnceLock::new(),
            this: this.clone(),
        });
        sites.bind_start_gate();
        sites.bind_unit_start_gate();
        sites
    }

    /// Sets the admin API that other sites call. It holds this handle, so the reference is weak.
    pub fn bind_api(&self, api: Weak<dyn LocalApi>) {
        self.api.get_or_init(|| api);
    }

    /// The background tasks, which end when the node stops.
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        let sites = self.clone();
        vec![Box::pin(async move { _ = sites.cluster.shutdown().run_until_cancelled(sites.supervise()).await })]
    }

    pub(crate) fn api(&self) -> Result<Arc<dyn LocalApi>> {
        self.api
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(|| Failure::new(Code::NotReady, "the admin API is not running"))
    }

    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("only created inside an Arc")
    }

    /// Runs a task until the node stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.cluster.shutdown().clone().run_until_cancelled_owned(work));
    }

    pub(crate) fn read<T>(&self, view: impl FnOnce(&State) -> T) -> T {
        self.cluster.ledger().read(view)
    }

    /// Commits an action on this node's own behalf, and returns its ledger index.
    pub(crate) async fn submit(&self, key: &PolicyKey, action: SiteAction) -> Result<u64> {
        let index = self.cluster.propose(site_command(key, action)).await?.index;
        self.cluster.wait_for_index(index).await;
        Ok(index)
    }

    /// Commits an action for a client or another site.
    pub(crate) async fn write(&self, write: &Write, key: &PolicyKey, action: SiteAction) -> Result<()> {
        let index = self.parts.requests.write_with_index(write, site_command(key, action)).await?.index;
        if !write.dry_run {
            self.cluster.wait_for_index(index).await;
        }
        Ok(())
    }

    /// Raises or resolves the alert of a record.
    pub(crate) async fn set_problem(&self, key: &PolicyKey, problem: Option<String>) {
        self.set_status(key, problem, 0).await;
    }

    /// Like [`Sites::set_problem`], with a watermark that selects the alert.
    pub(crate) async fn set_status(&self, key: &PolicyKey, problem: Option<String>, watermark: u64) {
        let stored =
            self.read(|state| state.site_status(key).map(|it| (it.problem.cloned(), it.watermark, it.revision)));
        let Some((old_problem, old_watermark, revision)) = stored else { return };
        let now_ms = self.cluster.ledger().now_ms();
        let written = || self.status_written_ms.lock();
        let is_changed = match (&old_problem, &problem) {
            (Some((old, since_ms)), Some(new)) => {
                let written_ms = written().get(key).copied().unwrap_or(*since_ms);
                is_update_due(old, new, now_ms.abs_diff(written_ms))
            }
            (old, new) => old.is_some() != new.is_some(),
        };
        if is_changed || old_watermark != watermark {
            written().retain(|_, at_ms| now_ms.abs_diff(*at_ms) < PROBLEM_UPDATE_INTERVAL_MS);
            written().insert(key.clone(), now_ms);
            let status = PolicyStatus { key: key.clone(), revision, watermark, problem };
            // A later pass of the caller repeats a failed write.
            let _ = self.cluster.submit(update_status(vec![status])).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cause_is_stored_sooner_than_new_numbers() {
        for (old, new, due_ms) in [
            ("behind: site ams is unreachable", "behind: the disk is full", CAUSE_UPDATE_INTERVAL_MS),
            ("behind", "behind: the disk is full", CAUSE_UPDATE_INTERVAL_MS),
            ("9 MiB free", "10 MiB free", PROBLEM_UPDATE_INTERVAL_MS),
        ] {
            assert!(is_update_due(old, new, due_ms) && !is_update_due(old, new, due_ms - 1), "{new}");
        }
        let long = "x".repeat(REASON_BYTES_MAX + 1);
        assert!(!is_update_due(&long[..REASON_BYTES_MAX], &long, u64::MAX));
    }
}
