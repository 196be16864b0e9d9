//! Chooses the units whose own backups are newer than the cluster backup, and the standbys to override.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use fabric::model::Name;
use raft_store::policies::units::Unit;
use raft_store::state::State;
use smartnode_repository::UnitRecord;

use super::volumes::{Candidate, Candidates};
use super::{Condition, Gap, Plan, Resource, Standbys, StoredVolume, VolumeRestore};
use crate::Backup;

/// A unit that returns from its own backup, whose definition and key-value data are newer than the cluster backup's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitRestore {
    /// The name is `KIND/NAME`.
    pub unit: Resource,
    /// The position of the record among the stored backups.
    pub stored: usize,
    pub volumes: Vec<VolumeRestore>,
    /// Such a unit can be restored only after its [`Takeover`].
    pub has_standby: bool,
}

impl UnitRestore {
    /// The command that restores the unit from the backup with this id.
    pub fn command(&self, id: &str) -> String {
        restore_command(&self.unit, id)
    }
}

fn restore_command(Resource { tenant, name }: &Resource, id: &str) -> String {
    format!("smartnode protect restore {name} --backup {id} --tenant {tenant} --key KEY")
}

/// A forced promotion that lets this site run something without its standby's site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover {
    /// A unit as `KIND/NAME`, or else a lone standby.
    pub subject: Resource,
    pub is_unit: bool,
    pub site: String,
}

/// The position of each stored backup, by folder and id.
type Positions<'a> = BTreeMap<(&'a str, &'a str), usize>;

/// `None` if a volume's backup is missing or incomplete.
fn find_parts(
    tenant: &str,
    record: &UnitRecord,
    stored: &[StoredVolume],
    positions: &Positions<'_>,
) -> Option<Vec<VolumeRestore>> {
    let mut parts = Vec::new();
    for part in &record.parts {
        let position = positions.get(&(part.folder.as_str(), part.id.as_str())).copied();
        let position = position.filter(|it| stored[*it].condition != Condition::Incomplete)?;
        parts.push(VolumeRestore {
            volume: Resource { tenant: tenant.to_owned(), name: part.volume.clone() },
            stored: position,
        });
    }
    Some(parts)
}

pub(super) fn parse_unit(unit: &Resource) -> Option<Unit> {
    Unit::parse(&unit.tenant.parse::<Name>().ok()?, &unit.name)
}

impl Plan {
    pub(super) fn add_takeovers(&mut self, state: &State) {
        let mut in_units: BTreeSet<(Name, String)> = BTreeSet::new();
        for unit in state.site_units() {
            let Some(record) = state.site_unit(&unit).map(|it| it.value) else { continue };
            in_units.extend(record.groups.iter().map(|group| (unit.tenant.clone(), group.to_string())));
            if record.ownership.phase.is_owner() {
                let subject = Resource { tenant: unit.tenant.to_string(), name: unit.to_string() };
                self.takeovers.push(Takeover { subject, is_unit: true, site: record.site.to_string() });
            }
        }
        for group in state.site_groups().filter(|it| it.value.ownership.phase.is_owner()) {
            let Some(tenant) = &group.key.tenant else { continue };
            if !in_units.contains(&(tenant.clone(), group.key.name.clone())) {
                let subject = Resource { tenant: tenant.to_string(), name: group.key.name.clone() };
                self.takeovers.push(Takeover { subject, is_unit: false, site: group.value.site.to_string() });
            }
        }
    }

