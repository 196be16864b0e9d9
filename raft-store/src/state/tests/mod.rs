//! Tests of the state machine: one file for each kind of command, and one with random commands.

mod access;
mod addresses;
mod audit;
mod authorize;
mod certificates;
mod cluster;
mod damage;
mod deployments;
mod disks;
mod eligibility;
mod group_snapshots;
mod groups;
mod homes;
mod isolation;
mod limits;
mod machines;
mod moving;
mod networks;
mod node_control;
mod nodes;
mod origins;
mod outside;
mod placing;
mod policies;
mod random;
mod reach;
mod restores;
mod rotation;
mod secrets;
mod services;
mod settings;
mod sinks;
mod tenants;
mod troubles;
mod updating;
mod volumes;
mod walls;

use std::net::IpAddr;

use fabric::ids::*;
use fabric::model::*;
use fabric::rpc::Refusal;

use super::*;
use crate::command::*;

pub const GIB: u64 = 1 << 30;

pub fn key(n: u8) -> [u8; 32] {
    [n; 32]
}

pub fn node_id(n: u8) -> NodeId {
    NodeId::of_public_key(&key(n))
}

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub fn node(n: u8) -> NodeRecord {
    NodeRecord {
        capacity: Capacity { cpu_millis: 4000, memory_bytes: 8 * GIB, disk_bytes: 100 * GIB },
        address: format!("127.0.0.1:{}", 7000 + u16::from(n)),
        ..NodeRecord::new((node_id(n), key(n)), name(&format!("n{n}")), Role::Voter)
    }
}

pub fn ca(n: u8) -> Ca {
    Ca { cert_der: vec![n; 100], key_pkcs8: vec![n; 48] }
}

pub fn spec(memory_bytes: u64) -> MachineSpec {
    MachineSpec {
        command: vec!["/bin/sh".into()],
        resources: Resources { memory_bytes, ..Resources::default() },
        ..MachineSpec::new(name("shell"))
    }
}

pub fn machine_id(n: u8) -> MachineId {
    MachineId([n; 16])
}

pub fn tombstone(n: u8) -> Tombstone {
    Tombstone { node: node_id(n), removed_ms: 0, ca: Digest::default(), signature: vec![0; 64] }
}

/// A state, and the position up to which it has applied the log.
pub struct World {
    pub state: State,
    pub index: u64,
    pub term: u64,
    pub at_ms: u64,
}

impl World {
    pub fn empty() -> Self {
        World { state: State::default(), index: 0, term: 1, at_ms: 1_000_000 }
    }

    /// A cluster of the voters 1, 2 and 3 and the worker 4, with an image `shell`.
    pub fn new() -> Self {
        let mut world = World::empty();
        world.ok(init(1));
        world.ok(Command::CreateToken {
            id: TokenId([1; 8]),
            secret_hash: Digest([1; 32]),
            role: Role::Voter,
            uses: 10,
            ttl_ms: 3_600_000,
        });
        world.ok(Command::CreateToken {
            id: TokenId([2; 8]),
            secret_hash: Digest([2; 32]),
            role: Role::Worker,
            uses: 10,
            ttl_ms: 3_600_000,
        });
        for n in [2, 3] {
            world.ok(admit(1, n));
        }
        world.ok(admit(2, 4));
        world.ok(put_image("default", "shell", 1));
        world
    }

    /// Applies a command of `actor` and checks every invariant.
    pub fn ask_as(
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
        limits::assert_within_limits(&before, &self.state);
        for tenant in self.state.tenants.values() {
            let [used, uses] = [&before, &self.state].map(|state| state.usage(&tenant.name));
            let over = super::tenants::exceeded(&tenant.quota, &used, &uses);
            assert!(over.is_none(), "I4: tenant {} gets more than its quota allows: {uses:?}", tenant.name);
        }
        for (key, service) in self.state.services.iter().filter(|(_, service)| service.spec.machine.options.api) {
            let least = match before.services.get(key).filter(|old| old.spec.machine.options.api) {
                Some(old) => old.options.token_generation,
                None => self.state.next_token_generation(),
            };
            assert!(service.options.token_generation >= least, "{key:?} has a revoked token");
        }
        if let Err(refusal) = &result {
            assert!(!refusal.code.is_empty() && !refusal.message.is_empty());
            assert_eq!(without_history(&self.state), without_history(&before), "{refusal:?} changed the state");
        }
        result
    }

    pub fn ask(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.ask_as(Actor::fabric(node_id(1)), None, command)
    }

    pub fn ask_from(&mut self, n: u8, command: Command) -> Result<Outcome, Refusal> {
        self.ask_as(Actor::fabric(node_id(n)), None, command)
    }

    pub fn ok(&mut self, command: Command) -> Outcome {
        self.ask(command).unwrap()
    }

