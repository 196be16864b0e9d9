//! Finds, selects and opens unit backups. The backups in a target are found by name, so a unit need not exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::Code;
use fabric::model::Name;
use raft_store::policies::units::{Unit, UnitKind};
use serde::de::IgnoredAny;
use smartnode_api::handler::require_operator;
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{BackupTarget, RestoreUnit, UnitBackup, parse_name};
use smartnode_repository::{
    Backup, BackupKey, RecordReader, RepoError, Repository, tenant_folder_prefix, unit_folder_prefix,
};
use smartnode_secrets::require_ca_key;
use smartnode_volumes::{backup_lineages, parse_write_key};

use super::create::{OpenTarget, ROOT_FORMAT, Root, repository_failure};
use super::definition::Definition;
use crate::handle::Protect;

const KEY_BYTES_MAX: usize = 4_096;

/// A backup in a target.
pub(super) struct Found {
    pub view: UnitBackup,
    /// The position of its lineage in this cluster's history. `None` if another cluster or tenant wrote it.
    generation: Option<usize>,
    repository: Repository,
    backup: Backup,
}

pub(super) struct Findings {
    /// Oldest first.
    pub backups: Vec<Found>,
    /// The targets that could not be read.
    pub failures: Vec<(Name, Failure)>,
}

/// Where to look for backups.
pub(super) struct Search<'a> {
    /// The tenant whose targets are searched.
    pub tenant: &'a Name,
    /// The tenant that the backups belong to.
    pub owner: &'a Name,
    /// `NAME` or `KIND/NAME`; `None` for all units.
    pub unit: Option<&'a str>,
    pub target: Option<&'a str>,
    /// Skips the targets that have another key.
    pub key: Option<&'a BackupKey>,
}

/// A complete backup, with its key.
pub(crate) struct OpenBackup {
    /// Belongs to the tenant that restores it.
    pub definition: Definition,
    /// No data is older.
    pub data_ms: u64,
    pub target: Name,
    pub(super) id: String,
    /// Describes the other cluster or tenant that wrote the backup.
    pub(super) foreign_origin: Option<String>,
    /// About the targets that could not be searched.
    pub(super) warnings: Vec<String>,
    pub(super) key: Arc<BackupKey>,
    pub(super) reader: RecordReader,
    /// By the volume's id at the time of the backup.
    pub(super) parts: BTreeMap<String, Part>,
}

/// The backup of one volume.
pub(super) struct Part {
    pub repository: Repository,
    pub backup: Backup,
    /// The disk space that its data needs.
    pub data_bytes: u64,
}

fn named_units(tenant: &Name, text: &str) -> Result<Vec<Unit>> {
    if !text.contains('/') {
        return Ok(UnitKind::ALL.into_iter().map(|kind| Unit::new(tenant, kind, text)).collect());
    }
    let rule = "NAME or KIND/NAME, where KIND is project, app, service or machine";
    Ok(vec![Unit::parse(tenant, text).ok_or_else(|| Failure::invalid("unit", text, rule))?])
}

/// The index of the backup to restore. Prefers this cluster's lineage, then its ancestors, and then a single other one.
fn select(
    candidates: &[(&UnitBackup, Option<usize>)],
    unit: &str,
    id: Option<&str>,
    at_ms: Option<u64>,
) -> Result<usize> {
    let list_hint = format!("smartnode protect backups {unit}");
    let is_wanted = |it: &UnitBackup| id.is_none_or(|id| id == it.id) && at_ms.is_none_or(|at| it.created_ms <= at);
    let mut matching: Vec<usize> = (0..candidates.len()).filter(|index| is_wanted(candidates[*index].0)).collect();
    let units: BTreeSet<&str> = matching.iter().map(|index| candidates[*index].0.unit.as_str()).collect();
    if units.len() > 1 {
        let message = format!("several units named {unit} have backups: {}", Vec::from_iter(units).join(", "));
        return Err(Failure::new(Code::Invalid, message).hint("name the unit as KIND/NAME"));
    }
    matching.sort_by_key(|index| (candidates[*index].1, &candidates[*index].0.id));
    let Some(&best) = matching.last() else {
        let message = match (id, at_ms) {
            (Some(id), _) => format!("backup {id} of {unit} not found"),
            (None, Some(_)) if !candidates.is_empty() => format!("{unit} has no backup from that time or earlier"),
            _ => format!("no backup of {unit} was found"),
        };
        return Err(Failure::new(Code::NotFound, message).hint(list_hint));
    };
    let origin = |index: usize| (&candidates[index].0.cluster, &candidates[index].0.lineage);
    if candidates[best].1.is_none() && matching.iter().any(|index| origin(*index) != origin(best)) {
        return Err(Failure::new(Code::Conflict, format!("several other clusters or lineages have backups of {unit}"))
            .hint(format!("choose one with --backup ID; list them with: {list_hint}")));
    }
    Ok(best)
}

