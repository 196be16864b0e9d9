//! Starts a local app process, and provides its settings and variables.
#![expect(clippy::disallowed_methods, reason = "reads the secrets of an app, which no seam covers")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use smartnode_api_types::types::APP_VARIABLE_PREFIX;
use smartnode_compose::dotenv;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::{Log, Settings};
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::program::locate_main;
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::{Project, parse_variables};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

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

/// Prints the app's output to stdout, and errors and diagnostics to stderr.
pub(crate) fn console_logger() -> Log {
    Arc::new(|is_error, message| {
        let line = format!("{message}\n");
        // Ignore write errors, since there is nowhere else to report them.
        let _ = match is_error {
            true => crate::output::write_log(std::io::stderr().lock(), &line),
            false => crate::output::write_log(std::io::stdout().lock(), &line),
        };
    })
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

/// Extracts the app's variables from a process environment, stripping their prefix.
fn extract_variables(environment: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    let strip_prefix =
        |(key, value): (String, String)| Some((key.strip_prefix(APP_VARIABLE_PREFIX)?.to_owned(), value));
    environment.filter_map(strip_prefix).collect()
}

/// Reads the app's variables from this process's environment, plus the secrets in `folder`.
pub(crate) fn load_variables(folder: Option<&Path>) -> Result<BTreeMap<String, String>> {
    let environment =
        std::env::vars_os().filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
    let mut variables = extract_variables(environment);
    variables.extend(folder.map(read_secrets).transpose()?.unwrap_or_default());
    Ok(variables)
}

/// Reads an app's secrets, each from the file with its name. The folder does not exist if the app has no secrets.
fn read_secrets(folder: &Path) -> Result<BTreeMap<String, String>> {
    let Some(files) = fabric::if_found(std::fs::read_dir(folder))? else { return Ok(BTreeMap::new()) };
    let mut secrets = BTreeMap::new();
    for file in files {
        let file = file?;
        let value = std::fs::read_to_string(file.path())?;
        // Skip empty files: removing a secret may leave its empty mount point behind.
        if !value.is_empty() {
            secrets.insert(file.file_name().to_string_lossy().into_owned(), value);
        }
    }
    Ok(secrets)
}

/// Installs handlers for SIGTERM and SIGINT. The future completes when either arrives.
pub(crate) fn stop_signal() -> Result<BoxFuture<'static, ()>> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(Box::pin(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }))
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn app_sees_only_its_own_variables() {
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        let found = extract_variables([("PATH", "/bin"), ("APP_VAR_A", "1")].into_iter().map(owned));
        assert_eq!(found, [owned(("A", "1"))].into());
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("B"), "2").unwrap();
        std::fs::write(folder.path().join("GONE"), "").unwrap();
        assert_eq!(read_secrets(folder.path()).unwrap(), [owned(("B", "2"))].into());
        assert!(read_secrets(&folder.path().join("none")).unwrap().is_empty());
    }
}
