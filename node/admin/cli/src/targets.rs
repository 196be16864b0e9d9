//! Lets machine and service commands accept service names and the names in compose files.
//!
//! The exact name of a command's own kind of resource always wins. A name that matches nothing is passed on unchanged,
//! so that the command reports it.

use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{MachineState, Service};
use smartnode_settings::error::{CliError, Exit, Result};

use super::compose::{exists, find_service, is_in_project};
use super::machine::{self, MachineCommand, MachineName};
use super::merged_logs::{LogSelection, print_logs};
use super::migration::{self, MoveArgs};
use super::network::{self, NetworkCommand};
use super::service::{self, ServiceCommand};
use super::session::Session;
use super::site::standbys::{self, StandbyCommand};
use super::streams::{self, LogsArgs};
use super::tenant_scope::split_name;
use super::terminal::ExecArgs;
use super::top::TopArgs;

pub(crate) async fn run_service(session: &mut Session, mut command: ServiceCommand) -> Result<()> {
    use ServiceCommand::*;
    let names: Vec<&mut String> = match &mut command {
        Restart { names, .. } | Stop { names, .. } | Start { names } => names.iter_mut().collect(),
        Rollback { name, .. } | Resume { name } | RotateToken { name } | Run { name } => vec![name],
        Inspect { name } => name.iter_mut().collect(),
        Scale(args) => args.services.iter_mut().map(|(name, _)| name).collect(),
        Logs(args) => vec![&mut args.name],
        Update(args) => vec![&mut args.name],
        Export(args) => match exists(session, ops::GetMachine::at(session.tenant(), &args.name)).await {
            Ok(false) => vec![&mut args.name],
            _ => Vec::new(),
        },
        Unexport { name } => return unexport(session, name).await,
        // A repeated deletion must not reach another project's service with that short name.
        Delete { names, .. } if is_in_project(&session.global) && session.global.idempotency_key.is_none() => {
            names.iter_mut().collect()
        }
        Delete { .. } | Create(_) | List(_) => Vec::new(),
    };
    for name in names {
        if let Some(service) = resolve(session, ops::GetService::at, name).await? {
            *name = service;
        }
    }
    service::run(session, command).await
}

/// Tries the exact name first, since an export can outlive its service.
async fn unexport(session: &mut Session, name: &str) -> Result<()> {
    let Err(error) = service::run(session, ServiceCommand::Unexport { name: name.to_owned() }).await else {
        return Ok(());
    };
    let name = service_instead(session, name, error).await?.name;
    service::run(session, ServiceCommand::Unexport { name }).await
}

pub(crate) async fn run_machine(session: &mut Session, mut command: MachineCommand) -> Result<u8> {
    use MachineCommand::*;
    match &mut command {
        Start(_) | Restart(_) | Stop { .. } => return change_state(session, command).await,
        Exec(args) => return exec(session, args).await,
        Inspect(args) => return inspect(session, &args.name).await,
        Logs(args) => return logs(session, args.clone()).await.map(|()| 0),
        Move(args) if session.global.site.is_some() => resolve_locally(session, &mut args.name).await?,
        Move(args) => return move_machine(session, args.clone()).await.map(|()| 0),
        Console(MachineName { name }) | Forward { name, .. } => resolve_machine(session, name, pick_machine).await?,
        Firewall { name, rules, clear: false } if rules.is_empty() => {
            resolve_machine(session, name, any_machine).await?
        }
        Cp(args) => {
            resolve_path(session, &mut args.from, any_machine).await?;
            resolve_path(session, &mut args.to, only_machine).await?;
        }
        Top(args) => resolve_top(session, args).await?,
        Create(_) | List(_) | Update(_) | Delete(_) | Firewall { .. } => {}
    }
    let (name, verb) = match &command {
        Update(args) => (args.name.clone(), "update"),
        Firewall { name, .. } => (name.clone(), "update"),
        Delete(args) if args.machines.names.len() == 1 => (args.machines.names[0].clone(), "delete"),
        _ => return machine::run(session, command).await,
    };
    let Err(error) = machine::run(session, command).await else { return Ok(0) };
    let service = service_instead(session, &name, error).await?.name;
    Err(CliError::new(Exit::NotFound, format!("machine {name} not found; {name} is a service"))
        .hint(format!("smartnode service {verb} {service}")))
}

