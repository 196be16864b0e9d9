//! `app secrets`, and the files of `--secrets-file`.

use std::collections::BTreeMap;
use std::path::Path;

use fabric::model::SECRET_BYTES_MAX;
use fabric::{Code, human};
use serde_json::Value;
use smartnode_api_types::ops;
use smartnode_api_types::types::{APP_SECRETS_MAX, App, SetSecret, UpdateAppSecrets};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::Project;

use super::args::SecretsCommand;
use super::change::submit_change;
use super::view::get_app;
use crate::session::Session;
use crate::{output, stdin};

const FILE_BYTES_MAX: u64 = 4 << 20;

/// Parses the formats of `wrangler secret bulk`: `NAME=value` lines, or JSON in which `null` deletes a secret.
fn parse(file: &str, text: &str) -> Result<UpdateAppSecrets> {
    let invalid = |problem: String| CliError::new(Exit::Usage, format!("{file}: {problem}"));
    let values: BTreeMap<String, Value> = if text.trim_start().starts_with('{') {
        serde_json::from_str(text).map_err(|error| invalid(format!("invalid JSON: {error}")))?
    } else {
        let variables = smartnode_wrangler::parse_variables(file, text);
        let variables = variables.map_err(|error| CliError::new(Exit::Usage, error.to_string()))?;
        variables.into_iter().map(|(key, value)| (key, Value::String(value))).collect()
    };
    let mut secrets = UpdateAppSecrets::default();
    for (key, value) in values {
        match value {
            Value::Null => secrets.delete.push(key),
            Value::String(value) if (1..=SECRET_BYTES_MAX).contains(&value.len()) => {
                secrets.set.insert(key, SetSecret { value, hex: false });
            }
            Value::String(value) if value.is_empty() => return Err(invalid(format!("secret {key} is empty"))),
            Value::String(_) => return Err(invalid(format!("secret {key} exceeds the limit of 64 KiB"))),
            _ => return Err(invalid(format!("secret {key} must be a string or null"))),
        }
    }
    match secrets.set.len() {
        0 if secrets.delete.is_empty() => Err(invalid("no secrets found".to_owned())),
        count if count > APP_SECRETS_MAX => {
            Err(invalid(format!("{count} secrets exceed the limit of {APP_SECRETS_MAX}")))
        }
        _ => Ok(secrets),
    }
}

/// Reads a file of secrets. `-` is standard input.
pub(super) fn read_file(path: &Path) -> Result<UpdateAppSecrets> {
    if path == Path::new("-") {
        return parse("standard input", &stdin::read_all(FILE_BYTES_MAX)?);
    }
    let name = path.display().to_string();
    let content = text::read(path, FILE_BYTES_MAX);
    parse(&name, &content.map_err(|error| CliError::new(Exit::Usage, format!("failed to read {name}: {error}")))?)
}

/// The secrets that wait for the first deployment of `name`. A failure counts as none.
pub(super) async fn staged_for(session: &mut Session, name: &str, app: Option<&App>) -> Vec<String> {
    if app.is_some() {
        return Vec::new();
    }
    session.client.call(ops::GetStagedAppSecrets::at(session.tenant(), name)).await.unwrap_or_default().names
}

/// Whether the wrangler file in the current directory names this app.
fn is_current_project(app: &str) -> bool {
    let environment = std::env::var("CLOUDFLARE_ENV").ok();
    let project = Project::find(Path::new("."), environment.as_deref());
    project.ok().flatten().is_some_and(|project| project.name() == Some(app))
}

/// Returns the staged secrets after the change.
async fn stage(session: &mut Session, app: &str, change: &UpdateAppSecrets) -> Result<Vec<String>> {
    let call = ops::StageAppSecrets::at(session.tenant(), app).dry_run(session.global.dry_run).body(change);
    match session.client.call(call).await {
        Err(failure) if failure.refusal.code == Code::Invalid => Err(CliError { exit: Exit::Usage, ..failure.into() }),
        staged => Ok(staged?.names),
    }
}

fn read_value(key: &str) -> Result<SetSecret> {
    Ok(SetSecret { value: stdin::read_secret(&format!("Value of {key}"))?, hex: false })
}

async fn set_for_new_app(session: &mut Session, app: &str, key: Option<String>, file: Option<&Path>) -> Result<()> {
    let change = match (file, key.unwrap_or_default()) {
        (Some(file), _) => read_file(file)?,
        (None, key) => UpdateAppSecrets { set: [(key.clone(), read_value(&key)?)].into(), delete: Vec::new() },
    };
    let names = stage(session, app, &change).await?;
    session.report_done(&format!("app {app} does not exist yet; its first deployment gets: {}", names.join(", ")))
}

