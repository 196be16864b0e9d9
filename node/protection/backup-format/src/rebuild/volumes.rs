//! Chooses the backup of each volume.

use std::collections::{BTreeMap, BTreeSet};

use fabric::human::count;
use fabric::model::VolumeRecord;
use raft_store::state::State;
use smartnode_repository::{ORIGINAL_LINEAGE, UNIT_PREFIX};

use super::{Gap, Plan, Resource, Standbys};
use crate::Backup;
use crate::omissions::{list_names, needs_backup, was_used};

/// Whether a repository has all blocks of a backup. Only chosen backups are checked, since a check reads an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Unchecked,
    Complete { data_bytes: u64 },
    Incomplete,
}

/// A volume backup, or the record of a unit backup, in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredVolume {
    /// The volume's id, or the unit's folder.
    pub folder: String,
    pub backup: smartnode_repository::Backup,
    pub condition: Condition,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeRestore {
    pub volume: Resource,
    /// The position of the chosen backup among the stored ones.
    pub stored: usize,
}

/// A backup that the cluster or one of its ancestors wrote in time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub index: usize,
    pub stored: &'a StoredVolume,
    /// Higher for a nearer ancestor.
    lineage: usize,
}

impl<'a> Candidate<'a> {
    /// Ids sort in creation order even if a clock was wrong.
    pub(super) fn rank(&self) -> (usize, &'a str) {
        (self.lineage, &self.stored.backup.id)
    }

    fn is_usable(&self) -> bool {
        self.stored.condition != Condition::Incomplete
    }

    fn group(&self) -> Option<&'a str> {
        self.stored.backup.group.as_ref().map(|group| group.id.as_str())
    }
}

/// The candidates of each repository folder.
pub(super) type Candidates<'a> = BTreeMap<&'a str, Vec<Candidate<'a>>>;

fn find_candidates<'a>(backup: &Backup, stored: &'a [StoredVolume], until_ms: u64) -> Candidates<'a> {
    let cluster = backup.header.cluster.to_string();
    let restores = backup.state.settings.extension.lineages.iter().map(String::as_str);
    let lineages: Vec<&str> = [ORIGINAL_LINEAGE].into_iter().chain(restores).collect();
    let mut candidates = Candidates::new();
    for (index, stored) in stored.iter().enumerate() {
        // Version 0.3 did not record the cluster.
        let is_own = stored.backup.cluster == cluster || stored.backup.cluster.is_empty();
        let lineage = lineages.iter().position(|lineage| *lineage == stored.backup.lineage());
        if let Some(lineage) = lineage.filter(|_| is_own && stored.backup.made_ms <= until_ms) {
            candidates.entry(&stored.folder).or_default().push(Candidate { index, stored, lineage });
        }
    }
    candidates
}

/// Chooses a backup for each member of a placement group that has one. A group backup of more members precedes a newer
/// one of fewer, because a database may not start with files from different times.
fn choose<'a>(members: &[&[Candidate<'a>]]) -> Vec<Option<Candidate<'a>>> {
    let mut chosen = vec![None; members.len()];
    loop {
        let mut instants: BTreeMap<&str, BTreeMap<usize, Candidate<'a>>> = BTreeMap::new();
        for (member, candidates) in members.iter().enumerate().filter(|(member, _)| chosen[*member].is_none()) {
            for candidate in candidates.iter().filter(|candidate| candidate.is_usable()) {
                let Some(group) = candidate.group() else { continue };
                instants.entry(group).or_default().insert(member, *candidate);
            }
        }
        let shared = instants.into_values().filter(|instant| instant.len() > 1);
        let best = shared.max_by_key(|instant| (instant.len(), instant.values().map(Candidate::rank).max()));
        let Some(best) = best else { break };
        for (member, candidate) in best {
            chosen[member] = Some(candidate);
        }
    }
    let newest = |all: &[Candidate<'a>]| all.iter().copied().filter(Candidate::is_usable).max_by_key(Candidate::rank);
    chosen.into_iter().zip(members).map(|(chosen, candidates)| chosen.or_else(|| newest(candidates))).collect()
}

