//! `token`: join tokens for hosts, and admin API tokens for users and automation.

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::{human, model};
use smartnode_api_types::ops;
use smartnode_api_types::types::{ApiToken, CreateApiToken, CreateToken, Role, Token};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use super::flags::{Output, PlainListArgs};
use super::lists::list_all;
use super::output::{self, Row};
use super::session::Session;
use crate::arg_error::ArgError;

const DEFAULT_JOIN_TTL: Duration = Duration::from_secs(3600);
const DEFAULT_API_TTL: Duration = Duration::from_secs(90 * 24 * 3600);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum TokenCommand {
    /// Create a join token or an API token
    ///
    /// Without --api, prints the join command to run on the new host.
    Create(CreateArgs),
    /// List tokens, without their secrets
    #[command(visible_alias = "ls")]
    List(TokenListArgs),
    /// Revoke a token
    #[command(visible_alias = "rm")]
    Revoke {
        /// ID or name of the token
        id: String,
    },
}

/// The role that a token grants: a node role or an API access role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TokenRole {
    Node(Role),
    Access(model::AccessRole),
}

fn parse_role(text: &str) -> Result<TokenRole, ArgError> {
    match (text, text.parse()) {
        ("voter", _) => Ok(TokenRole::Node(Role::Voter)),
        ("worker", _) => Ok(TokenRole::Node(Role::Worker)),
        ("witness", _) => Ok(TokenRole::Node(Role::Witness)),
        (_, Ok(role)) => Ok(TokenRole::Access(role)),
        _ => Err(ArgError::Expected(
            "a node role (voter, worker, witness) or, with --api, an API role (viewer, deployer, member, admin, \
             operator, auditor)",
        )),
    }
}

pub(crate) fn parse_node_role(text: &str) -> Result<Role, ArgError> {
    if let Ok(TokenRole::Node(role)) = parse_role(text) {
        Ok(role)
    } else {
        Err(ArgError::Expected("voter, worker or witness"))
    }
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Create an API token for a user or a script instead of a join token
    #[arg(long)]
    api: bool,
    /// For a join token: voter (the default; can vote and holds the CA key), worker (only runs machines) or witness (a
    /// tie-breaker for two hosts). With --api: viewer, deployer, member or admin of a tenant, or operator or auditor of
    /// the cluster
    #[arg(long, value_parser = parse_role, value_name = "ROLE")]
    role: Option<TokenRole>,
    /// Lifetime of the token [default: 1h, or 90d with --api]
    #[arg(long, value_parser = units::parse_duration, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Number of nodes that can join with the token
    #[arg(long, default_value_t = 1, value_name = "N", conflicts_with = "api")]
    uses: u32,
    /// Issue the API token to this member; it has the member's role, and is revoked when the member is removed
    #[arg(long, value_name = "NAME", requires = "api", conflicts_with = "role")]
    member: Option<String>,
    /// Name of the API token, such as ci
    #[arg(long, value_name = "NAME", requires = "api")]
    name: Option<String>,
    /// Restrict a viewer or deployer token to this service (repeatable)
    #[arg(long = "service", value_name = "NAME", requires = "api")]
    services: Vec<String>,
    /// Accept the API token only from these addresses (repeatable)
    #[arg(long, value_name = "CIDR", requires = "api")]
    from: Vec<String>,
}

#[derive(Debug, Args)]
pub struct TokenListArgs {
    /// List only API tokens
    #[arg(long)]
    api: bool,
    #[command(flatten)]
    plain: PlainListArgs,
}

impl TokenCommand {
    pub fn creates_join_token(&self) -> bool {
        matches!(self, TokenCommand::Create(args) if !args.api)
    }
}

fn usage_error(message: &str, hint: &str) -> CliError {
    CliError::new(Exit::Usage, message).hint(hint)
}

impl CreateArgs {
    fn join_request(&self) -> Result<CreateToken> {
        let role = match self.role {
            None => Role::Voter,
            Some(TokenRole::Node(role)) => role,
            Some(TokenRole::Access(role)) => {
                let message = format!("{role} is an API role, not a node role");
                return Err(usage_error(&message, "add --api to create an API token"));
            }
        };
        let ttl_ms = self.ttl.unwrap_or(DEFAULT_JOIN_TTL).as_millis() as u64;
        Ok(CreateToken { role, ttl_ms, uses: self.uses })
    }

