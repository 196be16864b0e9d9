//! Token authentication.
//!
//! Each node checks tokens against its in-memory ledger replica, so a revocation takes effect wherever its entry has
//! been applied. A node without recent leader contact accepts no tokens. A node outside Raft has only a cached copy,
//! which it refreshes when a token is presented. An unknown token may have just been created, so a node catches up
//! with the leader before it rejects one.

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{Name, Role};
use fabric::{ApiToken, Code, JoinToken, TokenError};
use raft_store::state::{ApiTokenRecord, State};
use smartnode_api::Authenticator;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::LoginGrant;
use smartnode_cluster::{CACHE_AGE_MAX, REFRESH_TIMEOUT};

use crate::handle::Tenancy;
use crate::login_tokens::{records_of, select_record, user_id};

/// Maximum staleness of the ledger replica. Beyond it, a node rejects all API tokens and logins, since it may have
/// missed revocations.
pub const REPLICA_AGE_MAX: Duration = Duration::from_secs(300);
/// Maximum age of the cached ledger when a node outside Raft rechecks an open session. Otherwise every check would
/// fetch the ledger.
const RECHECK_CACHE_AGE: Duration = Duration::from_secs(10);

const NEW_TOKEN_HINT: &str = "ask the token's creator for a new one";

fn unauthenticated(message: impl Into<String>, hint: &str) -> Failure {
    Failure::new(Code::Unauthenticated, message).hint(hint)
}

/// Builds the error for text that is not an API token, with a specific message if it is a join token.
fn invalid_token_error(text: &str) -> Failure {
    match text.parse::<JoinToken>() {
        Err(TokenError::Prefix | TokenError::Api) => unauthenticated(
            "invalid API token",
            "use an API token or the token in <data-dir>/admin.token, or connect to the Unix socket as root",
        ),
        _ => unauthenticated(
            "a join token cannot be used for API access",
            "create an API token with `smartnode token create --api`",
        ),
    }
}

/// Authenticates a token against `state`. `from` is the client's address, and `tenant` selects a login's grant.
fn authenticate_token(
    state: &State,
    token: &ApiToken,
    tenant: Option<&Name>,
    from: Option<IpAddr>,
    now_ms: u64,
) -> Result<Caller> {
    let mut records = records_of(state, token.id, token.secret_hash());
    records.retain(|record| record.id == token.id || user_id(record).is_some());
    let record = select_record(state, &records, tenant);
    let found = record.and_then(|record| Some((record, state.role_of(record)?)));
    let (record, role) = found.ok_or_else(|| unauthenticated("unknown or revoked token", NEW_TOKEN_HINT))?;
    if record.expires_ms <= now_ms {
        return Err(unauthenticated(format!("token {} has expired", record.id), NEW_TOKEN_HINT));
    }
    let is_allowed = |from: IpAddr| record.allowed_sources.iter().any(|subnet| subnet.contains(from.to_canonical()));
    if !record.allowed_sources.is_empty() && !from.is_some_and(is_allowed) {
        let source = from.map_or_else(|| "this socket".to_owned(), |from| from.to_canonical().to_string());
        let message = format!("token {} is not accepted from {source}", record.id);
        return Err(unauthenticated(message, "connect from one of the token's allowed addresses"));
    }
    let rights = record.tenant.clone().map_or(Rights::Operator, Rights::Tenant);
    let subject = audit_subject(record);
    Ok(Caller {
        role,
        services: record.services.clone(),
        token: Some(record.id),
        client_ip: from.map(|from| from.to_canonical()),
        ..Caller::new(subject, rights)
    })
}

/// Whether the caller's token still grants the same role.
pub(crate) fn is_still_valid(state: &State, caller: &Caller, now_ms: u64) -> bool {
    let Some(id) = caller.token else { return true };
    let record = state.api_tokens.get(&id).filter(|record| record.expires_ms > now_ms);
    record.and_then(|record| state.role_of(record)) == Some(caller.role)
}

/// The token holder's name in the audit log.
fn audit_subject(record: &ApiTokenRecord) -> String {
    let name = record.name.as_ref().map_or_else(String::new, |name| format!(" ({name})"));
    match (&record.tenant, &record.member) {
        (Some(tenant), Some(member)) => format!("member {tenant}/{member}"),
        (Some(tenant), None) => format!("token {tenant}/{}{name}", record.id),
        (None, _) => format!("token {}{name}", record.id),
    }
}

