//! `context`: logs in to clusters from hosts that are not nodes, and switches between them.

use std::io::{IsTerminal, stdin};
use std::path::Path;

use clap::{Args, Subcommand};
use fabric::Digest;
use serde::Serialize;
use smartnode_api_types::client::Address;
use smartnode_api_types::ops;
use smartnode_settings::config::{is_member, text};
use smartnode_settings::error::{CliError, Exit, Result};

use super::context::endpoints::{Endpoints, LoginUrl};
use super::context::saved::{self, Login};
use super::context::{SYSTEM_CAS, binding, current, directory, load_all};
use super::flags::Global;
use super::member;
use super::output::{self, Row};
use super::session::{read_ca_file, read_token_file};
use super::stdin::{prompt_hidden, read_first_piped_line};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ContextCommand {
    /// Log in to a cluster and make it the current context
    ///
    /// The API token is read from a prompt, standard input or --token-file.
    Login(LoginArgs),
    /// List contexts
    #[command(visible_alias = "ls")]
    List,
    /// Switch to a context
    Use {
        /// Name of the context
        name: String,
    },
    /// Use a context for all commands in this directory and below
    ///
    /// Writes the name to the file .smartnode-context. Flags and environment variables override it.
    Bind {
        /// Name of the context
        name: String,
    },
    /// Remove this directory's context binding
    Unbind,
    /// Remove a context and its saved token
    #[command(visible_aliases = ["rm", "logout"])]
    Remove {
        /// Name of the context
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// API address: https://HOST[:PORT][/PATH]. Without a port, 7421 and 443 are tried. Additional URLs are fallbacks
    #[arg(value_name = "URL", required = true)]
    urls: Vec<LoginUrl>,
    /// Name of the context; replacing a different login requires --yes [default: derived from the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Fingerprint of the cluster CA, as printed by token create --api; not needed with --ca, or if this host trusts
    /// the certificate
    #[arg(long, value_name = "HEX")]
    fingerprint: Option<Digest>,
    /// Log in with single sign-on in a browser instead of a token
    #[arg(long)]
    sso: bool,
    /// Use only this login flow [default: browser, with device as a fallback]
    #[arg(long, value_name = "FLOW", requires = "sso")]
    sso_flow: Option<super::sso::Flow>,
}

/// A line of `context list`.
#[derive(Debug, Serialize)]
struct ContextRow {
    name: String,
    admin: Option<String>,
    fallbacks: Vec<String>,
    tenant: Option<String>,
    in_use: bool,
}

impl Row for ContextRow {
    const COLUMNS: &'static [&'static str] = &["name", "address", "tenant", "current"];
    fn cells(&self, _: u64) -> Vec<String> {
        let or_none = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
        let in_use = if self.in_use { "yes" } else { "-" };
        let addresses = self.fallbacks.iter().fold(or_none(&self.admin), |all, next| format!("{all}, {next}"));
        vec![self.name.clone(), addresses, or_none(&self.tenant), in_use.into()]
    }
}

/// The default context name: `cluster` for https://cluster.example.org, or the whole IP address.
fn default_name(address: &Address) -> String {
    let authority = match address {
        Address::Unix(_) => "local",
        Address::Tcp(_) | Address::Tls(_) => address.host(),
    };
    let is_ip = authority.starts_with('[') || authority.chars().all(|c| c.is_ascii_digit() || c == '.');
    let name = if is_ip { authority } else { authority.split('.').next().unwrap_or_default() };
    let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' }).collect();
    name.trim_matches('-').to_owned()
}

pub(crate) async fn run(global: &Global, command: ContextCommand) -> Result<()> {
    match command {
        ContextCommand::Login(args) => login(global, args).await,
        ContextCommand::List => {
            let contexts = load_all(&directory()?)?;
            let used = current(global).unwrap_or_else(|error| {
                print_info(global, &format!("warning: {}", error.cause));
                None
            });
            let rows = contexts.into_iter().map(|(name, context)| ContextRow {
                in_use: used.as_ref() == Some(&name),
                name,
                admin: context.admin,
                fallbacks: context.fallbacks,
                tenant: context.tenant,
            });
            output::print_items(global.output, rows.collect())
        }
        ContextCommand::Use { name } => {
            check_exists(&name)?;
            print_info(global, &set_default(global, &name)?);
            Ok(())
        }
        ContextCommand::Bind { name } => {
            check_exists(&name)?;
            let path = binding::write(&std::env::current_dir()?, &name)?;
            print_info(global, &format!("commands in this directory now use context {name} ({})", path.display()));
            Ok(())
        }
        ContextCommand::Unbind => {
            binding::remove(&std::env::current_dir()?)?;
            print_info(global, "context binding removed");
            Ok(())
        }
        ContextCommand::Remove { name } => {
            saved::remove(&directory()?, &name)?;
            print_info(
                global,
                &format!("context {name} removed; its token stays valid until it expires or is revoked"),
            );
            Ok(())
        }
    }
}

