//! The `service` commands, which manage replicated services and jobs.

mod args;
mod lifecycle;
mod logs;
mod version;

use fabric::human;
use serde_json::{Value, json};
use smartnode_api_types::ops::{self, Call, DryRun, JsonOperation};
use smartnode_api_types::types::SiteDeploymentKind;
use smartnode_api_types::types::{
    CreateService, ItemResponse, LifecycleAction, MachineSpec, Operation, RollBackService, RolloutState, Service,
    ServiceChanges, ServiceSpec, UpdateService, UpdatedService,
};
use smartnode_settings::error::{CliError, Exit, Result};

pub(crate) use self::args::ServiceCommand;
use self::args::{CreateServiceArgs, ScaleArgs, UpdateServiceArgs};
pub(crate) use self::lifecycle::warn_of_replacement;
use super::dry_run::lacks_only_image;
use super::image::{self, PullPolicy};
use super::lists::print_all;
use super::machine;
use super::machine::create::CreateArgs;
use super::output::{self, Row};
use super::route_changes;
use super::secret::SecretFlags;
use super::session::Session;
use super::site::deployments::{self, Rollout, service_names};
use super::systemd_unit::UnitCommand;
use super::update_helpers::{stale_image_warning, summarize};
use super::volume_flags::new_volume_notes;
use super::waiting::{allow_for_shutdown, wait_for_service};

impl ServiceCommand {
    /// Maps `service inspect` without a name to `unit inspect`. Returns any other command unchanged as `Err`.
    pub fn into_unit_command(self) -> std::result::Result<UnitCommand, Self> {
        match self {
            ServiceCommand::Inspect { name: None } => Ok(UnitCommand::Inspect),
            command => Err(command),
        }
    }

    /// Whether the command sends a single write to the ledger, which can then deduplicate retries by the idempotency
    /// key.
    pub fn supports_idempotency_key(&self) -> bool {
        !matches!(self, ServiceCommand::List(_) | ServiceCommand::Inspect { .. } | ServiceCommand::Logs(_))
            && !matches!(self, ServiceCommand::Export(_) | ServiceCommand::Unexport { .. })
    }
}

impl Row for Service {
    const COLUMNS: &'static [&'static str] = &["name", "ready", "state", "image", "ports", "created"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.name.clone(),
            if self.spec.job.is_some() { "-".into() } else { format!("{}/{}", self.ready, self.wanted) },
            describe_state(self, now_ms),
            self.image_reference.as_deref().map_or_else(|| self.spec.machine.image.clone(), image::short_reference),
            machine::format_ports(&self.spec.machine),
            human::age(now_ms, self.created_ms),
        ]
    }
}

fn describe_state(service: &Service, now_ms: u64) -> String {
    let suffix = |why: Option<&String>| why.map_or_else(String::new, |why| format!(" ({why})"));
    if let Some(job) = &service.spec.job {
        let last = service.runs.last();
        let text = match last.map(|run| (run.ended_ms, &run.failure)) {
            None if job.schedule.is_some() => format!("job, schedule {}", job.schedule.as_deref().unwrap_or_default()),
            None => "job, pending".into(),
            Some((None, _)) => "job, running".into(),
            Some((Some(ended), None)) => format!("job, completed {}", human::age(now_ms, ended)),
            Some((Some(ended), why)) => format!("job, failed {}{}", human::age(now_ms, ended), suffix(why.as_ref())),
        };
        let (schedule, time_zone) = (job.schedule.clone(), job.time_zone.clone());
        let next = smartnode_settings::cron::next_run_ms(
            &fabric::model::Job { schedule, time_zone, ..Default::default() },
            now_ms,
        );
        let wait = |next: u64| human::duration(std::time::Duration::from_millis(next.saturating_sub(now_ms)));
        return next.map_or(text.clone(), |next| format!("{text}; next in {}", wait(next)));
    }
    let reason = service.rollout.reason.as_ref();
    match service.rollout.state {
        _ if service.stopped => "stopped".into(),
        RolloutState::Done => format!("up to date{}", suffix(service.waiting.as_ref())),
        RolloutState::Running => format!("deploying{}", suffix(service.waiting.as_ref())),
        RolloutState::Paused => format!("update paused{}", suffix(reason)),
        RolloutState::RollingBack => format!("rolling back{}", suffix(reason)),
        RolloutState::RolledBack => format!("rolled back{}", suffix(reason)),
    }
}

