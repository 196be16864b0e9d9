//! A project that has a standby as a whole: its definition, the requests for it, and its history at both sites.

use std::collections::BTreeMap;

use fabric::MachineId;
use raft_store::command::{Ownership, Phase};
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use smartnode_api_types::types::{ProjectChange, ProjectSource, PutProject, UpOptions, UpdateProtection};

use super::setup::{SHARED_TENANT, name};
use crate::invariants::unit_convergence::Side;
use crate::invariants::unit_owner::UnitOwners;
use crate::site::Site;

pub(super) const PROJECT: &str = "store";
pub(super) const HOME: Site = Site::Ams;
/// The services with a volume. Each is in a group of its own, so that a promotion can split the unit.
pub(super) const PARTS: [&str; 2] = ["store-db", "store-queue"];
const STATELESS: &str = "store-web";
pub(super) const SERVICES: [&str; 3] = [PARTS[0], PARTS[1], STATELESS];
const SYNC_INTERVAL_MS: u64 = 2_000;
const STABLE_MS: u64 = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnitRequest {
    Up(u32),
    Declare,
    /// A planned promotion or failback.
    MoveTo(Site),
    Force,
    /// Moves one part, which splits the unit or completes its move.
    MovePart(&'static str),
}

pub(super) fn unit() -> Unit {
    Unit::new(&name(SHARED_TENANT), UnitKind::Project, PROJECT)
}

pub(super) fn project_version(number: u32) -> ProjectChange {
    let resources = json!({ "reservations": { "cpus": "0.001", "memory": "4m" } });
    let deploy = json!({ "resources": resources, "update_config": { "monitor": "500ms" } });
    let plain = json!({ "image": "registry.test/store", "environment": { "VERSION": number }, "deploy": deploy });
    let with = |key: &str, value: &str| {
        let mut service = plain.clone();
        service[key] = json!([value]);
        service
    };
    let (db, queue, web) = (with("volumes", "db:/data"), with("volumes", "queue:/data"), with("depends_on", "db"));
    let compose = json!({ "services": { "db": db, "queue": queue, "web": web }, "volumes": { "db": {}, "queue": {} } });
    let source = ProjectSource { compose, ..ProjectSource::default() };
    let options = UpOptions { stable_ms: Some(STABLE_MS), ..UpOptions::default() };
    ProjectChange::Up(Box::new(PutProject { source, options, ..PutProject::default() }))
}

pub(super) fn declaration() -> UpdateProtection {
    UpdateProtection {
        copies: Some(1),
        standby_site: Some(HOME.peer().name().to_owned()),
        standby_every_ms: Some(SYNC_INTERVAL_MS),
        ..UpdateProtection::default()
    }
}

/// The request that deploys or declares the unit at its home, unless that is done or under way.
pub(super) fn next_setup_request(state: &State) -> Option<UnitRequest> {
    let unit = unit();
    let deployment = state.deployments_of(&unit.tenant).find(|it| it.key.name == PROJECT);
    if state.declared_protection(&unit).is_some() || deployment.is_some_and(|it| it.running().is_some()) {
        return None;
    }
    let is_deployed = deployment.is_some_and(|it| it.versions.iter().any(|version| version.succeeded));
    Some(if is_deployed { UnitRequest::Declare } else { UnitRequest::Up(0) })
}

#[derive(Debug, Default)]
pub(super) struct UnitHistory {
    pub owners: UnitOwners,
    ownership: [Option<Ownership>; 2],
    is_started: [bool; 2],
    /// The site and service of every machine that the unit has had.
    machines: BTreeMap<MachineId, (Site, &'static str)>,
    /// The destination of the last planned promotion, until its operator has seen it succeed.
    pub unfinished: Option<Site>,
}

impl UnitHistory {
    pub(super) fn ownership(&self, site: Site) -> Option<Ownership> {
        self.ownership[site as usize]
    }

    pub(super) fn has_machine(&self, machine: MachineId) -> bool {
        self.machines.contains_key(&machine)
    }

    /// Records a site's newest state, and checks the change.
    pub(super) fn update(&mut self, site: Site, state: &State) -> Option<String> {
        let unit = unit();
        for machine in state.machines_of(&unit.tenant) {
            let service = SERVICES.into_iter().find(|service| machine.spec.service() == Some(*service));
            self.machines.extend(service.map(|service| (machine.id, (site, service))));
        }
        let is_started = state.service(&unit.tenant, &name(STATELESS)).is_some_and(|it| !it.options.stopped);
        let was_started = std::mem::replace(&mut self.is_started[site as usize], is_started);
        let after = state.site_unit(&unit).map(|record| record.value.ownership);
        let before = std::mem::replace(&mut self.ownership[site as usize], after);
        let violation = after.filter(|_| after != before).and_then(|it| self.owners.check_change(site, before, it));
        violation.or_else(|| self.owners.check_ledgers(self.is_started).filter(|_| is_started && !was_started))
    }

    fn is_running(&self, wanted: (Site, &'static str), mut running: impl Iterator<Item = MachineId>) -> bool {
        running.any(|machine| self.machines.get(&machine) == Some(&wanted))
    }

    pub(super) fn check_machines(
        &mut self,
        running: impl Iterator<Item = MachineId> + Clone,
        now_us: u64,
    ) -> Option<String> {
        let is_running = Site::PAIR.map(|site| self.is_running((site, STATELESS), running.clone()));
        self.owners.check_machines(is_running, now_us)
    }

    pub(super) fn side(
        &self,
        (site, state): (Site, Option<&State>),
        running: impl Iterator<Item = MachineId> + Clone,
    ) -> Side {
        let unit = unit();
        let is_primary = |part: &&str| {
            let group = state.and_then(|state| state.site_group_containing(&unit.tenant, &name(part)));
            group.is_some_and(|group| group.value.ownership.phase == Phase::Primary)
        };
        Side {
            site: site.name(),
            ownership: self.ownership(site),
            running: SERVICES.into_iter().filter(|it| self.is_running((site, *it), running.clone())).collect(),
            parts: PARTS.into_iter().filter(is_primary).count(),
            problem: state.and_then(|state| Some(state.site_unit(&unit)?.problem?.0.clone())),
        }
    }

    /// `None` until the site has the unit's record.
    pub(super) fn random_request(&self, site: Site, rng: &mut StdRng, may_force: bool) -> Option<UnitRequest> {
        let is_owner = self.ownership(site)?.phase.is_owner();
        let other = if is_owner { site.peer() } else { site };
        Some(match rng.random_range(0..10) {
            0 if is_owner => UnitRequest::Up(rng.random()),
            1 => UnitRequest::MovePart(PARTS[rng.random_range(0..PARTS.len())]),
            2..5 if may_force && !is_owner => UnitRequest::Force,
            2..8 => UnitRequest::MoveTo(self.unfinished.unwrap_or(other)),
            _ => UnitRequest::MoveTo(other),
        })
    }
}
