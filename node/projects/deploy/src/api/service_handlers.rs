//! Admin API handlers for service updates and rollbacks. Both record a version if the service belongs to a project.

use std::sync::{Arc, Weak};

use fabric::model;
use fabric::model::{Name, ServiceChange, ServiceSpecUpdate};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Caller, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    RollBackService, Service, ServiceChanges, ServiceSpec, ServiceTemplate, ServiceView, UpdateService, UpdatedService,
};

use crate::deployer::Deployer;

pub(crate) fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    vec![
        bind_method(ops::UpdateService, handle, Deployer::handle_update_service),
        bind_method(ops::RollBackService, handle, Deployer::handle_roll_back_service),
    ]
}

impl Deployer {
    async fn handle_update_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<UpdateService>,
    ) -> Result<WithEtag<UpdatedService>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
        let attempt = |read, write| self.try_update_service(read, write, &tenant, &name, &request);
        retry_on_conflict(&write, attempt).await
    }

    /// Merges the request into the current spec and writes the result.
    async fn try_update_service(
        &self,

        read: Read,
        write: Write,
        tenant: &Name,
        name: &Name,
        update: &UpdateService,
    ) -> Result<WithEtag<UpdatedService>> {
        let before = self.services.service(&read, tenant, name).await?.item;
        let record = before.record.clone();
        let current = Service::from(before.clone()).spec;
        let desired = update.applied_to(&current).map_err(|error| invalid_json(&error))?;
        let mut changes = ServiceChanges::between(&current, &desired);
        check_service_fields(&write.caller, changes.at_once.iter().chain(&changes.by_replacement))?;
        let pinned = match desired.machine.node == current.machine.node {
            true => record.spec.machine.pinned,
            false => self.requests.resolve_node(&write.caller, desired.machine.node.as_ref()).await?,
        };
        let mut spec: model::ServiceSpec = desired.into_model(&record.name, pinned)?;
        let parse_digest =
            |text: &String| text.parse().map_err(|_| Failure::invalid("image_digest", text, "64 hex digits"));
        spec.options.image_digest = update.image_digest.as_ref().map(parse_digest).transpose()?;
        // Keep the fields of the old spec that the API does not show.
        spec.options.unknown.clone_from(&record.spec.options.unknown);
        spec.machine.options.unknown.clone_from(&record.spec.machine.options.unknown);
        check_privileges(&write.caller, &record.spec.machine.options, &spec.machine.options)?;
        if write.caller.fence.is_none() && !write.dry_run {
            self.apply_project_rules(&before, &mut spec, update.pull);
        }
        let write = Write { if_revision: write.if_revision.or(Some(record.revision)), ..write };
        let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: update.pull }));
        let after = self.services.change_service(&write, tenant, name, change).await?;
        self.monitor_service_change(&write, &before, &after).await;
        if after.record.image != record.image && !changes.by_replacement.iter().any(|field| field == "image") {
            changes.by_replacement.push("image".to_owned());
        }
        Ok(WithEtag::ok(after.record.revision, UpdatedService { service: after.into(), changes }))
    }

    async fn handle_roll_back_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<RollBackService>,
    ) -> Result<WithEtag<Service>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
        let attempt = |read, write| self.try_roll_back_service(read, write, &tenant, &name, request.to);
        retry_on_conflict(&write, attempt).await
    }

    async fn try_roll_back_service(
        &self,

        read: Read,
        write: Write,
        tenant: &Name,
        name: &Name,
        to: Option<u64>,
    ) -> Result<WithEtag<Service>> {
        let before = self.services.service(&read, tenant, name).await?.item;
        if to.is_none() {
            self.check_previous_template(&before)?;
        }
        check_rollback_rights(&write.caller, &before, to)?;
        let write = Write { if_revision: write.if_revision.or(Some(before.record.revision)), ..write };
        let after = self.services.change_service(&write, tenant, name, ServiceChange::RollBack(to)).await?;
        self.monitor_service_change(&write, &before, &after).await;
        Ok(WithEtag::ok(after.record.revision, after.into()))
    }
}

/// Makes the same permission checks as for an update. Otherwise a tenant could use a rollback to regain a device that
/// an operator has removed.
fn check_rollback_rights(caller: &Caller, before: &ServiceView, to: Option<u64>) -> Result<()> {
    let record = &before.record;
    let current = Service::from(before.clone());
    let mut earlier = record.history.iter().zip(current.history);
    if let Some((template, ServiceTemplate { machine, .. })) =
        earlier.rfind(|(template, _)| to.is_none_or(|to| to == template.number))
    {
        let target = ServiceSpec { machine, ..current.spec.clone() };
        check_service_fields(caller, ServiceChanges::between(&current.spec, &target).by_replacement.iter())?;
        check_privileges(caller, &record.spec.machine.options, &template.machine.options)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fabric::Digest;
    use smartnode_api_types::backend::Rights;
    use smartnode_api_types::failure::Class;

    use super::*;

    #[test]
    fn rollback_cannot_restore_privileges_removed_by_an_operator() {
        let spec = model::ServiceSpec::new(model::MachineSpec::new("http".parse().unwrap()));
        let key = ("acme".parse().unwrap(), "web".parse().unwrap());
        let mut record = model::ServiceRecord::new(key, spec, Digest::of(b"image"), 1);
        for (number, cap_add) in [(1, vec![]), (2, vec!["SYS_ADMIN".to_owned()])] {
            let mut machine = record.spec.machine.clone();
            machine.options.cap_add = cap_add;
            record.history.push(model::Template { number, machine, image: record.image, until_ms: 1 });
        }
        let service = ServiceView {
            record,
            node_names: Default::default(),
            desired_count: 0,
            machines: vec![],
            addresses: Default::default(),
            metric: None,
            image_reference: None,
        };
        let tenant = Caller::new("token", Rights::Tenant("acme".parse().unwrap()));
        let operator = Caller::new("root", Rights::Operator);
        for (caller, to, expected) in [
            (&tenant, None, Err(Class::Denied)),
            (&tenant, Some(2), Err(Class::Denied)),
            (&tenant, Some(1), Ok(())),
            (&operator, None, Ok(())),
        ] {
            let result = check_rollback_rights(caller, &service, to).map_err(|failure| failure.class);
            assert_eq!(result, expected, "{} to {to:?}", caller.subject);
        }
    }
}
