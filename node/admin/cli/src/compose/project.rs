//! Loads a command's project and locates its objects in the cluster.

use clap::Args;
use fabric::Code;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Machine, MachineSpec, ProjectSource};
use smartnode_compose::bundle::FileBundle;
use smartnode_compose::{ComposeError, Diagnostic, Level, LoadOptions, Project};
use smartnode_project::{PROJECT_LABEL, source_of};
use smartnode_settings::error::{CliError, Exit, Result};

use super::local_files::LocalFiles;
use crate::flags::{Global, ProjectFlags};
use crate::output;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ProjectArgs {
    /// Compose file; - reads standard input (repeatable; later files override earlier ones) [default: compose.yaml in
    /// this directory or a parent]
    #[arg(short, long = "file", value_name = "FILE")]
    pub files: Vec<String>,
    /// Enable a compose profile (repeatable)
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,
    /// Read variables from this file instead of .env (repeatable)
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<String>,
    /// Name of the project [default: the name in the compose file, or the directory name]
    #[arg(short, long, value_name = "NAME")]
    pub project_name: Option<String>,
    /// Base directory for relative paths [default: the directory of the first compose file]
    #[arg(long, value_name = "PATH")]
    pub project_directory: Option<String>,
    /// Variables that take precedence over the environment.
    #[arg(skip)]
    pub variables: Vec<(String, String)>,
}

/// Converts a compose file error to a CLI usage error.
pub(crate) fn usage_error(problem: ComposeError) -> CliError {
    let error = CliError::new(Exit::Usage, problem.to_string());
    CliError { hint: problem.hint, ..error }
}

/// Adds the compose file location to an error.
pub(crate) fn with_location(project: &Project, keys: &[&str], item: &str, error: CliError) -> CliError {
    CliError { cause: project.error_at(keys, item, error.cause).to_string(), ..error }
}

impl ProjectArgs {
    /// The project that the flags before the command select, or else that of the current directory.
    pub(crate) fn current(global: &Global) -> Self {
        let ProjectFlags { files, profiles, env_files, project_name, project_directory } = global.project.clone();
        ProjectArgs { files, profiles, env_files, project_name, project_directory, variables: Vec::new() }
    }

    /// Builds the compose loader's options, including the working directory and environment.
    pub(crate) fn load_options(&self) -> Result<LoadOptions> {
        let cwd = std::env::current_dir()?;
        let text = |name: std::ffi::OsString| name.into_string().ok();
        let inherited = std::env::vars_os().filter_map(|(name, value)| Some((text(name)?, text(value)?)));
        Ok(LoadOptions {
            files: self.files.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            name: self.project_name.clone(),
            folder: self.project_directory.clone(),
            services: vec![],
            cwd: cwd.to_string_lossy().into_owned(),
            environment: inherited.chain(self.variables.iter().cloned()).collect(),
        })
    }

    /// Loads the project. The listed `services` are included even if their profiles are not enabled.
    pub(crate) fn load(&self, services: &[String]) -> Result<Project> {
        let options = LoadOptions { services: services.to_vec(), ..self.load_options()? };
        smartnode_compose::load(
            &LocalFiles,
            smartnode_compose::find_sources(&LocalFiles, options).map_err(usage_error)?,
        )
        .map_err(usage_error)
    }

    /// Adds the compose file as written and the variables that it uses, so that the console can edit them.
    pub(crate) fn attach_original(&self, project: &Project, source: &mut ProjectSource) -> Option<()> {
        let sources = smartnode_compose::find_sources(&LocalFiles, self.load_options().ok()?).ok()?;
        // Standard input and pipes cannot be read twice.
        let path = sources.files.first().filter(|path| std::path::Path::new(path).is_file())?;
        let content = smartnode_compose::files::read_text(&LocalFiles, path).ok()?;
        source.variables.extend(project.variables_to_reproduce(&content)?);
        let file = smartnode_api_types::types::ProjectFile { content, ..Default::default() };
        source.files.insert(smartnode_project::ORIGINAL_PATH.to_owned(), file);
        Some(())
    }