/// Splits volumes into placement groups.
fn placement_groups<'a>(state: &'a State, volumes: &[&'a VolumeRecord]) -> Vec<Vec<&'a VolumeRecord>> {
    let mut remaining: BTreeSet<_> = volumes.iter().map(|volume| volume.id).collect();
    let mut groups = Vec::new();
    for &volume in volumes {
        if remaining.remove(&volume.id) {
            let siblings = state.sibling_volumes(volume).into_iter().filter(|it| remaining.remove(&it.id));
            groups.push([volume].into_iter().chain(siblings).collect());
        }
    }
    groups
}

fn name_of(volume: &VolumeRecord) -> Resource {
    Resource::new(&volume.tenant, &volume.name)
}

impl Plan {
    pub(super) fn add_volumes(&mut self, backup: &Backup, stored: &[StoredVolume], until_ms: u64, standbys: Standbys) {
        let state = &backup.state;
        let (records, mut candidates): (Candidates<'_>, Candidates<'_>) = find_candidates(backup, stored, until_ms)
            .into_iter()
            .partition(|(folder, _)| folder.starts_with(UNIT_PREFIX));
        let prefers_standbys = standbys == Standbys::Prefer;
        let mut used: Vec<_> = state.volumes.values().filter(|it| needs_backup(it) && was_used(state, it)).collect();
        used.sort_by_key(|volume| name_of(volume));
        let (mut restored, in_units) =
            (Vec::new(), if prefers_standbys { self.add_unit_standbys(state) } else { BTreeSet::new() });
        for volume in used {
            if in_units.contains(&name_of(volume)) {
                candidates.remove(volume.id.to_string().as_str());
                continue;
            }
            let Some((standby, site)) = state.standby_of(volume).filter(|_| prefers_standbys) else {
                restored.push(volume);
                continue;
            };
            candidates.remove(volume.id.to_string().as_str());
            self.gaps.push(Gap::Standby { volume: name_of(volume), standby: standby.into(), site: site.to_string() });
        }
        for group in placement_groups(state, &restored) {
            let found = group.iter().map(|volume| candidates.remove(volume.id.to_string().as_str()));
            let found: Vec<Vec<Candidate<'_>>> = found.map(Option::unwrap_or_default).collect();
            self.add_group(&group, &found.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
        self.add_units(backup, stored, &records, standbys);
        let chosen = self.chosen_backups();
        // Older backups of other volumes belong to deleted ones.
        for newest in candidates.values().filter_map(|all| all.iter().max_by_key(|it| it.rank())) {
            let StoredVolume { folder, backup: stored, .. } = newest.stored;
            if stored.made_ms > backup.header.created_ms
                && !stored.cluster.is_empty()
                && !chosen.contains(&newest.index)
            {
                let volume = Resource { tenant: stored.tenant.clone(), name: stored.volume.clone() };
                self.gaps.push(Gap::Newer { volume, folder: folder.clone() });
            }
        }
        self.warn_about_other_volumes(state);
    }

    /// Reports the units that are primary here and have a standby. Returns their volumes that have one too.
    fn add_unit_standbys(&mut self, state: &State) -> BTreeSet<Resource> {
        let mut all = BTreeSet::new();
        for unit in state.site_units() {
            let Some(record) = state.site_unit(&unit).filter(|it| it.value.ownership.phase.is_owner()) else {
                continue;
            };
            let members = state.unit_members(&unit).volumes;
            let volumes: Vec<_> =
                members.into_iter().filter(|it| state.standby_of(it).is_some()).map(name_of).collect();
            all.extend(volumes.iter().cloned());
            let unit = Resource { tenant: unit.tenant.to_string(), name: unit.to_string() };
            self.gaps.push(Gap::UnitStandby { unit, site: record.value.site.to_string(), volumes });
        }
        all
    }

    fn add_group(&mut self, group: &[&VolumeRecord], candidates: &[&[Candidate<'_>]]) {
        let chosen = choose(candidates);
        let (mut names, mut instants, mut skips_newer) = (Vec::new(), BTreeSet::new(), false);
        for ((record, candidates), chosen) in group.iter().zip(candidates).zip(chosen) {
            let volume = name_of(record);
            let newer = candidates.iter().filter(|it| chosen.is_none_or(|chosen| it.rank() > chosen.rank()));
            skips_newer |= newer.clone().any(Candidate::is_usable);
            if let Some(skipped) = newer.filter(|it| !it.is_usable()).max_by_key(|it| it.rank()) {
                self.gaps.push(Gap::Incomplete { volume: volume.clone(), made_ms: skipped.stored.backup.made_ms });
            }
            let Some(chosen) = chosen else {
                let target = record.backup.as_ref().map(|plan| plan.target.clone());
                self.gaps.push(Gap::NoBackup { volume, target });
                continue;
            };
            if let Condition::Complete { data_bytes } = chosen.stored.condition {
                self.demand.disk_bytes = self.demand.disk_bytes.saturating_add(data_bytes);
            }
            instants.insert(chosen.group().unwrap_or(&chosen.stored.folder));
            names.push(volume.to_string());
            self.volumes.push(VolumeRestore { volume, stored: chosen.index });
        }
        let names = list_names(&names);
        if instants.len() > 1 {
            self.warnings.push(format!("no group backup covers all of {names}, so their data is from different times"));
        } else if skips_newer {
            self.warnings.push(format!("{names} come from their last complete group backup; some have newer backups"));
        }
    }

    fn warn_about_other_volumes(&mut self, state: &State) {
        let volumes = || state.volumes.values().filter(|volume| !volume.deleted);
        let snapshots = volumes().filter(|volume| volume.snapshot_of.is_some()).count();
        if snapshots > 0 {
            self.warnings.push(format!("backups do not include the data of {}", count(snapshots, "snapshot")));
        }
        let external = volumes().filter(|volume| volume.options.outside.is_some());
        let external: Vec<String> = external.map(|volume| name_of(volume).to_string()).collect();
        if !external.is_empty() {
            let names = list_names(&external);
            self.warnings.push(format!("backups do not include host directories and NFS exports: {names}"));
        }
    }
}
