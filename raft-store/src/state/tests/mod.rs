//! Tests of the state machine: one file for each kind of command, and one with random commands.

mod access;
mod access_rules;
mod addresses;
mod alerts;
mod audit;
mod authorize;
mod catalog;
mod certificates;
mod changes;
mod cluster;
mod connectivity;
pub(crate) mod constraints;
mod damage;
mod deployments;
mod disks;
mod eligibility;
mod exposure;
mod external;
pub(crate) mod failovers;
mod git_sources;
mod group_snapshots;
mod groups;
pub(crate) mod images;
mod isolation;
mod lease_waivers;
mod limits;
mod machine_updates;
mod machines;
pub(crate) mod maintenance;
mod migration;
mod networks;
mod node_control;
mod nodes;
mod origins;
mod placement;
mod policies;
mod primaries;
mod protection;
mod random;
mod reasons;
mod registry;
mod restores;
mod roles;
mod rotation;
mod routes;
mod scale;
mod secrets;
mod service_lifecycle;
mod services;
mod settings;
mod sinks;
mod site_units;
mod sites;
mod starts;
mod surge;
mod sync_volumes;
mod tenant_policy;
mod tenants;
mod upgrade;
mod volumes;
mod wildcards;

use std::net::IpAddr;

use fabric::model::*;
use fabric::{ClusterId, Digest, IdempotencyKey, MachineId, MoveId, NodeId, Refusal, TokenId, VolumeId};

use super::*;
use crate::command::{Topic, *};

pub(crate) const GIB: u64 = 1 << 30;

pub(crate) fn public_key(n: u8) -> [u8; 32] {
    [n; 32]
}

pub(crate) fn node_id(n: u8) -> NodeId {
    NodeId::from_public_key(&public_key(n))
}

pub(crate) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(crate) fn node(n: u8) -> NodeRecord {
    NodeRecord {
        capacity: Capacity { cpu_millis: 4000, memory_bytes: 8 * GIB, disk_bytes: 100 * GIB },
        address: format!("127.0.0.1:{}", 7000 + u16::from(n)),
        ..NodeRecord::new((node_id(n), public_key(n)), name(&format!("n{n}")), Role::Voter)
    }
}

pub(crate) fn ca(n: u8) -> Ca {
    Ca { cert_der: vec![n; 100], key_pkcs8: vec![n; 48] }
}

pub(crate) fn spec(memory_bytes: u64) -> MachineSpec {
    MachineSpec {
        command: vec!["/bin/sh".into()],
        resources: Resources { memory_bytes, ..Resources::default() },
        ..MachineSpec::new(name("shell"))
    }
}

pub(crate) fn machine_id(n: u8) -> MachineId {
    MachineId([n; 16])
}

pub(crate) fn tombstone(n: u8) -> Tombstone {
    Tombstone { node: node_id(n), removed_ms: 0, ca: Digest::default(), signature: vec![0; 64] }
}

/// Test fixture: a state, with the log index, term and time used to apply entries to it.
pub(crate) struct World {
    pub state: State,
    pub index: u64,
    pub term: u64,
    pub at_ms: u64,
}

impl World {
    pub(crate) fn empty() -> Self {
        World { state: State::default(), index: 0, term: 1, at_ms: 1_000_000 }
    }

    /// A cluster in which nodes 1 to 3 are voters and node 4 is a worker. It has one image, `shell`.
    pub(crate) fn new() -> Self {
        let mut world = World::empty();
        world.ok(init(1));
        world.ok(create_join_token(1, Role::Voter, 10, 3_600_000));
        world.ok(create_join_token(2, Role::Worker, 10, 3_600_000));
        for n in [2, 3] {
            world.ok(admit(1, n));
        }
        world.ok(admit(2, 4));
        world.ok(put_image("default", "shell", 1));
        world
    }

    /// Like [`World::new`], with the feature level raised to `level`.
    pub(crate) fn at_level(level: u32) -> Self {
        let mut world = World::new();
        world.ok(Command::SetFeatureLevel { level });
        world
    }

