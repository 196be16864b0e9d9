//! Fake operations and migrations.

use super::*;
use crate::types::ServiceView;

#[async_trait]
impl OperationBackend for Fake {
    async fn operation(&self, id: OperationId) -> Result<OperationView> {
        let state = self.state.lock().unwrap();
        state.operation.clone().filter(|view| view.id == id).ok_or_else(|| Failure::not_found("operation", id))
    }
    async fn list_operations(&self, query: &Query) -> Result<Page<OperationView>> {
        let state = self.state.lock().unwrap();
        Ok(paginate(state.operation.iter().map(|view| (view.id.to_string(), view.clone())), query))
    }
    async fn monitor_service_change(&self, _: &Write, _: &ServiceView, _: &ServiceView) {}
    async fn cancel_operation(&self, _: &Write, id: OperationId) -> Result<OperationView> {
        Err(Failure::new(Code::Conflict, format!("operation {id} can no longer be cancelled")))
    }
}

#[async_trait]
impl MigrationBackend for Fake {
    async fn stop(&self, _: &Caller, _: u64) -> Result<()> {
        self.update_state(|state| state.stopped = true);
        Ok(())
    }
    async fn leave(&self, _: &Write, _: LeaveCluster) -> Result<OperationView> {
        Ok(Self::operation_view("leave", "n1"))
    }
    async fn drain(&self, _: &Write, node: &str, _: crate::types::DrainNode) -> Result<OperationView> {
        Ok(OperationView { tenant: None, ..Self::operation_view("drain", node) })
    }
    async fn balance(&self, _: &Write) -> Result<OperationView> {
        Ok(OperationView { tenant: None, state: OperationState::Done, ..Self::operation_view("balance", "n1") })
    }
    async fn move_machine(
        &self,
        write: &Write,
        _: &Name,
        machine: &Name,
        request: &MoveMachine,
    ) -> Result<OperationView> {
        request.max_outage()?;
        self.write_machine(write, machine, |_| ())?;
        let to = MachineMove {
            machine: machine.to_string(),
            to: request.to.clone().map(Into::into),
            ..MachineMove::default()
        };
        let view = OperationView { moves: vec![to], ..Self::operation_view("move", machine.as_str()) };
        self.state.lock().unwrap().operation = Some(view.clone());
        Ok(view)
    }
    async fn cancel_move(&self, write: &Write, _: &Name, machine: &Name) -> Result<MachineView> {
        self.write_machine(write, machine, |_| ())
    }
}
