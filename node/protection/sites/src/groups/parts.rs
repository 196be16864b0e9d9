//! Keeps a standby usable while it lacks a new volume or member.
//!
//! The primary sends a new volume's data before the specs that mount it, and leaves out the parts that the other site
//! refuses. A forced promotion leaves out the parts that have not arrived.

use std::collections::BTreeSet;

use fabric::Digest;
use fabric::model::{MachineSpec, Name};
use raft_store::command::{Command, Phase, SiteAction, SiteGroup, StandbyOffer, StandbyVolume, VolumeCommand};
use raft_store::state::State;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;

use super::record::Group;
use super::sync::too_slow;
use crate::handle::Sites;
use crate::jobs::Job;
use crate::protocol::{GroupRequest, Holdings};
use crate::remote::is_transient;

/// The result of an offer.
pub(super) struct Offered {
    /// The group without the refused parts.
    pub group: Group,
    pub version: Digest,
    /// The workloads whose specs follow.
    pub workloads: Vec<Name>,
    pub refusal: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Volume(Name),
    Member(Name),
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Part::Volume(name) => write!(f, "volume {name}"),
            Part::Member(name) => write!(f, "{name}"),
        }
    }
}

fn parts_beyond(record: &SiteGroup, volumes: &[Name], machines: &[Name]) -> Vec<Part> {
    let new_volumes = record.volumes.iter().filter(|name| !volumes.contains(name)).cloned().map(Part::Volume);
    let new_members = record.machines.iter().filter(|name| !machines.contains(name)).cloned().map(Part::Member);
    new_volumes.chain(new_members).collect()
}

fn without(record: &SiteGroup, parts: &[Part]) -> SiteGroup {
    let mut rest = record.clone();
    rest.volumes.retain(|name| !parts.contains(&Part::Volume(name.clone())));
    rest.machines.retain(|name| !parts.contains(&Part::Member(name.clone())));
    rest.running.retain(|name| !parts.contains(&Part::Member(name.clone())));
    rest
}

/// The contents of a standby.
struct Arrived {
    workloads: Vec<Name>,
    complete_volumes: Vec<Name>,
    /// The volumes that the specs at this site mount.
    mounted: BTreeSet<String>,
    has_synced: bool,
}

/// The standby as of its last complete checkpoint. `None` if it has none.
fn last_complete(record: &SiteGroup, arrived: &Arrived) -> Option<SiteGroup> {
    let missing = parts_beyond(record, &arrived.complete_volumes, &arrived.workloads);
    let is_established = !arrived.workloads.is_empty() && (arrived.has_synced || !arrived.complete_volumes.is_empty());
    let is_needed = |part: &Part| match part {
        Part::Volume(name) => !is_established || arrived.mounted.contains(name.as_str()),
        Part::Member(_) => false,
    };
    (!missing.iter().any(is_needed)).then(|| without(record, if is_established { &missing } else { &[] }))
}

/// Includes the volumes of replicas that do not exist yet.
fn mounted_volumes(state: &State, group: &Group) -> BTreeSet<String> {
    let services = group.record.machines.iter().filter_map(|name| state.service(group.tenant(), name));
    let mut specs: Vec<(&MachineSpec, u32)> = services.map(|it| (&it.spec.machine, it.spec.replicas)).collect();
    specs.extend(state.site_machines(group.tenant(), &group.record).into_iter().map(|it| (&it.spec, 1)));
    let mut names = BTreeSet::new();
    for (spec, replicas) in specs {
        for mount in spec.options.mounts() {
            names.extend((1..=replicas.max(1)).map(|number| mount.source.replace('#', &number.to_string())));
        }
    }
    names
}

/// Warns of the parts that a forced promotion has left out.
pub(crate) fn omission_note(before: &SiteGroup, after: &SiteGroup) -> Option<String> {
    let parts = parts_beyond(before, &after.volumes, &after.machines);
    let names = parts.iter().map(Part::to_string).collect::<Vec<_>>().join(", ");
    (!parts.is_empty()).then(|| format!("warning: promoted the last complete checkpoint, which lacks {names}"))
}

impl Sites {
    pub(super) async fn holdings(&self, group: &Group) -> Holdings {
        let has_empty_volume = self.checkpoints(group).await.map_or(true, |all| all.contains(&None));
        let (machines, volumes) = (group.record.machines.clone(), group.record.volumes.clone());
        Holdings { machines, volumes, has_empty_volume, synchronous: self.synchronous_volumes(group) }
    }

    /// `None` unless the standby has had a complete sync, and its site can tell.
    async fn peer_holdings(&self, group: &Group) -> Result<Option<Holdings>> {
        if self.standby_age(group).await.is_none() {
            return Ok(None);
        }
        match self.call(group.site(), &group.request(GroupRequest::Holdings)).await {
            Err(failure) if is_transient(&failure) => Err(failure),
            result => Ok(result.ok()),
        }
    }