/// `machine start`, `stop` and `restart`.
async fn change_state(session: &mut Session, mut command: MachineCommand) -> Result<u8> {
    let machines = match &mut command {
        MachineCommand::Start(machines) | MachineCommand::Restart(machines) | MachineCommand::Stop { machines, .. } => {
            &mut machines.names
        }
        _ => return machine::run(session, command).await,
    };
    let mut names = Vec::new();
    for name in std::mem::take(machines) {
        match resolve(session, ops::GetMachine::at, &name).await? {
            Some(service) => names.push(service),
            None => machines.push(name),
        }
    }
    let has_machines = !machines.is_empty();
    if !names.is_empty() {
        let for_services = match command {
            MachineCommand::Start(_) => ServiceCommand::Start { names },
            MachineCommand::Stop { force, .. } => ServiceCommand::Stop { names, force },
            _ => ServiceCommand::Restart { names, keep_secrets: false, recreate: false },
        };
        service::run(session, for_services).await?;
    }
    if has_machines { machine::run(session, command).await } else { Ok(0) }
}

pub(crate) async fn run_network(session: &mut Session, mut command: NetworkCommand) -> Result<()> {
    if let NetworkCommand::Trace(args) = &mut command {
        // The node resolves the destination, as the source's DNS would.
        resolve_machine(session, &mut args.from, pick_machine).await?;
    }
    network::run(session, command).await
}

/// Separates the services from the machines that `top` names.
pub(crate) async fn resolve_top(session: &mut Session, args: &mut TopArgs) -> Result<()> {
    for name in std::mem::take(&mut args.names) {
        let (tenant, machine) = split_name(session, &name);
        let get = ops::GetMachine::at(tenant, machine);
        if exists(session, get).await? {
            args.names.push(name);
        } else {
            let service = find_service(session, &name).await?;
            args.services.push(service.ok_or_else(|| Failure::not_found("machine", &name))?);
        }
    }
    Ok(())
}

pub(crate) async fn run_standby(session: &mut Session, mut command: StandbyCommand) -> Result<()> {
    use StandbyCommand::{Checkpoints, Create, Delete, Inspect, List, Promote};
    match &mut command {
        Create { name, .. } | Delete { name, .. } | Inspect { name } | Promote { name, .. } => {
            resolve_locally(session, name).await?
        }
        Checkpoints { name } | StandbyCommand::Clone { name, .. } => resolve_locally(session, name).await?,
        List => {}
    }
    standbys::run(session, command).await
}

/// Replaces a name from a compose file by that of its service at this site, whatever `--site` says.
async fn resolve_locally(session: &mut Session, name: &mut String) -> Result<()> {
    let site = session.client.site.take();
    let service = resolve(session, ops::GetMachine::at, name).await;
    session.client.site = site;
    service.map(|service| service.into_iter().for_each(|service| *name = service))
}

/// The service that `name` refers to, unless `get` finds a resource with exactly that name.
async fn resolve<O>(session: &mut Session, get: fn(&str, &str) -> Call<O>, name: &str) -> Result<Option<String>> {
    match exists(session, get(session.tenant(), name)).await {
        Ok(false) => find_service(session, name).await,
        Err(error) if error.exit != Exit::Denied => Err(error),
        // After a denial, the command's own request names the missing permission.
        _ => Ok(None),
    }
}

async fn get_service(session: &mut Session, name: &str) -> Result<Service> {
    Ok(session.client.call(ops::GetService::at(session.tenant(), name)).await?.item)
}

/// Chooses one of a service's machines.
type Picker = fn(&Service) -> Result<String>;

/// Replaces a service's name by that of one of its machines.
async fn resolve_machine(session: &mut Session, name: &mut String, pick: Picker) -> Result<()> {
    if let Some(service) = resolve(session, ops::GetMachine::at, name).await? {
        *name = pick(&get_service(session, &service).await?)?;
    }
    Ok(())
}

/// Like [`resolve_machine`], for an argument of `cp`.
async fn resolve_path(session: &mut Session, argument: &mut String, pick: Picker) -> Result<()> {
    if let Some((name, path)) = super::copy::split_machine(argument) {
        let mut name = name.to_owned();
        resolve_machine(session, &mut name, pick).await?;
        *argument = format!("{name}:{path}");
    }
    Ok(())
}

/// The service that `name` refers to, after a command has failed to use it as a machine; otherwise that `error`.
/// Trying the machine first costs no extra request in the common case.
async fn service_instead(session: &mut Session, name: &str, error: CliError) -> Result<Service> {
    if error.exit != Exit::NotFound && name.parse::<fabric::model::Name>().is_ok() {
        return Err(error);
    }
    match resolve(session, ops::GetMachine::at, name).await {
        Ok(Some(service)) => get_service(session, &service).await,
        Err(ambiguous) if ambiguous.exit == Exit::Conflict => Err(ambiguous),
        _ => Err(error),
    }
}

