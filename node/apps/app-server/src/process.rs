//! The variables, output and signals of an app's process.
#![expect(clippy::disallowed_methods, reason = "reads the secrets of an app, which no seam covers")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use smartnode_api_types::types::APP_VARIABLE_PREFIX;
use smartnode_js_engine::engine::Log;
use smartnode_settings::error::Result;
use smartnode_settings::stdio::write_log;
use tokio::signal::unix::{SignalKind, signal};

/// Prints the app's output to stdout, and errors and diagnostics to stderr.
pub fn console_logger() -> Log {
    Arc::new(|is_error, message| {
        let line = format!("{message}\n");
        // Ignore write errors, since there is nowhere else to report them.
        let _ = match is_error {
            true => write_log(std::io::stderr().lock(), &line),
            false => write_log(std::io::stdout().lock(), &line),
        };
    })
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
pub fn stop_signal() -> Result<BoxFuture<'static, ()>> {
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