/// The names that must be redacted from responses to a tenant.
fn hidden_names(state: &State, tenant: &Name) -> HiddenNames {
    let mut nodes = Vec::new();
    for node in state.nodes.values() {
        let host = node.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
        nodes.extend([node.name.to_string(), node.id.to_string(), node.id.short()]);
        nodes.extend([node.address.clone(), host.to_owned()]);
    }
    // Old events and moves may still mention removed nodes.
    nodes.extend(state.former_nodes.values().map(|node| node.name.to_string()));
    nodes.retain(|name| !name.is_empty());
    let own = state.tenants.get(tenant);
    let ancestors = std::iter::successors(own, |child| state.tenants.get(child.parent.as_ref()?)).skip(1);
    let ancestors = ancestors.take(raft_store::limits::TENANT_DEPTH_MAX).map(|tenant| tenant.name.clone()).collect();
    HiddenNames { nodes, ancestors }
}

impl Tenancy {
    /// Whether this node may have missed token revocations. A node outside Raft first refreshes its cached ledger if
    /// that is older than `age`.
    async fn may_miss_revocations(&self, age: Duration) -> bool {
        let ledger = self.cluster.ledger();
        let _ = tokio::time::timeout(REFRESH_TIMEOUT, ledger.refresh(age)).await;
        !self.can_verify_tokens() && ledger.linearizable().await.is_err()
    }

    /// Whether this node has a complete replica that is recent enough to check tokens against.
    pub fn can_verify_tokens(&self) -> bool {
        self.cluster.ledger().read(State::is_initialized)
            && Duration::from_millis(self.requests.staleness_ms()) <= REPLICA_AGE_MAX
    }

    async fn authenticate_api_token(&self, text: &str, from: Option<IpAddr>, tenant: Option<&Name>) -> Result<Caller> {
        let token: ApiToken = text.parse().map_err(|_| invalid_token_error(text))?;
        if !token.matches_cluster(self.cluster.id()) {
            return Err(unauthenticated("the token belongs to a different cluster", "check the server address"));
        }
        if self.cluster.role() != Role::Voter {
            // Not `unauthenticated`: the token may be valid, and must not count as a failed attempt.
            return Err(Failure::new(Code::Misdirected, "this node is a worker or witness and cannot verify tokens"));
        }
        if self.may_miss_revocations(CACHE_AGE_MAX).await {
            let message = "failed to verify the token: this node is disconnected from the cluster";
            return Err(Failure::new(Code::NoLeader, message).hint("try another node"));
        }
        let ledger = self.cluster.ledger();
        if !ledger.read(|state| state.api_tokens.contains_key(&token.id)) {
            self.catch_up.run(|| ledger.linearizable()).await;
        }
        let now_ms = ledger.now_ms();
        ledger.read(|state| authenticate_token(state, &token, tenant, from, now_ms))
    }

    /// Whether the caller's token still grants the same role, according to this node's replica.
    async fn revalidate_caller(&self, caller: &Caller) -> bool {
        if caller.token.is_none() {
            return true;
        }
        let is_stale = self.may_miss_revocations(RECHECK_CACHE_AGE).await;
        let now_ms = self.cluster.ledger().now_ms();
        !is_stale && self.cluster.ledger().read(|state| is_still_valid(state, caller, now_ms))
    }
}

impl Tenancy {
    /// Resolves a bearer token to its caller. Fails with `unauthenticated` for an unknown token. `client_ip` is `None`
    /// for the Unix socket.
    pub async fn authenticate(&self, token: &str, from: Option<IpAddr>) -> Result<Caller> {
        self.authenticate_in(token, from, None).await
    }

    /// The SSO login that issued the caller's token.
    pub fn sso_login(&self, caller: &Caller) -> Option<SsoLogin> {
        self.cluster.ledger().read(|state| {
            let record = state.api_tokens.get(&caller.token?)?;
            let grant = |record: &ApiTokenRecord| {
                Some(LoginGrant { role: record.role?.into(), tenant: record.tenant.as_ref().map(Name::to_string) })
            };
            let grants = records_of(state, record.id, record.secret_hash).into_iter().filter_map(grant).collect();
            Some(SsoLogin { user_id: user_id(record)?.to_owned(), grants })
        })
    }
}

