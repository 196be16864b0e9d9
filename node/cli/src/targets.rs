//! Lets machine and service commands accept service names and the names in compose files.
//!
//! The exact name of a command's own kind of resource always wins. A name that matches nothing is passed on unchanged,
//! so that the command reports it.

use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{MachineState, Service};
use smartnode_settings::error::{CliError, Exit, Result};

use super::compose::{exists, find_service};
use super::machine::{self, MachineCommand};
use super::service::{self, ServiceCommand};
use super::session::Session;
use super::site::standbys::{self, StandbyCommand};
use super::terminal::ExecArgs;

pub(crate) async fn run_service(session: &mut Session, mut command: ServiceCommand) -> Result<()> {
    let names: Vec<&mut String> = match &mut command {
        ServiceCommand::Restart { names, .. }
        | ServiceCommand::Stop { names, .. }
        | ServiceCommand::Start { names } => names.iter_mut().collect(),
        ServiceCommand::Scale(args) => args.services.iter_mut().map(|(name, _)| name).collect(),
        ServiceCommand::Logs(args) => vec![&mut args.name],
        _ => Vec::new(),
    };
    for name in names {
        if let Some(service) = resolve(session, ops::GetService::at, name).await? {
            *name = service;
        }
    }
    service::run(session, command).await
}

pub(crate) async fn run_machine(session: &mut Session, mut command: MachineCommand) -> Result<u8> {
    let machines = match &mut command {
        MachineCommand::Exec(args) => return exec(session, args).await,
        MachineCommand::Move(args) if session.global.site.is_some() => {
            resolve_locally(session, &mut args.name).await?;
            return machine::run(session, command).await;
        }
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
            _ => ServiceCommand::Restart { names, keep_secrets: false },
        };
        service::run(session, for_services).await?;
    }
    if has_machines { machine::run(session, command).await } else { Ok(0) }
}

pub(crate) async fn run_standby(session: &mut Session, mut command: StandbyCommand) -> Result<()> {
    use StandbyCommand::{Create, Delete, Inspect, List, Promote};
    match &mut command {
        Create { name, .. } | Delete { name, .. } | Inspect { name } | Promote { name, .. } => {
            resolve_locally(session, name).await?
        }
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
    if exists(session, get(session.tenant(), name)).await? { Ok(None) } else { find_service(session, name).await }
}

/// Tries the name as a machine first, which costs no extra request in the common case.
async fn exec(session: &mut Session, args: &ExecArgs) -> Result<u8> {
    let error = match machine::run(session, MachineCommand::Exec(args.clone())).await {
        Err(error) if error.exit == Exit::NotFound || args.name.parse::<fabric::model::Name>().is_err() => error,
        result => return result,
    };
    let Some(service) = resolve(session, ops::GetMachine::at, &args.name).await? else { return Err(error) };
    let name = pick_machine(&session.client.call(ops::GetService::at(session.tenant(), &service)).await?.item)?;
    machine::run(session, MachineCommand::Exec(ExecArgs { name, ..args.clone() })).await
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
