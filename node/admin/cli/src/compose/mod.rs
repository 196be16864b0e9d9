//! `up`, `down`, `ps`, `logs`, `config` and `export`: applications defined by compose files.
//!
//! The compose files exist only on the client, so the client resolves them with `smartnode-compose`. The cluster stores
//! the resolved project and deploys it (`smartnode-deploy`).

mod ambiguous;
mod build;
mod cluster_build;
mod down;
mod export;
mod folder_scan;
mod folder_sync;
mod images;
mod lifecycle;
mod list;
mod local_files;
mod logs;
mod project;
mod service_names;
mod up;

use clap::Args;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_compose::Level;
use smartnode_compose::plan::{names, plan};
use smartnode_settings::error::Result;

pub(crate) use self::ambiguous::{confirm_daemon_stop, confirm_image};
pub(crate) use self::down::{DownArgs, down};
pub(crate) use self::export::{ExportArgs, export};
pub(crate) use self::list::{ProjectsArgs, projects};
use self::local_files::LocalFiles;
pub(crate) use self::logs::{LogsArgs, logs};
use self::project::{ProjectArgs, belongs_to, print_diagnostics, project_label};
use self::service_names::{check_names, check_project};
pub(crate) use self::service_names::{exists, find_service, is_in_project};
pub(crate) use self::up::{UpArgs, up};
use super::flags::{Global, Output};
use super::lists::list_all;
use super::machine::{self, MachineListArgs};
use super::output;
use super::session::Session;

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Print only service names
    #[arg(long, conflicts_with_all = ["images", "volumes"])]
    services: bool,
    /// Print only image names
    #[arg(long, conflicts_with = "volumes")]
    images: bool,
    /// Print only volume names
    #[arg(long)]
    volumes: bool,
}

/// `config`: prints the resolved file, like `docker compose config`. Sends no request.
pub(crate) fn config(global: &Global, args: &ConfigArgs) -> Result<()> {
    let project = args.project.load(&[])?;
    let names: Option<Vec<String>> = if args.services {
        Some(project.services().map(|(name, _)| name.clone()).collect())
    } else if args.images {
        Some(project.images())
    } else if args.volumes {
        Some(project.root.entries("volumes").map(|(name, _)| name.clone()).collect())
    } else {
        None
    };
    if let Some(names) = names {
        return output::print_names(global.output, &names, &names);
    }
    let planned = plan(&LocalFiles, &project);
    let diagnostics = match &planned {
        Ok(plan) => &plan.remarks,
        Err(_) => &project.diagnostics,
    };
    print_diagnostics(global.quiet, diagnostics, Level::Warning);
    ambiguous::explain_quiet(global, "to only validate the file, redirect the output to /dev/null");
    output::print_compose_file(global.output, &project.to_printable(), &project.name)
}

/// The name of the current directory's project; `None` if there is no compose file.
pub(crate) fn current_project_name(global: &Global) -> Result<Option<String>> {
    let project = ProjectArgs::current(global);
    if !project.load_options()?.identifies_project(&LocalFiles) {
        return Ok(None);
    }
    Ok(Some(project.resolve()?.0))
}

/// The cluster-side name of a service in the current directory's project; `None` if there is no such project or
/// service.
pub(crate) fn service_name(global: &Global, service: &str) -> Result<Option<String>> {
    let project = ProjectArgs::current(global);
    if !project.load_options()?.identifies_project(&LocalFiles) {
        return Ok(None);
    }
    let (_, Some(project)) = project.resolve()? else { return Ok(None) };
    Ok(Some(names::service_name(&project, service)).filter(|name| names::service_names(&project).contains(name)))
}

#[derive(Debug, Args)]
pub struct PsArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// List all machines of the tenant (the default if there is no compose file)
    #[arg(short, long, conflicts_with = "services")]
    all: bool,
    /// Services to list [default: all in the project]
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

/// `ps`: lists the machines of a project or, outside of a project, all machines, like `docker ps`.
pub(crate) async fn ps(session: &mut Session, args: PsArgs) -> Result<()> {
    ambiguous::explain_quiet(&session.global, "to list names, run `smartnode ps -o name`");
    // As in Docker Compose, `-p NAME ps -a` stays within the project.
    let lists_all = args.all && !session.global.project.is_set();
    let has_project = !lists_all && args.project.load_options()?.identifies_project(&LocalFiles);
    if !has_project {
        return list_outside_project(session, &args.services).await;
    }
    let (name, file) = args.project.resolve()?;
    let mut machines =
        list_all(session, ops::ListMachines::at(session.tenant()).full_page().labels(&[project_label(&name)])).await?;
    if machines.items.is_empty() {
        check_project(session, &args.project).await?;
    }
    check_names(session, &name, file.as_ref(), &machines.items, &args.services).await?;
    machines
        .items
        .retain(|machine| args.services.is_empty() || args.services.iter().any(|service| belongs_to(machine, service)));
    if machines.items.is_empty() && session.global.output == Output::Table {
        let services = args.services.join(" ");
        let of = if services.is_empty() { String::new() } else { format!(" for {services}") };
        let message = format!("project {name} has no machines{of}; start them with: smartnode up {services}");
        let message = crate::hints::restrict_text(&session.client, message.trim_end()).await;
        session.info(&message);
    }
    machine::print_list(session, machines).await
}

/// Lists the machines of these services, or all machines if there are no names.
async fn list_outside_project(session: &mut Session, names: &[String]) -> Result<()> {
    if names.is_empty() {
        return machine::list(session, MachineListArgs::default()).await;
    }
    let mut machines = list_all(session, ops::ListMachines::at(session.tenant()).full_page()).await?;
    let mut services = Vec::new();
    for name in names {
        if machines.items.iter().all(|machine| machine.name != *name) {
            services.push(find_service(session, name).await?.ok_or_else(|| Failure::not_found("service", name))?);
        }
    }
    machines.items.retain(|machine| {
        let service = machine.spec.labels.get(fabric::model::SERVICE_LABEL);
        names.contains(&machine.name) || service.is_some_and(|service| services.contains(service))
    });
    machine::print_list(session, machines).await
}
