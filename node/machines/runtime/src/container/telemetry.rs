//! Reads the logs and the meters of containers.

use async_trait::async_trait;
use fabric::MachineId;
use tokio::sync::mpsc;

use super::{ContainerRuntime, io_error, logs, meters};
use crate::log::{LogChunk, Selection};
use crate::traits::MachineTelemetry;
use crate::{LogLine, LogQuery, Meters, RuntimeError};

#[async_trait]
impl MachineTelemetry for ContainerRuntime {
    async fn meters(&self) -> Vec<(MachineId, Meters)> {
        let (shared, up) = (self.shared.clone(), self.shared.supervised_ids());
        if up.is_empty() {
            return Vec::new();
        }
        let read = move |name: String| {
            name.parse().ok().map(|id| (id, meters::collect(&*shared.group(id), shared.vm_monitor(id).is_some())))
        };
        tokio::task::spawn_blocking(move || up.into_iter().filter_map(read).collect()).await.unwrap_or_default()
    }

    fn tenant_throttles(&self) -> Vec<crate::TenantThrottle> {
        self.governor.report()
    }

    async fn read_log(&self, id: MachineId, selection: Selection) -> Result<mpsc::Receiver<LogChunk>, RuntimeError> {
        self.shared.adopt().await?;
        let status = self.shared.watch(id)?;
        let read = logs::read(self.shared.dir(id), selection, Some(status));
        read.map_err(io_error(format!("read the log of machine {id:?}")))
    }

    fn log_discarded_to(&self, id: MachineId) -> Option<crate::log::Position> {
        logs::discarded_to(&self.shared.dir(id))
    }

    async fn import_log(&self, id: MachineId, from: &str, parts: mpsc::Receiver<LogChunk>) -> Result<(), RuntimeError> {
        let imported = logs::import(&self.shared.dir(id), from, parts).await;
        imported.map_err(io_error(format!("import the log of machine {id:?} from {from}")))
    }

    async fn logs(&self, id: MachineId, query: LogQuery) -> Result<mpsc::Receiver<LogLine>, RuntimeError> {
        self.shared.adopt().await?;
        self.shared.last_status(id)?;
        logs::lines(self.shared.dir(id), query).map_err(io_error(format!("read the log of machine {id:?}")))
    }
}