pub(crate) async fn run(session: &mut Session, command: ServiceCommand) -> Result<()> {
    match command {
        ServiceCommand::Create(args) => create(session, *args).await,
        ServiceCommand::List(args) => {
            print_all(session, ops::ListServices::at(session.tenant()).full_page().labels(&args.labels)).await
        }
        ServiceCommand::Inspect { name } => {
            let name = name.unwrap_or_default();
            let mut service = session.client.call(ops::GetService::at(session.tenant(), &name)).await?;
            crate::folder_names::apply(session, &mut service.item.spec.machine.folders).await;
            output::print_details(session.global.output, &service, &service.item.name)
        }
        ServiceCommand::Update(args) => update(session, *args).await,
        ServiceCommand::Scale(args) => scale(session, &args).await,
        ServiceCommand::Restart { names, keep_secrets, recreate } => {
            if !recreate {
                warn_of_replacement(session).await;
            }
            let restart = |tenant: &str, name: &str| {
                ops::RestartService::at(tenant, name)
                    .with_each(ops::RestartServiceQuery::KEEP_SECRETS, keep_secrets.then_some(true))
                    .with_each(ops::RestartServiceQuery::RECREATE, recreate.then_some(true))
            };
            lifecycle::run(session, &names, LifecycleAction::Restart, restart).await
        }
        ServiceCommand::Stop { names, force } => {
            let stop = |tenant: &str, name: &str| {
                ops::StopService::at(tenant, name).with_each(ops::StopServiceQuery::FORCE, force.then_some(true))
            };
            lifecycle::run(session, &names, LifecycleAction::Stop, stop).await
        }
        ServiceCommand::Start { names } => {
            lifecycle::run(session, &names, LifecycleAction::Start, ops::StartService::at).await
        }
        ServiceCommand::Rollback { name, to } => roll_back(session, &name, RollBackService { to }).await,
        ServiceCommand::Resume { name } => post_action(session, ops::ResumeService::at(session.tenant(), &name)).await,
        ServiceCommand::RotateToken { name } => rotate_token(session, &name).await,
        ServiceCommand::Run { name } => post_action(session, ops::RunService::at(session.tenant(), &name)).await,
        ServiceCommand::Delete { names, force } => delete(session, &names, force).await,
        ServiceCommand::Logs(args) => logs::run(session, args).await,
        ServiceCommand::Export(args) => deployments::export(session, args).await,
        ServiceCommand::Unexport { name } => deployments::unexport(session, &name).await,
    }
}

fn print_service(session: &Session, service: &Service) -> Result<()> {
    output::print_name(session.global.output, service, &service.name)
}

/// With `--wait`, waits until all machines are ready or the job has run.
async fn wait_if_requested(session: &mut Session, service: Service) -> Result<Service> {
    if service.stopped && !session.global.dry_run {
        let name = &service.name;
        session.info(&format!("{name} is stopped; the change takes effect with `smartnode service start {name}`"));
    }
    if !session.should_wait() || service.stopped {
        return Ok(service);
    }
    allow_for_shutdown(session, &service.spec.machine);
    let status_command = format!("smartnode service inspect {}", service.name);
    let response = wait_for_service::<ItemResponse<Service>>(session, &service.name, &status_command).await?;
    Ok(response.map_or(service, |response| response.item))
}

/// Like [`wait_if_requested`], and then reports the project version that `monitor` watches.
async fn wait_for_version(session: &mut Session, service: Service, monitor: Option<Operation>) -> Result<Service> {
    let result = wait_if_requested(session, service).await;
    // After a failed update, the monitor tells what was rolled back.
    match monitor.filter(|_| result.as_ref().err().is_none_or(|error| error.exit == Exit::Conflict)) {
        Some(monitor) => {
            let reported = version::report(session, monitor).await;
            result.and_then(|service| reported.map(|()| service))
        }
        None => result,
    }
}

