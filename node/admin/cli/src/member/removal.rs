//! `member remove`: finds the access that would outlast a member, and revokes it on request.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::AccessRole;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ApiToken, Event, Tenant};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::lists::list_all;
use crate::session::Session;
use crate::stdin;

pub(super) struct Removal {
    pub name: String,
    /// `None` asks on a terminal.
    pub revoke_created: Option<bool>,
    pub all_tenants: bool,
}

/// A resource that the ledger keeps when its creator is removed.
enum Resource {
    Token { id: String },
    VpnClient { tenant: String, name: String },
    Sink { tenant: String, name: String },
}

#[derive(Default)]
struct Inventory {
    /// The other tenants from which the member is removed.
    other_tenants: Vec<String>,
    /// The member's audit subjects.
    members: BTreeSet<String>,
    /// `members`, and the audit subjects of the tokens in `created`.
    creators: BTreeSet<String>,
    /// Descriptions of the access that ends with the member.
    owned: Vec<String>,
    /// Each resource has a description.
    created: Vec<(Resource, String)>,
    /// Descriptions of the access that stays even with `--revoke-created`.
    remaining: Vec<String>,
}

pub(super) async fn remove(session: &mut Session, removal: &Removal) -> Result<()> {
    let (name, mut inventory) = (removal.name.as_str(), Inventory::default());
    match inventory.load(session, removal).await {
        Ok(()) => {}
        Err(error) if removal.revoke_created != Some(false) || removal.all_tenants => {
            return Err(error.hint(format!("to remove only {name} and their own tokens, pass --revoke-created=false")));
        }
        // A failed list must not prevent an urgent removal.
        Err(error) => session.info(&format!("warning: failed to list all access of {name}: {}", error.cause)),
    }
    if session.global.yes && !session.global.dry_run {
        inventory.require_choice(removal)?;
    }
    let question = format!("Remove member {name} and revoke all their tokens");
    match inventory.summary(removal).as_str() {
        "" => session.confirm(&question)?,
        summary => session.explain_and_confirm(summary, &question)?,
    }
    // Without these flags, the first question has already required a terminal.
    let can_offer = !(session.global.yes || session.global.dry_run || inventory.created.is_empty());
    let revokes = match removal.revoke_created {
        Some(revokes) => revokes,
        None => can_offer && stdin::ask(&format!("Also revoke the listed resources that {name} created"))?,
    };
    // The member goes last, so that the command can be repeated after a failure.
    if revokes {
        revoke(session, &inventory.created).await?;
    }
    // A duplicate has no idempotency key, which is valid for only one request.
    let mut client = session.client.duplicate();
    for tenant in &inventory.other_tenants {
        client.call_only(ops::RemoveMember::at(tenant, name).dry_run(session.global.dry_run)).await?;
    }
    session.write_no_response(ops::RemoveMember::at(session.tenant(), name)).await?;
    let outcome = match inventory.created.len() {
        0 => String::new(),
        count => format!("; resources that they created: {count} {}", if revokes { "revoked" } else { "still active" }),
    };
    session.report_done(&format!("member {name} removed{outcome}"))
}

/// Goes from last to first, since a repeated command finds a resource only while its creator's token exists.
async fn revoke(session: &mut Session, created: &[(Resource, String)]) -> Result<()> {
    let (mut client, dry_run) = (session.client.duplicate(), session.global.dry_run);
    for (resource, description) in created.iter().rev() {
        let result = match resource {
            Resource::Token { id } => client.call_only(ops::RevokeApiToken::at(id).dry_run(dry_run)).await,
            Resource::VpnClient { tenant, name } => {
                client.call_only(ops::DeleteVpnClient::at(tenant, name).dry_run(dry_run)).await
            }
            Resource::Sink { tenant, name } => {
                let call = ops::DeleteSink::at(name).with(ops::TenantScope::TENANT, tenant.as_str());
                client.call_only(call.dry_run(dry_run)).await
            }
        };
        if let Err(mut error) = result.map_err(CliError::from)
            && error.exit != Exit::NotFound
        {
            error.cause = format!("failed to revoke {description}, so the member was not removed: {}", error.cause);
            return Err(error);
        }
    }
    Ok(())
}

/// A token's audit subject, without its display name.
fn subject_of(token: &ApiToken) -> String {
    let tenant = token.tenant.as_deref().unwrap_or_default();
    match &token.member {
        Some(member) => format!("member {tenant}/{member}"),
        None => format!("token {tenant}/{}", token.id),
    }
}

/// Reduces an audit subject, `CREDENTIAL[ (NAME)][ from ADDRESS]`, to its credential.
fn credential(subject: &str) -> &str {
    subject.split_once(" (").or_else(|| subject.rsplit_once(" from ")).map_or(subject, |(credential, _)| credential)
}