    /// Returns the project's name and the loaded project. With `--project-name` and no `--file`, the project is `None`
    /// if it cannot be loaded.
    pub(crate) fn resolve(&self) -> Result<(String, Option<Project>)> {
        let project = self.load(&[]);
        match &self.project_name {
            Some(name) if self.files.is_empty() => Ok((name.clone(), project.ok())),
            _ => project.map(|project| (project.name.clone(), Some(project))),
        }
    }
}

/// Returns the diagnostics to show, most severe last. With `quiet`, returns only errors that block a deployment.
fn visible_diagnostics(quiet: bool, diagnostics: &[Diagnostic], min_level: Level) -> Vec<&Diagnostic> {
    let min_level = if quiet { Level::Refused } else { min_level };
    let mut shown: Vec<&Diagnostic> = diagnostics.iter().filter(|diagnostic| diagnostic.level >= min_level).collect();
    shown.sort_by_key(|diagnostic| diagnostic.level);
    shown
}

pub(crate) fn print_diagnostics(quiet: bool, diagnostics: &[Diagnostic], min_level: Level) {
    for diagnostic in visible_diagnostics(quiet, diagnostics, min_level) {
        let level = match diagnostic.level {
            Level::Info => "note",
            Level::Warning => "warning",
            Level::Refused => "error",
        };
        output::print_diagnostic(&format!("{level}: {diagnostic}"));
    }
}

/// Whether a machine has this name, or belongs to the service that has it in the cluster or in the compose file.
pub(crate) fn belongs_to(machine: &Machine, service: &str) -> bool {
    machine.spec.labels.get(fabric::model::SERVICE_LABEL).is_some_and(|name| name == service)
        || has_alias(&machine.spec, service)
        || machine.name == service
}

pub(crate) fn has_alias(spec: &MachineSpec, service: &str) -> bool {
    let aliases = spec.labels.get(smartnode_settings::ALIASES_LABEL);
    aliases.is_some_and(|aliases| aliases.split(',').any(|alias| alias.eq_ignore_ascii_case(service)))
}

/// The label filter that selects a project's resources.
pub(crate) fn project_label(name: &str) -> String {
    format!("{PROJECT_LABEL}={name}")
}

/// Packs the resolved project and the files it needs for the API.
pub(crate) fn bundle_source(project: &Project) -> Result<ProjectSource> {
    Ok(source_of(project, FileBundle::collect(&LocalFiles, project).map_err(usage_error)?))
}

/// Adds the compose file location to a failure whose field is a JSON pointer into the project.
pub(crate) fn locate_failure(project: &Project, failure: Failure) -> CliError {
    let (field, item) = (failure.refusal.field.clone().unwrap_or_default(), failure.refusal.value.clone());
    let Some(pointer) = field.strip_prefix('/') else { return failure.into() };
    let keys: Vec<String> = pointer.split('/').map(|key| key.replace("~1", "/").replace("~0", "~")).collect();
    // A secret without a value is an error in the file, although only the cluster can detect it.
    let is_file_error = pointer.starts_with("secrets/") && failure.refusal.code == Code::Invalid;
    let error = CliError::from(failure);
    with_location(
        project,
        &keys.iter().map(String::as_str).collect::<Vec<_>>(),
        &item.unwrap_or_default(),
        if is_file_error { CliError { exit: Exit::Usage, ..error } } else { error },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_still_shows_blocking_diagnostics() {
        let diagnostic =
            |level, what: &str| Diagnostic { level, location: None, path: String::new(), message: what.to_owned() };
        let all = [diagnostic(Level::Refused, "no"), diagnostic(Level::Info, "note"), diagnostic(Level::Warning, "hm")];
        let messages = |quiet, min_level| {
            visible_diagnostics(quiet, &all, min_level).into_iter().map(|it| it.message.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(
            (messages(false, Level::Info), messages(false, Level::Warning)),
            (vec!["note", "hm", "no"], vec!["hm", "no"])
        );
        assert_eq!(messages(true, Level::Info), ["no"]);
    }
}
