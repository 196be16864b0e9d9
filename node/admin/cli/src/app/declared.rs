//! Refuses a version that lacks something that its project declares. Does no I/O.

use std::path::Path;

use fabric::model::Schedule;
use smartnode_api_types::types::App;
use smartnode_settings::error::{CliError, Exit, Result};

fn refusal(cause: &str, hint: impl Into<String>) -> CliError {
    CliError::new(Exit::Failed, format!("{cause}; nothing was deployed")).hint(hint)
}

/// Refuses a version without a wrangler file for an app that was deployed with one.
pub(super) fn check_without_project(app: &App) -> Result<()> {
    if app.project.is_none() {
        return Ok(());
    }
    let cause = format!("there is no wrangler file, so app {} would lose its variables and bindings", app.name);
    let engine = app.engine.as_deref().filter(|engine| *engine != "none").unwrap_or("quickjs");
    Err(refusal(&cause, format!("deploy the project's directory; to deploy without the file, pass --engine {engine}")))
}

/// Why a cron trigger cannot run.
pub(super) fn cron_problem(cron: &str, has_handler: bool) -> Option<String> {
    match cron.parse::<Schedule>() {
        Err(error) => Some(error.to_string()),
        Ok(_) if !has_handler => Some("the app has no `scheduled` handler".to_owned()),
        Ok(_) => None,
    }
}

/// The cron triggers that can run. Refuses the others, unless `--cron` replaces the triggers.
pub(super) fn usable_crons(crons: &[String], has_handler: bool, is_replaced: bool) -> Result<Vec<String>> {
    let mut usable = Vec::new();
    for cron in crons {
        match cron_problem(cron, has_handler) {
            None => usable.push(cron.clone()),
            Some(problem) if !is_replaced => {
                let cause = format!("cron trigger {cron:?} cannot run: {problem}");
                return Err(refusal(
                    &cause,
                    "change triggers.crons, or replace it with --cron SCHEDULE or --cron none",
                ));
            }
            Some(_) => {}
        }
    }
    Ok(usable)
}

pub(super) fn check_secrets(app: &str, required: &[String], is_set: impl Fn(&String) -> bool) -> Result<()> {
    let missing: Vec<&str> = required.iter().filter(|name| !is_set(name)).map(String::as_str).collect();
    let Some(first) = missing.first() else { return Ok(()) };
    let cause = format!("required secrets are not set: {}", missing.join(", "));
    Err(refusal(&cause, format!("pass --secrets-file FILE, or run: smartnode app secrets set {app} {first}")))
}

pub(super) fn missing_migrations(directory: &Path) -> CliError {
    let cause = format!("the migrations directory {} does not exist", directory.display());
    refusal(&cause, "correct migrations_dir in the wrangler file, or pass --skip-migrations")
}

/// Refuses bindings that the app would lack on QuickJS. `remedy` is the flag with which it has them.
pub(super) fn unserved_on_quickjs(bindings: &[String], remedy: &str) -> CliError {
    let cause = format!("on QuickJS, the app would lack {}", bindings.join(", "));
    refusal(&cause, format!("pass {remedy}; to deploy without them, pass --engine quickjs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn app_of_a_project_needs_its_wrangler_file() {
        let plain = App { engine: Some("workerd".to_owned()), ..App::default() };
        assert_eq!(check_without_project(&plain), Ok(()));
        let error = check_without_project(&App { project: Some("shop".to_owned()), ..plain }).unwrap_err();
        assert!(error.hint.unwrap().ends_with("--engine workerd"));
    }

    #[test]
    fn cron_that_cannot_run_is_refused_unless_a_flag_replaces_it() {
        let crons = texts(&["0 3 * * *", "0 3 L * *"]);
        let valid = &crons[..1];
        assert_eq!(usable_crons(valid, true, false).unwrap(), valid);
        assert!(usable_crons(valid, false, false).unwrap_err().cause.contains("no `scheduled` handler"));
        assert!(usable_crons(&crons, true, false).unwrap_err().cause.contains("0 3 L * *"));
        assert_eq!(usable_crons(&crons, true, true).unwrap(), valid);
    }

    #[test]
    fn all_missing_secrets_are_named() {
        let required = texts(&["A", "B", "C"]);
        assert_eq!(check_secrets("shop", &required, |_| true), Ok(()));
        let error = check_secrets("shop", &required, |name| name == "B").unwrap_err();
        assert_eq!(error.cause, "required secrets are not set: A, C; nothing was deployed");
    }
}
