//! The project of a command: its files, and its objects in the cluster.

use clap::Args;
use smartnode_api::client::segment;
use smartnode_api::failure::Failure;
use smartnode_api::limits::API_LIST_MAX;
use smartnode_api::types::{Machine, ProjectSource};
use smartnode_compose::parcel::Parcel;
use smartnode_compose::{Level, Problem, Project, Remark, Wishes};
use smartnode_deploy::project::{PROJECT_LABEL, source_of};
use smartnode_settings::error::{CliError, Exit, Result};

use super::disk::Disk;
use crate::output;
use crate::session::Session;

/// Which project, and which of its services.
#[derive(Debug, Clone, Default, Args)]
pub struct ProjectArgs {
    /// Compose file; - reads standard input (repeatable: later ones override) [default: compose.yaml in this directory or above]
    #[arg(short, long = "file", value_name = "FILE")]
    pub files: Vec<String>,
    /// Include the services of this profile (repeatable)
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,
    /// File of variables, in place of .env (repeatable)
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<String>,
    /// Name of the project [default: what the file says, or the name of its directory]
    #[arg(short, long, value_name = "NAME")]
    pub project_name: Option<String>,
    /// Directory where relative paths begin [default: that of the first file]
    #[arg(long, value_name = "PATH")]
    pub project_directory: Option<String>,
}

/// Converts a problem in the files to an error.
pub fn wrong(problem: Problem) -> CliError {
    let error = CliError::new(Exit::Usage, problem.to_string());
    CliError { hint: problem.hint, ..error }
}

/// Adds the place in the files to an error.
pub fn located(project: &Project, keys: &[&str], item: &str, error: CliError) -> CliError {
    CliError { cause: project.problem(keys, item, error.cause).to_string(), ..error }
}

impl ProjectArgs {
    /// The arguments for the package that reads the files, with the directory and the variables of this process.
    pub fn wishes(&self) -> Result<Wishes> {
        let here = std::env::current_dir()?;
        let text = |name: std::ffi::OsString| name.into_string().ok();
        Ok(Wishes {
            files: self.files.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            name: self.project_name.clone(),
            folder: self.project_directory.clone(),
            services: vec![],
            here: here.to_string_lossy().into_owned(),
            environment: std::env::vars_os().filter_map(|(name, value)| Some((text(name)?, text(value)?))).collect(),
        })
    }

    /// Loads the project with these services, regardless of their profiles, and with all services that have no profile.
    pub fn load(&self, services: &[String]) -> Result<Project> {
        let wishes = Wishes { services: services.to_vec(), ..self.wishes()? };
        smartnode_compose::load(&Disk, smartnode_compose::find(&Disk, wishes).map_err(wrong)?).map_err(wrong)
    }

    /// The project's name and its files. The files are optional if the name was given.
    pub fn known(&self) -> Result<(String, Option<Project>)> {
        let project = self.load(&[]);
        match &self.project_name {
            Some(name) if self.files.is_empty() => Ok((name.clone(), project.ok())),
            _ => project.map(|project| (project.name.clone(), Some(project))),
        }
    }
}

/// The remarks to show, most severe last. `quiet` hides all except those that prevent a start.
fn told(quiet: bool, remarks: &[Remark], least: Level) -> Vec<&Remark> {
    let least = if quiet { Level::Refused } else { least };
    let mut told: Vec<&Remark> = remarks.iter().filter(|remark| remark.level >= least).collect();
    told.sort_by_key(|remark| remark.level);
    told
}

/// Prints remarks about the files.
pub fn tell(quiet: bool, remarks: &[Remark], least: Level) {
    for remark in told(quiet, remarks, least) {
        let level = match remark.level {
            Level::Info => "note",
            Level::Warning => "warning",
            Level::Refused => "not possible",
        };
        // If stderr is closed, there is no place to report the error.
        output::diagnostic(&format!("{level}: {remark}"));
    }
}

/// Whether a machine belongs to the service with this name in its file.
pub fn is_of(machine: &Machine, service: &str) -> bool {
    let aliases = machine.spec.labels.get(smartnode_settings::ALIASES_LABEL);
    aliases.is_some_and(|aliases| aliases.split(',').any(|alias| alias.eq_ignore_ascii_case(service)))
}

/// The query for lists that selects the objects of a project.
pub fn of_project(name: &str) -> String {
    format!("limit={API_LIST_MAX}&label={}", segment(&format!("{PROJECT_LABEL}={name}")))
}

/// The path of a project in the API.
pub fn path(session: &Session, name: &str) -> String {
    session.tenant_path(&format!("projects/{}", segment(name)))
}

/// A project as a node takes it: resolved, with the files that it needs.
pub fn source(project: &Project) -> Result<ProjectSource> {
    Ok(source_of(project, Parcel::of(&Disk, project).map_err(wrong)?))
}

/// Adds the place in the files to a failure whose field points into them.
pub fn placed(project: &Project, failure: Failure) -> CliError {
    let (field, item) = (failure.refusal.field.clone().unwrap_or_default(), failure.refusal.value.clone());
    let Some(pointer) = field.strip_prefix('/') else { return failure.into() };
    let keys: Vec<String> = pointer.split('/').map(|key| key.replace("~1", "/").replace("~0", "~")).collect();
    located(project, &keys.iter().map(String::as_str).collect::<Vec<_>>(), &item.unwrap_or_default(), failure.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_command_still_names_what_is_not_possible() {
        let remark = |level, what: &str| Remark { level, place: None, path: String::new(), what: what.to_owned() };
        let all = [remark(Level::Refused, "no"), remark(Level::Info, "note"), remark(Level::Warning, "hm")];
        let words = |quiet, least| told(quiet, &all, least).into_iter().map(|it| it.what.as_str()).collect::<Vec<_>>();
        assert_eq!(
            (words(false, Level::Info), words(false, Level::Warning)),
            (vec!["note", "hm", "no"], vec!["hm", "no"])
        );
        assert_eq!(words(true, Level::Info), ["no"]);
    }
}
