//! The `sso` commands, which configure the identity provider, and CLI login with single sign-on.

mod flows;
mod loopback;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use fabric::model::AccessRole;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Grant, Sso};
use smartnode_settings::config::text;
use smartnode_settings::error::Result;

pub(crate) use self::flows::{Flow, log_in};
use super::files::file_error;
use super::output;
use super::session::Session;
use crate::arg_error::ArgError;

const SECRET_BYTES_MAX: u64 = 4_096;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SsoCommand {
    /// Configure the identity provider
    ///
    /// Options that you omit keep their current values.
    Set(SetSsoArgs),
    /// Show the identity provider and its group-to-role grants
    #[command(visible_alias = "inspect")]
    Show,
    /// Remove the identity provider
    ///
    /// Tokens from earlier logins stay valid.
    #[command(visible_alias = "rm")]
    Delete,
}

#[derive(Debug, Args)]
pub struct SetSsoArgs {
    /// Issuer URL of the provider
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// OAuth client ID
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// File containing the OAuth client secret
    #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
    client_secret_file: Option<PathBuf>,
    /// Scopes to request [default: "openid profile email"]
    #[arg(long, value_name = "SCOPES")]
    scopes: Option<String>,
    /// Claim that lists a user's groups [default: groups]
    #[arg(long, value_name = "NAME")]
    groups_claim: Option<String>,
    /// Grant a role to a group or to email:ADDRESS, such as devs=deployer@acme; replaces all current grants
    /// (repeatable)
    #[arg(long = "grant", value_name = "GROUP=ROLE[@TENANT]", value_parser = parse_grant)]
    grants: Vec<Grant>,
    /// Reset a setting to its default (repeatable)
    #[arg(long, value_name = "SETTING", value_parser = ["client-secret", "scopes", "groups-claim", "grants"])]
    clear: Vec<String>,
}

fn parse_grant(text: &str) -> Result<Grant, ArgError> {
    // Split at the last "=", since LDAP group names contain that character.
    let (group, target) =
        text.rsplit_once('=').ok_or(ArgError::Expected("GROUP=ROLE@TENANT, GROUP=operator or GROUP=auditor"))?;
    let (role, tenant) =
        target.split_once('@').map_or((target, None), |(role, tenant)| (role, Some(tenant.to_owned())));
    let role = role.parse::<AccessRole>()?;
    Ok(Grant { group: group.to_owned(), role: role.into(), tenant })
}

async fn set_provider(session: &mut Session, args: SetSsoArgs) -> Result<()> {
    let current = match session.client.call(ops::GetSso::at()).await {
        Err(failure) if failure.class == Class::NotFound => Sso::default(),
        current => current?,
    };
    let read = |file: PathBuf| {
        text::read(&file, SECRET_BYTES_MAX)
            .map(|it| it.trim().to_owned())
            .map_err(|error| file_error("read", &file, &error))
    };
    let keeps = |setting: &str| !args.clear.iter().any(|cleared| cleared == setting);
    let issuer = args.issuer.unwrap_or_else(|| current.issuer.clone());
    let sso = Sso {
        client_id: args.client_id.unwrap_or(current.client_id),
        client_secret: args
            .client_secret_file
            .map(read)
            .transpose()?
            .or(current.client_secret.filter(|_| issuer == current.issuer && keeps("client-secret"))),
        issuer,
        scopes: args.scopes.or(current.scopes.filter(|_| keeps("scopes"))),
        groups_claim: args.groups_claim.or(current.groups_claim.filter(|_| keeps("groups-claim"))),
        grants: if args.grants.is_empty() && keeps("grants") { current.grants } else { args.grants },
    };
    session.write_no_response(ops::SetSso::at().body(&sso)).await?;
    session.report_done(if sso.grants.is_empty() {
        "SSO configured, but no user can log in until you map groups to roles with --grant"
    } else {
        "SSO configured; log in with: smartnode context login URL --sso"
    })
}

pub(crate) async fn run(session: &mut Session, command: SsoCommand) -> Result<()> {
    match command {
        SsoCommand::Set(args) => set_provider(session, args).await,
        SsoCommand::Show => {
            let sso = session.client.call(ops::GetSso::at()).await?;
            output::print_details(session.global.output, &sso, &sso.issuer)
        }
        SsoCommand::Delete => {
            session.confirm("Delete the identity provider")?;
            session.write_no_response(ops::DeleteSso::at()).await?;
            session.report_done("identity provider deleted; logins now require a token")
        }
    }
}