async fn exec(session: &mut Session, args: &ExecArgs) -> Result<u8> {
    let error = match machine::run(session, MachineCommand::Exec(args.clone())).await {
        Err(error) => error,
        result => return result,
    };
    let name = pick_machine(&service_instead(session, &args.name, error).await?)?;
    machine::run(session, MachineCommand::Exec(ExecArgs { name, ..args.clone() })).await
}

async fn inspect(session: &mut Session, name: &str) -> Result<u8> {
    let command = |name: String| MachineCommand::Inspect(MachineName { name });
    let Err(error) = machine::run(session, command(name.to_owned())).await else { return Ok(0) };
    let service = service_instead(session, name, error).await?;
    let name = any_machine(&service)?;
    session.info(&format!("showing machine {name}; for its service, run `smartnode service inspect {}`", service.name));
    machine::run(session, command(name)).await
}

async fn logs(session: &mut Session, args: LogsArgs) -> Result<()> {
    let Err(error) = streams::run_logs(session, args.clone()).await else { return Ok(()) };
    let LogsArgs { name, follow, tail, since, until, timestamps } = args;
    let service = service_instead(session, &name, error).await?.name;
    let machines = async |session: &mut Session| -> Result<Vec<String>> {
        Ok(get_service(session, &service).await?.machines.into_iter().map(|machine| machine.name).collect())
    };
    let selection = LogSelection { follow, timestamps, tail: tail.0, since, until, is_progress: false };
    print_logs(session, &selection, machines).await
}

async fn move_machine(session: &mut Session, args: MoveArgs) -> Result<()> {
    let Err(error) = migration::run(session, args.clone()).await else { return Ok(()) };
    let name = only_machine(&service_instead(session, &args.name, error).await?)?;
    migration::run(session, MoveArgs { name, ..args }).await
}

/// Like [`pick_machine`], for commands that also work on a stopped machine.
fn any_machine(service: &Service) -> Result<String> {
    pick_machine(service).or_else(|error| service.machines.last().map(|machine| machine.name.clone()).ok_or(error))
}

/// For commands that change a machine, where an arbitrary choice would be wrong.
fn only_machine(service: &Service) -> Result<String> {
    if service.machines.len() <= 1 {
        return any_machine(service);
    }
    let names: Vec<&str> = service.machines.iter().map(|machine| machine.name.as_str()).collect();
    let message = format!("service {} has several machines: {}", service.name, names.join(", "));
    Err(CliError::new(Exit::Conflict, message).hint("use one of these names"))
}

/// Prefers a ready, up-to-date machine. An unhealthy one is still useful for debugging.
fn pick_machine(service: &Service) -> Result<String> {
    let running = service.machines.iter().filter(|machine| machine.state == MachineState::Running);
    let best = running.min_by_key(|machine| (machine.leaving, !machine.ready, machine.template != service.template));
    let name = &service.name;
    match best {
        Some(machine) => Ok(machine.name.clone()),
        None if service.stopped => Err(CliError::new(Exit::Conflict, format!("service {name} is stopped"))
            .hint(format!("smartnode service start {name}"))),
        None => Err(CliError::new(Exit::Conflict, format!("service {name} has no running machine"))
            .hint(format!("smartnode service inspect {name}"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reads_pick_a_replica_and_changes_need_a_single_one() {
        let machine = |name: &str, state: &str| json!({"name": name, "state": state, "ready": false, "template": 1});
        let service = json!({
            "tenant": "acme", "name": "web", "spec": {"machine": {"image": "http"}}, "image_digest": "", "template": 1,
            "rollout": {"state": "done", "since_ms": 1}, "wanted": 2, "ready": 0, "created_ms": 1, "revision": 1,
            "machines": [machine("web-1", "running"), machine("web-2", "stopped")],
        });
        let mut service: Service = serde_json::from_value(service).unwrap();
        assert_eq!(any_machine(&service).unwrap(), "web-1");
        assert!(only_machine(&service).unwrap_err().cause.ends_with("web-1, web-2"));
        service.machines.remove(0);
        assert_eq!(only_machine(&service).unwrap(), "web-2");
        assert!(pick_machine(&service).is_err());
    }
}
