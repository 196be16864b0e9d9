//! Serves the other site's requests about a unit. All writes are made as that site, so its grant and the origins apply.

use std::time::Duration;

use fabric::model::{Name, SECRET_BYTES_MAX};
use fabric::{Code, Digest};
use raft_store::command::{Command, OriginChange, Ownership, Phase, SetOrigin, SiteAction, SiteUnit, VolumeCommand};
use raft_store::ownership::GENERATION_MAX;
use raft_store::policies::protection::{self, Protection, StandbyRule};
use raft_store::policies::sites::unit_key;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{IngressLogin, SetIngressLogin, parse_name};

use super::definition::{Definition, secrets_in_use, workload_specs};
use super::record::{SharedUnit, conflict};
use super::rollback::SECRET_VERSIONS_MAX;
use crate::grant::Granted;
use crate::handle::Sites;
use crate::pipe::{self, Pipe, within};
use crate::protocol::units::{Attachment, Contents, SyncReport, UnitOffer, UnitRef, UnitReport, UnitRequest};
use crate::remote::found;
use crate::serve::{Continuation, reply};

const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(120);
const MANIFEST_PART_BYTES: usize = 200 << 10;
const DRILL_INTERVAL_MIN_MS: u64 = 60_000;
const LOGINS_MAX: usize = 256;
const UNIT_NAME_BYTES_MAX: usize = 255;
const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;

/// Fails if this site has its own unit of that name. Standbys of the offering site can become parts.
fn check_name_is_free(state: &State, unit: &Unit, site: &str) -> Result<()> {
    let is_standby = |name: &Name| {
        let group = state.site_group_containing(&unit.tenant, name);
        group.is_some_and(|it| it.value.site.as_str() == site && !it.value.ownership.phase.is_owner())
    };
    let has_versions = || {
        let mut deployments = state.deployments_of(&unit.tenant);
        unit.kind == UnitKind::Project && deployments.any(|it| it.key.name == unit.name && !it.versions.is_empty())
    };
    let workloads = workload_specs(state, unit);
    let is_declared = workloads.is_empty() && state.declared_protection(unit).is_some();
    if workloads.iter().all(|(name, _)| is_standby(name)) && !has_versions() && !is_declared {
        return Ok(());
    }
    Err(Failure::new(Code::Exists, format!("{unit} already exists, and is not a standby of site {site}"))
        .hint("rename or delete one of the two"))
}

/// The record, if it waits for the primary of this generation.
fn receiving(shared: Result<SharedUnit>, generation: u64) -> Result<SharedUnit> {
    let shared = shared?;
    if (shared.phase(), shared.generation()) == (Phase::Standby, generation) {
        return Ok(shared);
    }
    Err(Failure::new(Code::StaleEpoch, format!("the standby of {} is not waiting for this primary", shared.unit)))
}

/// The primary's rules, with the standby in the other direction.
fn mirrored(protection: Protection, site: &Name) -> Result<Protection> {
    let rule = protection.standby.clone().filter(|rule| INTERVAL_RANGE_MS.contains(&rule.every_ms));
    let rule = rule.ok_or_else(|| Failure::invalid("standby", site, "a rule with an interval of 1 s to 1 day"))?;
    if let Some(drill) = protection.drill.as_ref().filter(|drill| drill.every_ms < DRILL_INTERVAL_MIN_MS) {
        return Err(Failure::invalid("drill", drill.every_ms, "an interval of at least 1 min"));
    }
    Ok(Protection { standby: Some(StandbyRule { site: site.clone(), ..rule }), ..protection })
}