async fn set(session: &mut Session, app: &str, key: Option<String>, file: Option<&Path>, is_new: bool) -> Result<()> {
    let found = match get_app(session, app).await {
        Err(error) if error.exit == Exit::NotFound => {
            // Without a sign that the name is intended, it is probably mistyped.
            if is_new || is_current_project(app) || !staged_for(session, app, None).await.is_empty() {
                return set_for_new_app(session, app, key, file).await;
            }
            return Err(error.hint("to store the secret for the app's first deployment, pass --new"));
        }
        found => found?,
    };
    let Some(file) = file else {
        let key = key.unwrap_or_default();
        let value = read_value(&key)?;
        submit_change(session, app, ops::SetAppSecret::at(session.tenant(), app, &key).body(&value)).await?;
        return session.report_done(&format!("secret {key} set for app {app}"));
    };
    let secrets = read_file(file)?;
    submit_change(session, app, ops::UpdateAppSecrets::at(session.tenant(), app).body(&secrets)).await?;
    let deleted = found.secrets.iter().filter(|key| secrets.delete.contains(key)).count();
    let deleted = if deleted == 0 { String::new() } else { format!(" and {deleted} deleted") };
    session.report_done(&format!("{} set{deleted} for app {app}", human::count(secrets.set.len(), "secret")))
}

/// The names of an app's secrets, and whether they only wait for its first deployment.
async fn list(session: &mut Session, app: &str) -> Result<(Vec<String>, bool)> {
    match get_app(session, app).await {
        Err(error) if error.exit == Exit::NotFound => match staged_for(session, app, None).await {
            names if names.is_empty() => Err(error),
            names => Ok((names, true)),
        },
        found => Ok((found?.secrets, false)),
    }
}

async fn delete(session: &mut Session, app: &str, key: &str) -> Result<()> {
    match list(session, app).await? {
        (_, false) => drop(submit_change(session, app, ops::DeleteAppSecret::at(session.tenant(), app, key)).await?),
        (names, true) if names.iter().any(|name| name == key) => {
            stage(session, app, &UpdateAppSecrets { delete: vec![key.to_owned()], ..Default::default() }).await?;
        }
        _ => {
            return Err(CliError::new(Exit::NotFound, format!("secret {key} not found in app {app}"))
                .hint(format!("smartnode app secrets list {app}")));
        }
    }
    session.report_done(&format!("secret {key} deleted from app {app}"))
}

/// Reports the secrets that were deleted with their app, whose data stays.
pub(super) fn report_deleted(session: &Session, app: &App) {
    if !app.secrets.is_empty() {
        session.info(&format!("deleted the app's secrets, which a new app must set again: {}", app.secrets.join(", ")));
    }
}

pub(super) async fn run(session: &mut Session, command: SecretsCommand) -> Result<()> {
    match command {
        SecretsCommand::Set { app, key, secrets_file, new } => {
            set(session, &app, key, secrets_file.as_deref(), new).await
        }
        SecretsCommand::List { app } => {
            let (names, is_staged) = list(session, &app).await?;
            if is_staged {
                session.info(&format!("app {app} does not exist yet; its first deployment gets these secrets"));
            }
            output::print_names(session.global.output, &names, &names)
        }
        SecretsCommand::Delete { app, key } => delete(session, &app, &key).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_file_is_json_or_lines() {
        let json = parse("f", " {\"A\": \"pa$s\\nword\", \"B\": null}").unwrap();
        assert_eq!((json.set["A"].value.as_str(), json.delete), ("pa$s\nword", vec!["B".to_owned()]));
        assert_eq!(parse("f", "A=\"pa$s\r\nword\"\r\n").unwrap().set, json.set);
    }

    #[test]
    fn invalid_secrets_file_is_rejected_with_its_cause() {
        let many: String = (0..=APP_SECRETS_MAX).map(|number| format!("K{number}=1\n")).collect();
        for (text, expected) in [
            ("{\"A\": \"1\",\n}", "line 2"),
            ("{\"A\": 1}", "secret A must be a string or null"),
            ("A=1\nB=", "secret B is empty"),
            ("A=1\n[1]", "f:2: expected NAME=value"),
            ("# nothing", "no secrets found"),
            (format!("A={}", "a".repeat(SECRET_BYTES_MAX + 1)).as_str(), "64 KiB"),
            (many.as_str(), "limit of 48"),
        ] {
            let error = parse("f", text).unwrap_err();
            assert!(error.exit == Exit::Usage && error.cause.contains(expected), "{error:?}");
        }
    }
}