fn incomplete(id: &str, error: RepoError) -> Failure {
    match error {
        RepoError::Missing(_) | RepoError::Damaged(_) => {
            Failure::new(Code::Backup, format!("backup {id} is incomplete: {error}"))
                .hint("choose another with --backup ID; an operator can run `smartnode volume backups verify`")
        }
        error => repository_failure(error),
    }
}

fn parse_root(json: &[u8]) -> Result<Definition> {
    let unreadable = |reason: String| {
        Failure::new(Code::Conflict, format!("failed to read the backup: {reason}"))
            .hint("upgrade smartnode to the version that created the backup, or later")
    };
    let Root { format, .. } =
        serde_json::from_slice::<Root<IgnoredAny>>(json).map_err(|it| unreadable(it.to_string()))?;
    if format > ROOT_FORMAT {
        return Err(unreadable(format!("unsupported format {format}")));
    }
    Ok(serde_json::from_slice::<Root<Definition>>(json).map_err(|it| unreadable(it.to_string()))?.definition)
}

impl Protect {
    fn searched_targets(&self, search: &Search<'_>) -> Result<Vec<(Name, BackupTarget)>> {
        let names = match search.target {
            Some(name) => vec![parse_name("from", name)?],
            None => self.read(|state| {
                let usable = state.named_targets().into_iter().filter(|it| state.may_use_target(search.tenant, &it.1));
                usable.map(|it| it.0).collect()
            }),
        };
        let mut targets = Vec::new();
        for name in &names {
            let (_, target) = self.open_target(search.tenant, name)?;
            let write_key = parse_write_key(&target)?;
            if search.key.is_none_or(|key| *key.write_key() == write_key) {
                targets.push((name.clone(), target));
            }
        }
        match (search.key, names.is_empty()) {
            (Some(_), true) => Err(Failure::new(Code::NotFound, "no backup target is defined for this tenant")
                .hint("an operator can define one: smartnode protect target set NAME --to TARGET --key FILE")),
            (Some(_), false) if targets.is_empty() => {
                let names = Vec::from_iter(names.iter().map(Name::as_str)).join(", ");
                Err(Failure::new(Code::Invalid, format!("the backups in {names} are encrypted with a different key"))
                    .hint("pass the key file with which the backup target was defined"))
            }
            _ => Ok(targets),
        }
    }

    /// The backups that the caller may use.
    pub(super) async fn find_backups(&self, caller: &Caller, search: &Search<'_>) -> Result<Findings> {
        require_ca_key(&self.cluster)?;
        let units = search.unit.map(|text| named_units(search.owner, text)).transpose()?;
        let (cluster, owner) = (self.cluster.id().to_string(), search.owner.as_str());
        let lineages = self.read(backup_lineages);
        let created_ms = self.read(|state| state.tenants.get(search.owner).map_or(u64::MAX, |it| it.created_ms));
        let is_operator = caller.rights == Rights::Operator;
        let (mut found, mut failures) = (BTreeMap::new(), Vec::new());
        for (name, target) in self.searched_targets(search)? {
            let stored = match self.list_target(&target, owner, units.as_deref()).await {
                Ok(stored) => stored,
                Err(cause) => {
                    failures.push((name.clone(), in_target(&name, cause, is_operator)));
                    continue;
                }
            };
            for (repository, backup) in stored {
                // An older backup belongs to a deleted tenant of the same name.
                let is_own = backup.cluster == cluster && backup.made_ms >= created_ms;
                let generation = lineages.iter().position(|it| it == backup.lineage()).filter(|_| is_own);
                let is_visible = backup.tenant == owner && (is_operator || generation.is_some());
                if let Some(view) = view_of(&name, &backup).filter(|_| is_visible) {
                    found.entry(view.id.clone()).or_insert(Found { view, generation, repository, backup });
                }
            }
        }
        Ok(Findings { backups: found.into_values().collect(), failures })
    }

