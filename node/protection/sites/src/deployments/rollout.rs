//! Brings one site to a deployment's current version.

use std::time::Duration;

use fabric::Code;
use fabric::model::{Name, Replication};
use raft_store::command::{SITE_ORIGIN_LABEL as ORIGIN_LABEL, SiteTarget, TargetMode};
use raft_store::policies::sites::SPARE_JOB_LABEL;
use serde_json::json;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure, wait_reason};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Service, SiteDeploymentKind, parse_name};
use tokio::time::Instant;

use super::plan::{Deployment, Version};
use super::preflight::service_exists;
use crate::handle::Sites;
use crate::protocol::Request;
use crate::remote::{Remote, found, is_transient};

const READY_TIMEOUT: Duration = Duration::from_secs(600);

impl Remote<'_> {
    /// Each site has its own data, so a new volume is empty. The site refuses a service that mounts one of another origin.
    async fn ensure_volume(&self, name: &Name) -> Result<()> {
        let local = self.sites.read(|state| state.volume_by_name(self.tenant, name).cloned());
        let Some(local) = local else { return Ok(()) };
        if self.find(self.at(ops::GetVolume::at, name)).await?.is_some() {
            return Ok(());
        }
        let create = |copies, mode: Replication| {
            let mut body = json!({ "name": name, "size_bytes": local.size_bytes, "copies": copies, "every_ms": local.interval_ms });
            if !local.options.max_loss.is_default() {
                body["max_loss"] = local.options.max_loss.to_string().into();
            }
            if !mode.is_async() {
                body["replication"] = mode.to_string().into();
            }
            body
        };
        let (mut copies, mut mode) = (local.desired_copies, local.options.replication);
        loop {
            match self.call(ops::CreateVolume::at(self.tenant.as_str()).partial_body(&create(copies, mode))).await {
                // The site may have fewer nodes.
                Err(failure) if failure.refusal.code == Code::Capacity && copies > 0 => copies -= 1,
                // The site may have no copy left, or unsuitable hosts. Any other failure recurs.
                Err(failure) if !mode.is_async() && !is_transient(&failure) => {
                    let (site, reason) = (self.site, &failure.refusal);
                    tracing::warn!(site, volume = %name, %reason, "failed to make a new volume synchronous");
                    mode = Replication::Async;
                }
                created => return created.map(drop),
            }
        }
    }

    async fn put_service(&self, name: &Name, origin: &str, version: &Version) -> Result<()> {
        let get = self.at(ops::GetService::at, name);
        let Service { mut spec, image_digest, stopped, .. } = self.read_local(get.clone()).await?;
        let mut existing = self.find(get).await?;
        if existing.as_ref().is_some_and(|it| it["spec"]["machine"]["labels"][ORIGIN_LABEL] != origin) {
            return Err(service_exists(name, origin));
        }
        let image = image_digest.parse().map_err(|_| Failure::internal("invalid image digest"))?;
        self.prepare_spec(&mut spec.machine, image, existing.as_ref()).await?;
        for mount in spec.machine.volumes.iter().filter_map(|text| fabric::model::VolumeMount::parse(text)?.volume()) {
            self.ensure_volume(&mount).await?;
        }
        spec.machine.labels.insert(ORIGIN_LABEL.to_owned(), origin.to_owned());
        let (replicas, is_job) = (version.replicas, spec.job.is_some());
        if let Some(replicas) = replicas {
            (spec.replicas, spec.scaling) = (replicas, None);
        }
        let is_spare = is_job && version.has_spare_jobs;
        if is_spare {
            spec.machine.labels.insert(SPARE_JOB_LABEL.to_owned(), "true".to_owned());
        }
        // A job can neither become a spare nor stop being one.
        let was_spare = existing.as_ref().map(|it| it["spec"]["machine"]["labels"].get(SPARE_JOB_LABEL).is_some());
        if is_job && was_spare == Some(!is_spare) {
            self.call(self.at(ops::DeleteService::at, name)).await?;
            existing = None;
        }
        let (create, update) = (ops::CreateService::at(self.tenant.as_str()), self.at(ops::UpdateService::at, name));
        self.put(create, update, existing.as_ref(), json!({ "name": name, "spec": spec }), image).await?;
        if is_spare {
            return self.stop_spare_job(name).await;
        }
        if existing.is_some_and(|it| it["stopped"] == true) != stopped {
            match stopped {
                true => self.call(self.at(ops::StopService::at, name)).await?,
                false => self.call(self.at(ops::StartService::at, name)).await?,
            };
        }
        // An overflow site must follow the local count even if it is full itself.
        if stopped || replicas.is_some() { Ok(()) } else { self.wait_ready(name, is_job).await }
    }

    async fn stop_spare_job(&self, name: &Name) -> Result<()> {
        match self.call(self.at(ops::StopService::at, name)).await {
            // A site that cannot stop the job must not run it.
            Err(failure) if !is_transient(&failure) => self.call(self.at(ops::DeleteService::at, name)).await.map(drop),
            stopped => stopped.map(drop),
        }
    }

    async fn wait_ready(&self, name: &Name, is_job: bool) -> Result<()> {
        let wait =
            self.at(ops::GetService::at, name).wait("ready").with(ops::WaitOptions::TIMEOUT_MS, 20_000).linearizable();
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            match self.call(wait.clone()).await {
                Err(failure) if failure.class == Class::Timeout && Instant::now() < deadline => {}
                Err(failure) if failure.class == Class::Timeout => {
                    let (what, reason) =
                        (if is_job { "complete" } else { "become ready" }, wait_reason(&failure.refusal.message));
                    return Err(Failure::new(
                        Code::Failed,
                        format!("service {name} did not {what} within 10 min: {reason}"),
                    ));
                }
                result => return result.map(drop),
            }
        }
    }

    /// Deletes the services that came from this deployment and are no longer part of it. Their volumes stay.
    async fn remove_others(&self, deployment: &Deployment, origin: &str, kept: &[Name]) -> Result<()> {
        let listed = match deployment.label() {
            Some(label) => {
                let labels = [format!("{ORIGIN_LABEL}={origin}"), format!("{label}={}", deployment.name)];
                let list = ops::ListServices::at(self.tenant.as_str()).full_page().linearizable().labels(&labels);
                self.call(list).await?["items"].as_array().cloned().unwrap_or_default()
            }
            None if kept.is_empty() => {
                Vec::from_iter(self.find(ops::GetService::at(self.tenant.as_str(), &deployment.name)).await?)
            }
            None => Vec::new(),
        };
        let own = listed.iter().filter(|it| it["spec"]["machine"]["labels"][ORIGIN_LABEL] == origin);
        let routes_of = |service: &&serde_json::Value| {
            serde_json::from_value(service["spec"]["machine"]["domains"].clone()).unwrap_or_default()
        };
        for service in fabric::model::deletion_order(own, routes_of) {
            let name = parse_name("name", service["name"].as_str().unwrap_or_default())?;
            if !kept.contains(&name) {
                found(self.call(self.at(ops::DeleteService::at, &name)).await)?;
            }
        }
        Ok(())
    }
}

impl Sites {
    pub(super) async fn roll_out(&self, deployment: &Deployment, target: &SiteTarget, version: &Version) -> Result<()> {
        let (site, tenant) = (target.site.as_str(), &deployment.tenant);
        if deployment.kind == SiteDeploymentKind::Export {
            let export = parse_name("name", &deployment.name)?;
            let (alias, ports) = (deployment.record.alias.clone().unwrap_or(export.clone()), version.ports.clone());
            self.call::<()>(site, &Request::Import { tenant: tenant.clone(), export, alias: alias.clone(), ports })
                .await?;
            return if version.is_empty() {
                Ok(())
            } else {
                Remote { sites: self, site, tenant }.wait_ready(&alias, false).await
            };
        }
        if !version.is_empty() {
            self.read(|state| deployment.check_portable(state, target.mode == TargetMode::Overflow))?;
        }
        let origin = self.read(|state| state.require_site(site).map(|link| link.own_name.to_string()))?;
        let remote = Remote { sites: self, site, tenant };
        for name in &version.services {
            remote.put_service(name, &origin, version).await?;
        }
        remote.remove_others(deployment, &origin, &version.services).await
    }
}