    /// Applies a command as `actor` and checks every invariant.
    pub(crate) fn apply_as(
        &mut self,
        actor: Actor,
        idempotency: Option<IdempotencyKey>,
        command: Command,
    ) -> Result<Outcome, Refusal> {
        self.index += 1;
        let envelope = Envelope { actor, idempotency, at_ms: self.at_ms, command };
        let entry = EntryContext::of(self.index, self.term, &envelope);
        let before = self.state.clone();
        let result = self.state.apply(entry, &envelope);
        self.state.check_invariants().unwrap();
        // Tests of limits build large states, whose views would take too long to build.
        if result.is_ok() && self.index < 200 {
            changes::assert_topics_cover(&before, &self.state);
        }
        let settled = surge::without_replaced(&before, &self.state);
        limits::assert_within_limits(&before, &settled);
        if let Some(CommandResponse::Refused(stored)) =
            self.state.idempotency_order.back().filter(|it| it.index == self.index).map(|it| &it.response)
        {
            let is_coded = self.state.settings.feature_level >= fabric::REASON_CODES_LEVEL;
            assert!(
                stored.hint.iter().chain([&stored.message]).all(|text| fabric::is_encoded_reason(text) == is_coded),
                "{stored:?}"
            );
        }
        for tenant in self.state.tenants.values() {
            let [old_usage, new_usage] = [&before, &settled].map(|state| state.usage(&tenant.name));
            let excess = super::tenants::find_exceeded_limit(&tenant.quota, &old_usage, &new_usage);
            assert!(excess.is_none(), "I4: tenant {} gets more than its quota allows: {new_usage:?}", tenant.name);
        }
        for (key, service) in self.state.services.iter().filter(|(_, service)| service.spec.machine.options.api) {
            let minimum = match before.services.get(key).filter(|old| old.spec.machine.options.api) {
                Some(old) => old.options.token_generation,
                None => self.state.next_token_generation(),
            };
            assert!(service.options.token_generation >= minimum, "{key:?} has a revoked token");
        }
        if let Err(refusal) = &result {
            assert!(!refusal.code.as_str().is_empty() && !refusal.message.is_empty());
            assert!(!refusal.hint.iter().chain([&refusal.message]).any(|text| fabric::is_encoded_reason(text)));
            assert_eq!(without_history(&self.state), without_history(&before), "{refusal:?} changed the state");
        }
        result
    }

