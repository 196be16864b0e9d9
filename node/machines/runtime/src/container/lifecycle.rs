//! Prepares, starts, stops and destroys containers.

use std::time::Duration;
use std::{fs, io};

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::MachineState;
use tokio::time::timeout;

use super::{ContainerRuntime, entry, io_error, sweep};
use crate::confine::apparmor;
use crate::limits::START_TIMEOUT;
use crate::record::{START_FILE, UPPER};
use crate::traits::MachineLifecycle;
use crate::{Launch, RuntimeError, record};

#[async_trait]
impl MachineLifecycle for ContainerRuntime {
    async fn prepare(&self, launch: &Launch) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        if self.shared.last_status(launch.id).is_ok_and(|status| status.up) {
            return Err(self.shared.wrong_state_error(launch.id, "stop the machine first"));
        }
        // Write on a blocking thread, so that the machine's other preparations can wait for the disk concurrently.
        let (runtime, launch) = (self.clone(), launch.clone());
        let write = move || runtime.write_stopped(&runtime.shared.dir(launch.id), &launch);
        let written = tokio::task::spawn_blocking(write).await;
        let (record, stopped) = written.map_err(io::Error::other).map_err(io_error("prepare a machine"))??;
        self.shared.insert(record, stopped, false);
        Ok(())
    }

    async fn start(&self, launch: &Launch) -> Result<(), RuntimeError> {
        let id = launch.id;
        if apparmor::is_enabled() {
            // AppArmor may have been installed or its profiles unloaded since the daemon started.
            let _ = tokio::task::spawn_blocking(apparmor::ensure_loaded).await;
        }
        self.shared.adopt().await?;
        self.wait_if_exiting(id).await?;
        let mut updates = match self.shared.watch(id) {
            Ok(updates) if updates.borrow().up => {
                if self.shared.epoch(id) != Some(launch.epoch) {
                    return Err(self.shared.wrong_state_error(id, "stop the other instance of this machine first"));
                }
                updates
            }
            _ => {
                self.shared.release_root(id);
                // A crash may have left frozen processes in the machine's control group, and a process that joins a
                // frozen group is frozen, too.
                let dir = self.shared.dir(id);
                // A disk that is marked as new is later deleted without a quarantine.
                let has_disk = dir.join(UPPER).try_exists().map_err(io_error(format!("read {}", dir.display())))?;
                let is_new = !has_disk;
                // `reap` would search all groups for a machine that has no directory.
                let was_here = dir.exists();
                if was_here {
                    self.shared.reap(id).await?;
                }
                let record = self.write_launch(&dir, launch, is_new)?;
                if !was_here {
                    self.shared.reap_group(&record.group_name()).await?;
                }
                let started = fs::write(dir.join(START_FILE), fabric::extension::encode(&record));
                started.map_err(io_error(format!("prepare {}", dir.display())))?;
                let status = self.spawn(record, &launch.secrets).await?;
                if !launch.spec.networks.is_empty()
                    && let Err(error) = self.attach_networks(launch, status.clone()).await
                {
                    self.shut_down(id, libc::SIGKILL, Duration::ZERO).await?;
                    return Err(error);
                }
                status
            }
        };
        let settled = |status: &entry::LastStatus| !status.up || status.line.state != MachineState::Preparing;
        let waited = timeout(START_TIMEOUT, updates.wait_for(settled)).await;
        let Ok(settled) = waited else {
            // Do not report a timeout if the machine's pid 1 may still be copying image files into a new volume. The
            // machine would be stopped, and every retry would start the copy over.
            let is_populating = launch.spec.options.writes_to(None) && self.shared.last_status(id)?.line.pid.is_some();
            return if is_populating {
                Ok(())
            } else {
                Err(RuntimeError::Timeout { id, what: "start", after: START_TIMEOUT })
            };
        };
        let line = settled.map_err(|_| RuntimeError::NotFound(id))?.line.clone();
        match line.state {
            MachineState::Failed if line.lease_expired => Err(RuntimeError::LeaseExpired(id)),
            MachineState::Failed | MachineState::Preparing => {
                let reason = line.reason.unwrap_or_else(|| "supervisor exited without reporting a reason".into());
                Err(RuntimeError::Start { id, reason })
            }
            _ => Ok(()),
        }
    }

    async fn prepare_incoming(&self, id: MachineId) {
        self.fork_server.prestart(&self.exe, &self.shared.dir(id));
    }

    async fn persist(&self, id: MachineId) -> Result<(), RuntimeError> {
        let (dir, parent) = (self.shared.dir(id), self.shared.machines_dir());
        let sync = move || -> io::Result<()> {
            record::flush_if_new(&dir)?;
            [dir, parent].iter().try_for_each(|dir| fs::File::open(dir)?.sync_all())
        };
        let synced = tokio::task::spawn_blocking(sync).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        synced.map_err(io_error(format!("sync the directory of machine {id:?}")))
    }

    async fn stop(&self, id: MachineId, grace: Duration) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        let (signal, own_grace) = self.shared.stop_settings(id);
        // A zero grace period means an immediate stop, and overrides the machine's own.
        let grace = if grace.is_zero() { grace } else { own_grace.unwrap_or(grace) };
        self.shut_down(id, signal, grace).await
    }

    async fn destroy(&self, id: MachineId) -> Result<(), RuntimeError> {
        match self.shut_down(id, libc::SIGKILL, Duration::ZERO).await {
            Ok(()) | Err(RuntimeError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        self.shared.release_root(id);
        self.shared.reap(id).await?;
        let trash = self.shared.move_to_trash(id)?;
        self.shared.forget(id);
        // The machine is destroyed as soon as its directory is renamed. The kernel may still be releasing its mounts,
        // which prevents the removal of the directory; then the next sweep removes it.
        if let Some(trash) = trash
            && let Err(error) = sweep::remove_tree(trash).await
        {
            tracing::warn!(machine = %id, %error, "failed to remove a deleted machine's files; retrying at the next garbage collection");
        }
        Ok(())
    }
}