    pub fn ok_from(&mut self, n: u8, command: Command) -> Outcome {
        self.ask_from(n, command).unwrap()
    }

    /// The code of the expected refusal.
    pub fn no(&mut self, command: Command) -> String {
        self.ask(command).unwrap_err().code
    }

    pub fn no_from(&mut self, n: u8, command: Command) -> String {
        self.ask_from(n, command).unwrap_err().code
    }

    /// Creates machine `n` as `m<n>`.
    pub fn create(&mut self, n: u8, spec: MachineSpec) {
        self.ok(create(n, spec));
    }

    /// Creates machine `n`, places it on node `on` and has it confirmed.
    pub fn run(&mut self, n: u8, spec: MachineSpec, on: u8) {
        self.create(n, spec);
        let placed = self.place(n, &[on]);
        assert!(matches!(placed, PlaceResult::Placed { node, .. } if node == node_id(on)), "{placed:?}");
        let epoch = self.machine(n).epoch;
        self.ok_from(on, Command::Confirm { machine: machine_id(n), epoch });
    }

    pub fn place(&mut self, n: u8, candidates: &[u8]) -> PlaceResult {
        let expected_epoch = self.machine(n).epoch;
        match self.ok(Command::Place { items: vec![item(n, expected_epoch, candidates)] }) {
            Outcome::Placed { items } => items.into_iter().next().unwrap(),
            other => panic!("{other:?}"),
        }
    }

    pub fn takeover(&mut self, n: u8, from: u8, candidates: &[u8], judged_term: u64) -> Result<PlaceResult, Refusal> {
        let epoch = self.machine(n).epoch;
        let command = takeover(n, epoch, from, candidates, judged_term);
        self.ask(command).map(|outcome| match outcome {
            Outcome::Placed { items } => items.into_iter().next().unwrap(),
            other => panic!("{other:?}"),
        })
    }

    pub fn machine(&self, n: u8) -> &MachineRecord {
        &self.state.machines[&machine_id(n)]
    }

    pub fn placement(&self, n: u8) -> Placement {
        self.machine(n).placement.unwrap()
    }
}

/// The state without the data that every entry may change.
fn without_history(state: &State) -> State {
    let mut state = state.clone();
    state.audit.clear();
    state.idempotency.clear();
    state.idempotency_order.clear();
    let Settings { feature_level, vni, later, .. } = state.settings;
    state.settings = Settings { feature_level, vni, later, ..Settings::default() };
    state
}

pub fn init(n: u8) -> Command {
    Command::InitCluster {
        cluster_id: ClusterId([9; 16]),
        feature_level: 1,
        ca: ca(1),
        node: Box::new(node(n)),
        tenant: name("default"),
    }
}

pub fn admit(token: u8, n: u8) -> Command {
    Command::AdmitNode { token: TokenId([token; 8]), secret_hash: Digest([token; 32]), node: Box::new(node(n)) }
}

pub fn put_image(tenant: &str, image: &str, content: u8) -> Command {
    Command::PutImage {
        tenant: name(tenant),
        name: name(image),
        digest: Digest([content; 32]),
        size_bytes: 1000,
        expected_revision: None,
    }
}

pub fn put_pulled(tenant: &str, image: &str, content: u8, reference: &str) -> Command {
    let (digest, reference, named) = (Digest([content; 32]), reference.to_owned(), format!("sha256:{content}"));
    let image_of = PulledImage { digest, size_bytes: 1000, reference, named };
    Command::PutPulledImage { tenant: name(tenant), name: name(image), image: Box::new(image_of) }
}

pub fn item(n: u8, expected_epoch: u64, candidates: &[u8]) -> PlaceItem {
    let candidates = candidates.iter().map(|n| node_id(*n)).collect();
    PlaceItem { machine: machine_id(n), expected_epoch, candidates, reason: None }
}

pub fn takeover(n: u8, epoch: u64, from: u8, candidates: &[u8], judged_term: u64) -> Command {
    Command::Takeover {
        machine: machine_id(n),
        epoch,
        from: node_id(from),
        candidates: candidates.iter().map(|n| node_id(*n)).collect(),
        judged_term,
        reason: "its owner died".into(),
    }
}

pub fn forget_lost(n: u8, epoch: u64, from: u8, judged_term: u64) -> Command {
    Command::ForgetLost { machine: machine_id(n), epoch, from: node_id(from), judged_term }
}

/// Creates machine `n` with the name `m<n>`.
pub fn create(n: u8, spec: MachineSpec) -> Command {
    let (tenant, name) = (name("default"), name(&format!("m{n}")));
    Command::CreateMachine { id: machine_id(n), tenant, name, spec: Box::new(spec), desired: Desired::Running }
}