async fn create(session: &mut Session, args: CreateServiceArgs) -> Result<()> {
    let scaling = args.scaling.scaling();
    let CreateArgs { name, image, mut flags, command } = args.machine;
    let rollout = Rollout::check(session, (SiteDeploymentKind::Service, &name), args.sites.request()).await?;
    if flags.guest.is_vm() && !flags.disk.wants_volume() && !flags.inside.volumes.iter().any(|it| it.ends_with(":/")) {
        let source = format!("{name}-disk-#");
        machine::guest::check_unused_boot_volume(session, &name, &source).await?;
        flags.inside.volumes.push(format!("{source}:/"));
    }
    let Some(machine) = machine::create::build_spec(session, (&name, &image), flags, command).await? else {
        return Ok(());
    };
    let spec = ServiceSpec {
        // A service that can scale to zero starts with one machine, to verify that it works.
        replicas: args.replicas.or(scaling.as_ref().map(|scaling| scaling.min.max(1))).unwrap_or(1),
        every_node: args.every_node,
        update: args.policy.policy(),
        scaling,
        job: args.job.into_job(),
        ..ServiceSpec::new(MachineSpec { api: args.api, ..machine })
    };
    if rollout.has_changes() {
        rollout.check_names(session, vec![service_names(&name, &spec.machine)]).await?;
    }
    let body = CreateService { name, spec };
    if lacks_only_image(session, ops::CreateService::at(session.tenant()).body(&body)).await {
        return session.report_done(&format!("service {} would be created", body.name));
    }
    let created = session.write(ops::CreateService::at(session.tenant()).body(&body)).await?;
    route_changes::warn(session, &[], &created.spec.machine.domains).await;
    warn_skipped_nodes(session, &created).await;
    check_blocked(session, &created)?;
    // With --overflow, the local machines may never all be placed.
    rollout.finish(session, false).await?;
    let created =
        if args.sites.request().overflow.is_some() { created } else { wait_if_requested(session, created).await? };
    print_service(session, &created)
}

/// Warns if an every-node service leaves out the nodes for which its image has no variant.
async fn warn_skipped_nodes(session: &mut Session, service: &Service) {
    if service.spec.every_node
        && let Ok(Some(image)) = crate::image::find(session, &service.spec.machine.image).await
    {
        for architecture in image.architectures.iter().flat_map(|it| it.missing.keys()) {
            let (name, image) = (&service.name, &image.name);
            session.info(&format!("warning: {name} skips {architecture} nodes: image {image} has no variant for them"));
        }
    }
}

/// Warns if a limit prevents some of the service's machines from being created. With `--dry-run --wait` this is an
/// error, since the real command would time out.
fn check_blocked(session: &Session, service: &Service) -> Result<()> {
    let Some(reason) = &service.waiting else { return Ok(()) };
    let message = format!("some machines of {} cannot be created: {reason}", service.name);
    if session.global.dry_run && session.global.wait {
        return Err(CliError::new(Exit::Conflict, message));
    }
    session.info(&format!("warning: {message}"));
    Ok(())
}

fn describe_changes(name: &str, changes: &ServiceChanges, dry_run: bool) -> String {
    let replaced = "(rolling update)";
    summarize(name, [(&changes.at_once[..], "(in place)"), (&changes.by_replacement[..], replaced)], None, dry_run)
}

/// Pulls the image named in the update if necessary. If the update names no image but `pull` is set, pulls the
/// service's current image again.
async fn fetch_image(session: &mut Session, name: &str, body: &mut UpdateService) -> Result<()> {
    if let Some(Value::String(wanted)) = body.spec.get_mut("machine").and_then(|machine| machine.get_mut("image")) {
        let policy = if body.pull { PullPolicy::Always } else { PullPolicy::Missing };
        *wanted = image::ensure_image(session, wanted, policy).await?;
    } else if body.pull {
        let ItemResponse { item, .. } = session.client.call(ops::GetService::at(session.tenant(), name)).await?;
        image::pull_again(session, &item.spec.machine.image, item.image_reference.as_deref()).await?;
    }
    Ok(())
}