    /// The backups of `units`, or of all units of the tenant `owner`.
    async fn list_target(
        &self,
        target: &BackupTarget,
        owner: &str,
        units: Option<&[Unit]>,
    ) -> Result<Vec<(Repository, Backup)>> {
        let OpenTarget { store, key, env } = self.connect_target(target)?;
        let prefixes: Vec<String> = match units {
            Some(units) => units.iter().map(|unit| unit_folder_prefix(&key, owner, &unit.to_string())).collect(),
            None => vec![tenant_folder_prefix(&key, owner)],
        };
        let is_wanted = |folder: &str| prefixes.iter().any(|prefix| folder.starts_with(prefix));
        let mut stored = Vec::new();
        for repository in Repository::open_matching(&store, &key, &env, is_wanted).await.map_err(repository_failure)? {
            let (backups, _) = repository.list_backups().await.map_err(repository_failure)?;
            stored.extend(backups.into_iter().map(|backup| (repository.clone(), backup)));
        }
        Ok(stored)
    }

    /// Opens the backup that a request selects. Fails if the key is wrong or the backup is incomplete.
    pub(crate) async fn open_backup(
        &self,
        caller: &Caller,
        tenant: &Name,
        unit: &str,
        request: &RestoreUnit,
    ) -> Result<OpenBackup> {
        if request.backup.is_some() && request.at_ms.is_some() {
            return Err(Failure::invalid("at_ms", "set", "either a time or a backup id"));
        }
        let owner = request.from_tenant.as_deref().map(|name| parse_name("from_tenant", name)).transpose()?;
        if owner.as_ref().is_some_and(|owner| owner != tenant) {
            require_operator(caller)?;
        }
        if request.key.len() > KEY_BYTES_MAX {
            return Err(Failure::invalid("key", format!("{} bytes", request.key.len()), "the content of a key file"));
        }
        let key = request.key.parse::<BackupKey>().map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
        let (owner, target) = (owner.as_ref().unwrap_or(tenant), request.from.as_deref());
        let search = Search { tenant, owner, unit: Some(unit), target, key: Some(&key) };
        let Findings { mut backups, mut failures } = self.find_backups(caller, &search).await?;
        let candidates: Vec<_> = backups.iter().map(|it| (&it.view, it.generation)).collect();
        let found = match select(&candidates, unit, request.backup.as_deref(), request.at_ms) {
            Ok(index) => backups.swap_remove(index),
            Err(failure) => return Err(failures.pop().map_or(failure, |(_, failure)| failure)),
        };
        let mut backup = open(found, tenant, Arc::new(key)).await?;
        let declared = self.read(|state| state.effective_protection(&backup.definition.unit).backup);
        for (name, failure) in failures.into_iter().filter(|_| request.backup.is_none()) {
            // The unit's own target probably has a newer backup.
            if declared.as_ref() == Some(&name) {
                return Err(failure);
            }
            backup.warnings.push(format!("warning: {}", failure.refusal.message));
        }
        Ok(backup)
    }
}

/// The cause names the bucket or directory, so only an operator gets it.
fn in_target(name: &Name, mut failure: Failure, is_operator: bool) -> Failure {
    if is_operator {
        failure.refusal.message = format!("backup target {name}: {}", failure.refusal.message);
    } else {
        failure = Failure::new(Code::Backup, format!("failed to read backup target {name}"));
    }
    failure.hint("ask an operator to check the target, or choose another with --from TARGET")
}

