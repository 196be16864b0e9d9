//! `service restart`, `stop` and `start`.

use smartnode_api_types::ops::{self, Call, DryRun, JsonOperation};
use smartnode_api_types::types::{ItemResponse, LifecycleAction, Service};
use smartnode_settings::error::Result;

use super::{print_service, wait_if_requested};
use crate::output;
use crate::session::Session;
use crate::waiting::allow_for_shutdown;

/// The feature level from which a restart keeps the machines.
const RESTART_IN_PLACE_LEVEL: u32 = 7;

/// Warns if a restart still replaces the machines. Tenants, who cannot read the level, get no warning.
pub(crate) async fn warn_of_replacement(session: &mut Session) {
    let status = session.client.call(ops::GetStatus::at()).await;
    if status.is_ok_and(|status| status.feature_level < RESTART_IN_PLACE_LEVEL) {
        output::print_diagnostic(
            "warning: until the upgrade is finalized, a restart replaces the machines; files outside volumes are lost",
        );
    }
}

/// Applies an action to each service in turn, until one fails. `call` takes the tenant and the service name.
pub(super) async fn run<O: DryRun + JsonOperation<Output = Service>>(
    session: &mut Session,
    names: &[String],
    action: LifecycleAction,
    call: impl Fn(&str, &str) -> Call<O>,
) -> Result<()> {
    let mut done = Vec::new();
    for name in names {
        let service: Service = session.write(call(session.tenant(), name)).await?;
        if action == LifecycleAction::Restart && !session.global.dry_run {
            let secrets: Vec<&str> = service.spec.machine.secrets.values().map(String::as_str).collect();
            let with = if secrets.is_empty() { "" } else { " with secrets " };
            session.info(&format!("restarting {name}{with}{}", secrets.join(", ")));
        }
        done.push(match action {
            LifecycleAction::Stop => wait_until_stopped(session, service).await?,
            _ => wait_if_requested(session, service).await?,
        });
    }
    match &done[..] {
        [service] => print_service(session, service),
        _ => output::print_object(session.global.output, &done, &names.join("\n"), || names.join("\n") + "\n"),
    }
}

async fn wait_until_stopped(session: &mut Session, service: Service) -> Result<Service> {
    if !session.should_wait() {
        return Ok(service);
    }
    allow_for_shutdown(session, &service.spec.machine);
    let status_command = format!("smartnode service inspect {}", service.name);
    let stopped = ops::GetService::at(session.tenant(), &service.name).wait("stopped");
    let response = session.wait_for::<ItemResponse<Service>>(stopped, &status_command).await?;
    Ok(response.map_or(service, |response| response.item))
}