fn describe_token(token: &ApiToken) -> String {
    let name = token.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
    let member = token.member.as_ref().map(|member| format!(" of member {member}")).unwrap_or_default();
    let (role, tenant) = (AccessRole::from(token.role), token.tenant.as_deref().unwrap_or_default());
    format!("{role} token {}{name}{member} in tenant {tenant}", token.id)
}

/// Adds all subtenants to `scope`.
fn with_subtenants(mut scope: BTreeSet<String>, tenants: &[Tenant]) -> BTreeSet<String> {
    while let Some(child) = tenants
        .iter()
        .find(|it| !scope.contains(&it.name) && it.parent.as_ref().is_some_and(|parent| scope.contains(parent)))
    {
        scope.insert(child.name.clone());
    }
    scope
}

/// The credential that last saved each sink of a tenant. Only the events record it.
async fn sink_authors(session: &mut Session, tenant: &str) -> Result<BTreeMap<String, String>> {
    let call = ops::StreamEvents::at()
        .with(ops::StreamEventsQuery::FOLLOW, false)
        .with(ops::StreamEventsQuery::TENANT, tenant);
    let mut client = session.client.duplicate();
    let mut events = client.call_events(call, None).await?;
    let mut authors = BTreeMap::new();
    while let Some(event) = events.next_event::<Event>().await? {
        if event.kind == "put-sink" && event.tenant.as_deref() == Some(tenant) {
            authors.insert(event.subject, event.actor.unwrap_or_default());
        }
    }
    Ok(authors)
}

impl Inventory {
    /// Finds nothing for an unknown member, whose removal then fails.
    async fn load(&mut self, session: &mut Session, removal: &Removal) -> Result<()> {
        let (name, current) = (removal.name.as_str(), session.tenant().to_owned());
        if role_in(session, &current, name).await?.is_none() {
            return Ok(());
        }
        let tokens = list_all(session, ops::ListApiTokens::at().full_page()).await?.items;
        let tenants = list_all(session, ops::ListTenants::at().full_page()).await?.items;
        for tenant in &tenants {
            if tenant.name == current {
                continue;
            }
            let Some(role) = role_in(session, &tenant.name, name).await? else { continue };
            let description = format!("role {role} of {name} in tenant {}", tenant.name);
            if removal.all_tenants {
                self.other_tenants.push(tenant.name.clone());
                self.owned.push(description);
            } else {
                self.remaining.push(format!("{description} (needs --all-tenants)"));
            }
        }
        let scope: BTreeSet<String> = self.other_tenants.iter().cloned().chain([current]).collect();
        self.members = scope.iter().map(|tenant| format!("member {tenant}/{name}")).collect();
        let token = session.client.call(ops::WhoAmI::at()).await?.token;
        if let Some(own) = token.as_ref().and_then(|token| token.tenant.as_ref()).filter(|_| removal.all_tenants) {
            self.remaining.push(format!("any role of {name} outside tenant {own}, which only an operator can see"));
        }
        let in_use = token.map(|token| token.id);
        self.add_tokens(tokens, in_use.as_deref());
        for tenant in with_subtenants(scope, &tenants) {
            self.load_vpn_clients(session, &tenant).await?;
            self.load_sinks(session, &tenant).await?;
        }
        Ok(())
    }

    fn is_creator(&self, subject: &str) -> bool {
        self.creators.contains(credential(subject))
    }

    /// Follows chains of tokens that created tokens. `in_use` is the id of the caller's token.
    fn add_tokens(&mut self, tokens: Vec<ApiToken>, in_use: Option<&str>) {
        let (own, mut others): (Vec<ApiToken>, Vec<ApiToken>) =
            tokens.into_iter().partition(|token| self.members.contains(&subject_of(token)));
        self.owned.extend(own.iter().map(describe_token));
        self.creators.clone_from(&self.members);
        while let Some(index) = others.iter().position(|token| self.is_creator(&token.made_by)) {
            let token = others.remove(index);
            let description = describe_token(&token);
            if in_use == Some(token.id.as_str()) {
                self.remaining.push(format!("{description} (used by this command; replace it)"));
                continue;
            }
            // All tokens of another member share one subject, whose resources belong to that member.
            if token.member.is_none() {
                self.creators.insert(subject_of(&token));
            }
            self.created.push((Resource::Token { id: token.id }, description));
        }
    }

    async fn load_vpn_clients(&mut self, session: &mut Session, tenant: &str) -> Result<()> {
        for client in list_all(session, ops::ListVpnClients::at(tenant).full_page()).await?.items {
            let description = format!("VPN client {} in tenant {tenant}", client.name);
            let resource = Resource::VpnClient { tenant: tenant.to_owned(), name: client.name };
            if self.members.contains(credential(&client.made_by)) {
                self.owned.push(description);
            } else if self.is_creator(&client.made_by) {
                self.created.push((resource, description));
            }
        }
        Ok(())
    }