fn view_of(target: &Name, backup: &Backup) -> Option<UnitBackup> {
    let unit = backup.unit.as_deref()?;
    Some(UnitBackup {
        id: backup.id.clone(),
        unit: unit.name.clone(),
        target: target.to_string(),
        created_ms: backup.made_ms,
        workloads: unit.workloads.clone(),
        volumes: unit.parts.iter().map(|part| part.volume.clone()).collect(),
        size_bytes: backup.size_bytes,
        cluster: backup.cluster.clone(),
        lineage: backup.lineage().to_owned(),
    })
}

async fn open(found: Found, tenant: &Name, key: Arc<BackupKey>) -> Result<OpenBackup> {
    let Found { view, generation, repository, backup } = found;
    let (record, failed) = (backup.unit.clone().unwrap_or_default(), |error| incomplete(&backup.id, error));
    let mut parts = BTreeMap::new();
    for part in &record.parts {
        let volume = repository.sibling(&part.folder);
        let stored = volume.read_backup(&part.id).await.map_err(failed)?;
        let data_bytes = volume.check_complete(&stored).await.map_err(failed)?;
        parts.insert(part.folder.clone(), Part { repository: volume, backup: stored, data_bytes });
    }
    let reader = RecordReader::open(repository, key.clone(), &backup).await.map_err(failed)?;
    let mut definition = parse_root(&reader.read(&record.root).await.map_err(failed)?)?;
    definition.unit.tenant = tenant.clone();
    let foreign_origin = (generation.is_none() || backup.tenant != tenant.as_str())
        .then(|| format!("tenant {} of cluster {}, lineage {}", backup.tenant, view.cluster, view.lineage));
    let (data_ms, target) = (view.created_ms, parse_name("target", &view.target)?);
    Ok(OpenBackup {
        definition,
        data_ms,
        target,
        id: view.id,
        foreign_origin,
        warnings: Vec::new(),
        key,
        reader,
        parts,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each backup is its time, unit, cluster and generation. Returns the chosen time or the error code.
    fn choose(
        backups: &[(u64, &str, &str, Option<usize>)],
        id: Option<&str>,
        at_ms: Option<u64>,
    ) -> std::result::Result<u64, Code> {
        let view = |(created_ms, unit, cluster, _): &(u64, &str, &str, Option<usize>)| UnitBackup {
            id: created_ms.to_string(),
            unit: (*unit).to_owned(),
            target: "nightly".into(),
            created_ms: *created_ms,
            workloads: Vec::new(),
            volumes: Vec::new(),
            size_bytes: 0,
            cluster: (*cluster).to_owned(),
            lineage: "original".into(),
        };
        let views: Vec<UnitBackup> = backups.iter().map(view).collect();
        let candidates: Vec<_> = views.iter().zip(backups).map(|(view, backup)| (view, backup.3)).collect();
        select(&candidates, "shop", id, at_ms).map(|index| backups[index].0).map_err(|it| it.refusal.code.clone())
    }

    #[test]
    fn the_own_lineage_is_preferred_to_newer_backups_of_others() {
        let unit = "project/shop";
        let backups = [(1, unit, "b", None), (2, unit, "a", Some(0)), (3, unit, "a", Some(1)), (4, unit, "a", Some(0))];
        assert_eq!(choose(&backups, None, None), Ok(3));
        assert_eq!(choose(&backups, None, Some(2)), Ok(2));
        assert_eq!(choose(&backups, None, Some(1)), Ok(1));
        assert_eq!(choose(&backups, Some("4"), None), Ok(4));
        assert_eq!(choose(&backups, None, Some(0)), Err(Code::NotFound));
    }

    #[test]
    fn an_ambiguous_choice_is_refused() {
        let clusters = [(1, "app/shop", "a", None), (2, "app/shop", "b", None)];
        assert_eq!(choose(&clusters, None, None), Err(Code::Conflict));
        assert_eq!(choose(&clusters, Some("1"), None), Ok(1));
        let kinds = [(1, "app/shop", "a", Some(0)), (2, "service/shop", "a", Some(0))];
        assert_eq!(choose(&kinds, None, None), Err(Code::Invalid));
    }
}
