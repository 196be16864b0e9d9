//! The leader's task for one deployment: updates its sites one at a time, and merges an app's key-value store.
//!
//! A failure stops the rollout. An unreachable site is skipped until it returns.

use std::sync::Arc;
use std::time::Duration;

use fabric::limits::FRAME_BYTES_MAX;
use fabric::model::Name;
use fabric::{BoxFuture, Refusal, RpcKind};
use raft_store::command::{PolicyKey, SiteAction, SiteTarget, TargetMode};
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::parse_name;
use smartnode_cluster::poll_delay;
use tokio::time::{Instant, sleep};

use super::plan::{Deployment, Version};
use crate::handle::Sites;
use crate::links::streams::at_site;
use crate::pipe::{self, within};
use crate::protocol::Request;
use crate::remote::is_transient;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Batches changes, since each pass reads all services of the tenant.
const CHANGE_DELAY: Duration = Duration::from_millis(200);
/// A failed version is tried again this often, since the cause may be fixed at the other site.
const FAILURE_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const KV_INTERVAL: Duration = Duration::from_secs(1);
const KV_TIMEOUT: Duration = Duration::from_secs(120);
const ERROR_CHARS_MAX: usize = 400;

/// The text of a failure for a target's record, which names the site already.
fn stored_error(site: &str, failure: &Failure) -> String {
    let Refusal { message, hint, .. } = &*failure.refusal;
    let mut text = message.strip_prefix(&format!("site {site}: ")).unwrap_or(message).to_owned();
    text.extend(hint.as_ref().map(|hint| format!("; {hint}")));
    text.chars().take(ERROR_CHARS_MAX).collect()
}

impl Sites {
    fn deployment(&self, key: &PolicyKey) -> Option<Deployment> {
        self.read(|state| Deployment::read(state, key)).filter(|deployment| deployment.revision > 0)
    }

    pub(crate) async fn run_deployment(self: Arc<Self>, key: PolicyKey) {
        tokio::join!(self.keep_deployed(&key), self.keep_merged(&key));
    }

    async fn keep_deployed(&self, key: &PolicyKey) {
        let mut ledger = self.cluster.ledger().watch(&[Topic::Policies, Topic::Services, Topic::Deployments]);
        let mut last_retry = Instant::now();
        while let Some(deployment) = self.deployment(key) {
            let retries_failures = last_retry.elapsed() >= FAILURE_RETRY_INTERVAL;
            self.update_sites(&deployment, retries_failures).await;
            if retries_failures {
                last_retry = Instant::now();
            }
            tokio::select! {
                biased;
                Ok(()) = ledger.changed() => sleep(CHANGE_DELAY).await,
                () = poll_delay(&self.cluster, POLL_INTERVAL) => {}
            }
        }
    }

    async fn update_sites(&self, deployment: &Deployment, retries_failures: bool) {
        for target in &deployment.record.targets {
            let version = self.read(|state| deployment.version(state, target));
            let is_attempted = target.version == Some(version.id);
            let has_failed = match &target.error {
                _ if version.is_held || !version.is_proven => continue,
                None if is_attempted => false,
                Some(_) if is_attempted && !retries_failures => true,
                _ => self.update_site(deployment, target, &version).await,
            };
            if has_failed && target.mode == TargetMode::Copy {
                return;
            }
        }
    }

    /// Returns whether the rollout must stop.
    async fn update_site(&self, deployment: &Deployment, target: &SiteTarget, version: &Version) -> bool {
        let current = |state: &State| {
            let now = Deployment::read(state, &deployment.key)?;
            let at = now.record.targets.iter().position(|it| it.site == target.site)?;
            (now.version(state, &now.record.targets[at]).id == version.id).then_some((now, at))
        };
        let superseded = async {
            while self.read(current).is_some() {
                poll_delay(&self.cluster, POLL_INTERVAL).await;
            }
        };
        let rollout = async {
            // A deposed leader must not send an old version, or delete what still exists.
            self.cluster.ledger().linearizable().await?;
            if self.read(current).is_none() {
                return Ok(());
            }
            self.roll_out(deployment, target, version).await
        };
        let error = tokio::select! {
            biased;
            () = superseded => return true,
            result = rollout => match result {
                Err(failure) if is_transient(&failure) => return false,
                result => result.err().map(|failure| stored_error(target.site.as_str(), &failure)),
            },
        };
        let Some((Deployment { key, mut record, revision, .. }, at)) = self.read(current) else { return true };
        let result = SiteTarget {
            version: Some(version.id),
            error,
            replicas: version.replicas.unwrap_or(0),
            ..record.targets[at].clone()
        };
        let (has_failed, before) = (result.error.is_some(), record.clone());
        match version.is_empty() && !has_failed {
            true => drop(record.targets.remove(at)),
            false => record.targets[at] = result,
        }
        if record != before {
            // After a failed write, the next pass finds the site up to date and tries again.
            let _ = self.submit(&key, SiteAction::set_deployment(record, revision)).await;
        }
        has_failed
    }

    async fn keep_merged(&self, key: &PolicyKey) {
        while let Some(deployment) = self.deployment(key) {
            let mut problem = None;
            let targets = deployment
                .record
                .targets
                .iter()
                .filter(|it| deployment.record.shares_kv && it.mode == TargetMode::Copy);
            for target in targets {
                let failure = self.merge_store(&deployment, target.site.as_str()).await.err();
                problem =
                    problem.or(failure.filter(|failure| !is_transient(failure)).map(|failure| failure.refusal.message));
            }
            self.set_problem(key, problem).await;
            poll_delay(&self.cluster, KV_INTERVAL).await;
        }
    }

    async fn merge_store(&self, deployment: &Deployment, site: &str) -> Result<()> {
        let (sites, tenant, store) = (self.to_arc(), &deployment.tenant, parse_name("name", &deployment.name)?);
        let call = |kind: RpcKind, body: Vec<u8>| -> BoxFuture<std::result::Result<Vec<u8>, Refusal>> {
            let (sites, site, key) = (sites.clone(), site.to_owned(), (tenant.clone(), store.clone()));
            Box::pin(async move { sites.call_kv(&site, key, kind, &body).await.map_err(|failure| *failure.refusal) })
        };
        Ok(self.parts.kv.merge_with_site(tenant, &store, &call).await?)
    }

    async fn call_kv(&self, site: &str, (tenant, store): (Name, Name), kind: RpcKind, body: &[u8]) -> Result<Vec<u8>> {
        let ((), mut pipe) = self.open(site, &Request::Kv { tenant, store, kind }).await?;
        let exchange = async {
            pipe::send_bytes(&mut pipe, body).await?;
            pipe::receive_result::<()>(&mut pipe).await?;
            pipe::receive_bytes(&mut pipe, FRAME_BYTES_MAX).await
        };
        within(KV_TIMEOUT, "a key-value response", exchange).await.map_err(|failure| at_site(site, failure))
    }
}