    /// Call this after the volumes have their backups.
    pub(super) fn add_units(
        &mut self,
        backup: &Backup,
        stored: &[StoredVolume],
        records: &Candidates<'_>,
        standbys: Standbys,
    ) {
        let positions: Positions<'_> =
            stored.iter().enumerate().map(|(index, it)| ((it.folder.as_str(), it.backup.id.as_str()), index)).collect();
        let lineage = backup.state.backup_lineage();
        for candidates in records.values() {
            // An ancestor that has kept running writes backups too.
            let is_newer = |it: &&Candidate<'_>| {
                it.stored.backup.made_ms > backup.header.created_ms && it.stored.backup.lineage == lineage
            };
            let mut newer: Vec<&Candidate<'_>> = candidates.iter().filter(is_newer).collect();
            newer.sort_by_key(|candidate| Reverse(candidate.rank()));
            for (skipped, candidate) in newer.into_iter().enumerate() {
                let (tenant, made_ms) = (&candidate.stored.backup.tenant, candidate.stored.backup.made_ms);
                let Some(record) = candidate.stored.backup.unit.as_deref() else { continue };
                let unit = Resource { tenant: tenant.clone(), name: record.name.clone() };
                if let Some(volumes) = find_parts(tenant, record, stored, &positions) {
                    let restore = UnitRestore { unit, stored: candidate.index, volumes, has_standby: false };
                    self.add_unit(&backup.state, stored, restore, standbys);
                    break;
                }
                if skipped == 0 {
                    self.gaps.push(Gap::Incomplete { volume: unit, made_ms });
                }
            }
        }
        self.warn_about_deleted_units(backup, records);
    }

    /// Names the units that the cluster backup lacks, although their last backup precedes it.
    fn warn_about_deleted_units(&mut self, backup: &Backup, records: &Candidates<'_>) {
        let mut by_unit: BTreeMap<Resource, Vec<&Candidate<'_>>> = BTreeMap::new();
        for candidate in records.values().flatten() {
            let Some(record) = candidate.stored.backup.unit.as_deref() else { continue };
            let unit = Resource { tenant: candidate.stored.backup.tenant.clone(), name: record.name.clone() };
            by_unit.entry(unit).or_default().push(candidate);
        }
        for (unit, candidates) in by_unit {
            let Some(newest) = candidates.into_iter().max_by_key(|it| it.rank()) else { continue };
            let is_older = newest.stored.backup.made_ms <= backup.header.created_ms;
            if is_older && parse_unit(&unit).is_some_and(|it| backup.state.unit_members(&it).is_empty()) {
                let command = restore_command(&unit, &newest.stored.backup.id);
                self.warnings.push(format!(
                    "{unit} was deleted before the cluster backup and stays deleted; to restore it, run afterwards: \
                     {command}"
                ));
            }
        }
    }

    fn add_unit(&mut self, state: &State, stored: &[StoredVolume], mut restore: UnitRestore, standbys: Standbys) {
        let Some(unit) = parse_unit(&restore.unit) else { return };
        let members = state.unit_members(&unit);
        restore.has_standby =
            state.site_unit(&unit).is_some() || members.volumes.iter().any(|it| it.options.site.is_some());
        let command = restore.command(&stored[restore.stored].backup.id);
        if state.is_unit_standby(&unit) || members.volumes.iter().any(|volume| volume.options.is_standby()) {
            let name = &restore.unit;
            return self.warnings.push(format!(
                "{name} is a standby in the cluster backup, but has a newer backup; to restore that: {command} --to NAME"
            ));
        }
        if restore.has_standby && standbys == Standbys::Prefer {
            return;
        }
        if let Some(volume) = members.volumes.iter().find(|volume| state.units_of_volume(volume).len() > 1) {
            let (name, volume) = (&restore.unit, &volume.name);
            return self.warnings.push(format!(
                "{name} gets its definition from the cluster backup, because it shares volume {volume}; for the \
                 unit's newer backup, stop the volume's other users and run: {command}"
            ));
        }
        let planned =
            |part: &VolumeRestore| self.volumes.iter().find(|it| it.volume == part.volume).map(|it| it.stored);
        // A newer part belongs to a unit backup that never finished.
        let is_outdated = |part: &VolumeRestore| {
            let own = planned(part).map(|it| &stored[it].backup).filter(|backup| backup.part_of.is_none());
            own.is_some_and(|backup| backup.made_ms > stored[part.stored].backup.made_ms)
        };
        if let Some(part) = restore.volumes.iter().find(|part| is_outdated(part)) {
            let (name, volume) = (&restore.unit, &part.volume.name);
            return self.warnings.push(format!(
                "{name} gets its definition from the cluster backup, because volume {volume} has a newer backup than \
                 the unit; for the unit's backup, run afterwards: {command}"
            ));
        }
        // A unit with a standby gets its volumes twice, and the first data is retained.
        let added = restore.volumes.iter().filter(|part| restore.has_standby || planned(part).is_none());
        let added_bytes = added.fold(0_u64, |total, part| match stored[part.stored].condition {
            Condition::Complete { data_bytes } => total.saturating_add(data_bytes),
            _ => total,
        });
        self.demand.disk_bytes = self.demand.disk_bytes.saturating_add(added_bytes);
        let is_covered =
            |volume: &Resource| !restore.has_standby && restore.volumes.iter().any(|part| part.volume == *volume);
        self.gaps.retain(|gap| !matches!(gap, Gap::NoBackup { volume, .. } if is_covered(volume)));
        // A deletion leaves no record in the repository.
        if members.is_empty() {
            self.warnings.push(format!(
                "{} is newer than the cluster backup and is restored; if it was deleted after its last backup, delete \
                 it again",
                restore.unit
            ));
        }
        self.units.push(restore);
    }
}
