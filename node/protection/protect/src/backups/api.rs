//! Admin API for unit backups.

use std::sync::{Arc, Weak};

use fabric::Code;
use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{OperationState, OperationView, Query, Read, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{List, RestoreUnit, UnitBackup};
use smartnode_cluster::{IdempotentRequest, Progress};

use super::catalog::{Findings, Search};
use super::create::{BACKUP_KIND, check_can_back_up};
use crate::handle::Protect;

const RESTORE_KIND: &str = "unit-restore";
/// The backups and restores that a tenant can have on one node, since each occupies disks and links.
const TRANSFERS_PER_TENANT_MAX: usize = 4;

pub(crate) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    vec![
        bind_method(ops::ListUnitBackups, protect, Protect::list_unit_backups),
        bind_method(ops::BackUpUnit, protect, Protect::back_up_unit),
        bind_method(ops::RestoreUnit, protect, Protect::restore_unit),
    ]
}

impl Protect {
    async fn list_unit_backups(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        params: Params<ops::ListUnitBackups>,
        tenant: TenantPath,
    ) -> Result<Json<List<UnitBackup>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        let _slot = api.stream_slot(&read.caller)?;
        self.parts.requests.prepare_read(&read).await?;
        self.parts.requests.check_tenant(tenant)?;
        let unit: Option<String> = params.get(ops::ListUnitBackupsQuery::UNIT, "NAME or KIND/NAME")?;
        let target: Option<String> = params.get(ops::ListUnitBackupsQuery::TARGET, "the name of a backup target")?;
        let search = Search { tenant, owner: tenant, unit: unit.as_deref(), target: target.as_deref(), key: None };
        let Findings { backups: found, failures } = self.find_backups(&read.caller, &search).await?;
        if let Some((_, failure)) = failures.into_iter().next() {
            return Err(failure);
        }
        let page = self.parts.requests.paginate(&query, found.into_iter().map(|it| (it.view.id.clone(), it.view)));
        Ok(Json(List::from_page(page, |backup| backup.id.clone())))
    }

    /// The operation that an earlier request with the same idempotency key has started, unless it failed.
    fn replayed_transfer(&self, request: Option<IdempotentRequest>) -> Result<Option<Accepted>> {
        let previous = self.parts.requests.operations().find_by_request(request)?;
        Ok(previous.filter(|view| view.state != OperationState::Failed).map(|view| Accepted(view.into())))
    }

    fn check_transfer_limit(&self, write: &Write, tenant: &Name) -> Result<()> {
        let is_transfer = |view: &&OperationView| {
            let is_own = view.state == OperationState::Running && view.tenant.as_ref() == Some(tenant);
            is_own && [BACKUP_KIND, RESTORE_KIND].contains(&view.kind.as_str())
        };
        let running = self.parts.requests.operations().list().iter().filter(is_transfer).count();
        if write.caller.rights == Rights::Operator || running < TRANSFERS_PER_TENANT_MAX {
            return Ok(());
        }
        Err(Failure::new(Code::InUse, format!("{running} backups or restores of tenant {tenant} are in progress"))
            .hint("try again after one finishes"))
    }

    async fn back_up_unit(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<Accepted> {
        let tenant = &api.authorize_tenant(&write.caller, &path.0)?;
        let args = [BACKUP_KIND, tenant.as_str(), path.1.as_str()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &args));
        if let Some(replayed) = self.replayed_transfer(request)? {
            return Ok(replayed);
        }
        self.cluster.ledger().linearizable().await?;
        let unit = self.resolve_unit(tenant, &path.1)?;
        let target = self.read(|state| state.effective_protection(&unit).backup).ok_or_else(|| {
            Failure::new(Code::Conflict, format!("{unit} has no backup target"))
                .hint(format!("smartnode protect set {unit} --backup TARGET"))
        })?;
        self.connect_target(&self.open_target(tenant, &target)?.1)?;
        self.read(|state| check_can_back_up(state, &unit))?;
        self.check_no_restore(&unit).await?;
        self.check_transfer_limit(&write, tenant)?;
        let (subject, protect, is_operator) = (unit.to_string(), self.clone(), write.caller.rights == Rights::Operator);
        let work = move |progress: Progress| async move {
            let result = protect.back_up_on_request(&unit, &target, is_operator, &progress).await;
            progress.finish(result.map_err(|failure| *failure.refusal));
        };
        let view =
            self.parts.requests.spawn_operation((&write, request), (BACKUP_KIND, Some(tenant), &subject), work)?;
        Ok(Accepted(view.into()))
    }

    async fn restore_unit(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(body): JsonBody<RestoreUnit>,
    ) -> Result<Accepted> {
        let tenant = &api.authorize_tenant(&write.caller, &path.0)?;
        let choice = format!("{:?}", (&body.backup, body.at_ms, &body.to, &body.from, &body.from_tenant));
        let args = [RESTORE_KIND, tenant.as_str(), path.1.as_str(), choice.as_str()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &args));
        if let Some(replayed) = self.replayed_transfer(request)? {
            return Ok(replayed);
        }
        let _slot = api.stream_slot(&write.caller)?;
        self.cluster.ledger().linearizable().await?;
        self.parts.requests.check_tenant(tenant)?;
        let plan = Box::pin(self.plan_restore(&write.caller, tenant, &path.1, &body)).await?;
        self.check_transfer_limit(&write, tenant)?;
        if self.is_running(RESTORE_KIND, &plan.definition.unit) {
            return Err(Failure::new(Code::InUse, format!("a restore of {} is in progress", plan.definition.unit)));
        }
        let (subject, notes) = (plan.definition.unit.to_string(), plan.notes.clone());
        let (protect, caller) = (self.clone(), write.caller.clone());
        let work = move |progress: Progress| async move {
            let result = protect.run_restore(&caller, &plan, &progress).await;
            progress.finish(result.map_err(|failure| *failure.refusal));
        };
        let view =
            self.parts.requests.spawn_operation((&write, request), (RESTORE_KIND, Some(tenant), &subject), work)?;
        Ok(Accepted(OperationView { notes, ..view }.into()))
    }
}
