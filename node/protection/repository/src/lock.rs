//! Ensures that a volume's backup repository has only one writer at a time.
//!
//! A writer stores a lock object, then checks that there is no other. Two writers that start at once may both give up,
//! but never both continue. Locks of crashed writers expire by age. Only times reported by the target are compared, so
//! clocks need not agree. A newer primary or leader takes the lock at once, and its predecessor can then not commit.
//!
//! If the target forbids deletion, a released lock is marked as void, and the same writer reuses its object later.

use std::time::Duration;

use fabric::{Digest, random_bytes};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::RepoError;
use super::repo::Repository;
use super::store::{Object, StoreError};

/// How often a lock is rewritten, so that it does not expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(180);
/// A lock is stale if it was last modified this long before the lock that is being acquired.
const STALE_MS: u64 = 900_000;

/// A writer of backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    /// A holder never runs two writers at once, so any older lock with this id is stale.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Absent for a client, which neither takes over a lock nor loses its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<LockEpoch>,
}

/// A primary's epoch or a leader's term. Numbers of different lineages are unrelated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockEpoch {
    pub lineage: Option<String>,
    pub number: u64,
}

impl LockHolder {
    fn supersedes(&self, other: &LockHolder) -> bool {
        let epochs = self.epoch.as_ref().zip(other.epoch.as_ref());
        self.id == other.id
            || epochs.is_some_and(|(own, other)| own.lineage == other.lineage && own.number > other.number)
    }
}

/// The content of a lock object.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct LockRecord {
    #[serde(flatten)]
    by: LockHolder,
    /// The lock was released, but could not be deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    void: bool,
}

/// Guard for exclusive write access to a repository. Dropping it releases the lock.
pub(crate) struct Lock {
    repository: Repository,
    object: String,
    record: LockRecord,
    refresh_task: JoinHandle<()>,
    released: bool,
}

/// Deletes a lock object, or marks it as void if the target forbids deletion.
async fn remove_or_void(repository: &Repository, object: &str, record: &LockRecord) -> Result<(), RepoError> {
    match repository.store.remove(object).await {
        Err(StoreError::Protected { .. }) => {
            repository.write(object, &LockRecord { void: true, ..record.clone() }, &[]).await
        }
        removed => Ok(removed?),
    }
}

/// Whether a lock is still valid.
async fn is_valid(repository: &Repository, object: &str) -> Result<bool, RepoError> {
    match repository.read::<LockRecord>(object).await {
        Ok((record, _)) => Ok(!record.void),
        Err(RepoError::Missing(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn list_locks(repository: &Repository) -> Result<Vec<(Object, LockRecord)>, RepoError> {
    let mut found = Vec::new();
    for object in repository.store.list(&repository.object_name("locks")).await? {
        match repository.read::<LockRecord>(&object.name).await {
            Ok((record, _)) => found.push((object, record)),
            Err(RepoError::Missing(_)) => {}
            Err(RepoError::Damaged(_)) => {
                let by = LockHolder { id: String::new(), name: "somebody".into(), epoch: None };
                found.push((object, LockRecord { by, void: false }));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Keeps rewriting a lock until another writer removes it as expired.
async fn refresh_loop(repository: Repository, object: String, record: LockRecord) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let written = match is_valid(&repository, &object).await {
            Ok(false) => return,
            Ok(true) => repository.write(&object, &record, &[]).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            tracing::debug!(%error, "failed to refresh the backup lock");
        }
    }
}

impl Lock {
    /// Acquires a repository's lock.
    ///
    /// # Errors
    /// [`RepoError::Locked`] while another writer holds it; [`RepoError::Unlisted`] when the target's listings are
    /// unreliable.
    pub(crate) async fn acquire(repository: &Repository, holder: &LockHolder) -> Result<Self, RepoError> {
        let free =
            list_locks(repository).await?.into_iter().find(|(_, record)| record.void && record.by.id == holder.id);
        let object = match free {
            Some((object, _)) => object.name,
            None => repository.object_name(&format!("locks/{}", Digest(random_bytes(&*repository.env.entropy)))),
        };
        let record = LockRecord { by: holder.clone(), void: false };
        repository.write(&object, &record, &[]).await?;
        let refresh_task = tokio::spawn(refresh_loop(repository.clone(), object.clone(), record.clone()));
        // Create the guard now, so that any early return releases the lock.
        let lock = Lock { repository: repository.clone(), object, record, refresh_task, released: false };
        let all = list_locks(repository).await?;
        let own = all.iter().find(|(other, _)| other.name == lock.object);
        let (own, _) = own.ok_or_else(|| RepoError::Unlisted(lock.object.clone()))?;
        for (other, record) in all.iter().filter(|(other, record)| other.name != lock.object && !record.void) {
            if !holder.supersedes(&record.by) && own.modified_ms < other.modified_ms.saturating_add(STALE_MS) {
                return Err(RepoError::Locked(record.by.name.clone()));
            }
            remove_or_void(repository, &other.name, record).await?;
        }
        Ok(lock)
    }

    /// Fails with [`RepoError::LockLost`] if another writer has removed the lock as expired.
    pub(crate) async fn check(&self) -> Result<(), RepoError> {
        if is_valid(&self.repository, &self.object).await? { Ok(()) } else { Err(RepoError::LockLost) }
    }

    /// Releases the lock. If that fails, the lock expires by age.
    pub(crate) async fn release(mut self) -> Result<(), RepoError> {
        self.refresh_task.abort();
        remove_or_void(&self.repository, &self.object, &self.record).await?;
        self.released = true;
        Ok(())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.refresh_task.abort();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if !self.released {
            let (repository, object, record) = (self.repository.clone(), self.object.clone(), self.record.clone());
            runtime.spawn(async move { remove_or_void(&repository, &object, &record).await });
        }
    }
}