impl Sites {
    pub(crate) async fn serve_unit(
        &self,
        granted: &Granted,
        reference: &UnitRef,
        request: UnitRequest,
    ) -> Result<Continuation> {
        let (site, tenant, write) = (granted.site(), granted.tenant(), granted.write());
        let unit = Unit::parse(tenant, &reference.unit).filter(|unit| unit.name.len() <= UNIT_NAME_BYTES_MAX);
        let unit = unit.ok_or_else(|| Failure::invalid("unit", pipe::truncate(&reference.unit), "KIND/NAME"))?;
        let is_same = |shared: &SharedUnit| shared.record.id == reference.id && shared.site() == site;
        let shared = self.shared_unit(&unit).ok().filter(is_same).ok_or_else(|| Failure::not_found("standby", &unit));
        Ok(match request {
            UnitRequest::Offer(offer) => {
                let shared = match shared {
                    Ok(shared) => receiving(Ok(shared), offer.generation)?,
                    Err(_) => self.create_unit_standby(granted, (&unit, reference), &offer).await?,
                };
                reply(self.accept_unit_offer(&write, &shared, *offer).await?)
            }
            UnitRequest::Commit { generation, contents } => {
                reply(self.commit_contents(&write, &receiving(shared, generation)?, contents).await?)
            }
            UnitRequest::EarlierImages { generation, images } => {
                reply(self.select_earlier_images(&write, &receiving(shared, generation)?, images).await)
            }
            UnitRequest::Attach { generation } => {
                let ((near, far), shared, sites) = (pipe::pair(), receiving(shared, generation)?, self.to_arc());
                self.spawn(async move { sites.serve_attachment(&write, &shared, far).await });
                Continuation::Splice(near)
            }
            UnitRequest::Exchange { ownership, sync } => {
                reply(self.observe_unit(&write, shared?, ownership, sync).await?)
            }
            UnitRequest::CheckCapacity { others } => {
                let mut units = vec![shared?.unit];
                let others: std::collections::BTreeSet<Unit> =
                    others.iter().filter_map(|text| Unit::parse(tenant, text)).filter(|other| *other != unit).collect();
                units.extend(others.into_iter().filter(|it| self.shared_unit(it).is_ok_and(|it| it.site() == site)));
                reply(self.read(State::clone).check_unit_capacity(&units)?)
            }
            UnitRequest::Job(kind) => Continuation::Splice(self.start_unit_job(&shared?, kind).await?),
            UnitRequest::Remove => {
                let shared = shared?;
                let generation = shared.generation();
                reply(self.remove_unit_standby(&write, &receiving(Ok(shared), generation)?).await?)
            }
        })
    }

    async fn create_unit_standby(
        &self,
        granted: &Granted,
        (unit, reference): (&Unit, &UnitRef),
        offer: &UnitOffer,
    ) -> Result<SharedUnit> {
        if self.shared_unit(unit).is_ok() || offer.generation > GENERATION_MAX {
            return Err(Failure::new(Code::Exists, format!("{unit} already has a standby for another primary"))
                .hint(format!("if that primary is gone: smartnode protect unset {unit}")));
        }
        self.read(|state| check_name_is_free(state, unit, granted.site()))?;
        let record = SiteUnit {
            id: reference.id,
            site: parse_name("site", granted.site())?,
            is_home: !offer.is_home,
            ownership: Ownership { generation: offer.generation, phase: Phase::Standby, attempt: 0 },
            groups: Vec::new(),
            running: Vec::new(),
            confirmed_ms: 0,
        };
        self.write(&granted.write(), &unit_key(unit), SiteAction::set_unit(Some(record), 0)).await?;
        self.shared_unit(unit)
    }

    /// Returns the services that the primary may replace.
    async fn accept_unit_offer(&self, write: &Write, shared: &SharedUnit, offer: UnitOffer) -> Result<Vec<Name>> {
        let (unit, tenant) = (&shared.unit, shared.tenant().as_str());
        let wanted = mirrored(offer.protection, &shared.record.site)?;
        let is_current = |state: &State| {
            state.effective_protection(unit) == wanted
                || state.declared_protection(unit).is_some_and(|declared| declared.value == wanted)
        };
        if !self.read(is_current) {
            self.parts.requests.write(write, protection::set(unit, Some(&wanted))).await?;
        }
        if offer.logins.len() > LOGINS_MAX {
            return Err(Failure::invalid("logins", offer.logins.len(), format!("at most {LOGINS_MAX} domains")));
        }
        // Before any route exists, since this site's ingress forwards requests past the primary's.
        let mut hosts = offer.logins;
        hosts.retain(|host| self.read(|state| state.domain_login(&unit.tenant, host).is_none()));
        for host in &hosts {
            let login = SetIngressLogin { login: IngressLogin::Members };
            self.call_api(&write.caller, ops::SetIngressLogin::at(tenant, host).body(&login)).await?;
        }
        self.delete_unit_leftovers(write, shared, (&offer.services, &offer.images)).await
    }

