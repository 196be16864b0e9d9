//! The `secret` commands, and the flags that mount secrets into machines and services.
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::{Name, SECRET_BYTES_MAX, SecretRef, default_secret_mount};
use serde_json::{Value, json};
use smartnode_api_types::ops;
use smartnode_api_types::types::{RotatedSecrets, Secret, SetSecret};
use smartnode_settings::error::{CliError, Exit, Result};

use super::lists::list_all;
use super::output::{self, Row};
use super::session::Session;
use crate::arg_error::ArgError;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SecretCommand {
    /// Create a secret or change its value
    ///
    /// Machines and services keep the old value until you update them with --secret NAME.
    #[command(visible_alias = "create")]
    Set {
        /// Name of the secret.
        name: String,
        /// File containing the value; - reads standard input
        file: String,
    },
    /// List secrets, without their values
    #[command(visible_alias = "ls")]
    List,
    /// Show where a secret is used and when it last changed
    Inspect {
        /// Name of the secret.
        name: String,
    },
    /// Delete an unused secret
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the secret.
        name: String,
    },
    /// Re-encrypt all secrets in the cluster with a new key
    Rotate,
}

impl SecretCommand {
    /// Whether the command sends a single write to the ledger, which can then deduplicate retries by the idempotency
    /// key.
    pub fn supports_idempotency_key(&self) -> bool {
        matches!(self, SecretCommand::Set { .. } | SecretCommand::Delete { .. })
    }
}

/// A secret on the command line: `db`, or `db=FILE` to set its value first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretArg {
    name: Name,
    file: Option<String>,
}

pub(crate) fn parse_arg(text: &str) -> std::result::Result<SecretArg, ArgError> {
    let (name, file) = match text.split_once('=') {
        Some((name, file)) => (name, Some(file.to_owned()).filter(|file| !file.is_empty())),
        None => (text, None),
    };
    let name = name.parse().map_err(|_| ArgError::SecretName { name: name.to_owned() })?;
    if file.is_none() && text.contains('=') {
        return Err(ArgError::SecretFile { text: text.to_owned(), name });
    }
    Ok(SecretArg { name, file })
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct SecretFlags {
    /// Mount a secret's current value at /run/secrets/NAME; =FILE sets the value first, and =- reads it from standard
    /// input (repeatable)
    #[arg(long = "secret", value_name = "NAME[=FILE]", value_parser = parse_arg)]
    secrets: Vec<SecretArg>,
    /// Remove a secret (repeatable)
    #[arg(long = "remove-secret", value_name = "NAME")]
    removed_secrets: Vec<Name>,
}

impl SecretFlags {
    /// Builds the patch for a spec's `secrets` field, whose value is `current`. Returns `None` if nothing changes.
    /// Fails if a secret to remove is not mounted.
    pub async fn build_patch(self, session: &mut Session, current: &BTreeMap<String, String>) -> Result<Option<Value>> {
        check_stdin_use(&self.secrets)?;
        let mount_paths = |name: &Name| {
            let uses = |text: &String| SecretRef::parse(text).is_some_and(|used| used.name == *name);
            let mount_paths = current.iter().filter(|(_, text)| uses(text)).map(|(target, _)| target.clone());
            mount_paths.collect::<Vec<_>>()
        };
        let mut change = serde_json::Map::new();
        for name in &self.removed_secrets {
            let targets = mount_paths(name);
            if targets.is_empty() {
                return Err(CliError::new(Exit::NotFound, format!("secret {name} is not mounted")));
            }
            change.extend(targets.into_iter().map(|target| (target, Value::Null)));
        }
        for arg in self.secrets {
            let mut targets = mount_paths(&arg.name);
            if targets.is_empty() {
                targets.push(default_secret_mount(arg.name.as_str()));
            }
            if let Some(used) = versioned_ref(session, &arg).await? {
                change.extend(targets.into_iter().map(|target| (target, json!(used))));
            }
        }
        Ok((!change.is_empty()).then_some(Value::Object(change)))
    }
}

/// The first secret would consume standard input, and leave the others empty.
fn check_stdin_use(secrets: &[SecretArg]) -> Result<()> {
    if secrets.iter().filter(|secret| secret.file.as_deref() == Some("-")).count() > 1 {
        return Err(CliError::new(Exit::Usage, "only one secret can be read from standard input")
            .hint("use --secret NAME=FILE for the others"));
    }
    Ok(())
}

/// Builds the `secrets` field for a new machine's spec.
pub(crate) async fn resolve_mounts(session: &mut Session, input: &[SecretArg]) -> Result<BTreeMap<String, String>> {
    check_stdin_use(input)?;
    let mut secrets = BTreeMap::new();
    for input in input {
        if let Some(used) = versioned_ref(session, input).await? {
            secrets.insert(default_secret_mount(input.name.as_str()), used);
        }
    }
    Ok(secrets)
}

/// Returns a reference to the secret's current version, for use in a spec. If `arg` names a file, first sets the secret
/// from that file. In a dry run no version is created in that case, so the result is `None`.
async fn versioned_ref(session: &mut Session, arg: &SecretArg) -> Result<Option<String>> {
    let name = &arg.name;
    let secret = match &arg.file {
        None => get(session, name.as_str()).await?,
        Some(file) => set(session, name.as_str(), &SetSecret::from_bytes(read_value(file)?)).await?,
    };
    let exists = arg.file.is_none() || !session.global.dry_run;
    Ok(exists.then(|| SecretRef { name: name.clone(), version: Some(secret.version) }.to_string()))
}

pub(crate) async fn get(session: &mut Session, name: &str) -> Result<Secret> {
    Ok(session.client.call(ops::GetSecret::at(session.tenant(), name)).await?.item)
}

pub(crate) async fn set(session: &mut Session, name: &str, value: &SetSecret) -> Result<Secret> {
    session.write(ops::SetSecret::at(session.tenant(), name).body(value)).await
}

pub(crate) async fn delete(session: &mut Session, name: &str) -> Result<()> {
    let deleted = session.write_no_response(ops::DeleteSecret::at(session.tenant(), name)).await;
    // The node's hint is to create the missing secret.
    deleted.map_err(|error| if error.exit == Exit::NotFound { error.hint("smartnode secret list") } else { error })
}

/// All secrets of the tenant.
pub(crate) async fn list(session: &mut Session) -> Result<smartnode_api_types::types::List<Secret>> {
    list_all(session, ops::ListSecrets::at(session.tenant()).full_page()).await
}

/// The content of a file, or of standard input.
fn read_value(file: &str) -> Result<Vec<u8>> {
    // Read one byte past the limit, so that an oversized value is rejected by the API instead of being silently
    // truncated.
    let (mut value, limit) = (Vec::new(), SECRET_BYTES_MAX as u64 + 1);
    let read = match file {
        "-" => io::stdin().lock().take(limit).read_to_end(&mut value),
        path => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut value)),
    };
    read.map_err(|error| CliError::new(Exit::Usage, format!("failed to read {file}: {error}")))?;
    Ok(value)
}