async fn patch_service(session: &mut Session, name: &str, mut body: UpdateService) -> Result<()> {
    if let Some(Value::Object(scaling)) = body.spec.get_mut("scaling")
        && !scaling.contains_key("cpu_percent")
        && session.client.call(ops::GetService::at(session.tenant(), name)).await?.item.spec.scaling.is_none()
    {
        scaling.insert("cpu_percent".to_owned(), args::DEFAULT_CPU_PERCENT.into());
    }
    if lacks_only_image(session, ops::UpdateService::at(session.tenant(), name).body(&body)).await {
        return session.report_done(&format!("service {name} would be updated"));
    }
    let notes = new_volume_notes(session, body.spec.get("machine").and_then(|machine| machine.get("volumes"))).await;
    let sets_routes = body.spec.get("machine").is_some_and(|machine| machine.get("domains").is_some());
    let old_routes = if sets_routes { Some(route_changes::service_routes(session, name).await) } else { None };
    let updated = session.write(ops::UpdateService::at(session.tenant(), name).body(&body)).await?;
    notes.iter().for_each(|note| session.info(note));
    session.info(&describe_changes(name, &updated.changes, session.global.dry_run));
    let UpdatedService { service, changes } = updated;
    if let Some(old_routes) = old_routes {
        route_changes::warn(session, &old_routes, &service.spec.machine.domains).await;
    }
    let sets_image = body.spec.get("machine").is_some_and(|machine| machine.get("image").is_some());
    if sets_image
        && !body.pull
        && let Some(warning) = stale_image_warning(service.image_reference.as_deref(), &changes.by_replacement)
    {
        session.info(&warning);
    }
    warn_skipped_nodes(session, &service).await;
    check_blocked(session, &service)?;
    let pending = if changes.by_replacement.is_empty() { None } else { version::find(session, &service).await };
    let updated = UpdatedService { service: wait_for_version(session, service, pending).await?, changes };
    output::print_name(session.global.output, &updated, name)
}

/// Checks that the service exists, and that its updated spec collides with nothing at its other sites.
async fn check_site_names(session: &mut Session, rollout: &Rollout, name: &str, body: &UpdateService) -> Result<()> {
    let service = session.client.call(ops::GetService::at(session.tenant(), name)).await?;
    // The update itself reports an invalid patch.
    let Ok(spec) = body.applied_to(&service.item.spec) else { return Ok(()) };
    let mut names = service_names(name, &spec.machine);
    if body.pull {
        // The node would check the digest that the update replaces.
        names.image.clear();
    }
    rollout.check_names(session, vec![names]).await
}

async fn update(session: &mut Session, mut args: UpdateServiceArgs) -> Result<()> {
    let (secrets, volumes) = (std::mem::take(&mut args.secrets), std::mem::take(&mut args.volumes));
    let rollout = Rollout::check(session, (SiteDeploymentKind::Service, &args.name), args.sites.request()).await?;
    let (name, mut body) = (args.name.clone(), args.into_request());
    if body == UpdateService::default() && secrets == SecretFlags::default() && volumes.is_empty() {
        if rollout.has_changes() {
            check_site_names(session, &rollout, &name, &body).await?;
            rollout.finish(session, false).await?;
            session.report_dry_run();
            return session.report_done(&format!("updated the sites of {name}"));
        }
        return Err(CliError::new(Exit::Usage, "nothing to update").hint("smartnode service update --help"));
    }
    fetch_image(session, &name, &mut body).await?;
    if !volumes.is_empty() {
        let service = session.client.call(ops::GetService::at(session.tenant(), &name)).await?;
        let mounts = json!(volumes.apply_to(service.item.spec.machine.volumes)?);
        body.spec.entry("machine".to_owned()).or_insert_with(|| json!({}))["volumes"] = mounts;
    }
    if secrets != SecretFlags::default() {
        let service = session.client.call(ops::GetService::at(session.tenant(), &name)).await?;
        if let Some(secrets) = secrets.build_patch(session, &service.item.spec.machine.secrets).await? {
            body.spec.entry("machine".to_owned()).or_insert_with(|| json!({}))["secrets"] = secrets;
        }
    }
    // At its current sites, only a new mount can collide.
    let sets_volumes = body.spec.get("machine").is_some_and(|machine| machine.get("volumes").is_some());
    if rollout.has_changes() || (sets_volumes && rollout.has_sites(session).await) {
        check_site_names(session, &rollout, &name, &body).await?;
    }
    patch_service(session, &name, body).await?;
    rollout.finish(session, false).await
}

async fn scale(session: &mut Session, args: &ScaleArgs) -> Result<()> {
    if args.lacks_range() {
        let message = "--cpu, --requests and --metric require a replica range";
        return Err(CliError::new(Exit::Usage, message)
            .hint("specify a range: smartnode service scale web=2..10 --requests 200"));
    }
    for (name, wanted) in &args.services {
        patch_service(session, name, args.to_request(*wanted)).await?;
    }
    Ok(())
}

async fn post_action(session: &mut Session, call: Call<impl DryRun + JsonOperation<Output = Service>>) -> Result<()> {
    let service: Service = session.write(call).await?;
    let service = wait_if_requested(session, service).await?;
    print_service(session, &service)
}

