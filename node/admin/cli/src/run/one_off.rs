//! `run --like`: runs a one-off command in a machine with the image, environment, secrets, volumes and networks of a
//! service's machines, as `docker compose run` does.

use std::path::Path;

use clap::Args;
use fabric::model::{SERVICE_LABEL, VolumeMount};
use serde_json::{Value, json};
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::Class;
use smartnode_api_types::limits::API_WAIT_MAX;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    Attachment, HealthCheck, ItemResponse, Machine, MachineSpec, OnLoss, Restart, Service, is_one_off_name,
};
use smartnode_settings::ALIASES_LABEL;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::compose;
use crate::machine::create::{self, MachineFlags};
use crate::output;
use crate::session::Session;
use crate::streams::print_log;
use crate::terminal::termination_signal;

#[derive(Debug, Args)]
pub(crate) struct OneOffArgs {
    /// Run a one-off command with this service's image and settings, like docker compose run; omit IMAGE. Exits with
    /// the command's exit code and deletes the machine
    #[arg(long, value_name = "SERVICE")]
    pub like: Option<String>,
    /// Run in the background (always the case without --like)
    #[arg(short, long)]
    pub detach: bool,
    /// In a compose project, treat IMAGE as the name of a service, as with --like
    #[arg(long, conflicts_with = "detach")]
    pub rm: bool,
    /// No effect: a one-off command has no terminal
    #[arg(short = 'T', long = "no-tty", alias = "no-TTY", hide = true, conflicts_with = "tty")]
    _no_tty: bool,
    /// No effect: dependencies are never started
    #[arg(long = "no-deps", hide = true)]
    _no_deps: bool,
}

/// Runs a command in a new machine `name` that uses the machine spec of `service`. Returns the command's exit code.
pub(crate) async fn run(
    session: &mut Session,
    service: &str,
    name: &str,
    (flags, command): (MachineFlags, Vec<String>),
    detach: bool,
) -> Result<u8> {
    if !detach && (flags.inside.tty || flags.inside.interactive) {
        let error = CliError::new(Exit::Usage, "run --like does not support --tty or --interactive");
        return Err(error.hint("use one of the service's machines: smartnode exec -it MACHINE CMD"));
    }
    let service = fetch_service(session, service).await?;
    let (service, machine) = (service.name, service.spec.machine);
    let has_networks = !flags.networks.is_empty();
    let Some(overrides) = create::build_spec(session, (name, &machine.image), flags, command).await? else {
        return Ok(0);
    };
    let spec =
        one_off_spec(machine, &overrides, has_networks).map_err(|error| CliError::from_error(Exit::Failed, &error))?;
    let body = json!({ "name": name, "spec": spec });
    if is_one_off_name(name) {
        let create = ops::CreateOneOff::at(session.tenant(), &service).partial_body(&body);
        session.client.call_only(create.dry_run(session.global.dry_run)).await?;
        session.report_dry_run();
    } else {
        session.write_no_response(ops::CreateMachine::at(session.tenant()).partial_body(&body)).await?;
    }
    if detach && session.should_wait() {
        crate::waiting::wait_for_machine(session, name, "running").await?;
    }
    match session.global.dry_run {
        true => Ok(0),
        false if detach => output::print_name(session.global.output, &name, name).map(|()| 0),
        false => run_attached(session, name).await,
    }
}

/// Fetches a service. `service` is tried first as a name in the current directory's Compose project,
/// then as a service name in the tenant, then as any other short name.
async fn fetch_service(session: &mut Session, service: &str) -> Result<Service> {
    let project_name = compose::service_name(&session.global, service);
    let planned = project_name.as_ref().ok().cloned().flatten();
    for name in planned.iter().map(String::as_str).chain([service]) {
        match session.client.call(ops::GetService::at(session.tenant(), name)).await {
            // A name from a compose file may contain characters that are invalid in the cluster.
            Err(failure) if matches!(failure.class, Class::NotFound | Class::Invalid) => {}
            found => return Ok(found?.item),
        }
    }
    if project_name.is_ok()
        && let Some(name) = compose::find_service(session, service).await?
    {
        return Ok(session.client.call(ops::GetService::at(session.tenant(), &name)).await?.item);
    }
    // Report unreadable compose files, since they may define the service.
    let hint = match project_name? {
        Some(_) => format!("deploy it from the compose file first: smartnode up {service}"),
        None => "smartnode service list".to_owned(),
    };
    Err(CliError::new(Exit::NotFound, format!("service {service:?} not found")).hint(hint))
}

/// Builds the one-off machine's spec from the service's template and the command-line overrides. The machine receives
/// none of the service's traffic.
fn one_off_spec(service: MachineSpec, overrides: &MachineSpec, has_networks: bool) -> serde_json::Result<MachineSpec> {
    let mut labels = service.labels;
    labels.retain(|label, _| ![SERVICE_LABEL, ALIASES_LABEL].contains(&label.as_str()));
    let networks = match has_networks {
        true => overrides.networks.clone(),
        false => service.networks.into_iter().map(|it| Attachment { addresses: vec![], ..it }).collect(),
    };
    // The service's arguments do not apply to a different entrypoint.
    let command = if overrides.entrypoint.is_some() { vec![] } else { service.command };
    let health = HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() };
    let (publish, domains, volumes) = (vec![], vec![], shared_volumes(service.volumes));
    let base = MachineSpec { command, labels, networks, health, publish, domains, volumes, api: false, ..service };
    let mut spec = serde_json::to_value(base)?;
    let defaults = serde_json::to_value(MachineSpec::with_image(overrides.image.as_str()))?;
    let Value::Object(overrides) = serde_json::to_value(overrides)? else {
        return serde_json::from_slice(spec.to_string().as_bytes());
    };
    let is_set = |(field, value): &(String, Value)| field != "networks" && defaults.get(field) != Some(value);
    for (field, value) in overrides.into_iter().filter(is_set) {
        let replaces = field == "command" || field == "entrypoint";
        match (&mut spec[field], value) {
            (Value::Object(current), Value::Object(extra)) => current.extend(extra),
            (Value::Array(current), Value::Array(extra)) if !replaces => current.extend(extra),
            (current, value) => *current = value,
        }
    }
    // Never restart or reschedule the machine: the command must not run twice, even if its node fails.
    Ok(MachineSpec {
        restart: Restart::Never,
        on_loss: Some(OnLoss::Wait),
        ..serde_json::from_slice(spec.to_string().as_bytes())?
    })
}