impl Row for Secret {
    const COLUMNS: &'static [&'static str] = &["name", "version", "used by", "changed"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let used_by = if self.used_by.is_empty() { "-".to_owned() } else { self.used_by.join(", ") };
        vec![self.name.clone(), self.version.to_string(), used_by, human::age(now_ms, self.changed_ms)]
    }
}

pub(crate) async fn run(session: &mut Session, command: SecretCommand) -> Result<()> {
    let output = session.global.output;
    match command {
        SecretCommand::Set { name, file } => {
            let secret = set(session, &name, &SetSecret::from_bytes(read_value(&file)?)).await?;
            for user in &secret.used_by {
                if let Some((kind, user)) = user.split_once(' ') {
                    // An update of a follower would end its access.
                    let command = match crate::git::source_of_service(session, user).await {
                        Some(it) => format!("smartnode up -p {} --git {}", it.name, it.settings.url),
                        None => format!("smartnode {kind} update {user} --secret {name}"),
                    };
                    session.info(&format!("{kind} {user} uses the old value until you run: {command}"));
                }
            }
            output::print_name(output, &secret, &name)
        }
        SecretCommand::List => output::print_list(output, &list(session).await?),
        SecretCommand::Inspect { name } => {
            let secret = session.client.call(ops::GetSecret::at(session.tenant(), &name)).await?;
            output::print_details(output, &secret, &name)
        }
        SecretCommand::Delete { name } => {
            session.confirm(&format!("Delete secret {name} from tenant {}", session.global.tenant()))?;
            delete(session, &name).await?;
            session.report_done(&format!("secret {name} deleted"))
        }
        SecretCommand::Rotate => {
            let rotated = session.write(ops::RotateSecrets::at()).await?;
            let RotatedSecrets { key, values } = rotated;
            let text = || format!("re-encrypted all {values} secret values with key {key}\n");
            output::print_object(output, &rotated, &key.to_string(), text)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_argument_has_an_optional_file() {
        let parse = |text: &str| parse_arg(text).map(|arg| (arg.name.to_string(), arg.file));
        assert_eq!(parse("db"), Ok(("db".into(), None)));
        assert_eq!(parse("db=-"), Ok(("db".into(), Some("-".into()))));
        assert_eq!(parse("db=/a=b"), Ok(("db".into(), Some("/a=b".into()))));
        assert!(
            parse("db=").unwrap_err().to_string().contains("db=FILE") && parse("=x").is_err() && parse("D B").is_err()
        );
    }
}
