//! Changes a running machine's limits and OOM score, and the limits of all machines together.
//!
//! The cgroup is updated first, then the launch record. If the daemon is interrupted in between, the record still has
//! the old limits, so the reconciler sees that it differs from the ledger and applies the new limits again.
//!
//! The supervisor is notified last. It needs the limits for its status messages, and it enforces the restart policy. An
//! older supervisor does not support that request and keeps the old restart policy until the machine's next start.
#![expect(clippy::disallowed_methods, reason = "accesses /proc, not the data directory")]

use std::fs;
use std::io;
use std::path::Path;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::Resources;

use super::client::send_request;
use super::entry::read_launch;
use super::{ContainerRuntime, io_error};
use crate::cgroup::Group;
use crate::limits::CONTROL_TIMEOUT;
use crate::protocol::Request;
use crate::record::{self, LAUNCH_FILE, LaunchRecord};
use crate::traits::MachineResources;
use crate::{Limits, RuntimeError};

#[async_trait]
impl MachineResources for ContainerRuntime {
    async fn resize(&self, id: MachineId, limits: Limits) -> Result<(), RuntimeError> {
        self.shared.adopt().await?;
        if !self.shared.last_status(id)?.up {
            return Err(self.shared.wrong_state_error(id, "start the machine to apply the new limits"));
        }
        let (group, dir) = (self.shared.group(id), self.shared.dir(id));
        // The kernel may take a while to reclaim memory.
        let applied = tokio::task::spawn_blocking(move || apply_limits(&*group, &dir, limits)).await;
        let record = match applied.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            Ok(record) => record,
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                let (state, hint) = (
                    "using more memory than the new limit".into(),
                    "reduce memory usage or restart the machine".into(),
                );
                return Err(RuntimeError::State { id, state, hint });
            }
            Err(error) => return Err(io_error(format!("update the limits of machine {id:?}"))(error)),
        };
        self.shared.set_launch(record);
        let request = Request::Limits { resources: limits.resources, restart: limits.restart };
        if let Err(error) = send_request(&self.shared.dir(id), request, CONTROL_TIMEOUT).await {
            tracing::debug!(machine = ?id, ?error, "failed to send new limits to the supervisor; it keeps the old ones until the next start");
        }
        Ok(())
    }

    async fn set_oom_score(&self, id: MachineId, score: u32) -> Result<(), RuntimeError> {
        let group = self.shared.group(id);
        for pid in group.processes() {
            match fs::write(format!("/proc/{pid}/oom_score_adj"), score.to_string()) {
                Err(error) if !is_gone(&error) => {
                    return Err(io_error(format!("set the OOM score of machine {id:?}"))(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn limit_pool(&self, memory_bytes: u64) -> Option<crate::Pool> {
        let pool = self.shared.host.cap_and_measure_pool(&self.shared.prefix, memory_bytes);
        self.governor.reconcile(&self.exe, pool.as_ref().is_some_and(|pool| !pool.tenants.is_empty()));
        pool
    }

    fn set_burst_limits(&self, limits: &crate::BurstLimits) {
        self.shared.host.apply_burst_limits(&self.shared.prefix, limits);
    }

    fn load_source(&self) -> Option<fabric::LoadSource> {
        crate::cgroup::load_source(&self.shared.prefix)
    }

    fn process_count(&self, id: MachineId) -> u64 {
        self.shared.host.process_count(&self.shared.prefix, &self.shared.group_name(id))
    }
}

/// Whether the error means that the process has exited.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
}

fn apply_limits(group: &dyn Group, dir: &Path, limits: Limits) -> io::Result<LaunchRecord> {
    let Limits { resources, restart } = limits;
    let cap = resources.burst_memory_bytes;
    let resized = cap.map_or(Ok(()), |cap| group.resize_memory(cap));
    // The other limits are set even if the memory cap was refused.
    group.create(&Resources { burst_memory_bytes: cap.filter(|_| resized.is_ok()), ..resources })?;
    resized?;
    let mut record = read_launch(dir).ok_or_else(|| io::Error::other("the launch record is missing or damaged"))?;
    (record.spec.resources, record.spec.restart) = (resources, restart);
    record::replace_file(dir, LAUNCH_FILE, &fabric::extension::encode(&record))?;
    Ok(record)
}
