//! `member`: users and service accounts with a role in a tenant. Also `whoami` and `can-i`.

mod removal;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::AccessRole;
use smartnode_api_types::ops;
use smartnode_api_types::types::{PutMember, TenantMember, WhoAmI};
use smartnode_settings::error::{Exit, Result};

use super::flags::PlainListArgs;
use super::lists::print_all;
use super::output::{self, Row};
use super::session::Session;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum MemberCommand {
    /// Add a member to the tenant, or change a member's role
    #[command(visible_alias = "create")]
    Add {
        /// Name of the member.
        name: String,
        /// Role: viewer (read-only), deployer (also updates, restarts and scales), member (manages all resources) or
        /// admin (also manages members, tokens and subtenants)
        #[arg(long, value_name = "ROLE")]
        role: AccessRole,
    },
    /// List the tenant's members
    #[command(visible_alias = "ls")]
    List(PlainListArgs),
    /// Remove a member and revoke their tokens
    #[command(visible_alias = "rm")]
    Remove {
        /// Name of the member.
        name: String,
        /// Also revoke the other tokens, VPN clients and sinks that the member created; =false keeps them
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        revoke_created: Option<bool>,
        /// Also remove members with this name from all other tenants that you manage
        #[arg(long)]
        all_tenants: bool,
    },
}

#[derive(Debug, Args)]
pub struct CanIArgs {
    /// Action, such as view, update or exec
    verb: String,
    /// Resource type (machine) or a single resource (machine/web)
    resource: String,
}

impl Row for TenantMember {
    const COLUMNS: &'static [&'static str] = &["name", "role", "added"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![self.name.clone(), AccessRole::from(self.role).to_string(), human::age(now_ms, self.created_ms)]
    }
}

pub(crate) async fn run(session: &mut Session, command: MemberCommand) -> Result<()> {
    let output = session.global.output;
    match command {
        MemberCommand::Add { name, role } => {
            let body = PutMember { role: role.into() };
            let member = session.write(ops::PutMember::at(session.tenant(), &name).body(&body)).await?;
            if !session.global.dry_run {
                session.info(&format!("create a token for {name} with: smartnode token create --api --member {name}"));
            }
            output::print_name(output, &member, &member.name)
        }
        MemberCommand::List(_) => print_all(session, ops::ListMembers::at(session.tenant()).full_page()).await,
        MemberCommand::Remove { name, revoke_created, all_tenants } => {
            removal::remove(session, &removal::Removal { name, revoke_created, all_tenants }).await
        }
    }
}

pub(crate) async fn whoami(session: &mut Session) -> Result<()> {
    let me = session.client.call(ops::WhoAmI::at()).await?;
    output::print_object(session.global.output, &me, &me.subject, || format!("{}\n", describe_caller(&me)))
}

/// Describes the caller in one line.
pub(crate) fn describe_caller(me: &WhoAmI) -> String {
    let role = me.role.map_or_else(|| "root on a worker".to_owned(), |role| AccessRole::from(role).to_string());
    let scope = me.tenant.as_ref().map_or_else(String::new, |tenant| format!(" in tenant {tenant}"));
    let mut text = format!("{}: {role}{scope}", me.subject);
    for grant in me.grants.iter().filter(|grant| grant.tenant != me.tenant) {
        let scope = grant.tenant.as_ref().map_or_else(String::new, |tenant| format!(" with --tenant {tenant}"));
        text += &format!(", {}{scope}", AccessRole::from(grant.role));
    }
    text
}

/// Runs `can-i`. The exit code is 0 only if the action is allowed.
pub(crate) async fn can_i(session: &mut Session, CanIArgs { verb, resource }: CanIArgs) -> Result<u8> {
    let call = ops::CanI::at()
        .with(ops::CanIQuery::VERB, &verb)
        .with(ops::CanIQuery::RESOURCE, &resource)
        .with_each(ops::CanIQuery::TENANT, session.global.tenant.as_deref());
    let verdict = session.client.call(call).await?;
    output::print_object(
        session.global.output,
        &verdict,
        if verdict.allowed { "yes" } else { "no" },
        || match &verdict.reason {
            _ if verdict.allowed => "yes\n".to_owned(),
            Some(reason) => format!("no: {reason}\n"),
            None => "no\n".to_owned(),
        },
    )?;
    Ok(if verdict.allowed { 0 } else { Exit::Denied as u8 })
}