fn print_info(global: &Global, message: &str) {
    if !global.quiet {
        output::print_diagnostic(message);
    }
}

fn check_exists(name: &str) -> Result<()> {
    let known = load_all(&directory()?)?;
    if known.contains_key(name) && saved::is_valid_name(name) {
        return Ok(());
    }
    let names = known.into_keys().collect::<Vec<_>>().join(", ");
    let hint = match names.is_empty() {
        true => "smartnode context login https://HOST".to_owned(),
        false => format!("use one of: {names}"),
    };
    Err(CliError::new(Exit::NotFound, format!("context {name:?} not found")).hint(hint))
}

/// Makes a context the default, and returns a description of the effect on this host.
fn set_default(global: &Global, name: &str) -> Result<String> {
    let directory = directory()?;
    let previous = saved::current(&directory);
    saved::set_current(&directory, Some(name))?;
    let mut note = match previous {
        _ if global.place.resolve().is_ok_and(|(data_dir, _)| is_member(&data_dir)) => {
            format!("commands on this host still use the local node; pass --context {name} to use this context")
        }
        Some(previous) if previous == name => format!("context {name} remains the default"),
        Some(previous) => {
            format!("switched the default context from {previous} to {name}; to undo: smartnode context use {previous}")
        }
        None => format!("switched to context {name}"),
    };
    let bound = binding::find(Path::new(".")).and_then(|path| binding::read(&path).ok());
    if let Some(bound) = bound.filter(|bound| bound != name) {
        note.push_str(&format!("\nwarning: this directory stays bound to context {bound}"));
    }
    Ok(note)
}

async fn login(global: &Global, LoginArgs { urls, name, fingerprint, sso, sso_flow }: LoginArgs) -> Result<()> {
    let is_explicit = name.is_some();
    let name = name.unwrap_or_else(|| default_name(urls[0].address()));
    if !saved::is_valid_name(&name) {
        return Err(CliError::new(
            Exit::Usage,
            "invalid context name: expected only letters, digits, '-', '_' and '.'",
        )
        .hint("pass --name NAME"));
    }
    let ca_file = global.ca.as_deref().filter(|path| path.as_os_str() != SYSTEM_CAS);
    let ca = ca_file.filter(|_| fingerprint.is_none()).map(read_ca_file).transpose()?;
    let endpoints = Endpoints::resolve(&urls, fingerprint, ca).await?;
    if let Some(warning) = &endpoints.warning {
        print_info(global, &format!("warning: {warning}"));
    }
    let client = |token: Option<String>| endpoints.client(token);
    let token = match global.token_file.as_deref().filter(|path| path.as_os_str() != "-") {
        _ if sso => super::sso::log_in(&mut client(None)?, global.tenant.clone(), sso_flow).await?,
        Some(path) => read_token_file(path)?,
        None if stdin().is_terminal() => text::clean_pasted(&prompt_hidden("API token")?),
        None => text::clean_pasted(&read_first_piped_line()?),
    };
    if token.is_empty() {
        return Err(CliError::new(Exit::Usage, "no token provided")
            .hint("paste the token, pipe it in, or pass --token-file FILE"));
    }
    let mut client = client(Some(token.clone()))?;
    client.tenant.clone_from(&global.tenant);
    let me = client.call(ops::WhoAmI::at()).await?;
    let tenant = global.tenant.clone().or_else(|| me.tenant.clone());
    let (directory, ca) = (directory()?, endpoints.ca.map(|ca| ca.to_pem()));
    let mut fallbacks: Vec<String> = endpoints.addresses.iter().map(Address::to_string).collect();
    let admin = fallbacks.remove(0);
    let mut login = Login { admin, fallbacks, ca, token, tenant };
    let super::context_name::Choice { name, keeps_settings } =
        super::context_name::choose(global, &name, is_explicit, &login, &me).await?;
    if keeps_settings && let Some(old) = load_all(&directory)?.remove(&name) {
        login.tenant = global.tenant.clone().or(old.tenant).or(login.tenant);
        if login.fallbacks.is_empty() {
            login.fallbacks = old.fallbacks;
        }
    }
    saved::save(&directory, &name, &login)?;
    print_info(global, &format!("logged in as {}; {}", member::describe_caller(&me), set_default(global, &name)?));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_is_named_after_its_host() {
        for (url, name) in [
            ("https://cluster.example.org", "cluster"),
            ("https://n1:8443", "n1"),
            ("https://10.0.0.1", "10.0.0.1"),
            ("https://[fd00::1]:7421", "fd00--1"),
            ("http://127.0.0.1:7421", "127.0.0.1"),
            ("unix:/run/a.sock", "local"),
        ] {
            let actual = default_name(&url.parse().unwrap());
            assert!(actual == name && saved::is_valid_name(&actual), "{url}: {actual}");
        }
    }
}