    fn api_request(self, tenant: &str) -> Result<CreateApiToken> {
        let role = match (self.role, &self.member) {
            (Some(TokenRole::Access(role)), _) => Some(role),
            (None, Some(_)) => None,
            (Some(TokenRole::Node(_)), _) => {
                return Err(usage_error(
                    "voter, worker and witness are node roles, not API roles",
                    "omit --api to create a join token",
                ));
            }
            (None, None) => {
                return Err(usage_error(
                    "an API token requires a role or a member",
                    "pass --role (viewer, deployer, member or admin) or --member NAME",
                ));
            }
        };
        Ok(CreateApiToken {
            tenant: role.is_none_or(|role| !role.is_cluster_wide()).then(|| tenant.to_owned()),
            member: self.member,
            role: role.map(Into::into),
            name: self.name,
            services: self.services,
            from: self.from,
            ttl_ms: self.ttl.unwrap_or(DEFAULT_API_TTL).as_millis() as u64,
        })
    }
}

fn time_left(now_ms: u64, expires_ms: u64) -> String {
    let left = Duration::from_millis(expires_ms.saturating_sub(now_ms));
    if left.is_zero() { "expired".into() } else { human::duration(left) }
}

impl Row for Token {
    const COLUMNS: &'static [&'static str] = &["id", "role", "uses left", "expires in", "created"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.id.clone(),
            format!("{:?}", self.role).to_lowercase(),
            self.uses_left.to_string(),
            time_left(now_ms, self.expires_ms),
            human::age(now_ms, self.created_ms),
        ]
    }
}

impl Row for ApiToken {
    const COLUMNS: &'static [&'static str] =
        &["api token", "tenant", "role", "name", "limited to", "expires in", "created by"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let or_none = |text: Option<&String>| text.map_or_else(|| "-".to_owned(), Clone::clone);
        let restrictions: Vec<&str> = self.services.iter().chain(&self.from).map(String::as_str).collect();
        vec![
            self.id.clone(),
            or_none(self.tenant.as_ref()),
            model::AccessRole::from(self.role).to_string(),
            or_none(self.name.as_ref().or(self.member.as_ref())),
            if restrictions.is_empty() { "-".to_owned() } else { restrictions.join(", ") },
            time_left(now_ms, self.expires_ms),
            self.made_by.clone(),
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create(args) if args.api => create_api_token(session, args).await,
        TokenCommand::Create(args) => create_join_token(session, &args.join_request()?).await,
        TokenCommand::List(args) => list(session, args.api).await,
        TokenCommand::Revoke { id } => {
            let id = resolve_id(session, id).await?;
            revoke(session, &id).await
        }
    }
}

async fn create_join_token(session: &mut Session, request: &CreateToken) -> Result<()> {
    let output = session.global.output;
    let created = session.write(ops::CreateJoinToken::at().body(request)).await?;
    if session.global.dry_run && output == Output::Table {
        return Ok(());
    }
    let (valid_for, nodes) =
        (time_left(output::now_ms(), created.expires_ms), human::count(request.uses as usize, "node"));
    session.info(&format!("The token can join {nodes} and expires in {valid_for}. Run this on the new node:"));
    output::print_object(output, &created, &created.id, || format!("{}\n", created.join))
}

async fn create_api_token(session: &mut Session, args: CreateArgs) -> Result<()> {
    let output = session.global.output;
    let request = args.api_request(session.global.tenant())?;
    let created = session.write(ops::CreateApiToken::at().body(&request)).await?;
    if session.global.dry_run && output == Output::Table {
        return Ok(());
    }
    let valid_for = time_left(output::now_ms(), created.expires_ms);
    let login_hint = match &created.login {
        Some(login) => format!("To log in from another host, run this command and paste the token:\n{login}"),
        None => "This node accepts only local API connections. For remote access, start it with --admin-listen \
             0.0.0.0:7421"
            .to_owned(),
    };
    session.info(&format!("The token expires in {valid_for} and is shown only once. {login_hint}"));
    output::print_object(output, &created, &created.id, || format!("{}\n", created.token))
}