/// Selects the service's volume mounts for a one-off machine. Per-replica volumes (with `#` in their name) are dropped,
/// which exposes the image's files at those paths. That does not work for a path inside a shared volume, so the first
/// replica's volume is mounted there.
fn shared_volumes(volumes: Vec<String>) -> Vec<String> {
    let mounts: Vec<VolumeMount> = volumes.iter().filter_map(|text| VolumeMount::parse(text)).collect();
    let is_nested = |own: &VolumeMount| {
        let encloses = |other: &VolumeMount| Path::new(&own.path).starts_with(&other.path);
        mounts.iter().any(|other| !other.is_per_replica() && !other.is_root_disk() && encloses(other))
    };
    let usable = |text: String| match VolumeMount::parse(&text).filter(VolumeMount::is_per_replica) {
        Some(own) => is_nested(&own).then(|| text.replacen('#', "1", 1)),
        None => Some(text),
    };
    volumes.into_iter().filter_map(usable).collect()
}

/// Streams the command's output. Deletes the machine when the command exits or the user interrupts it.
async fn run_attached(session: &mut Session, name: &str) -> Result<u8> {
    output::mark_stdout_used();
    let result = tokio::select! {
        biased;
        () = termination_signal() => Err(CliError::new(Exit::Interrupted, format!("interrupted; machine {name} deleted"))),
        result = follow_until_exit(session, name) => result,
    };
    if result.as_ref().is_err_and(|error| error.exit == Exit::Unreachable) {
        return result.map_err(|error| {
            error.hint(format!("the command is still running; follow it with: smartnode machine logs -f {name}"))
        });
    }
    // Use a new connection, since the interrupted request may still occupy the current one.
    let delete = match is_one_off_name(name) {
        true => ops::DeleteOneOff::at(session.tenant(), name).erase(),
        false => ops::DeleteMachine::at(session.tenant(), name).erase(),
    };
    if let Err(failure) = session.client.duplicate().call_only(delete).await {
        output::print_error(
            &CliError::from(failure).hint(format!("smartnode machine delete {name}")),
            session.global.quiet,
        );
    }
    result
}

/// Streams the command's output and returns its exit code.
async fn follow_until_exit(session: &mut Session, name: &str) -> Result<u8> {
    let status_command = format!("smartnode machine inspect {name}");
    if let Err(error) = session
        .wait_for::<ItemResponse<Machine>>(ops::GetMachine::at(session.tenant(), name).wait("running"), &status_command)
        .await
    {
        // The wait also fails if a short command has already exited. Only a missing exit code means that the machine
        // failed to start.
        let current: Option<ItemResponse<Machine>> =
            session.client.call(ops::GetMachine::at(session.tenant(), name)).await.ok();
        if current.is_none_or(|current| current.item.status.exit_code.is_none()) {
            return Err(error);
        }
    }
    let (mut reader, mut watcher) = (session.client.duplicate(), session.client.duplicate());
    let log = ops::GetMachineLogs::at(session.tenant(), name).with(ops::LogsQuery::FOLLOW, true);
    let printing = async {
        // The exit code is still available if the log fails.
        let printed = print_log(&mut reader, log, session.global.output, false).await;
        if let Err(error) = &printed {
            output::print_error(error, session.global.quiet);
        }
        Ok::<bool, CliError>(printed.is_err())
    };
    let (is_cut, machine) = tokio::try_join!(printing, wait_for_exit(&mut watcher, session.tenant(), name))?;
    let code = machine.status.exit_code.and_then(|code| u8::try_from(code).ok());
    if is_cut && code == Some(0) {
        return Err(CliError::new(Exit::Failed, "the command succeeded, but its output was cut off")
            .hint(format!("read the output from the stored logs: smartnode logs {name} --search ''")));
    }
    code.ok_or_else(|| CliError::new(Exit::Failed, format!("machine {name} stopped without an exit code")))
}

/// Waits for the process to exit, then stops the machine, which ends its log stream.
async fn wait_for_exit(client: &mut Client, tenant: &str, name: &str) -> Result<Machine> {
    let wait = ops::GetMachine::at(tenant, name).wait("stopped").timeout(API_WAIT_MAX);
    let exited: ItemResponse<Machine> = loop {
        match client.call(wait.clone()).await {
            Err(failure) if failure.class == Class::Timeout => {}
            response => break response?,
        }
    };
    client.call_only(ops::StopMachine::at(tenant, name)).await?;
    Ok(exited.item)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_off_machine_gets_no_per_machine_volumes() {
        let volumes = ["code:/app", "modules-#:/app/modules", "data-#:/data", "logs:/logs:ro", "#-old:/application"];
        let common = shared_volumes(volumes.map(str::to_owned).to_vec());
        assert_eq!(common, ["code:/app", "modules-1:/app/modules", "logs:/logs:ro"]);
        assert_eq!(super::shared_volumes(vec!["root:/".into(), "data-#:/data".into()]), ["root:/"]);
    }
}
