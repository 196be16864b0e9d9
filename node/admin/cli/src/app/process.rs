//! Starts a local app process, and provides its settings and variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use smartnode_api_types::types::APP_VARIABLE_PREFIX;
use smartnode_app_server::console_logger;
use smartnode_compose::dotenv;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::Settings;
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::program::locate_main;
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::{Project, parse_variables};
use tokio::process::{Child, Command};

use super::args::{DevArgs, SourceArgs};
use super::errors::app_error;
use super::store::LocalStore;

/// Files in an app's folder that define variables for local development. As in Cloudflare's wrangler, only the first
/// one that exists is used.
const ENV_FILES: [&str; 2] = [".dev.vars", ".env"];
const ENV_FILE_BYTES_MAX: u64 = 1 << 20;

/// The directory of an app that is given as a directory or as a file.
pub(crate) fn app_folder(app: &Path) -> &Path {
    let parent = app.parent().filter(|_| app.is_file());
    parent.map_or(app, |parent| if parent == Path::new("") { Path::new(".") } else { parent })
}

pub(crate) fn find_project(source: &SourceArgs) -> Result<Option<Project>> {
    Project::find(&source.folder, source.wrangler_env.as_deref()).map_err(app_error)
}

/// The files that may define variables, in order of precedence: `.dev.vars.staging` comes before `.dev.vars`.
pub(crate) fn variable_files(source: &SourceArgs) -> Vec<PathBuf> {
    let (project, environment) = (find_project(source).ok().flatten(), &source.wrangler_env);
    let folder = project.as_ref().map_or(app_folder(&source.folder), Project::folder);
    let names = |name: &str| [environment.as_ref().map(|suffix| format!("{name}.{suffix}")), Some(name.to_owned())];
    ENV_FILES.into_iter().flat_map(names).flatten().map(|name| folder.join(name)).collect()
}

/// Loads the variables of an app in development from its variable file. Command-line variables take precedence.
pub(crate) fn dev_variables(source: &SourceArgs) -> Result<Vec<(String, String)>> {
    let file = variable_files(source).into_iter().find(|path| path.is_file());
    let Some(file) = file else { return Ok(source.environment.clone()) };
    let name = file.display().to_string();
    let usage_error = |message: String| CliError::new(Exit::Usage, message);
    let text = text::read(&file, ENV_FILE_BYTES_MAX)
        .map_err(|error| usage_error(format!("failed to read {name}: {error}")))?;
    // Wrangler expands variables only in `.env`.
    let mut variables = if file.file_name().is_some_and(|it| it.to_string_lossy().starts_with(".env")) {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        dotenv::parse(&name, &text, &|_| None).map_err(|problem| usage_error(problem.to_string()))?
    } else {
        parse_variables(&name, &text).map_err(|error| usage_error(error.to_string()))?
    };
    variables.extend(source.environment.iter().cloned());
    Ok(variables.into_iter().collect())
}

/// Settings for an app on the developer's host.
pub(crate) fn dev_settings(limits: Limits, variables: &[(String, String)]) -> Settings {
    let variables: BTreeMap<String, String> = variables.iter().cloned().collect();
    Settings {
        limits,
        egress_policy: EgressPolicy { allow_loopback: true },
        variables,
        store: None,
        database: None,
        bindings: Default::default(),
        log: console_logger(),
    }
}

/// Starts the process of an app on this host, with additional arguments. `app` is its directory or main module.
pub(crate) fn spawn_app_server(args: &DevArgs, app: &Path, store: &LocalStore, extra_args: &[String]) -> Result<Child> {
    let binary = std::env::current_exe()?;
    let variables = dev_variables(&args.source)?;
    let variables = variables.into_iter().map(|(key, value)| (format!("{APP_VARIABLE_PREFIX}{key}"), value));
    let mut command = Command::new(binary);
    command.args(["app-server", "--loopback", "--listen", &args.listen.text, "--folder"]).arg(app);
    command.arg("--kv").arg(store.socket()).arg("--db").arg(store.database());
    // Machines always use UTC, and an app should show the same times locally.
    command.args(extra_args).env("TMPDIR", store.temp_dir()).env("TZ", "UTC");
    Ok(command.args(args.limits.to_flags()).envs(variables).kill_on_drop(true).spawn()?)
}

/// The directory or main module that engines other than workerd load. The directory is preferred, because it allows
/// imports from above the main module.
pub(crate) fn entry_path(source: &SourceArgs, project: Option<&Project>) -> PathBuf {
    let Some((folder, main)) = project.and_then(|project| Some((project.folder(), project.main()?))) else {
        return source.folder.clone();
    };
    if locate_main(folder).is_ok_and(|(_, found)| found == main) { folder.to_owned() } else { folder.join(main) }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "writes variable files")]

    use super::*;

    #[test]
    fn dev_variables_are_read_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let source =
            SourceArgs { environment: vec![("B".into(), "typed".into())], ..SourceArgs::for_folder(folder.path()) };
        let found =
            || dev_variables(&source).map(|found| found.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>());
        assert_eq!(found().unwrap(), ["B=typed"]);
        std::fs::write(folder.path().join(".env"), "B=2\rA=1$B # one").unwrap();
        assert_eq!(found().unwrap(), ["A=12", "B=typed"]);
        std::fs::write(folder.path().join(".dev.vars"), "C=\"two $words\"").unwrap();
        assert_eq!(found().unwrap(), ["B=typed", "C=two $words"]);
        std::fs::write(folder.path().join(".dev.vars.test"), "D=4").unwrap();
        let staging = SourceArgs { wrangler_env: Some("test".into()), ..SourceArgs::for_folder(folder.path()) };
        assert_eq!(dev_variables(&staging).unwrap(), [("D".to_owned(), "4".to_owned())]);
        std::fs::write(folder.path().join(".dev.vars"), "no name").unwrap();
        let error = found().unwrap_err().to_string();
        assert!(error.contains(".dev.vars") && error.contains("NAME=value"), "{error}");
    }
}
