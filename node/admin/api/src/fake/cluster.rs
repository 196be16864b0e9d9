//! Fake nodes, tenants, status and recovery.

use super::*;
use crate::types::{NewTokenResponse, Token, Voter};

#[async_trait]
impl AuthBackend for Fake {
    fn root_caller(&self) -> Caller {
        let is_worker = self.state.lock().unwrap().is_worker;
        Caller::new("root@n1", if is_worker { Rights::Node(NodeId([0x11; 32])) } else { Rights::Operator })
    }
    async fn authenticate(&self, token: &str, from: Option<IpAddr>) -> Result<Caller> {
        access::caller_for_token(token, from)
    }
    async fn is_valid(&self, caller: &Caller) -> bool {
        caller.token != Some(access::ROLE_TOKEN_ID) || !self.state.lock().unwrap().access.revoked
    }
    fn tenant_created_ms(&self, _: &Name) -> u64 {
        self.state.lock().unwrap().access.created_ms
    }
    fn is_in_subtree(&self, _: &Name, _: &Name) -> bool {
        false
    }
}

#[async_trait]
impl ClusterBackend for Fake {
    async fn set_role(&self, write: &Write, node: &str, _: Role) -> Result<One<NodeView>> {
        self.node(&Read { caller: write.caller.clone(), linearizable: false }, node).await
    }
    fn node_name(&self, node: NodeId) -> Option<Name> {
        (node == NodeId([0x11; 32])).then(|| name("n1"))
    }
    fn ledger_age_ms(&self) -> u64 {
        4
    }
    async fn confirm_quorum(&self) -> Result<()> {
        let is_cut_off = self.state.lock().unwrap().is_cut_off;
        if is_cut_off { Err(Failure::new(Code::NoQuorum, "this node is cut off")) } else { Ok(()) }
    }
    fn recent_leader_term(&self) -> Option<u64> {
        None
    }
    async fn confirm_term(&self, _: u64) -> Result<()> {
        self.confirm_quorum().await
    }
    async fn create_token(&self, _: &Write, token: NewToken) -> Result<NewTokenResponse> {
        let (id, role) = (TokenId([7; 8]).to_string(), token.role.into());
        let view = Token { id, role, expires_ms: 1, uses_left: token.uses, created_ms: 0 };
        Ok(NewTokenResponse::new(view, "sn1-secret".into(), &["10.0.0.1:7420".into(), "10.0.0.2:7420".into()]))
    }
    async fn list_tokens(&self, _: &Read, query: &Query) -> Result<Page<Token>> {
        Ok(paginate(std::iter::empty(), query))
    }
    async fn revoke_token(&self, _: &Write, id: TokenId) -> Result<()> {
        Err(Failure::not_found("token", id))
    }
    async fn list_nodes(&self, read: &Read, query: &Query) -> Result<Page<NodeView>> {
        let names = ["n1", "n2", "n3"];
        let mut views = vec![];
        for node in names {
            views.push((node.to_owned(), self.node(read, node).await?.item));
        }
        Ok(paginate(views.into_iter(), query))
    }
    async fn node(&self, _: &Read, node: &str) -> Result<One<NodeView>> {
        if !["n1", "n2", "n3"].contains(&node) {
            return Err(Failure::not_found("node", node));
        }
        Ok(single_item(NodeView {
            is_witness: false,
            host: Default::default(),
            record: node_record(node),
            liveness: Liveness::Alive,
            liveness_since_ms: 1,
            state: None,
            pressure: None,
            free: Capacity::default(),
            machine_count: 0,
            last_copies: vec![],
            dedicated_to: None,
            removal_warning: None,
            max_absence_ms: Vec::new(),
            changing_role: false,
            unapproved: Vec::new(),
            ingress_ports: Vec::new(),
            architecture: None,
        }))
    }
    async fn cordon(&self, write: &Write, node: &str, cordoned: bool) -> Result<One<NodeView>> {
        let read = Read { caller: write.caller.clone(), linearizable: false };
        let mut response = self.node(&read, node).await?;
        response.item.record.cordoned = cordoned;
        Ok(response)
    }
    async fn remove_node(&self, _: &Write, node: &str, force: bool) -> Result<crate::types::DataLoss> {
        let refusal = Refusal::new(Code::InUse, format!("node {node} owns 2 machines"));
        if force { Ok(Default::default()) } else { Err(refusal.hint(format!("smartnode node drain {node}")).into()) }
    }
}

#[async_trait]
impl TenantBackend for Fake {
    async fn list_tenants(&self, _: &Read, query: &Query) -> Result<Page<TenantRecord>> {
        Ok(paginate(std::iter::empty(), query))
    }
    async fn tenant(&self, _: &Read, tenant: &Name) -> Result<One<TenantRecord>> {
        Err(Failure::not_found("tenant", tenant))
    }
}

#[async_trait]
impl StatusBackend for Fake {
    async fn ready(&self) -> Result<()> {
        match self.state.lock().unwrap().failure.clone() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }
    async fn status(&self, _: &Read) -> Result<StatusView> {
        Ok(StatusView {
            behind_nat: vec![],
            untrusted_nodes: vec![],
            retired_ca: None,
            cluster: ClusterId([1; 16]),
            node: NodeId([b'1'; 32]),
            name: name("n1"),
            address: "127.0.0.1:7420".into(),
            role: Role::Voter,
            raft: RaftRole::Leader,
            leader: Some(name("n1")),
            term: 1,
            applied_index: 9,
            epoch: 1,
            fault_tolerance: self.state.lock().unwrap().fault_tolerance,
            tolerance_message: "losing n1 stops writes: add two nodes".into(),
            voters: vec![Voter { name: "n1".into(), alive: true }],
            standbys: vec![],
            node_counts: [1, 0, 0],
            machine_counts: [0, 0],
            alerts: Default::default(),
            no_machines_reason: None,
            balancing: None,
            blocked_drains: vec![],
            feature_level: 1,
            feature_level_held: Some(false),
            upgrade_impacts: vec![],
            started_ms: 1,
            staleness_ms: 0,
        })
    }
    async fn metrics(&self) -> Result<String> {
        Ok("# TYPE smartnode_terms gauge\nsmartnode_terms 1\n".into())
    }
}

#[async_trait]
impl RecoveryBackend for Fake {
    async fn recover(&self, _: &Write, dead: &[String]) -> Result<Recovery> {
        Ok(Recovery { epoch: 2, dead: dead.to_vec(), ..Recovery::default() })
    }
    async fn backup(&self, _: crate::types::CreateBackup) -> Result<BoxStream<'static, Vec<u8>>> {
        Ok(stream::empty().boxed())
    }
    async fn backup_schedule(&self) -> Result<VolumeBackups> {
        Err(Failure::new(Code::NotFound, "no cluster backup schedule is configured"))
    }
}
