//! The admin API operations for predictions.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use smartnode_api::handler::{
    ApiState, Json, Params, ResourcePath, Route, TenantPath, bind_method, check_cluster_read,
};
use smartnode_api_types::backend::{Caller, Read, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, SurvivalQuery};
use smartnode_api_types::types::{Survival, SurvivalReport};

use super::observe::Observer;
use super::prediction::{node_findings, predict};
use super::remedies::is_for_operators;
use crate::handle::Protect;

/// Maximum units in a response.
const UNITS_MAX: u32 = 10_000;
const LIMIT_RULE: &str = "1 to 10000";

pub(crate) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    vec![
        bind_method(ops::GetSurvival, protect, Protect::get_survival),
        bind_method(ops::ListSurvival, protect, Protect::list_survival),
        bind_method(ops::ListClusterSurvival, protect, Protect::list_cluster_survival),
    ]
}

#[derive(Debug, Clone, Copy)]
struct Selection {
    is_at_risk_only: bool,
    limit: usize,
}

impl Selection {
    fn new(is_at_risk_only: bool, limit: Option<u32>) -> Result<Self> {
        match limit.unwrap_or(UNITS_MAX) {
            limit @ 1..=UNITS_MAX => Ok(Selection { is_at_risk_only, limit: limit as usize }),
            limit => Err(Failure::invalid("limit", limit, LIMIT_RULE)),
        }
    }
}

/// Replaces the commands that the caller may not run.
fn for_caller(mut survival: Survival, caller: &Caller) -> Survival {
    if matches!(caller.rights, Rights::Tenant(_)) {
        let for_operators = survival.gaps.iter_mut().filter(|gap| is_for_operators(&gap.command));
        for_operators.for_each(|gap| gap.command = "contact an operator".to_owned());
    }
    survival
}

impl Protect {
    async fn get_survival(self: Arc<Self>, api: ApiState, read: Read, path: ResourcePath) -> Result<Json<Survival>> {
        let tenant = api.authorize_tenant(&read.caller, &path.0)?;
        self.parts.requests.prepare_read(&read).await?;
        let cluster = self.observe_cluster().await?;
        let unit = self.resolve_unit(&tenant, &path.1)?;
        let members = cluster.state().unit_members(&unit);
        let facts = Observer::new(&self, &cluster, false).unit(&unit, &members).await;
        Ok(Json(for_caller(predict(&facts, node_findings(&facts), true), &read.caller)))
    }

    async fn list_survival(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        tenant: TenantPath,
        params: Params<ops::ListSurvival>,
    ) -> Result<Json<SurvivalReport>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let limit = params.get(SurvivalQuery::LIMIT, LIMIT_RULE)?;
        let selection = Selection::new(params.flag(SurvivalQuery::AT_RISK, false)?, limit)?;
        self.parts.requests.prepare_read(&read).await?;
        self.parts.requests.check_tenant(&tenant)?;
        self.survival_report(&read.caller, vec![tenant], selection).await.map(Json)
    }

    async fn list_cluster_survival(
        self: Arc<Self>,
        read: Read,
        params: Params<ops::ListClusterSurvival>,
    ) -> Result<Json<SurvivalReport>> {
        check_cluster_read(&read.caller)?;
        let limit = params.get(SurvivalQuery::LIMIT, LIMIT_RULE)?;
        let selection = Selection::new(params.flag(SurvivalQuery::AT_RISK, false)?, limit)?;
        self.parts.requests.prepare_read(&read).await?;
        let tenants: Vec<Name> = self.read(|state| state.tenants.keys().cloned().collect());
        self.survival_report(&read.caller, tenants, selection).await.map(Json)
    }

    async fn survival_report(
        &self,
        caller: &Caller,
        tenants: Vec<Name>,
        selection: Selection,
    ) -> Result<SurvivalReport> {
        let cluster = self.observe_cluster().await?;
        let (mut observer, mut report) = (Observer::new(self, &cluster, true), SurvivalReport::default());
        for tenant in &tenants {
            for (unit, members) in cluster.state().units_with_members(tenant) {
                if members.is_empty() {
                    continue;
                }
                let facts = observer.unit(&unit, &members).await;
                let nodes = node_findings(&facts);
                let is_at_risk = !nodes.cost().impact.is_automatic();
                report.total += 1;
                report.at_risk += u64::from(is_at_risk);
                if report.items.len() < selection.limit && (is_at_risk || !selection.is_at_risk_only) {
                    report.items.push(for_caller(predict(&facts, nodes, !selection.is_at_risk_only), caller));
                }
            }
        }
        Ok(report)
    }
}