    /// Deletes the ungrouped services and the received app images that are not listed. Returns the remaining services.
    async fn delete_unit_leftovers(
        &self,
        write: &Write,
        shared: &SharedUnit,
        (services, images): (&[Name], &[Name]),
    ) -> Result<Vec<Name>> {
        let (unit, tenant) = (&shared.unit, shared.tenant().as_str());
        let present: Vec<Name> =
            self.read(|state| state.ungrouped_services(unit).iter().map(|it| it.name.clone()).collect());
        let (kept, removed): (Vec<Name>, Vec<Name>) = present.into_iter().partition(|name| services.contains(name));
        let routes_of = |name: &Name| {
            let routes =
                self.read(|state| Some(state.service(&unit.tenant, name)?.spec.machine.options.domains.clone()));
            routes.unwrap_or_default()
        };
        for name in fabric::model::deletion_order(removed, routes_of) {
            found(self.call_api(&write.caller, ops::DeleteService::at(tenant, name.as_str())).await)?;
        }
        let mut received: Vec<Name> = self.read(|state| {
            let names = state.app_images(unit).into_iter().map(|image| image.name.clone());
            names
                .filter(|it| state.check_site_image(&shared.record.site, &unit.tenant, it, Digest::default()).is_ok())
                .collect()
        });
        received.retain(|name| !images.contains(name));
        for name in received {
            // An image that is still in use goes with a later sync.
            let _ = self.call_api(&write.caller, ops::DeleteImage::at(tenant, name.as_str())).await;
        }
        Ok(kept)
    }

    /// Returns the digest of this site's definition.
    async fn commit_contents(&self, write: &Write, shared: &SharedUnit, contents: Contents) -> Result<Digest> {
        let Contents { mut groups, running } = contents;
        // A forced promotion here would take over any group that the record lists.
        let parts = self.read(|state| {
            let record = SiteUnit { groups: groups.clone(), ..shared.record.clone() };
            SharedUnit { record, ..shared.clone() }.parts(state)
        });
        groups.retain(|name| parts.iter().any(|part| part.reference.name == *name && part.site() == shared.site()));
        let record = SiteUnit { groups, running, ..shared.record.clone() };
        if record != shared.record {
            self.write(write, &shared.key, shared.replace(record)).await?;
        }
        Ok(self.unit_report(&self.shared_unit(&shared.unit)?).digest)
    }

    fn unit_report(&self, shared: &SharedUnit) -> UnitReport {
        self.read(|state| {
            let parts = shared.part_phases(state);
            let has_parts = parts.len() == shared.record.groups.len() && parts.iter().all(|it| *it == Phase::Primary);
            let digest = Digest::of(format!("{}{}", Definition::read(state, shared).digest, parts.len()).as_bytes());
            UnitReport { ownership: shared.record.ownership, digest, has_parts }
        })
    }

    async fn observe_unit(
        &self,
        write: &Write,
        shared: SharedUnit,
        peer: Ownership,
        sync: Option<SyncReport>,
    ) -> Result<UnitReport> {
        if let Some(sync) = sync.filter(|_| (shared.phase(), shared.generation()) == (Phase::Standby, peer.generation))
        {
            self.record_unit_sync(&shared, &sync).await;
        }
        let next = self.read(|state| shared.observe(state, peer, false));
        if next != shared.record.ownership {
            match self.write(write, &shared.key, shared.with_ownership(next, self.cluster.ledger().now_ms())).await {
                // This site's own request has changed the record first. The sender repeats the exchange if it must.
                Err(failure) if failure.refusal.code == Code::Revision => {}
                written => written?,
            }
        }
        Ok(self.unit_report(&self.shared_unit(&shared.unit)?))
    }

    async fn serve_attachment(&self, write: &Write, shared: &SharedUnit, mut pipe: Pipe) {
        let received = async {
            if shared.unit.kind != UnitKind::Project {
                return Err(Failure::invalid("unit", &shared.unit, "a project"));
            }
            let attachment: Attachment = pipe::receive(&mut pipe).await?;
            let shared = &receiving(self.shared_unit(&shared.unit), shared.generation())?;
            match attachment {
                Attachment::Versions { versions, secrets, earlier } => {
                    let own = self.read(|state| secrets_in_use(state, &shared.unit));
                    let newest = |all: &std::collections::BTreeSet<(String, u64)>, name: &str| {
                        all.iter().filter(|(other, _)| other == name).map(|(_, version)| *version).max()
                    };
                    let translate = |name: &str, version: u64| {
                        let current = newest(&own, name).filter(|_| newest(&secrets, name) == Some(version));
                        current.or_else(|| Some(earlier.iter().find(|it| it.name == name && it.from == version)?.to))
                    };
                    let versions = versions.into_iter().take(raft_store::state::VERSIONS_MAX).map(Into::into).collect();
                    self.parts
                        .deployer
                        .replace_versions(write, shared.tenant(), &shared.unit.name, versions, &translate)
                        .await
                        .map(|()| Vec::new())
                }
                Attachment::Secret { name, count } => {
                    if count > SECRET_VERSIONS_MAX {
                        return Err(Failure::invalid("count", count, format!("at most {SECRET_VERSIONS_MAX} values")));
                    }
                    let mut values = Vec::new();
                    for _ in 0..count {
                        values.push(pipe::receive_bytes(&mut pipe, SECRET_BYTES_MAX).await?);
                    }
                    self.store_earlier_secret(write, (shared.tenant(), &name), &values).await
                }
                Attachment::Origin { volume, sources } => {
                    let manifest = pipe::receive_bytes(&mut pipe, pipe::MESSAGE_BYTES_MAX).await?;
                    self.set_volume_origin(write, shared, (&volume, sources), &manifest).await.map(|()| Vec::new())
                }
            }
        };
        let result = within(ATTACHMENT_TIMEOUT, "an attachment", received).await;
        pipe::finish(pipe, result).await;
    }