/// Another spec for machine `n`, made from the machine's given revision.
pub fn update(n: u8, spec: MachineSpec, revision: u64) -> Command {
    let update = MachineUpdate { spec, restart: true, pull: false, keep_disk: false };
    Command::UpdateMachine { machine: machine_id(n), update: Box::new(update), revision }
}

/// A service with this number of machines from the image `shell`.
pub fn service_spec(replicas: u32) -> ServiceSpec {
    ServiceSpec { replicas, ..ServiceSpec::new(spec(64 << 20)) }
}

pub fn ask_service(service: &str, ask: ServiceAsk) -> Command {
    Command::Service { tenant: name("default"), name: name(service), ask: Box::new(ask) }
}

pub fn create_service(service: &str, replicas: u32) -> Command {
    let order = ServiceOrder { spec: service_spec(replicas), pull: false };
    ask_service(service, ServiceAsk::Create(Box::new(order)))
}

pub fn change_service(service: &str, change: ServiceChange) -> Command {
    ask_service(service, ServiceAsk::Change { change, expected_revision: None })
}

/// Steps for a service that has had `after` steps before.
pub fn tend(service: &str, after: u64, steps: Vec<ServiceStep>) -> Command {
    ask_service(service, ServiceAsk::Tend(ServiceSteps { after, steps }))
}

/// A certificate with invalid content, which these tests never parse.
pub fn certificate(n: u8) -> Certificate {
    Certificate { chain: n.to_string(), key: Some(n.to_string()), not_before_ms: 0, not_after_ms: u64::from(n) }
}

pub fn certify(tenant: &str, domain: &str, ask: CertificateAsk) -> Command {
    let (tenant, domain) = (name(tenant), domain.to_owned());
    Command::Door { ask: Box::new(DoorAsk::Certificate { tenant, domain, ask, expected_revision: None }) }
}

pub fn account(directory: &str) -> Command {
    let account = AcmeAccount { directory: directory.into(), credentials: Some("{}".into()) };
    Command::Door { ask: Box::new(DoorAsk::Account(account)) }
}

/// A secret that is encrypted with this key. Its value is invalid, and these tests never decrypt it.
pub fn set_secret(tenant: &str, secret: &str, key: u64) -> Command {
    let (tenant, name, sealed) = (name(tenant), name(secret), vec![7; 40]);
    Command::Secret(Box::new(SecretAsk::Set { tenant, name, key, sealed, expected_revision: None }))
}

pub fn secret_key(number: u64) -> SecretKey {
    SecretKey { number, part: Some([5; 32]) }
}

/// A plan for daily backups.
pub fn backup_plan(to: &str) -> BackupPlan {
    BackupPlan {
        to: to.into(),
        every_ms: 86_400_000,
        keep: 7,
        sealed: vec![1, 2],
        last_ms: None,
        tried_ms: 0,
        problem: None,
    }
}

pub fn setting(ask: SettingAsk) -> Command {
    Command::Setting(Box::new(ask))
}

/// A problem of a machine of the tenant `default`, which begins or ends.
pub fn trouble(of: &str, begins: bool) -> Command {
    let key =
        TroubleKey { tenant: Some(name("default")), kind: "machine".into(), name: of.into(), code: "node-down".into() };
    let news = vec![TroubleNews { key, reason: "its node n2 is down".into(), since_ms: 7 }];
    Command::Trouble(Box::new(if begins { TroubleAsk::Begin(news) } else { TroubleAsk::End(news) }))
}

pub fn access(ask: AccessAsk) -> Command {
    Command::Access(Box::new(ask))
}

pub fn policy(ask: PolicyAsk) -> Command {
    Command::Policy(Box::new(ask))
}

pub fn put_sink(tenant: Option<&str>, topic: Topic) -> Command {
    let (shown, format) = ("https://sink.example".to_owned(), "slack".to_owned());
    let sink =
        Sink { shown, sealed: vec![1], format, topics: vec![topic], kinds: vec!["a-*".into()], takes_commands: false };
    policy(PolicyAsk::Put {
        key: PolicyKey::new(PolicyKind::Sink, tenant.map(name).as_ref(), "chat"),
        policy: Policy::Sink(sink),
    })
}

pub fn usage(batch: u64, tenant: &str, hour: u64) -> Command {
    let (source, tenant, kind) = ("m-1".to_owned(), name(tenant), fabric::model::Billed::Machine);
    let record = fabric::model::UsageRecord {
        source,
        hour,
        since_ms: hour.saturating_add(1).saturating_mul(fabric::model::HOUR_MS),
        tenant,
        kind,
        name: "web".into(),
        amounts: [1; 9],
    };
    policy(PolicyAsk::Usage { batch, records: vec![record] })
}