    async fn load_sinks(&mut self, session: &mut Session, tenant: &str) -> Result<()> {
        let sinks = list_all(session, ops::ListSinks::at().with(ops::TenantScope::TENANT, tenant)).await?.items;
        if sinks.is_empty() {
            return Ok(());
        }
        let authors = sink_authors(session, tenant).await?;
        for sink in sinks {
            let description = format!("sink {} to {} in tenant {tenant}", sink.name, sink.target);
            match authors.get(&sink.name) {
                Some(author) if self.is_creator(author) => {
                    self.created.push((Resource::Sink { tenant: tenant.to_owned(), name: sink.name }, description));
                }
                Some(_) => {}
                None => self.remaining.push(format!("{description} (creator unknown)")),
            }
        }
        Ok(())
    }

    /// Refuses to leave the member's access in place when nobody can be asked about it.
    fn require_choice(&self, removal: &Removal) -> Result<()> {
        if removal.revoke_created.is_some() || self.created.is_empty() {
            return Ok(());
        }
        let created: Vec<&str> = self.created.iter().map(|(_, description)| description.as_str()).collect();
        let message = format!("{} created access that would stay active: {}", removal.name, created.join(", "));
        Err(CliError::new(Exit::Usage, message).hint("pass --revoke-created, or --revoke-created=false to keep it"))
    }

    fn summary(&self, removal: &Removal) -> String {
        let created: Vec<String> = self.created.iter().map(|(_, description)| description.clone()).collect();
        let fate =
            if removal.revoke_created == Some(true) { "also revoked" } else { "revoked only with --revoke-created" };
        let created_title = format!("created by {}, and {fate}", removal.name);
        let sections = [
            ("revoked with the member", &self.owned),
            (created_title.as_str(), &created),
            ("not revoked", &self.remaining),
        ];
        let sections = sections.into_iter().filter(|(_, lines)| !lines.is_empty());
        sections.map(|(title, lines)| format!("{title}:\n  {}", lines.join("\n  "))).collect::<Vec<_>>().join("\n")
    }
}

async fn role_in(session: &mut Session, tenant: &str, name: &str) -> Result<Option<AccessRole>> {
    let members = list_all(session, ops::ListMembers::at(tenant).full_page()).await?.items;
    Ok(members.iter().find(|member| member.name == name).map(|member| AccessRole::from(member.role)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: &str, member: Option<&str>, made_by: &str) -> ApiToken {
        let token = serde_json::json!({
            "id": id, "tenant": "acme", "member": member, "role": "admin", "made_by": made_by,
            "created_ms": 1, "expires_ms": 2,
        });
        serde_json::from_value(token).unwrap()
    }

    #[test]
    fn credential_omits_name_and_address() {
        for suffix in ["", " (ci)", " from 192.0.2.1", " (copy from ci) from 2001:db8::1"] {
            assert_eq!(credential(&format!("token acme/03{suffix}")), "token acme/03");
        }
    }

    #[test]
    fn token_chains_are_followed_but_not_through_other_members() {
        let tokens = vec![
            token("01", Some("anna"), "member acme/anna"),
            token("02", None, "token acme/03 (ci)"),
            token("03", None, "member acme/anna"),
            token("04", Some("ben"), "member acme/anna"),
            token("05", None, "member acme/ben"),
            token("06", None, "member acme/annabel"),
            token("07", None, "member acme/anna"),
        ];
        let mut inventory = Inventory { members: ["member acme/anna".to_owned()].into(), ..Inventory::default() };
        inventory.add_tokens(tokens, Some("07"));
        let expected = "\
revoked with the member:
  admin token 01 of member anna in tenant acme
created by anna, and also revoked:
  admin token 03 in tenant acme
  admin token 02 in tenant acme
  admin token 04 of member ben in tenant acme
not revoked:
  admin token 07 in tenant acme (used by this command; replace it)";
        let removal = Removal { name: "anna".into(), revoke_created: Some(true), all_tenants: false };
        assert_eq!(inventory.summary(&removal), expected);
    }

    #[test]
    fn created_access_requires_a_choice() {
        let removal = |revoke_created| Removal { name: "anna".into(), revoke_created, all_tenants: false };
        let mut inventory = Inventory { members: ["member acme/anna".to_owned()].into(), ..Inventory::default() };
        inventory.add_tokens(vec![token("01", Some("anna"), "member acme/anna")], None);
        assert_eq!(inventory.require_choice(&removal(None)), Ok(()));
        inventory.add_tokens(vec![token("02", None, "member acme/anna")], None);
        assert!(inventory.require_choice(&removal(None)).unwrap_err().cause.contains("admin token 02"));
        for choice in [true, false] {
            assert_eq!(inventory.require_choice(&removal(Some(choice))), Ok(()));
        }
    }
}