    /// Offers the group. If an established standby refuses that, offers its new parts one by one.
    pub(super) async fn offer_parts(&self, group: &Group, may_create: bool) -> Result<Offered> {
        let failure = match self.send_offer(group, may_create).await {
            Ok((version, workloads)) => return Ok(Offered { group: group.clone(), version, workloads, refusal: None }),
            Err(failure) if is_transient(&failure) => return Err(failure),
            Err(failure) => failure,
        };
        let version = self.read(|state| group.version(state));
        let Some(Holdings { machines, volumes, .. }) = self.peer_holdings(group).await? else { return Err(failure) };
        let mut left_out = parts_beyond(&group.record, &volumes, &machines);
        let reduced = |parts: &[Part]| Group { record: without(&group.record, parts), ..group.clone() };
        let (mut workloads, mut refusal) = (self.send_offer(&reduced(&left_out), false).await?.1, None);
        if workloads.is_empty() {
            return Err(failure);
        }
        for part in left_out.clone() {
            let others: Vec<Part> = left_out.iter().filter(|other| **other != part).cloned().collect();
            match self.send_offer(&reduced(&others), false).await {
                Ok((_, accepted)) => (workloads, left_out) = (accepted, others),
                Err(failure) if is_transient(&failure) => return Err(failure),
                Err(mut failure) => {
                    failure.refusal.message = format!("{part} is not synced: {}", failure.refusal.message);
                    refusal.get_or_insert(failure);
                }
            }
        }
        Ok(Offered { group: reduced(&left_out), version, workloads, refusal })
    }

    /// Completes the first sync of new volumes, so that the standby never has a spec without its data.
    pub(super) async fn fill_new_volumes(&self, group: &Group, job: Option<&Job>) -> Result<()> {
        if self.peer_holdings(group).await?.is_some_and(|it| it.has_empty_volume) {
            let mut sender = self.open_sender(group).await?;
            self.sync_volumes(&mut sender, job).await?.ok_or_else(|| too_slow(group))?;
        }
        Ok(())
    }

    /// The part of a group that a forced promotion can start. `None` if it has no complete checkpoint.
    pub(crate) async fn promotable_part(&self, group: &Group) -> Result<Option<Group>> {
        let checkpoints = self.checkpoints(group).await?;
        if group.phase() != Phase::Standby {
            return Ok((!checkpoints.contains(&None)).then(|| group.clone()));
        }
        let has_synced = self.standby_age(group).await.is_some();
        let stored = group.record.volumes.iter().zip(checkpoints);
        let complete_volumes = stored.filter(|(_, it)| it.is_some()).map(|(name, _)| name.clone()).collect();
        let (workloads, mounted) =
            self.read(|state| (state.site_workloads(group.tenant(), &group.record), mounted_volumes(state, group)));
        let record = last_complete(&group.record, &Arrived { workloads, complete_volumes, mounted, has_synced });
        Ok(record.map(|record| Group { record, ..group.clone() }))
    }

    /// Reduces a standby to the result of [`Sites::promotable_part`].
    pub(crate) async fn reduce_standby(&self, write: &Write, group: &Group, part: &Group) -> Result<()> {
        let (tenant, record) = (group.tenant(), &part.record);
        for name in group.record.volumes.iter().filter(|name| !record.volumes.contains(name)) {
            let delete = VolumeCommand::Delete { tenant: tenant.clone(), name: name.clone(), expected_revision: None };
            self.parts.requests.write(write, Command::Volume(Box::new(delete))).await?;
        }
        if record.machines == group.record.machines {
            return Ok(());
        }
        let offer = self.read(|state| {
            let volumes = state.site_volumes(tenant, record).into_iter().map(|it| StandbyVolume {
                id: it.id,
                name: it.name.clone(),
                size_bytes: it.size_bytes,
                copies: it.desired_copies,
                interval_ms: it.interval_ms,
            });
            StandbyOffer {
                id: record.id,
                site: record.site.clone(),
                generation: record.ownership.generation,
                machines: record.machines.clone(),
                running: record.running.clone(),
                volumes: volumes.collect(),
                interval_ms: record.interval_ms,
                node: part.storage_node(state).unwrap_or(self.cluster.me()),
            }
        });
        self.write(write, &group.key, SiteAction::Offer(offer)).await
    }
}

#[cfg(test)]
mod tests {
    use raft_store::command::Ownership;

    use super::*;

    fn names(text: &str) -> Vec<Name> {
        text.split_whitespace().map(|name| name.parse().unwrap()).collect()
    }

    fn record() -> SiteGroup {
        SiteGroup {
            id: fabric::MoveId([1; 16]),
            site: "ams".parse().unwrap(),
            ownership: Ownership { generation: 1, phase: Phase::Standby, attempt: 0 },
            machines: names("db worker"),
            running: names("db worker"),
            volumes: names("data new"),
            stopped_epochs: Vec::new(),
            interval_ms: 1_000,
            has_diverged: false,
            is_forced: false,
            changed_ms: 0,
        }
    }

    fn promoted(workloads: &str, complete: &str, mounted: &str) -> Option<SiteGroup> {
        let mounted = mounted.split_whitespace().map(str::to_owned).collect();
        let (workloads, complete_volumes) = (names(workloads), names(complete));
        last_complete(&record(), &Arrived { workloads, complete_volumes, mounted, has_synced: false })
    }

    #[test]
    fn parts_that_have_not_arrived_are_left_out_and_named() {
        assert_eq!(promoted("db worker", "data new", "data new"), Some(record()));
        assert_eq!(omission_note(&record(), &record()), None);
        let part = promoted("db", "data", "data").unwrap();
        assert_eq!([&part.machines, &part.running, &part.volumes], [&names("db"), &names("db"), &names("data")]);
        assert!(omission_note(&record(), &part).unwrap().ends_with("lacks volume new, worker"));
    }

    #[test]
    fn a_standby_without_its_first_sync_or_a_mounted_volume_is_not_reduced() {
        assert_eq!(promoted("db worker", "data", "data new"), None);
        assert_eq!([promoted("db", "", ""), promoted("", "data", "")], [None, None]);
        assert_eq!(promoted("", "data new", ""), Some(record()), "the capacity check names the missing machine");
    }
}
