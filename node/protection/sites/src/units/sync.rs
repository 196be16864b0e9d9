//! The primary's side of a sync: gives the standby the unit's definition, and a group for each workload with volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Digest, MoveId, random_bytes};
use futures_util::future::join_all;
use raft_store::command::{Phase, SiteAction, SiteUnit};
use raft_store::policies::protection::StandbyRule;
use raft_store::policies::sites::group_key;
use raft_store::policies::units::UnitKind;
use serde_json::json;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::Service;

use super::definition::{Definition, Origin};
use super::obstacles::{check_size, obstacles, summary};
use super::record::{SharedUnit, conflict};
use super::transfer::wait_for_job;
use crate::grant::require_member;
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::jobs::JobKind;
use crate::pipe::{self, within};
use crate::protocol::GroupRequest;
use crate::protocol::units::{Attachment, Contents, SecretTranslation, SyncReport, UnitOffer, UnitReport, UnitRequest};
use crate::remote::{Remote, found, is_transient};

const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The first refusal of a sync that continues without the refused piece.
struct Refusals(Option<Failure>);

impl Refusals {
    /// Fails only if the other site does not respond.
    fn tolerate<T>(&mut self, subject: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(failure) if is_transient(&failure) => Err(failure),
            Err(mut failure) => {
                failure.refusal.message = format!("{subject}: {}", failure.refusal.message);
                self.0.get_or_insert(failure);
                Ok(None)
            }
        }
    }
}

impl Remote<'_> {
    /// The other site keeps the service stopped, since its unit is a standby there.
    async fn send_unit_service(&self, name: &Name, replaceable: &[Name]) -> Result<()> {
        let get = self.at(ops::GetService::at, name);
        let Service { mut spec, image_digest, .. } = self.read_local(get.clone()).await?;
        let existing = self.find(get).await?;
        if existing.is_some() && !replaceable.contains(name) {
            return Err(Failure::new(Code::Exists, format!("site {} has its own service of this name", self.site))
                .hint("rename or delete one of the two"));
        }
        let image = image_digest.parse().map_err(|_| Failure::internal("invalid image digest"))?;
        self.prepare_spec(&mut spec.machine, image, existing.as_ref()).await?;
        let (create, update) = (ops::CreateService::at(self.tenant.as_str()), self.at(ops::UpdateService::at, name));
        self.put(create, update, existing.as_ref(), json!({ "name": name, "spec": spec }), image).await
    }
}

impl Sites {
    /// Sends this site's state of a unit, and reacts to the other's, which it returns.
    pub(super) async fn exchange_unit(&self, shared: &SharedUnit, sync: Option<SyncReport>) -> Result<UnitReport> {
        self.read(|state| state.require_site(shared.site()).map(drop))?;
        let request = shared.request(UnitRequest::Exchange { ownership: shared.record.ownership, sync });
        let report: UnitReport = self.call(shared.site(), &request).await?;
        let current = self.shared_unit(&shared.unit)?;
        let next = self.read(|state| current.observe(state, report.ownership, current.revision == shared.revision));
        if next != current.record.ownership {
            // A response must not do what the grant would deny to a request.
            self.read(|state| require_member(state, shared.site(), shared.tenant()))?;
            // The other site's own request may have made the same change first.
            if let Err(failure) = self.set_unit_ownership(&current, next).await {
                self.cluster.ledger().linearizable().await?;
                if self.shared_unit(&shared.unit)?.record.ownership != next {
                    return Err(failure);
                }
            }
        }
        Ok(report)
    }

