//! Moves service replicas off a node for a daemon restart, during which other nodes cannot reach them. Unlike a drain,
//! this leaves jobs, other machines and replicas that cannot move without downtime running where they are.

use serde_json::json;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Node, Operation};
use smartnode_settings::error::Result;

use super::disk_data::DiskData;
use crate::lists::list_all;
use crate::session::Session;

/// Moves the node's replicas, one at a time, and warns of those that stay. Returns the moved machines or their
/// replacements as `tenant/name`. A dry run only prints the warnings. The replicas of the services in `disk_data` stay,
/// because a replacement would start without their data.
pub(super) async fn move_away(session: &mut Session, node: &Node, disk_data: &[DiskData]) -> Result<Vec<String>> {
    let mut moved = Vec::new();
    for tenant in list_all(session, ops::ListTenants::at().full_page()).await?.items {
        let services = list_all(session, ops::ListServices::at(&tenant.name).full_page()).await?.items;
        for service in services.iter().filter(|service| service.spec.job.is_none() && !service.stopped) {
            let local = service.machines.iter().filter(|it| it.node.as_deref() == Some(node.name.as_str()));
            let stays =
                disk_data.iter().any(|it| it.service.tenant == service.tenant && it.service.name == service.name);
            for replica in local.filter(|replica| !replica.leaving) {
                if stays {
                    session.info(&format!(
                        "warning: {}/{} is unreachable while the daemon restarts: its data is on its disk",
                        tenant.name, replica.name
                    ));
                    continue;
                }
                moved.extend(move_replica(session, &tenant.name, &replica.name).await?);
            }
        }
    }
    Ok(moved)
}

async fn move_replica(session: &mut Session, tenant: &str, name: &str) -> Result<Option<String>> {
    let call = ops::MoveMachine::at(tenant, name).dry_run(session.global.dry_run);
    let operation: Operation = match session.client.call(call.partial_body(&json!({ "graceful": true }))).await {
        Ok(_) if session.global.dry_run => return Ok(None),
        Ok(operation) => operation,
        Err(failure) if failure.class == Class::NotFound => return Ok(None),
        Err(failure) if failure.class == Class::Conflict => {
            let cause = &failure.refusal.message;
            session.info(&format!("warning: {tenant}/{name} is unreachable while the daemon restarts: {cause}"));
            return Ok(None);
        }
        Err(failure) => return Err(failure.into()),
    };
    let replacement = session.follow_operation(operation).await?.moves.into_iter().find_map(|it| it.replaced_by);
    Ok(Some(format!("{tenant}/{}", replacement.as_deref().unwrap_or(name))))
}
