//! Sends freezes and lease deadlines to supervisors.

use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;

use super::ContainerRuntime;
use crate::RuntimeError;
use crate::limits::CONTROL_TIMEOUT;
use crate::protocol::Request;
use crate::traits::MachineLeases;

#[async_trait]
impl MachineLeases for ContainerRuntime {
    async fn freeze(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.call(id, Request::Freeze, "freeze", CONTROL_TIMEOUT).await?;
        self.wait_for_status(id, |line| line.frozen.by_request).await;
        Ok(())
    }

    async fn thaw(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.call(id, Request::Thaw, "thaw", CONTROL_TIMEOUT).await?;
        self.wait_for_status(id, |line| !line.frozen.by_request).await;
        Ok(())
    }

    async fn renew(&self, id: MachineId, deadline: Duration, thaw: bool) -> Result<(), RuntimeError> {
        self.shared.expect_thaw(id, deadline);
        self.call(id, Request::Renew { deadline, thaw }, "renew", CONTROL_TIMEOUT).await?;
        self.shared.set_deadline(id, |held| held.max(deadline));
        Ok(())
    }

    async fn shorten_lease(&self, id: MachineId, deadline: Duration) -> Result<(), RuntimeError> {
        self.call(id, Request::Shorten { deadline }, "shorten", CONTROL_TIMEOUT).await?;
        self.shared.set_deadline(id, |held| held.min(deadline));
        Ok(())
    }

    async fn fence(&self, id: MachineId) -> Result<bool, RuntimeError> {
        self.shared.adopt().await?;
        self.shared.fence(id)
    }
}