    /// Creates the group around a workload, or gives it the rule's settings.
    async fn ensure_group(&self, shared: &SharedUnit, name: &Name, rule: &StandbyRule) -> Result<Group> {
        let existing = self.find_group(shared.tenant(), name).ok();
        let is_current = |group: &Group| group.phase() != Phase::Primary || group.record.interval_ms == rule.every_ms;
        let group = match existing {
            Some(group) if group.site() == shared.site() && is_current(&group) => group,
            existing => {
                let shared_with = self.read(|state| state.site_group_sharing(shared.tenant(), name)?.parse().ok());
                let anchor: Name = existing.map(|group| group.reference.name).or(shared_with).unwrap_or(name.clone());
                let key = group_key(shared.tenant(), &anchor);
                let (id, site) = (MoveId(random_bytes(&*self.cluster.seams().entropy)), shared.record.site.clone());
                let begin = SiteAction::Begin { id, site, machine: name.clone(), interval_ms: rule.every_ms };
                self.submit(&key, begin).await?;
                self.find_group(shared.tenant(), name)?
            }
        };
        if group.phase() == Phase::Primary {
            self.set_wait_for_peer(&group, rule.wait_for_peer).await?;
        }
        Ok(group)
    }

    /// Runs a group's first sync, which only a job may start.
    async fn ensure_copy(&self, group: &Group) -> Result<()> {
        if group.phase() != Phase::Primary {
            return Ok(());
        }
        // A standby that is missing or incomplete fails this check. One that lacks capacity is complete.
        let checked = self.call::<()>(group.site(), &group.request(GroupRequest::CheckCapacity)).await;
        let is_missing = checked.is_err_and(|failure| failure.class == Class::NotFound);
        if is_missing || self.standby_age(group).await.is_none() {
            wait_for_job(self.start_job(group, JobKind::SYNC).await?, &|_| {}).await?;
        }
        Ok(())
    }

    /// Returns the names of the groups that have a copy at the other site.
    async fn sync_parts(
        &self,
        (shared, rule): (&SharedUnit, &StandbyRule),
        workloads: &[Name],
        refusals: &mut Refusals,
    ) -> Result<Vec<Name>> {
        let mut groups = Vec::<Group>::new();
        for name in workloads {
            let group = refusals.tolerate(name.as_str(), self.ensure_group(shared, name, rule).await)?;
            groups.extend(group.filter(|group| groups.iter().all(|other| other.key != group.key)));
        }
        let mut names = BTreeSet::new();
        let results = join_all(groups.iter().map(|group| self.ensure_copy(group))).await;
        for (group, result) in groups.iter().zip(results) {
            let is_copied = refusals.tolerate(&group.key.name, result)?.is_some();
            if is_copied || shared.record.groups.contains(&group.reference.name) {
                names.insert(group.reference.name.clone());
            }
        }
        Ok(names.into_iter().collect())
    }

    /// Returns the other site's version numbers for a secret, and otherwise nothing.
    pub(super) async fn attach(
        &self,
        shared: &SharedUnit,
        attachment: &Attachment,
        frames: &[&[u8]],
    ) -> Result<Vec<Option<u64>>> {
        let request = shared.request(UnitRequest::Attach { generation: shared.generation() });
        let ((), mut pipe) = self.open(shared.site(), &request).await?;
        let exchange = async {
            pipe::send(&mut pipe, attachment).await?;
            for bytes in frames {
                pipe::send_bytes(&mut pipe, bytes).await?;
            }
            pipe::receive_result(&mut pipe).await
        };
        within(ATTACHMENT_TIMEOUT, "the standby's site", exchange).await
    }

    /// Sends a project's versions and its claims on volumes, which a later `up` at the other site needs.
    async fn send_project(
        &self,
        shared: &SharedUnit,
        (definition, earlier): (&Definition, Vec<SecretTranslation>),
        refusals: &mut Refusals,
    ) -> Result<()> {
        for Origin { volume, sources, manifest } in &definition.origins {
            let origin = Attachment::Origin { volume: volume.clone(), sources: sources.clone() };
            refusals.tolerate(volume.as_str(), self.attach(shared, &origin, &[manifest.as_slice()]).await)?;
        }
        let versions = definition.versions.iter().cloned().map(Into::into).collect();
        let attachment = Attachment::Versions { versions, secrets: definition.secrets.clone(), earlier };
        refusals.tolerate("versions", self.attach(shared, &attachment, &[]).await).map(drop)
    }

