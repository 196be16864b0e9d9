//! Prints warnings about the routes that a command changes. A failed lookup omits the warning, since a token may be
//! limited to one service.

use smartnode_api_types::types::Domain;
use smartnode_api_types::{ops, route_warnings};

use super::lists::list_all;
use super::session::Session;

async fn tenant_domains(session: &mut Session) -> Option<Vec<Domain>> {
    Some(list_all(session, ops::ListDomains::at(session.tenant()).full_page()).await.ok()?.items)
}

pub(crate) async fn service_routes(session: &mut Session, name: &str) -> Vec<String> {
    let service = session.client.call(ops::GetService::at(session.tenant(), name)).await;
    service.map(|it| it.item.spec.machine.domains).unwrap_or_default()
}

pub(crate) async fn machine_routes(session: &mut Session, name: &str) -> Vec<String> {
    let machine = session.client.call(ops::GetMachine::at(session.tenant(), name)).await;
    machine.map(|it| it.item.spec.domains).unwrap_or_default()
}

/// Warns about removed access rules, and about `forward-auth` URLs without a route.
pub(crate) async fn warn(session: &mut Session, old: &[String], new: &[String]) {
    let mut warnings = route_warnings::removed_rules(old, new);
    let dropped = route_warnings::dropped_routes(old, new);
    if (route_warnings::has_forward_auth(new) || !dropped.is_empty())
        && let Some(domains) = tenant_domains(session).await
    {
        warnings.extend(route_warnings::exposed_paths(&dropped, &domains));
        warnings.extend(route_warnings::missing_auth_routes(new, &domains));
    }
    warnings.iter().for_each(|warning| session.info(&format!("warning: {warning}")));
}