pub fn deploy(project: &str, ask: DeployAsk) -> Command {
    let key = DeploymentKey { tenant: name("default"), kind: Deployed::Project, name: project.to_owned() };
    Command::Deploy(Box::new(Deploy { key, ask }))
}

pub fn turn(order: u8, number: u64) -> Turn {
    Turn { order: fabric::ids::OperationId([order; 16]), number }
}

/// Begins order `n`, which brings about version `n`.
pub fn begin_order(n: u8, revision: u64) -> NewOrder {
    let (id, kind, rest) = (turn(n, 1).order, "up".to_owned(), b"taskwishes".to_vec());
    NewOrder { id, kind, version: n.into(), removes: false, rest, bytes: 10, task_bytes: 4, revision }
}

pub fn step(turn: Turn, command: Command) -> DeployAsk {
    let envelope = Envelope { actor: Actor::fabric(node_id(1)), idempotency: None, at_ms: 0, command };
    DeployAsk::Step { turn, frame: fabric::extension::encode(&envelope) }
}

pub fn wall(ask: WallAsk) -> Command {
    Command::Wall(Box::new(ask))
}

pub fn change_tenant(tenant: &str, change: TenantChange) -> Command {
    wall(WallAsk::Change { tenant: name(tenant), change, expected_revision: None })
}

pub fn give_ports(tenant: &str, ports: &str) -> Command {
    let ports = ports.split_whitespace().map(|ports| ports.parse().unwrap()).collect();
    change_tenant(tenant, TenantChange { ports: Some(ports), ..TenantChange::default() })
}

pub fn claim(tenant: &str, host: &str, proof: Proof) -> Command {
    wall(WallAsk::Claim { tenant: name(tenant), host: host.to_owned(), proof })
}

pub fn put_member(tenant: &str, member: &str, role: AccessRole) -> Command {
    access(AccessAsk::PutMember { tenant: name(tenant), name: name(member), role })
}

/// An order for token `n`, which lives an hour.
pub fn api_token(n: u8, tenant: Option<&str>, role: AccessRole) -> ApiTokenOrder {
    ApiTokenOrder {
        id: TokenId([n; 8]),
        secret_hash: Digest([n; 32]),
        tenant: tenant.map(name),
        member: None,
        role: Some(role),
        name: None,
        services: vec![],
        from: vec![],
        ttl_ms: 3_600_000,
        made_by: "root@n1".into(),
    }
}

pub fn desire(n: u8, desired: Desired) -> Command {
    Command::SetDesired { machine: machine_id(n), desired, over: None, expected_revision: None }
}

pub fn remove(n: u8, force: bool) -> Command {
    Command::RemoveNode { node: node_id(n), tombstone: tombstone(n), force, expected_revision: None }
}

pub fn patch(n: u8, patch: NodePatch) -> Command {
    Command::UpdateNode { node: node_id(n), patch: Box::new(patch), expected_revision: None }
}

pub fn cordon(n: u8) -> Command {
    patch(n, NodePatch { cordoned: Some(true), ..NodePatch::default() })
}

pub fn move_begin(n: u8, from_epoch: u64, id: u8, to: u8) -> Command {
    Command::MoveBegin { machine: machine_id(n), from_epoch, id: MoveId([id; 16]), to: node_id(to) }
}

pub fn move_switch(n: u8, from_epoch: u64, id: u8) -> Command {
    Command::MoveSwitch { machine: machine_id(n), id: MoveId([id; 16]), from_epoch }
}

pub fn move_abort(n: u8, from_epoch: u64, id: u8) -> Command {
    Command::MoveAbort { machine: machine_id(n), id: MoveId([id; 16]), from_epoch }
}

/// Sets a policy of a tenant.
pub fn put(tenant: &str, called: &str, it: Policy) -> Command {
    policy(PolicyAsk::Put { key: PolicyKey::new(it.kind(), Some(&name(tenant)), called), policy: it })
}

/// A VPN client whose key is this byte, with the first two nodes as gateways.
pub fn client(network: &str, key: u8, addresses: Vec<IpAddr>) -> Policy {
    let (labels, owner, gateways) = (Default::default(), String::new(), vec![node_id(1), node_id(2)]);
    Policy::Client(VpnClient { network: name(network), key: [key; 32], addresses, labels, gateways, owner })
}

/// Routes to networks, each as `tenant/name`.
pub fn routes(to: &[&str]) -> Policy {
    Policy::Routes(
        to.iter().filter_map(|text| text.split_once('/')).map(|(tenant, it)| (name(tenant), name(it))).collect(),
    )
}

pub(crate) fn set_origin(volume: &str, change: OriginChange) -> Command {
    let request = SetOrigin { tenant: name("default"), name: name(volume), change };
    Command::Volume(Box::new(VolumeCommand::SetOrigin(Box::new(request))))
}
