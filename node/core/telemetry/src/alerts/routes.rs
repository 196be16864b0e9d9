//! Alerts for ingress routes with a high error rate.

use raft_store::state::State;
use smartnode_api_types::types::AlertKind;
use smartnode_text::shell_quote;

use super::Alert;
use crate::state::route_history::FailingRouteV1;
use crate::traffic::rpc::route_id;

pub(super) fn alerts(state: &State, failing: &[FailingRouteV1]) -> Vec<Alert> {
    let exists = |it: &&FailingRouteV1| route_id(state, &it.id.tenant, &it.id.route).as_ref() == Some(&it.id);
    let alert = |FailingRouteV1 { id, requests, errors }: &FailingRouteV1| {
        let reason = format!("{errors} of {requests} requests failed with a 5xx status in the last minute");
        // Paths and wildcards can contain shell syntax.
        let command = format!("logs --access {} --search status=5", shell_quote(&id.route));
        Alert::in_tenant(AlertKind::Route, &id.tenant, id.route.clone(), "error-rate", reason, &command)
    };
    failing.iter().filter(exists).map(alert).collect()
}
