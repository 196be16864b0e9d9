//! Decides which process serves the stores on an app's volume: its one instance, or a companion service.

use fabric::{Code, Refusal};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{AppInstances, AppSettings, app_stores_service};

use super::companion::{self, Hosting};
use super::service::Service;
use super::store_record::Kind;
use super::version::{self, WorkerInfo};
use super::worker::Worker;
use super::{database, home, links};
use crate::client::DeployJob;

/// Whether the volume has only queues to which the app itself does not send. A companion then slows nothing down, and
/// accepts messages while the consumer is down.
fn has_only_incoming_queues(info: &WorkerInfo) -> bool {
    let record = info.record();
    let mut own = record.bound().filter(|store| store.home.is_none() && store.kind != Kind::Kv);
    info.needs_volume && own.all(|store| store.kind == Kind::Queue && store.bindings.is_empty())
}

/// Whether a running app can get a companion unasked: no query gets slower, and no schedule becomes a job. An app that
/// does not follow Miniflare may query `env.DB` without a binding.
fn can_add_companion(app: &Service, worker: &Worker, settings: &AppSettings) -> bool {
    let record = worker.info.record();
    worker.marks_volume
        && record.bound().all(|store| store.home.is_some() || matches!(store.kind, Kind::Kv | Kind::Queue))
        && settings.schedules.is_empty()
        && database::schedules(&app.spec.machine).is_empty()
}

/// A queue on the app's volume to which another app sends.
async fn incoming_queue(job: &DeployJob<'_>, name: &str, info: Option<&WorkerInfo>) -> Result<Option<String>> {
    let record = info.map(WorkerInfo::record).unwrap_or_default();
    if !record.stores.iter().any(|store| store.kind == Kind::Queue && store.home.is_none()) {
        return Ok(None);
    }
    Ok(links::incoming_queue(&links::peers(job, name).await?, name))
}

/// Whether the app gets a companion. It cannot if there is an `obstacle`.
fn needs_companion(instances: Option<AppInstances>, is_preferred: bool, obstacle: Option<&str>) -> Result<bool> {
    match (instances.filter(|range| (range.min, range.max) != (1, 1)), obstacle) {
        (Some(range), Some(reason)) => {
            let message = format!("an app with a database is limited to one instance if it {reason}");
            Err(Refusal::new(Code::Invalid, message).field("instances", range.max).hint("omit --instances").into())
        }
        (range, _) => Ok(range.is_some() || (is_preferred && obstacle.is_none())),
    }
}

/// Refuses a version on the embedded engine while other apps use the app's volume.
async fn check_dependants(job: &DeployJob<'_>, name: &str, info: Option<&WorkerInfo>) -> Result<()> {
    if info.is_some_and(|info| info.workerd.is_some() || info.is_static) {
        return Ok(());
    }
    let users = links::dependants(job, name).await?.of_volume;
    if users.is_empty() {
        return Ok(());
    }
    let message = format!("only workerd can serve the stores of app {name} to these apps: {}", users.join(", "));
    Err(Failure::new(Code::Conflict, message).hint("pass --engine workerd"))
}

/// Sets `settings.db` for an app that keeps its volume. Returns `None` if no other process can use its stores.
pub(super) async fn choose(
    job: &DeployJob<'_>,
    name: &str,
    before: Option<&Service>,
    worker: Option<&Worker>,
    settings: &mut AppSettings,
    notes: &mut Vec<String>,
) -> Result<Option<Hosting>> {
    let (info, existing) = (worker.map(|worker| &worker.info), home::find_companion(job, name).await?);
    settings.db |= before.is_some_and(database::has_volume) || existing.is_some();
    if !settings.db {
        return Ok(None);
    }
    let keeps_network = !settings.clears("networks") && before.is_none_or(|app| !app.spec.machine.networks.is_empty());
    let taken = format!("cannot have the service name {}", app_stores_service(name));
    let obstacle = match version::volume_reason(info) {
        None if settings.networks.is_empty() && !keeps_network => Some("has no network"),
        None if companion::is_name_taken(job, name).await? => Some(taken.as_str()),
        reason => reason,
    };
    let incoming = incoming_queue(job, name, info).await?;
    let is_preferred = match before {
        Some(app) if settings.instances.is_none() => {
            let is_free = worker.is_some_and(|worker| can_add_companion(app, worker, settings));
            home::has_companion(app) || (incoming.is_some() && is_free)
        }
        _ => before.is_none_or(home::has_companion) && info.is_some_and(has_only_incoming_queues),
    };
    let has_companion = needs_companion(settings.instances, is_preferred, obstacle)?;
    match incoming {
        Some(queue) if !has_companion => notes.push(links::queue_outage_note(name, &queue, obstacle)),
        Some(queue) if existing.is_none() => {
            let service = app_stores_service(name);
            notes.push(format!("the new service {service} keeps queue {queue} available while the app is down"));
        }
        _ => {}
    }
    let key = existing.as_ref().or(before).and_then(home::key_of);
    if key.is_some() {
        check_dependants(job, name, info).await?;
    }
    Ok(Some(Hosting {
        key: key.unwrap_or_else(|| job.context.random_key()),
        has_companion,
        follows_miniflare: worker.is_some_and(|worker| worker.marks_volume),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_instances_need_a_companion() {
        let range = |min, max| Some(AppInstances { min, max });
        for (instances, is_preferred, obstacle, expected) in [
            (None, false, None, Ok(false)),
            (range(1, 1), false, None, Ok(false)),
            (range(0, 1), false, None, Ok(true)),
            (None, true, None, Ok(true)),
            (None, true, Some("has Durable Objects"), Ok(false)),
            (range(1, 2), true, Some("has Durable Objects"), Err(Some("instances".to_owned()))),
        ] {
            assert_eq!(needs_companion(instances, is_preferred, obstacle).map_err(|it| it.refusal.field), expected);
        }
    }
}
