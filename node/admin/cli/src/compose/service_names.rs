//! Finds a service by its cluster name, its key in a compose file or its `container_name`.

use serde_json::Value;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::Machine;
use smartnode_compose::Project;
use smartnode_compose::plan::names::{sanitize, service_name, service_names};
use smartnode_settings::ALIASES_LABEL;
use smartnode_settings::error::{CliError, Exit, Result};

use super::local_files::LocalFiles;
use super::project::{ProjectArgs, belongs_to, has_alias, project_label};
use crate::flags::Global;
use crate::lists::list_all;
use crate::session::Session;

/// Whether the resource that `get` requests exists, and the caller can see it.
pub(crate) async fn exists(session: &mut Session, get: Call<impl Sized>) -> Result<bool> {
    match session.client.call_as::<Value>(get).await {
        Ok(_) => Ok(true),
        // A name from a compose file may contain characters that are invalid in the cluster.
        Err(failure) if matches!(failure.class, Class::NotFound | Class::Invalid) => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}

/// Whether a flag, a variable or the current directory selects a project.
pub(crate) fn is_in_project(global: &Global) -> bool {
    ProjectArgs::current(global).load_options().is_ok_and(|options| options.identifies_project(&LocalFiles))
}

/// The cluster name of the service that `name` refers to. In a project's directory, that project's names come first,
/// and the short names of other projects do not count.
pub(crate) async fn find_service(session: &mut Session, name: &str) -> Result<Option<String>> {
    let args = ProjectArgs::current(&session.global);
    let project = is_in_project(&session.global).then(|| args.resolve().map(|(name, _)| name));
    if let Some(Ok(project)) = &project {
        let full_name = sanitize(&format!("{project}-{name}"));
        match find_alias(session, &project_label(project), name, &full_name).await {
            Ok(None) => {}
            // A token that is limited to specific services cannot list them.
            Err(error) if error.exit == Exit::Denied => {
                if exists(session, ops::GetService::at(session.tenant(), &full_name)).await? {
                    return Ok(Some(full_name));
                }
            }
            found => return found,
        }
    }
    if exists(session, ops::GetService::at(session.tenant(), name)).await? {
        return Ok(Some(name.to_owned()));
    }
    match project {
        Some(Ok(_)) => Ok(None),
        Some(Err(error)) => {
            session.info(&format!("warning: failed to look up {name} in the compose file: {}", error.cause));
            Ok(None)
        }
        None => match find_alias(session, ALIASES_LABEL, name, name).await {
            Err(error) if error.exit == Exit::Denied => Ok(None),
            found => found,
        },
    }
}

/// The cluster name of a deployed service of this project.
pub(super) async fn project_service(session: &mut Session, project: &str, name: &str) -> Result<String> {
    for preferred in [sanitize(&format!("{project}-{name}")), name.to_owned()] {
        if let Some(service) = find_alias(session, &project_label(project), name, &preferred).await? {
            return Ok(service);
        }
    }
    Err(Failure::not_found("service", name).into())
}

/// Fails if a name matches none of a project's `machines`, and no service in its `file` or in the cluster.
pub(super) async fn check_names(
    session: &mut Session,
    project: &str,
    file: Option<&Project>,
    machines: &[Machine],
    names: &[String],
) -> Result<()> {
    for name in names {
        let is_declared = file.is_some_and(|file| service_names(file).contains(&service_name(file, name)));
        if !is_declared && !machines.iter().any(|machine| belongs_to(machine, name)) {
            project_service(session, project, name).await?;
        }
    }
    Ok(())
}

/// Fails if the project is selected only by a name that the cluster does not have.
pub(super) async fn check_project(session: &mut Session, args: &ProjectArgs) -> Result<()> {
    if let Some(name) = args.project_name.as_ref().filter(|_| args.files.is_empty()) {
        session.client.call(ops::GetProject::at(session.tenant(), name)).await?;
    }
    Ok(())
}

/// Among the services that `label` selects, the one named `preferred`, or else the only one that has the alias.
async fn find_alias(session: &mut Session, label: &str, alias: &str, preferred: &str) -> Result<Option<String>> {
    let mut names = Vec::new();
    for service in list_all(session, ops::ListServices::at(session.tenant()).full_page().labels(&[label])).await?.items
    {
        if service.name == preferred {
            return Ok(Some(service.name));
        }
        if has_alias(&service.spec.machine, alias) {
            names.push(service.name);
        }
    }
    if names.len() > 1 {
        let message = format!("{alias} matches several services: {}", names.join(", "));
        return Err(CliError::new(Exit::Conflict, message).hint("use one of these names"));
    }
    Ok(names.pop())
}