    pub(crate) fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.apply_as(Actor::system(node_id(1)), None, command)
    }

    pub(crate) fn apply_from(&mut self, n: u8, command: Command) -> Result<Outcome, Refusal> {
        self.apply_as(Actor::system(node_id(n)), None, command)
    }

    pub(crate) fn ok(&mut self, command: Command) -> Outcome {
        self.apply(command).unwrap()
    }

    pub(crate) fn ok_from(&mut self, n: u8, command: Command) -> Outcome {
        self.apply_from(n, command).unwrap()
    }

    /// Expects a rejection and returns its error code.
    pub(crate) fn err(&mut self, command: Command) -> Code {
        self.apply(command).unwrap_err().code
    }

    pub(crate) fn err_from(&mut self, n: u8, command: Command) -> Code {
        self.apply_from(n, command).unwrap_err().code
    }

    /// Creates machine `n` as `m<n>`.
    pub(crate) fn create(&mut self, n: u8, spec: MachineSpec) {
        self.ok(create(n, spec));
    }

    /// Creates machine `n`, places it on node `on` and confirms the placement.
    pub(crate) fn run(&mut self, n: u8, spec: MachineSpec, on: u8) {
        self.create(n, spec);
        let placed = self.place(n, &[on]);
        assert!(matches!(placed, PlaceResult::Placed { node, .. } if node == node_id(on)), "{placed:?}");
        let epoch = self.machine(n).epoch;
        self.ok_from(on, Command::Confirm { machine: machine_id(n), epoch });
    }

    pub(crate) fn place(&mut self, n: u8, candidates: &[u8]) -> PlaceResult {
        let expected_epoch = self.machine(n).epoch;
        match self.ok(Command::Place { items: vec![place_item(n, expected_epoch, candidates)] }) {
            Outcome::Placed { items } => items.into_iter().next().unwrap(),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn takeover(
        &mut self,
        n: u8,
        from: u8,
        candidates: &[u8],
        leader_term: u64,
    ) -> Result<PlaceResult, Refusal> {
        let epoch = self.machine(n).epoch;
        let command = takeover(n, epoch, from, candidates, leader_term);
        self.apply(command).map(|outcome| match outcome {
            Outcome::Placed { items } => items.into_iter().next().unwrap(),
            other => panic!("{other:?}"),
        })
    }

    pub(crate) fn machine(&self, n: u8) -> &MachineRecord {
        &self.state.machines[&machine_id(n)]
    }

    pub(crate) fn placement(&self, n: u8) -> Placement {
        self.machine(n).placement.unwrap()
    }
}

/// Clears the data that even a rejected entry changes: audit log, idempotency records, log position and time.
fn without_history(state: &State) -> State {
    let mut state = state.clone();
    state.audit.clear();
    state.idempotency.clear();
    state.idempotency_order.clear();
    let Settings { feature_level, last_vni: vni, extension, .. } = state.settings;
    state.settings = Settings { feature_level, last_vni: vni, extension, ..Settings::default() };
    state
}

pub(crate) fn init(n: u8) -> Command {
    Command::InitCluster {
        cluster_id: ClusterId([9; 16]),
        feature_level: 1,
        ca: ca(1),
        node: Box::new(node(n)),
        tenant: name("default"),
    }
}

pub(crate) fn admit(token: u8, n: u8) -> Command {
    Command::AdmitNode { token: TokenId([token; 8]), secret_hash: Digest([token; 32]), node: Box::new(node(n)) }
}

pub(crate) fn put_image(tenant: &str, image: &str, content: u8) -> Command {
    Command::PutImage {
        tenant: name(tenant),
        name: name(image),
        digest: Digest([content; 32]),
        size_bytes: 1000,
        expected_revision: None,
    }
}

pub(crate) fn put_pulled_image(tenant: &str, image: &str, content: u8, reference: &str) -> Command {
    let (digest, reference, resolved_digest) =
        (Digest([content; 32]), reference.to_owned(), format!("sha256:{content}"));
    let pulled = PulledImage { digest, size_bytes: 1000, reference, resolved_digest };
    Command::PutPulledImage { tenant: name(tenant), name: name(image), image: Box::new(pulled) }
}

pub(crate) fn place_item(n: u8, expected_epoch: u64, candidates: &[u8]) -> PlaceItem {
    let candidates = candidates.iter().map(|n| node_id(*n)).collect();
    PlaceItem { machine: machine_id(n), expected_epoch, candidates, reason: None }
}

pub(crate) fn takeover(n: u8, epoch: u64, from: u8, candidates: &[u8], leader_term: u64) -> Command {
    Command::Takeover {
        machine: machine_id(n),
        epoch,
        from: node_id(from),
        candidates: candidates.iter().map(|n| node_id(*n)).collect(),
        leader_term,
        reason: "its owner died".into(),
    }
}

pub(crate) fn forget_lost(n: u8, epoch: u64, from: u8, leader_term: u64) -> Command {
    Command::ForgetLost { machine: machine_id(n), epoch, from: node_id(from), leader_term }
}

/// Creates machine `n` with the name `m<n>`.
pub(crate) fn create(n: u8, spec: MachineSpec) -> Command {
    create_in("default", n, spec)
}

pub(crate) fn create_in(tenant: &str, n: u8, spec: MachineSpec) -> Command {
    create_named(n, tenant, &format!("m{n}"), spec)
}

pub(crate) fn create_named(n: u8, tenant: &str, machine: &str, spec: MachineSpec) -> Command {
    let (tenant, name) = (name(tenant), name(machine));
    Command::CreateMachine { id: machine_id(n), tenant, name, spec: Box::new(spec), desired: Desired::Running }
}

pub(crate) fn spec_with_mounts(mounts: &[&str]) -> MachineSpec {
    let volumes = mounts.iter().map(|mount| (*mount).to_owned()).collect();
    MachineSpec { options: MachineOptions { volumes, ..MachineOptions::default() }, ..spec(GIB) }
}

pub(crate) fn create_network(tenant: &str, network: &str, subnets: &[&str]) -> Command {
    let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
    Command::CreateNetwork { tenant: name(tenant), name: name(network), subnets, mtu: None, firewall: vec![] }
}

pub(crate) fn refusal_message(result: PlaceResult) -> String {
    match result {
        PlaceResult::Refused { refusal, .. } => refusal.message,
        placed => panic!("{placed:?}"),
    }
}

pub(crate) fn volume_command(command: VolumeCommand) -> Command {
    Command::Volume(Box::new(command))
}

/// Creates an empty volume of 1 GiB in the tenant `default`.
pub(crate) fn empty_volume(id: VolumeId, volume: &str, copies: u32) -> Command {
    volume_command(VolumeCommand::Create {
        id,
        tenant: name("default"),
        name: name(volume),
        size_bytes: GIB,
        copies,
        sync_interval_ms: 10_000,
        source: None,
        snapshot: false,
    })
}

/// Updates the spec of machine `n`, based on `revision`.
pub(crate) fn update(n: u8, spec: MachineSpec, revision: u64) -> Command {
    let update = MachineUpdate { spec, restart: true, pull: false, keep_disk: false };
    Command::UpdateMachine { machine: machine_id(n), update: Box::new(update), revision }
}

/// A spec for `replicas` machines that run the image `shell`.
pub(crate) fn service_spec(replicas: u32) -> ServiceSpec {
    ServiceSpec { replicas, ..ServiceSpec::new(spec(64 << 20)) }
}

pub(crate) fn service_command(service: &str, command: ServiceCommand) -> Command {
    Command::Service { tenant: name("default"), name: name(service), command: Box::new(command) }
}

pub(crate) fn create_service(service: &str, replicas: u32) -> Command {
    let request = ServiceSpecUpdate { spec: service_spec(replicas), pull: false };
    service_command(service, ServiceCommand::Create(Box::new(request)))
}

pub(crate) fn change_service(service: &str, change: ServiceChange) -> Command {
    service_command(service, ServiceCommand::Change { change, expected_revision: None })
}

/// A reconcile plan that applies only if the service's step counter equals `after`.
pub(crate) fn reconcile(service: &str, after: u64, steps: Vec<ServiceStep>) -> Command {
    service_command(service, ServiceCommand::Reconcile(ServiceSteps { expected_step_count: after, steps }))
}

/// A certificate with invalid content, which these tests never parse.
pub(crate) fn certificate(n: u8) -> Certificate {
    Certificate { chain: n.to_string(), key: Some(n.to_string()), not_before_ms: 0, not_after_ms: u64::from(n) }
}

pub(crate) fn certificate_command(tenant: &str, domain: &str, command: CertificateCommand) -> Command {
    let (tenant, domain) = (name(tenant), domain.to_owned());
    Command::Ingress {
        command: Box::new(IngressCommand::Certificate { tenant, domain, command, expected_revision: None }),
    }
}

pub(crate) fn put_acme_account(directory: &str) -> Command {
    let account = AcmeAccount { directory: directory.into(), credentials: Some("{}".into()) };
    Command::Ingress { command: Box::new(IngressCommand::Account(account)) }
}

/// Sets a secret under key number `key`. The value is a dummy that these tests never decrypt.
pub(crate) fn set_secret(tenant: &str, secret: &str, key: u64) -> Command {
    let (tenant, name, sealed) = (name(tenant), name(secret), vec![7; 40]);
    Command::Secret(Box::new(SecretCommand::Set { tenant, name, key, sealed, expected_revision: None }))
}

pub(crate) fn append_secret(tenant: &str, secret: &str) -> Command {
    let (tenant, name, sealed) = (name(tenant), name(secret), vec![7; 40]);
    Command::Secret(Box::new(SecretCommand::Append { tenant, name, key: 0, sealed }))
}

pub(crate) fn secret_key(number: u64) -> SecretKey {
    SecretKey { number, part: Some([5; 32]) }
}

pub(crate) fn change_copies(volume: &str, copies: u32) -> VolumeCommand {
    let (tenant, name, copies) = (name("default"), name(volume), Some(copies));
    VolumeCommand::Change { tenant, name, size_bytes: None, copies, sync_interval_ms: None, expected_revision: None }
}

pub(crate) fn create_join_token(number: u8, role: Role, uses: u32, ttl_ms: u64) -> Command {
    Command::CreateToken { id: TokenId([number; 8]), secret_hash: Digest([number; 32]), role, uses, ttl_ms }
}

/// A plan for daily backups.
pub(crate) fn backup_plan(to: &str) -> BackupPlan {
    BackupPlan::new(to.into(), 86_400_000, 7, vec![1, 2])
}

pub(crate) fn setting(command: SettingCommand) -> Command {
    Command::Setting(Box::new(command))
}

/// Raises or resolves an alert about a machine in the tenant `default`.
pub(crate) fn alert_command(machine: &str, raise: bool) -> Command {
    let key = AlertKey {
        tenant: Some(name("default")),
        kind: "machine".into(),
        name: machine.into(),
        code: "node-down".into(),
    };
    let updates = vec![AlertUpdate { key, reason: "its node n2 is down".into(), since_ms: 7 }];
    Command::Alert(Box::new(if raise { AlertCommand::Raise(updates) } else { AlertCommand::Resolve(updates) }))
}

pub(crate) fn access(command: AccessCommand) -> Command {
    Command::Access(Box::new(command))
}

pub(crate) fn policy(command: PolicyCommand) -> Command {
    Command::Policy(Box::new(command))
}

pub(crate) fn put_sink(tenant: Option<&str>, topic: Topic) -> Command {
    let (display_url, format) = ("https://sink.example".to_owned(), "slack".to_owned());
    let sink = Sink {
        display_url,
        sealed: vec![1],
        format,
        topics: vec![topic],
        kinds: vec!["a-*".into()],
        accepts_commands: false,
    };
    policy(PolicyCommand::Put {
        key: PolicyKey::new(PolicyKind::Sink, tenant.map(name).as_ref(), "chat"),
        policy: Policy::Sink(sink),
    })
}

pub(crate) fn report_usage(batch: u64, tenant: &str, hour: u64) -> Command {
    let (source, tenant, kind) = ("m-1".to_owned(), name(tenant), fabric::model::BilledKind::Machine);
    let record = fabric::model::UsageRecord {
        source,
        hour,
        since_ms: hour.saturating_add(1).saturating_mul(fabric::model::HOUR_MS),
        tenant,
        kind,
        name: "web".into(),
        amounts: [1; 9],
    };
    policy(PolicyCommand::Usage { batch, records: vec![record] })
}

pub(crate) fn deploy(project: &str, action: DeployAction) -> Command {
    let key = DeploymentKey { tenant: name("default"), kind: DeploymentKind::Project, name: project.to_owned() };
    Command::Deploy(Box::new(DeployCommand { key, action }))
}

pub(crate) fn fencing_token(request: u8, number: u64) -> FencingToken {
    FencingToken { request: fabric::OperationId([request; 16]), number }
}

/// Deployment request `n`, which creates version `n`.
pub(crate) fn new_request(n: u8, revision: u64) -> NewDeploymentRequest {
    let (id, kind, content_tail) = (fencing_token(n, 1).request, "up".to_owned(), b"taskwishes".to_vec());
    NewDeploymentRequest {
        id,
        kind,
        version: n.into(),
        is_removal: false,
        content_tail,
        content_bytes: 10,
        task_bytes: 4,
        revision,
    }
}

pub(crate) fn deploy_step(token: FencingToken, command: Command) -> DeployAction {
    let envelope = Envelope { actor: Actor::system(node_id(1)), idempotency: None, at_ms: 0, command };
    DeployAction::Step { token, frame: fabric::extension::encode(&envelope) }
}

pub(crate) fn tenant_policy(command: TenantPolicyCommand) -> Command {
    Command::TenantPolicy(Box::new(command))
}

pub(crate) fn change_tenant(tenant: &str, change: TenantChange) -> Command {
    tenant_policy(TenantPolicyCommand::Change { tenant: name(tenant), change, expected_revision: None })
}

pub(crate) fn grant_ports(tenant: &str, ports: &str) -> Command {
    let ports = ports.split_whitespace().map(|ports| ports.parse().unwrap()).collect();
    change_tenant(tenant, TenantChange { ports: Some(ports), ..TenantChange::default() })
}

pub(crate) fn claim_domain(tenant: &str, host: &str, proof: OwnershipProof) -> Command {
    tenant_policy(TenantPolicyCommand::Claim { tenant: name(tenant), host: host.to_owned(), proof })
}

pub(crate) fn put_member(tenant: &str, member: &str, role: AccessRole) -> Command {
    access(AccessCommand::PutMember { tenant: name(tenant), name: name(member), role })
}

/// The spec of token `n`, valid for an hour.
pub(crate) fn api_token(n: u8, tenant: Option<&str>, role: AccessRole) -> ApiTokenSpec {
    ApiTokenSpec {
        id: TokenId([n; 8]),
        secret_hash: Digest([n; 32]),
        tenant: tenant.map(name),
        member: None,
        role: Some(role),
        name: None,
        services: vec![],
        allowed_sources: vec![],
        ttl_ms: 3_600_000,
        created_by: "root@n1".into(),
    }
}

pub(crate) fn set_desired(n: u8, desired: Desired) -> Command {
    Command::SetDesired { machine: machine_id(n), desired, exited_run: None, expected_revision: None }
}

pub(crate) fn remove_node(n: u8, force: bool) -> Command {
    Command::RemoveNode { node: node_id(n), tombstone: tombstone(n), force, expected_revision: None }
}

pub(crate) fn patch_node(n: u8, patch: NodePatch) -> Command {
    Command::UpdateNode { node: node_id(n), patch: Box::new(patch), expected_revision: None }
}

pub(crate) fn cordon(n: u8) -> Command {
    patch_node(n, NodePatch { cordoned: Some(true), ..NodePatch::default() })
}

pub(crate) fn move_begin(n: u8, from_epoch: u64, id: u8, to: u8) -> Command {
    Command::MoveBegin { machine: machine_id(n), from_epoch, id: MoveId([id; 16]), to: node_id(to) }
}

pub(crate) fn move_switch(n: u8, from_epoch: u64, id: u8) -> Command {
    Command::MoveSwitch { machine: machine_id(n), id: MoveId([id; 16]), from_epoch }
}

pub(crate) fn move_abort(n: u8, from_epoch: u64, id: u8) -> Command {
    Command::MoveAbort { machine: machine_id(n), id: MoveId([id; 16]), from_epoch }
}

pub(crate) fn put_policy(tenant: &str, policy_name: &str, value: Policy) -> Command {
    policy(PolicyCommand::Put { key: PolicyKey::new(value.kind(), Some(&name(tenant)), policy_name), policy: value })
}

/// A VPN client with nodes 1 and 2 as gateways. Its public key is the byte `key`, repeated.
pub(crate) fn vpn_client(network: &str, key: u8, addresses: Vec<IpAddr>) -> Policy {
    let (labels, owner, gateways) = (Default::default(), String::new(), vec![node_id(1), node_id(2)]);
    Policy::Client(VpnClient { network: name(network), key: [key; 32], addresses, labels, gateways, owner })
}

/// A route policy. Each target network is written as `tenant/name`.
pub(crate) fn routes(to: &[&str]) -> Policy {
    Policy::Routes(
        to.iter().filter_map(|text| text.split_once('/')).map(|(tenant, it)| (name(tenant), name(it))).collect(),
    )
}

pub(crate) fn set_origin(volume: &str, change: OriginChange) -> Command {
    let request = SetOrigin { tenant: name("default"), name: name(volume), change };
    Command::Volume(Box::new(VolumeCommand::SetOrigin(Box::new(request))))
}
