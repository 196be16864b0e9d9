//! What tenants go on using though it may no longer be theirs: ports that were taken back, domains whose proof is gone.

use raft_store::state::State;
use smartnode_api::types::TroubleKind;

use super::{Trouble, command};

/// All such troubles.
pub fn troubles(wished: &State) -> Vec<Trouble> {
    let kind = TroubleKind::Tenant;
    let ports = wished.walls.values().flat_map(|walls| {
        wished.published_without_grant(walls).into_iter().map(|port| Trouble {
            kind,
            tenant: Some(walls.tenant.clone()),
            name: format!("port {port}"),
            code: "port-withdrawn",
            reason: "an operator has taken it back: what publishes it goes on, and nothing new may".to_owned(),
            since_ms: None,
            next: command(&walls.tenant, &format!("tenant inspect {}", walls.tenant)),
        })
    });
    let domains = wished.domains.values().filter(|domain| domain.lapsed_ms.is_some()).map(|domain| Trouble {
        kind,
        tenant: Some(domain.tenant.clone()),
        name: format!("domain {}", domain.host),
        code: "proof-gone",
        reason: "its proof is gone; it stays the tenant's until it is released".to_owned(),
        since_ms: domain.lapsed_ms,
        next: command(&domain.tenant, &format!("domain add {}", domain.host)),
    });
    ports.chain(domains).collect()
}
