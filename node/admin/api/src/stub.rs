//! A real admin port with a stub in place of the node. The stub has the tenant `acme`, and accepts a token for each
//! role, such as `viewer-token`. Tests supply the routes.
#![allow(missing_docs, reason = "test support")]

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use fabric::model::{AccessRole, Name};
use fabric::{Code, NodeId, TokenId};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::backend::{Caller, Duplex, HiddenNames, LimitScope, Result, Rights};
use crate::client::{Address, Client};
use crate::failure::Failure;
use crate::hooks::{ApiHooks, Route};
use crate::port::{AdminPort, PortConfig};
use crate::traits::{Authenticator, DenialAudit, Quorum, SiteRelay, TenantLimits};
use crate::types::{DeniedRequest, LOCAL_SITE};

pub const OPERATOR_TOKEN: &str = "operator-token";
pub const TENANT_TOKEN: &str = "acme-token";
/// The id shared by all tokens that are named after a role.
const ROLE_TOKEN_ID: TokenId = TokenId([9; 8]);

#[derive(Default)]
pub struct State {
    pub is_worker: bool,
    pub is_cut_off: bool,
    /// Whether the role tokens are revoked, which closes their streams.
    pub tokens_revoked: bool,
    pub tenant_created_ms: u64,
}

#[derive(Default)]
pub struct Stub(Mutex<State>);

impl Stub {
    pub fn update_state(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.0.lock().unwrap());
    }
}

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

#[async_trait]
impl Authenticator for Stub {
    fn root_caller(&self) -> Caller {
        let is_worker = self.0.lock().unwrap().is_worker;
        Caller::new("root@n1", if is_worker { Rights::Node(NodeId([0x11; 32])) } else { Rights::Operator })
    }
    async fn authenticate_in(&self, token: &str, _: Option<IpAddr>, _: Option<&Name>) -> Result<Caller> {
        let rights = match token {
            OPERATOR_TOKEN => Rights::Operator,
            TENANT_TOKEN => Rights::Tenant(name("acme")),
            _ => {
                let role = token.strip_suffix("-token").and_then(|role| role.parse::<AccessRole>().ok());
                let role = role.ok_or_else(|| Failure::new(Code::Unauthenticated, "unknown token"))?;
                let rights = if role.is_cluster_wide() { Rights::Operator } else { Rights::Tenant(name("acme")) };
                return Ok(Caller { role, token: Some(ROLE_TOKEN_ID), ..Caller::new(format!("token {role}"), rights) });
            }
        };
        Ok(Caller::new(format!("token {token}"), rights))
    }
    async fn is_valid(&self, caller: &Caller) -> bool {
        caller.token != Some(ROLE_TOKEN_ID) || !self.0.lock().unwrap().tokens_revoked
    }
    fn service_of(&self, _: &Name, _: &Name) -> Option<Name> {
        None
    }
    fn names_hidden_from(&self, _: &Name) -> HiddenNames {
        HiddenNames::default()
    }
    fn tenant_created_ms(&self, _: &Name) -> u64 {
        self.0.lock().unwrap().tenant_created_ms
    }
    fn is_in_subtree(&self, _: &Name, _: &Name) -> bool {
        false
    }
}

#[async_trait]
impl TenantLimits for Stub {
    fn limit_scope(&self, tenant: &Name) -> LimitScope {
        LimitScope { name: tenant.clone(), per_second: None }
    }
    fn payer(&self, _: &Name) -> Option<Name> {
        None
    }
    async fn throttle_service_request(&self, _: &Name) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl Quorum for Stub {
    fn ledger_age_ms(&self) -> u64 {
        4
    }
    async fn confirm_quorum(&self) -> Result<()> {
        let is_cut_off = self.0.lock().unwrap().is_cut_off;
        if is_cut_off { Err(Failure::new(Code::NoQuorum, "this node is cut off")) } else { Ok(()) }
    }
    fn recent_leader_term(&self) -> Option<u64> {
        None
    }
    async fn confirm_term(&self, _: u64) -> Result<()> {
        self.confirm_quorum().await
    }
}

impl DenialAudit for Stub {
    fn record_denial(&self, _: DeniedRequest) {}
}

#[async_trait]
impl SiteRelay for Stub {
    fn is_local_site(&self, site: &str) -> bool {
        site == LOCAL_SITE
    }
    fn site_names(&self, _: &Caller, _: Option<&Name>) -> (String, Vec<String>) {
        (LOCAL_SITE.into(), Vec::new())
    }
    async fn connect_site(&self, _: &Caller, site: &str, _: Option<&Name>) -> Result<Duplex> {
        Err(Failure::not_found("site", site))
    }
    async fn connect_import(&self, _: &Name, service: &Name, _: u16) -> Result<Duplex> {
        Err(Failure::not_found("import", service))
    }
}

pub struct TestServer {
    pub stub: Arc<Stub>,
    pub hooks: Arc<ApiHooks>,
    pub port: AdminPort,
    pub directory: TempDir,
}

impl TestServer {
    /// Serves `routes` beside the server's own.
    pub async fn with_routes(routes: Vec<Route>) -> TestServer {
        let directory = tempfile::tempdir().unwrap();
        let config = PortConfig {
            socket: Some(directory.path().join("admin.sock")),
            listen: Some("127.0.0.1:0".parse().unwrap()),
            allowed_hosts: vec!["n1.example".into()],
            page_handler: Some(|path, _| (path == "/page").then(|| axum::response::Response::new("a page".into()))),
            ..PortConfig::default()
        };
        let stub = Arc::new(Stub::default());
        let hooks = Arc::new(ApiHooks {
            auth: stub.clone(),
            limits: stub.clone(),
            quorum: stub.clone(),
            denials: stub.clone(),
            sites: stub.clone(),
            routes,
            budgets: netvirt::budget::Budgets::for_api(),
            changes: watch::channel(0).1,
        });
        let port = AdminPort::start(config, hooks.clone()).await.unwrap();
        TestServer { stub, hooks, port, directory }
    }

    /// An operator client on the Unix socket. If the tests do not run as root, it sends the operator token.
    pub fn root_client(&self) -> Client {
        let token = (!nix::unistd::geteuid().is_root()).then(|| OPERATOR_TOKEN.to_owned());
        Client::new(Address::Unix(self.socket()), token)
    }

    pub fn socket(&self) -> std::path::PathBuf {
        self.directory.path().join("admin.sock")
    }

    pub fn tcp_client(&self, token: Option<&str>) -> Client {
        let address = self.port.tcp_address().unwrap();
        Client::new(Address::Tcp(address.to_string()), token.map(str::to_owned))
    }

    /// Sends raw bytes and reads until the server closes the connection.
    pub async fn send_raw(&self, request: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(self.port.tcp_address().unwrap()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Like `send_raw`, for a request that the server does not read fully. The server may then reset the connection
    /// after responding.
    pub async fn send_raw_allowing_reset(&self, request: &str) -> String {
        let stream = tokio::net::TcpStream::connect(self.port.tcp_address().unwrap()).await.unwrap();
        let (mut reader, mut writer) = stream.into_split();
        let request = request.to_owned();
        let write_task = tokio::spawn(async move { writer.write_all(request.as_bytes()).await });
        let mut response = vec![0; 64];
        let count = reader.read(&mut response).await.unwrap_or(0);
        write_task.abort();
        String::from_utf8_lossy(&response[..count]).into_owned()
    }
}
