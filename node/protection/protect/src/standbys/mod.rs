//! Starts the standbys that declarations ask for, and serves their API. The `sites` package keeps them current.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::Name;
use raft_store::policies::units::Unit;
use raft_store::state::{State, Topic};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ItemResponse, List, PromoteUnit, PromoteUnits, UnitStandby};

use crate::handle::Protect;

/// Batches changes, since each pass reads all units.
const CHANGE_DELAY: Duration = Duration::from_millis(500);
/// Lone machines are polled for, since machines change too often to be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    vec![
        bind_method(ops::ListUnitStandbys, protect, Protect::list_unit_standbys),
        bind_method(ops::GetUnitStandby, protect, Protect::get_unit_standby),
        bind_method(ops::PromoteUnit, protect, Protect::promote_unit),
        bind_method(ops::PromoteUnits, protect, Protect::promote_units),
    ]
}

fn has_standby_rule(state: &State) -> bool {
    state.stored_protections().any(|it| it.value.standby.is_some())
}

/// The units that should have a standby and have none, each with its site.
fn missing_standbys(state: &State) -> Vec<(Unit, Name)> {
    let units = state.protected_units().into_iter().filter(|(unit, _)| state.site_unit(unit).is_none());
    units.filter_map(|(unit, protection)| Some((unit, protection.standby?.site))).collect()
}

pub(crate) async fn run(protect: &Arc<Protect>) {
    let mut ledger = protect.cluster.ledger().watch(&[Topic::Policies, Topic::Deployments]);
    loop {
        let is_needed = protect.read(has_standby_rule);
        for (unit, site) in if is_needed { protect.read(missing_standbys) } else { Vec::new() } {
            // The unit's status shows why.
            if let Err(failure) = protect.parts.sites.begin_unit_standby(&unit, &site).await {
                tracing::debug!(%unit, refusal = %failure.refusal, "failed to start a unit's standby");
            }
        }
        tokio::select! {
            biased;
            Ok(()) = ledger.changed() => tokio::time::sleep(CHANGE_DELAY).await,
            () = tokio::time::sleep(POLL_INTERVAL), if is_needed => {}
            else => std::future::pending().await,
        }
    }
}

impl Protect {
    async fn list_unit_standbys(self: Arc<Self>, read: Read, query: Query) -> Result<Json<List<UnitStandby>>> {
        require_operator_or_tenant(&read.caller)?;
        self.parts.requests.prepare_read(&read).await?;
        let key = |view: &UnitStandby| format!("{}/{}", view.tenant, view.unit);
        let views = self.parts.sites.unit_standbys(&read.caller).await;
        let page = self.parts.requests.paginate(&query, views.into_iter().map(|view| (key(&view), view)));
        Ok(Json(List::from_page(page, key)))
    }

    async fn get_unit_standby(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        ResourcePath(tenant, unit): ResourcePath,
    ) -> Result<Json<ItemResponse<UnitStandby>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        self.parts.requests.prepare_read(&read).await?;
        let unit = self.resolve_unit(&tenant, &unit)?;
        let view = self.parts.sites.unit_standby(&unit).await.ok_or_else(|| {
            Failure::not_found("standby", &unit).hint(format!("smartnode protect set {unit} --standby-site SITE"))
        })?;
        Ok(Json(ItemResponse::from_one(self.parts.requests.single_item(view))))
    }

    async fn promote_unit(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, unit): ResourcePath,
        JsonBody(request): JsonBody<PromoteUnit>,
    ) -> Result<Accepted> {
        let unit = self.resolve_unit(&api.authorize_tenant(&write.caller, &tenant)?, &unit)?;
        Ok(Accepted(self.parts.sites.promote_unit(&write, &unit, request).await?.into()))
    }

    async fn promote_units(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        JsonBody(request): JsonBody<PromoteUnits>,
    ) -> Result<Accepted> {
        require_operator_or_tenant(&write.caller)?;
        if let Some(tenant) = &request.tenant {
            self.parts.requests.check_tenant(&api.authorize_tenant(&write.caller, tenant)?)?;
        }
        Ok(Accepted(self.parts.sites.promote_units(&write, request).await?.into()))
    }
}