    async fn set_volume_origin(
        &self,
        write: &Write,
        shared: &SharedUnit,
        (name, sources): (&Name, Vec<String>),
        manifest: &[u8],
    ) -> Result<()> {
        let (tenant, project) = (shared.tenant(), shared.unit.name.clone());
        let (has_claim, has_manifest) = self.read(|state| {
            let volume = state.volume_by_name(tenant, name);
            let volume =
                volume.filter(|it| it.options.site.as_ref().is_some_and(|site| site.name == shared.record.site));
            let volume = volume.ok_or_else(|| conflict(format!("volume {name} has no standby yet")))?;
            let origin = state.volume_origins.get(&volume.id);
            let has_claim = origin.and_then(|it| it.claims.get(&project)).is_some_and(|it| it.iter().eq(&sources));
            Ok::<_, Failure>((has_claim, origin.map_or(&[][..], |it| &it.manifest) == manifest))
        })?;
        let mut changes = Vec::from_iter((!has_claim).then_some(OriginChange::Claim { project, sources }));
        for offset in (0..manifest.len().max(1)).step_by(MANIFEST_PART_BYTES).filter(|_| !has_manifest) {
            let bytes = manifest[offset..manifest.len().min(offset + MANIFEST_PART_BYTES)].to_vec();
            changes.push(OriginChange::Manifest { offset: offset as u32, total_bytes: manifest.len() as u32, bytes });
        }
        for change in changes {
            let request = Box::new(SetOrigin { tenant: tenant.clone(), name: name.clone(), change });
            self.parts.requests.write(write, Command::Volume(Box::new(VolumeCommand::SetOrigin(request)))).await?;
        }
        Ok(())
    }

    /// Deletes what the primary has sent, except groups, stores and secrets.
    pub(super) async fn remove_unit_standby(&self, write: &Write, shared: &SharedUnit) -> Result<()> {
        let unit = &shared.unit;
        if self.read(|state| state.declared_protection(unit).is_some()) {
            self.parts.requests.write(write, protection::set(unit, None)).await?;
        }
        self.delete_unit_leftovers(write, shared, (&[], &[])).await?;
        if unit.kind == UnitKind::Project {
            self.parts.deployer.replace_versions(write, &unit.tenant, &unit.name, Vec::new(), &|_, _| None).await?;
            self.delete_expired_aliases(write, shared).await;
        }
        self.write(write, &shared.key, SiteAction::set_unit(None, shared.revision)).await
    }
}

#[cfg(test)]
mod tests {
    use raft_store::policies::protection::DrillRule;

    use super::*;

    #[test]
    fn a_mirrored_declaration_points_at_the_primary_and_keeps_the_limits() {
        let [fra, ams] = ["fra", "ams"].map(|name| name.parse::<Name>().unwrap());
        let declared = |every_ms, drill| Protection {
            standby: Some(StandbyRule { site: ams.clone(), every_ms, wait_for_peer: true }),
            drill,
            ..Protection::default()
        };
        let rule = mirrored(declared(1_000, None), &fra).unwrap().standby;
        assert_eq!(rule, Some(StandbyRule { site: fra.clone(), every_ms: 1_000, wait_for_peer: true }));
        for invalid in [declared(0, None), declared(1_000, Some(DrillRule::default())), Protection::default()] {
            assert!(mirrored(invalid, &fra).is_err());
        }
    }
}