async fn roll_back(session: &mut Session, name: &str, request: RollBackService) -> Result<()> {
    let old_routes = route_changes::service_routes(session, name).await;
    let service: Service = session.write(ops::RollBackService::at(session.tenant(), name).body(&request)).await?;
    route_changes::warn(session, &old_routes, &service.spec.machine.domains).await;
    let pending = version::find(session, &service).await;
    if pending.is_some() {
        let reference = service.image_reference.as_deref().map(image::short_reference);
        let target = reference.as_ref().unwrap_or(&service.spec.machine.image);
        session.info(&format!("rolling back service {name} to image {target}"));
    }
    let service = wait_for_version(session, service, pending).await?;
    print_service(session, &service)
}

async fn rotate_token(session: &mut Session, name: &str) -> Result<()> {
    let service = session.write(ops::RotateServiceToken::at(session.tenant(), name)).await?;
    let (next, needs_rollout) = match service.rollout.state {
        _ if service.spec.job.is_some() => ("the job gets the new token on its next run", false),
        RolloutState::Paused => {
            ("its update is paused; resume it or roll it back so that its machines get the new token", true)
        }
        _ => ("its machines receive the new token through a rolling update", true),
    };
    let verb = if session.global.dry_run { "would revoke" } else { "revoked" };
    session.info(&format!("{verb} the token of {name}; {next}"));
    let service = if needs_rollout { wait_if_requested(session, service).await? } else { service };
    print_service(session, &service)
}

async fn delete(session: &mut Session, names: &[String], force: bool) -> Result<()> {
    for name in names {
        crate::kinds::check_service(session, name).await?;
    }
    if !force {
        let (which, whose) = match names {
            [name] => (format!("service {name}"), "its"),
            names => (format!("services {}", names.join(", ")), "their"),
        };
        let tenant = session.global.tenant();
        session.confirm(&format!("Delete {which} from tenant {tenant}, including {whose} machines and disks"))?;
    }
    for name in names {
        let before = session.client.call(ops::GetService::at(session.tenant(), name)).await?;
        session.write_no_response(ops::DeleteService::at(session.tenant(), name)).await?;
        route_changes::warn(session, &before.item.spec.machine.domains, &[]).await;
        if session.should_wait() {
            allow_for_shutdown(session, &before.item.spec.machine);
            for machine in &before.item.machines {
                let gone = ops::GetMachine::at(session.tenant(), &machine.name).wait("gone");
                session.wait_for::<Value>(gone, "smartnode machine list").await?;
            }
        }
        session.report_done(&format!("service {name} deleted"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_shows_how_changes_are_applied() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let changes =
            ServiceChanges { at_once: names(&["replicas"]), by_replacement: names(&["image", "memory_bytes"]) };
        let text = describe_changes("web", &changes, true);
        assert_eq!(text, "would update web: replicas (in place); image, memory (rolling update)");
        assert_eq!(describe_changes("web", &ServiceChanges::default(), false), "web unchanged");
    }

    #[test]
    fn state_column_describes_rollouts_and_jobs() {
        let service = |overrides: Value| -> Service {
            let mut fields = json!({
                "tenant": "acme", "name": "web", "spec": {"machine": {"image": "http"}}, "image_digest": "", "template": 1,
                "rollout": {"state": "rolled-back", "since_ms": 1, "reason": "web-4: no luck"}, "wanted": 3, "ready": 3,
                "machines": [], "created_ms": 1, "revision": 1,
            });
            for (field, value) in overrides.as_object().unwrap() {
                fields[field] = value.clone();
            }
            serde_json::from_value(fields).unwrap()
        };
        assert_eq!(service(json!({})).cells(1)[1..3], ["3/3", "rolled back (web-4: no luck)"]);
        let job = json!({"machine": {"image": "http"}, "job": {"schedule": "@daily"}});
        assert_eq!(describe_state(&service(json!({"spec": job})), 82_800_000), "job, schedule @daily; next in 1h 0m");
        let run = json!({"number": 1, "due_ms": 1, "begun_ms": 1, "tries": 1, "ended_ms": 1, "failure": "no luck"});
        assert_eq!(
            describe_state(&service(json!({"spec": job, "runs": [run]})), 61_001),
            "job, failed 1m ago (no luck); next in 23h 58m"
        );
    }
}
