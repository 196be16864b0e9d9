//! [`Sites`], the entry point of this package.

use std::sync::{Arc, OnceLock, Weak};

use fabric::rpc::BoxFuture;
use raft_store::command::{Command, PolicyCommand, PolicyKey, PolicyKind, PolicyStatus, SiteAction};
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

use crate::jobs::Mailboxes;
use crate::link_table::LinkTable;

/// A problem's text is rewritten at most this often, since each change is a ledger write.
const PROBLEM_UPDATE_INTERVAL_MS: u64 = 300_000;

pub struct SitesParts {
    pub requests: Requests,
    pub scheduler: Arc<Scheduler>,
    pub images: Arc<ImageService>,
    pub auth: Arc<smartnode_tenancy::Tenancy>,
    pub agent: Arc<Agent>,
    pub volumes: Arc<VolumeManager>,
    pub kv: Arc<KvService>,
    pub ingress: Arc<Ingress>,
}

/// This node's part in the links to other sites.
pub struct Sites {
    pub(crate) cluster: Cluster,
    pub(crate) parts: SitesParts,
    pub(crate) links: LinkTable,
    pub(crate) mailboxes: Mailboxes,
    api: OnceLock<Weak<dyn LocalApi>>,
    this: Weak<Sites>,
}

fabric::declare_send_sync!(Sites);

pub(crate) fn link_key(site: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteLink, None, site)
}

pub(crate) fn site_command(key: &PolicyKey, action: SiteAction) -> Command {
    Command::Policy(Box::new(PolicyCommand::Site { key: key.clone(), action: Box::new(action) }))
}

impl Sites {
    pub fn new(parts: SitesParts) -> Arc<Self> {
        Arc::new_cyclic(|this| Sites {
            cluster: parts.requests.cluster().clone(),
            parts,
            links: LinkTable::default(),
            mailboxes: Mailboxes::default(),
            api: OnceLock::new(),
            this: this.clone(),
        })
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
        self.api.get().and_then(Weak::upgrade).ok_or_else(|| Failure::new("not-ready", "the admin API is not running"))
    }

    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("only created inside an Arc")
    }

    /// Runs a task until the node stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        fabric::task::spawn(self.cluster.shutdown().clone().run_until_cancelled_owned(fabric::task::boxed(work)));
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
        let Some(record) = self.read(|state| state.policies.get(key).cloned()) else { return };
        let is_changed = match (&record.problem, &problem) {
            (Some((old, since_ms)), Some(new)) => {
                let age_ms = self.cluster.ledger().now_ms().saturating_sub(*since_ms);
                !new.starts_with(old.as_str()) && age_ms % PROBLEM_UPDATE_INTERVAL_MS < PROBLEM_UPDATE_INTERVAL_MS / 30
            }
            (old, new) => old.is_some() != new.is_some(),
        };
        if is_changed || record.watermark != watermark {
            let status = PolicyStatus { key: key.clone(), revision: record.revision, watermark, problem };
            // The caller's next pass repeats a failed write.
            let _ = self.cluster.submit(Command::Policy(Box::new(PolicyCommand::UpdateStatus(vec![status])))).await;
        }
    }
}
