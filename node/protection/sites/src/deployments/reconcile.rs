//! The leader's task for one deployment: updates its sites one at a time, and merges an app's key-value store.
//!
//! A failure stops the rollout. An unreachable site is skipped until it returns.

use std::sync::Arc;
use std::time::Duration;

use fabric::Refusal;
use fabric::model::Name;
use raft_store::command::{PolicyKey, SiteAction, SiteTarget, TargetMode};
use raft_store::state::{State, Topic};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_cluster::poll_delay;
use tokio::time::{Instant, sleep};

use super::drift::Drift;
use super::plan::{Deployment, Version};
use crate::handle::Sites;
use crate::remote::{Remote, is_transient};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Batches changes, since each pass reads all services of the tenant.
const CHANGE_DELAY: Duration = Duration::from_millis(200);
/// A failed version is tried again this often, since the cause may be fixed at the other site.
const FAILURE_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const KV_INTERVAL: Duration = Duration::from_secs(1);
/// How often deployed services are compared with their originals.
const DRIFT_INTERVAL: Duration = Duration::from_secs(15);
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
        tokio::join!(self.keep_deployed(&key), self.keep_checked(&key));
    }

    async fn keep_deployed(&self, key: &PolicyKey) {
        let mut ledger = self.cluster.ledger().watch(&[Topic::Policies, Topic::Services, Topic::Deployments]);
        let mut last_retry = Instant::now();
        while let Some(deployment) = self.deployment(key) {
            let retries_failures = last_retry.elapsed() >= FAILURE_RETRY_INTERVAL;
            self.update_sites(&deployment, retries_failures).await;
            self.count_overflow(key).await;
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

    /// Records how many overflow replicas are ready at each site. Those count as replicas of the local service.
    async fn count_overflow(&self, key: &PolicyKey) {
        let Some(deployment) = self.deployment(key) else { return };
        let mut record = deployment.record.clone();
        for target in &mut record.targets {
            if target.mode != TargetMode::Overflow || target.error.is_some() {
                continue;
            }
            let version = self.read(|state| deployment.version(state, target));
            let (wanted, mut ready) = (version.replicas.unwrap_or(0), 0);
            if let Some(name) = version.services.first().filter(|_| wanted > 0) {
                let remote = Remote { sites: self, site: target.site.as_str(), tenant: &deployment.tenant };
                let service = remote.call(remote.at(ops::GetService::at, name)).await;
                ready = service.ok().and_then(|service| service["ready"].as_u64()).unwrap_or(0);
            }
            target.replicas = ready.min(u64::from(wanted)) as u32;
        }
        if record != deployment.record {
            // The next pass repeats a failed write.
            let _ = self.submit(key, SiteAction::set_deployment(record, deployment.revision)).await;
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
            replicas: version.replicas.unwrap_or(0).min(record.targets[at].replicas),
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

    /// Merges the shared store, compares the sites with their deployed versions, and reports the problems of both.
    async fn keep_checked(&self, key: &PolicyKey) {
        let stored =
            |state: &State| state.site_deployment(key).map(|it| Drift::from_watermark(it.watermark, &it.value.targets));
        let (mut drift, mut compared) = (self.read(stored).unwrap_or_default(), None::<(u64, Instant)>);
        while let Some(deployment) = self.deployment(key) {
            let kv_problem = self.merge_shared_store(&deployment).await;
            if compared.is_none_or(|(revision, at)| revision != deployment.revision || at.elapsed() >= DRIFT_INTERVAL) {
                self.compare_sites(&deployment, &mut drift).await;
                compared = Some((deployment.revision, Instant::now()));
            }
            // A rollout may have outdated the comparison.
            if self.deployment(key).is_some_and(|now| now.revision == deployment.revision) {
                let targets = &deployment.record.targets;
                self.set_status(key, drift.problem().or(kv_problem), drift.watermark(targets)).await;
            }
            poll_delay(&self.cluster, KV_INTERVAL).await;
        }
    }

    /// Returns why the store is not being merged.
    async fn merge_shared_store(&self, deployment: &Deployment) -> Option<String> {
        let store: Name = deployment.name.parse().ok().filter(|_| deployment.record.shares_kv)?;
        let mut problem = None;
        for target in deployment.record.targets.iter().filter(|it| it.mode == TargetMode::Copy) {
            let failure = self.merge_store(target.site.as_str(), (&deployment.tenant, &store)).await.err();
            problem = problem.or(failure.filter(|it| !is_transient(it)).map(|failure| failure.refusal.message));
        }
        problem.or_else(|| self.read(|state| crate::kv::unshared_link(state, &deployment.tenant, &store)))
    }
}