    /// Fails if a job mounts a volume that none of the groups has.
    fn check_job_volumes(&self, shared: &SharedUnit, name: &Name) -> Result<()> {
        self.read(|state| {
            let mut mounts =
                state.service(shared.tenant(), name).into_iter().flat_map(|it| it.spec.machine.options.mounts());
            let is_copied =
                |name: Name| state.volume_by_name(shared.tenant(), &name).is_some_and(|it| it.options.site.is_some());
            match mounts.find(|mount| !mount.volume().is_some_and(is_copied)) {
                Some(mount) => {
                    Err(conflict(format!("volume {} has no standby, since only a job mounts it", mount.source)))
                }
                None => Ok(()),
            }
        })
    }

    /// Sends everything that the other site accepts. Returns the first refusal, and the standby's digest afterwards.
    pub(super) async fn send_definition(
        &self,
        (shared, rule): (&SharedUnit, &StandbyRule),
        definition: &Definition,
    ) -> Result<(Option<Failure>, Digest)> {
        // After a restore, the standby's definition is newer, and matches its data.
        self.read(|state| shared.parts(state)).iter().try_for_each(|group| self.check_not_lost(group))?;
        check_size(&shared.unit, definition.grouped.len() + definition.services.len())?;
        let omitted = self.read(|state| obstacles(state, &shared.unit));
        let mut refusals = Refusals(summary(&omitted).map(|text| Failure::new(Code::Conflict, text)));
        let (remote, generation, mut grouped) = (shared.remote(self), shared.generation(), definition.grouped.clone());
        grouped.retain(|name| omitted.iter().all(|obstacle| obstacle.workload != *name));
        let offer = UnitOffer {
            generation,
            is_home: shared.record.is_home,
            protection: definition.protection.clone(),
            logins: definition.logins.clone(),
            services: definition.services.clone(),
            images: definition.images.iter().map(|(name, _)| name.clone()).collect(),
        };
        let replaceable: Vec<Name> =
            self.call(shared.site(), &shared.request(UnitRequest::Offer(Box::new(offer)))).await?;
        for (name, digest) in &definition.images {
            refusals.tolerate(name.as_str(), remote.send_image(name, *digest).await)?;
        }
        let earlier = self.send_earlier_secrets(shared, &definition.secrets).await?;
        let groups = self.sync_parts((shared, rule), &grouped, &mut refusals).await?;
        let mut running = definition.running.clone();
        for name in &definition.services {
            let sent = async {
                self.check_job_volumes(shared, name)?;
                remote.send_unit_service(name, &replaceable).await
            };
            if refusals.tolerate(name.as_str(), sent.await)?.is_none() && !replaceable.contains(name) {
                running.retain(|other| other != name);
            }
        }
        if shared.unit.kind == UnitKind::Project {
            self.send_project(shared, (definition, earlier), &mut refusals).await?;
        }
        if groups != shared.record.groups {
            self.submit(&shared.key, shared.replace(SiteUnit { groups: groups.clone(), ..shared.record.clone() }))
                .await?;
        }
        let commit = UnitRequest::Commit { generation, contents: Contents { groups, running } };
        Ok((refusals.0, self.call(shared.site(), &shared.request(commit)).await?))
    }

    /// Removes the standby's record and then this site's. The groups stay, so no volume is deleted.
    pub(super) async fn end_unit(&self, shared: &SharedUnit) -> Result<()> {
        // A deposed leader must not delete what still exists.
        self.cluster.ledger().linearizable().await?;
        if self.read(|state| shared.rule(state)).is_some() {
            return Ok(());
        }
        if self.read(|state| state.require_site(shared.site()).is_ok()) {
            found(self.call::<()>(shared.site(), &shared.request(UnitRequest::Remove)).await)?;
        }
        self.submit(&shared.key, SiteAction::set_unit(None, shared.revision)).await.map(drop)
    }
}