#[async_trait]
impl Authenticator for Tenancy {
    fn root_caller(&self) -> Caller {
        self.requests.root_caller()
    }

    async fn authenticate_in(&self, token: &str, from: Option<IpAddr>, tenant: Option<&Name>) -> Result<Caller> {
        if self.admin_token.matches(&*self.cluster.seams().disk, token) {
            return Ok(Caller::new(format!("admin-token@{}", self.cluster.name()), self.root_caller().rights));
        }
        self.authenticate_api_token(token, from, tenant).await
    }

    async fn is_valid(&self, caller: &Caller) -> bool {
        self.revalidate_caller(caller).await
    }

    fn service_of(&self, tenant: &Name, machine: &Name) -> Option<Name> {
        self.cluster.ledger().read(|state| {
            let machine = state.machine_by_name(tenant, machine)?;
            Some(state.service_of(machine.id)?.name.clone())
        })
    }

    fn names_hidden_from(&self, tenant: &Name) -> HiddenNames {
        self.cluster.ledger().read(|state| hidden_names(state, tenant))
    }

    fn tenant_created_ms(&self, tenant: &Name) -> u64 {
        self.cluster.ledger().read(|state| state.tenants.get(tenant).map_or(0, |tenant| tenant.created_ms))
    }

    fn is_in_subtree(&self, tenant: &Name, root: &Name) -> bool {
        self.requests.is_within_tenant(tenant, root)
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{AccessRole, NodeRecord, Quota, TenantRecord};
    use fabric::{ClusterId, NodeId, TokenId};
    use raft_store::command::ApiTokenSpec;
    use raft_store::state::{FormerNodeRecord, MemberRecord};
    use smartnode_api_types::failure::Class;

    use super::*;
    use crate::access::token_record;

    const DAY_MS: u64 = 86_400_000;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// A ledger with the tenant acme and one token created on day 1.
    fn state_with_token(token: &ApiToken, member: Option<&str>, from: &[&str]) -> State {
        let spec = ApiTokenSpec {
            id: token.id,
            secret_hash: token.secret_hash(),
            tenant: Some(name("acme")),
            member: member.map(name),
            role: member.is_none().then_some(AccessRole::Deployer),
            name: None,
            services: vec![],
            allowed_sources: from.iter().map(|subnet| subnet.parse().unwrap()).collect(),
            ttl_ms: DAY_MS,
            created_by: "root@n1".into(),
        };
        let mut state = State::default();
        let record = token_record(spec, DAY_MS);
        if let Some(member) = member {
            let key = (name("acme"), name(member));
            let (tenant, name) = key.clone();
            let record = MemberRecord { tenant, name, role: AccessRole::Admin, created_ms: 1, revision: 1 };
            state.members.insert(key, record);
        }
        state.api_tokens.insert(record.id, record);
        state
    }

    fn token() -> ApiToken {
        ApiToken::new(TokenId([1; 8]), [2; 20], ClusterId([3; 16]))
    }

    #[test]
    fn token_grants_its_role_until_it_expires() {
        let state = state_with_token(&token(), None, &[]);
        let caller = authenticate_token(&state, &token(), None, None, DAY_MS + 1).unwrap();
        assert_eq!((caller.role, caller.rights), (AccessRole::Deployer, Rights::Tenant(name("acme"))));
        assert_eq!(caller.subject, "token acme/0101010101010101");
        let message = |state: &State, token: &ApiToken, now_ms| {
            let failure = authenticate_token(state, token, None, None, now_ms).unwrap_err();
            assert_eq!(failure.class, Class::Unauthenticated);
            failure.refusal.message
        };
        assert!(message(&state, &token(), 2 * DAY_MS).contains("has expired"));
        let forged = ApiToken { secret: [9; 20], ..token() };
        assert!(message(&state, &forged, DAY_MS).contains("unknown or revoked"));
        assert!(message(&State::default(), &token(), DAY_MS).contains("unknown or revoked"));
    }

    #[test]
    fn login_uses_only_records_with_its_secret() {
        let mut state = state_with_token(&token(), None, &[]);
        let first = state.api_tokens[&token().id].clone();
        for (index, tenant, secret_hash) in [(2, "b", first.secret_hash), (3, "c", fabric::Digest([9; 32]))] {
            let (id, created_by) = (crate::login_tokens::record_id(first.id, index), "sso anna (0a)".to_owned());
            let record = ApiTokenRecord { id, tenant: Some(name(tenant)), secret_hash, created_by, ..first.clone() };
            state.api_tokens.insert(id, record);
        }
        for (requested, expected) in [("acme", "acme"), ("b", "b"), ("c", "acme")] {
            let caller = authenticate_token(&state, &token(), Some(&name(requested)), None, DAY_MS).unwrap();
            assert_eq!(caller.rights, Rights::Tenant(name(expected)));
        }
    }

    #[test]
    fn member_token_uses_the_current_member_role() {
        let mut state = state_with_token(&token(), Some("anna"), &[]);
        let caller = authenticate_token(&state, &token(), None, None, DAY_MS).unwrap();
        assert_eq!((caller.role, caller.subject.as_str()), (AccessRole::Admin, "member acme/anna"));
        state.members.clear();
        assert!(authenticate_token(&state, &token(), None, None, DAY_MS).is_err());
    }

    #[test]
    fn session_ends_on_token_expiry_or_role_change() {
        let mut state = state_with_token(&token(), Some("anna"), &[]);
        let caller = authenticate_token(&state, &token(), None, None, DAY_MS).unwrap();
        assert!(is_still_valid(&state, &caller, 2 * DAY_MS - 1) && !is_still_valid(&state, &caller, 2 * DAY_MS));
        let (key, _) = state.members.get_min().cloned().unwrap();
        state.members[&key].role = AccessRole::Viewer;
        assert!(!is_still_valid(&state, &caller, DAY_MS));
        assert!(is_still_valid(&State::default(), &Caller::new("root@n1", Rights::Operator), DAY_MS));
    }

    #[test]
    fn token_is_accepted_only_from_allowed_subnets() {
        let state = state_with_token(&token(), None, &["203.0.113.0/24"]);
        for (from, is_accepted) in [
            (Some("203.0.113.9"), true),
            (Some("::ffff:203.0.113.9"), true),
            (Some("198.51.100.1"), false),
            (Some("::1"), false),
            (None, false),
        ] {
            let from = from.map(|from| from.parse().unwrap());
            assert_eq!(authenticate_token(&state, &token(), None, from, DAY_MS).is_ok(), is_accepted, "{from:?}");
        }
    }

    #[test]
    fn nodes_and_ancestors_are_hidden_from_tenants() {
        let mut state = State::default();
        for (tenant, parent) in [("corp", None), ("acme", Some("corp")), ("other", None)] {
            let (tenant, parent) = (name(tenant), parent.map(name));
            let record =
                TenantRecord { name: tenant.clone(), parent, quota: Quota::default(), created_ms: 1, revision: 1 };
            state.tenants.insert(tenant, record);
        }
        let (current, removed) = (NodeId([1; 32]), NodeId([2; 32]));
        let record = NodeRecord {
            address: "10.0.0.1:7420".into(),
            ..NodeRecord::new((current, [1; 32]), name("n1"), Role::Voter)
        };
        state.nodes.insert(NodeId([3; 32]), NodeRecord { address: "[2001:db8::3]:7420".into(), ..record.clone() });
        state.nodes.insert(current, record);
        state.former_nodes.insert(removed, FormerNodeRecord { node: removed, name: name("n2"), removed_ms: 1 });
        let HiddenNames { nodes, ancestors } = hidden_names(&state, &name("acme"));
        assert_eq!(ancestors, [name("corp")]);
        for expected in ["n1", "10.0.0.1:7420", "10.0.0.1", "2001:db8::3", &current.short(), "n2"] {
            assert!(nodes.iter().any(|hidden| hidden == expected), "{expected}");
        }
    }

    #[test]
    fn join_token_gets_a_specific_error() {
        let join = JoinToken { id: TokenId([1; 8]), secret: [2; 16], ca: fabric::Digest([3; 32]) }.to_string();
        let refused = invalid_token_error(&join).refusal;
        assert!(refused.message.contains("join token") && !refused.message.contains(&join), "{refused:?}");
        assert!(invalid_token_error("0a1b").refusal.message.contains("invalid API token"));
    }
}