/// Table output lists both kinds of token. For compatibility, machine-readable output lists only join tokens, or only
/// API tokens with `--api`.
async fn list(session: &mut Session, is_api: bool) -> Result<()> {
    let output = session.global.output;
    let is_table = output == Output::Table;
    let mut printed_join_tokens = false;
    if !is_api {
        match list_all(session, ops::ListJoinTokens::at().full_page()).await {
            // Continue: a tenant admin cannot list join tokens, but can list the tenant's API tokens.
            Err(error) if error.exit == Exit::Denied && is_table => {}
            tokens => {
                output::print_list(output, &tokens?)?;
                printed_join_tokens = true;
            }
        }
    }
    if !is_api && !is_table {
        return Ok(());
    }
    let tenant = session.global.tenant.as_deref().filter(|_| session.global.tenant_is_typed);
    let call = ops::ListApiTokens::at().full_page().with_each(ops::ListApiTokensQuery::TENANT, tenant);
    let tokens = list_all(session, call).await?;
    if printed_join_tokens {
        if tokens.items.is_empty() {
            return Ok(());
        }
        output::print("\n")?;
    }
    output::print_list(output, &tokens)
}

/// Resolves a token ID or an API token's name to an ID. Fails if the name is unknown or ambiguous.
async fn resolve_id(session: &mut Session, text: String) -> Result<String> {
    if text.parse::<fabric::TokenId>().is_ok() {
        return Ok(text);
    }
    if fabric::contains_token(&text) {
        return Err(usage_error("expected a token ID or name, got a secret token", "smartnode token list"));
    }
    let mut tokens = list_all(session, ops::ListApiTokens::at().full_page()).await?.items;
    tokens.retain(|token| {
        token.name.as_ref().or(token.member.as_ref()) == Some(&text)
            && (session.global.tenant.is_none() || token.tenant == session.global.tenant)
    });
    match &tokens[..] {
        [] => {
            Err(CliError::new(Exit::NotFound, format!("token {text:?} not found")).hint("smartnode token list --api"))
        }
        [token] => Ok(token.id.clone()),
        several => Err(CliError::new(Exit::Conflict, format!("{} tokens are named {text:?}", several.len()))
            .hint("use an ID from: smartnode token list --api")),
    }
}

/// Revokes an API token or a join token. Tries both, since the ID does not show which kind it is.
async fn revoke(session: &mut Session, id: &str) -> Result<()> {
    let revoked = session.write_no_response(ops::RevokeApiToken::at(id)).await;
    if let Err(missing) = revoked {
        if missing.exit != Exit::NotFound {
            return Err(missing);
        }
        let revoked = session.write_no_response(ops::RevokeJoinToken::at(id)).await;
        revoked.map_err(|error| if error.exit == Exit::Denied { missing } else { error })?;
    }
    session.report_done(&format!("token {id} revoked"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: CreateArgs,
    }

    fn parse(line: &str) -> CreateArgs {
        TestCli::try_parse_from(std::iter::once("create").chain(line.split_whitespace())).unwrap().args
    }

    #[test]
    fn join_and_api_token_flags_do_not_mix() {
        assert_eq!(parse("").join_request().unwrap(), CreateToken { role: Role::Voter, ttl_ms: 3_600_000, uses: 1 });
        let request = parse("--api --role deployer --service web --from 10.0.0.0/8").api_request("acme").unwrap();
        assert_eq!((request.tenant.as_deref(), request.ttl_ms), (Some("acme"), 90 * 86_400_000));
        assert_eq!(parse("--api --role auditor").api_request("acme").unwrap().tenant, None);
        let of_member = parse("--api --member anna").api_request("acme").unwrap();
        assert_eq!((of_member.role, of_member.member.as_deref()), (None, Some("anna")));
        assert!(parse("--role viewer").join_request().unwrap_err().hint.unwrap().contains("--api"));
        assert!(
            parse("--api --role worker").api_request("acme").is_err() && parse("--api").api_request("acme").is_err()
        );
        for wrong in ["--member anna", "--api --uses 2", "--api --role viewer --member anna"] {
            assert!(TestCli::try_parse_from(std::iter::once("create").chain(wrong.split(' '))).is_err(), "{wrong}");
        }
    }
}
