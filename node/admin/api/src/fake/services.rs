//! Services of the fake node. They have no machines.

use super::*;
use crate::types::ServiceView;

fn view(record: ServiceRecord) -> ServiceView {
    let wanted = record.replicas();
    let (nodes, addresses) = Default::default();
    ServiceView {
        record,
        node_names: nodes,
        desired_count: wanted,
        machines: vec![],
        addresses,
        metric: None,
        image_reference: None,
    }
}

impl Fake {
    fn find_service(&self, service: &Name) -> Result<ServiceView> {
        let found = self.state.lock().unwrap().services.get(service).cloned();
        found.map(view).ok_or_else(|| Failure::not_found("service", service))
    }
}

#[async_trait]
impl ServiceBackend for Fake {
    async fn create_service(
        &self,
        write: &Write,
        tenant: &Name,
        service: &Name,
        spec: ServiceSpec,
    ) -> Result<ServiceView> {
        let mut state = self.state.lock().unwrap();
        if state.services.contains_key(service) {
            return Err(Refusal::new(Code::Exists, format!("service {service} already exists")).into());
        }
        state.revision += 1;
        let key = (tenant.clone(), service.clone());
        let record =
            ServiceRecord { revision: state.revision, ..ServiceRecord::new(key, spec, Digest::of(b"image"), 1) };
        if !write.dry_run {
            state.services.insert(service.clone(), record.clone());
        }
        Ok(view(record))
    }

    async fn list_services(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<ServiceView>> {
        let services = self.state.lock().unwrap().services.clone();
        Ok(paginate(services.into_iter().map(|(name, record)| (name.to_string(), view(record))), query))
    }

    async fn service(&self, _: &Read, _: &Name, service: &Name) -> Result<One<ServiceView>> {
        Ok(single_item(self.find_service(service)?))
    }

    async fn change_service(
        &self,
        write: &Write,
        _: &Name,
        service: &Name,
        change: ServiceChange,
    ) -> Result<ServiceView> {
        let mut record = self.find_service(service)?.record;
        check_revision(write, "service", service, record.revision)?;
        match change {
            ServiceChange::Spec(update) => record.spec = update.spec,
            ServiceChange::Resume | ServiceChange::Restart { .. } | ServiceChange::RestartInPlace { .. } => {
                record.rollout.state = RolloutState::Running
            }
            ServiceChange::Stop { .. } => record.options.stopped = true,
            ServiceChange::Start => record.options.stopped = false,
            ServiceChange::RollBack(_) => {
                return Err(Refusal::new(Code::NotFound, "the service has no previous version").into());
            }
            ServiceChange::RotateToken => record.rotate_token(record.revision + 1, 1),
            ServiceChange::Run => return Err(Refusal::new(Code::Invalid, "the service is not a job").into()),
        }
        if !write.dry_run {
            self.update_state(|state| {
                state.revision += 1;
                record.revision = state.revision;
                state.services.insert(service.clone(), record.clone());
            });
        }
        Ok(view(record))
    }

    async fn delete_service(&self, _: &Write, _: &Name, service: &Name) -> Result<()> {
        self.find_service(service)?;
        self.update_state(|state| drop(state.services.remove(service)));
        Ok(())
    }
}
