//! Lists the volume and unit backups that a rebuild can use, and checks the chosen ones.

use std::sync::Arc;

use smartnode_backup_format::Backup;
use smartnode_backup_format::rebuild::{Condition, Plan, Standbys, StoredVolume, UnitContent};
use smartnode_repository::{BackupKey, RecordReader, RepoError, Repository, UNIT_PREFIX};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::backup::targets::RestoreTargetArgs;
use crate::output;
use crate::progress::Progress;
use crate::repository::{host_env, repository_error};

pub(crate) struct Catalog {
    pub(super) key: Arc<BackupKey>,
    pub(super) stored: Vec<StoredVolume>,
    /// The repository of each backup in `stored`.
    pub(super) repositories: Vec<Repository>,
    quiet: bool,
}

impl Catalog {
    /// Lists the backups in the cluster backup's target and in `others`.
    pub(crate) async fn read(place: &RestoreTargetArgs, others: &[String], quiet: bool) -> Result<Self> {
        let (key, env) = (Arc::new(place.access.read_key()?), host_env());
        let (mut stored, mut repositories) = (Vec::new(), Vec::new());
        for location in place.from.iter().chain(others) {
            let store = place.access.store_config(location)?.open(env.clock.clone()).map_err(repository_error)?;
            let found = match Repository::list_volumes(&store, key.write_key(), &env).await {
                // The key has opened the cluster backup here, so these volumes have keys of their own.
                Err(RepoError::WrongKey) if !others.contains(location) => continue,
                found => found.map_err(repository_error)?,
            };
            let units = match Repository::open_matching(&store, key.write_key(), &env, |it| it.starts_with(UNIT_PREFIX))
                .await
            {
                Err(RepoError::WrongKey) => Vec::new(),
                units => units.map_err(repository_error)?,
            };
            for repository in found.into_iter().chain(units) {
                let (backups, unreadable) = repository.list_backups().await.map_err(repository_error)?;
                for error in unreadable.iter().filter(|_| !quiet) {
                    output::print_diagnostic(&format!("warning: failed to read a backup: {error}"));
                }
                for backup in backups {
                    stored.push(StoredVolume {
                        folder: repository.folder.clone(),
                        backup,
                        condition: Condition::Unchecked,
                    });
                    repositories.push(repository.clone());
                }
            }
        }
        Ok(Catalog { key, stored, repositories, quiet })
    }

    pub(super) fn newest_ms(&self) -> u64 {
        self.stored.iter().map(|stored| stored.backup.made_ms).max().unwrap_or_default()
    }

    async fn read_unit(&self, index: usize) -> Result<UnitContent> {
        let (repository, backup) = (self.repositories[index].clone(), &self.stored[index].backup);
        let reader = RecordReader::open(repository, self.key.clone(), backup).await.map_err(repository_error)?;
        let blocks = backup.unit.as_deref().map_or(&[][..], |record| &record.root);
        let root = reader.read(blocks).await.map_err(repository_error)?;
        UnitContent::parse(&root).map_err(|_| CliError::new(Exit::Failed, "unsupported format"))
    }

    /// The content of each unit in the plan. An unreadable one is a warning, since its restore reports the failure.
    pub(super) async fn read_units(&self, plan: &mut Plan) -> Vec<Option<UnitContent>> {
        let mut contents = Vec::new();
        for restore in &plan.units {
            let content = self.read_unit(restore.stored).await;
            if let Err(error) = &content {
                let (unit, cause) = (&restore.unit, &error.cause);
                plan.warnings.push(format!("failed to read the backup of {unit}, so only its volumes count: {cause}"));
            }
            contents.push(content.ok());
        }
        contents
    }

    /// Plans again until all chosen backups are known to be complete.
    pub(crate) async fn plan(&mut self, backup: &Backup, until_ms: u64, standbys: Standbys) -> Result<Plan> {
        let progress = Progress::new(self.quiet);
        loop {
            let plan = Plan::with_standbys(backup, &self.stored, until_ms, standbys);
            let chosen = plan.chosen_backups().into_iter();
            let unchecked: Vec<usize> =
                chosen.filter(|it| self.stored[*it].condition == Condition::Unchecked).collect();
            if unchecked.is_empty() {
                return Ok(plan);
            }
            progress.update("checking the volume backups");
            for index in unchecked {
                let stored = &mut self.stored[index];
                stored.condition = match self.repositories[index].check_complete(&stored.backup).await {
                    Ok(data_bytes) => Condition::Complete { data_bytes },
                    Err(RepoError::Missing(_) | RepoError::Damaged(_)) => Condition::Incomplete,
                    Err(error) => return Err(repository_error(error)),
                };
            }
        }
    }
}
