//! Every way to create or enlarge something that a limit counts.

use super::super::*;

pub struct Way {
    pub name: &'static str,
    /// The limited resources that grow, separated by spaces.
    pub grows: &'static str,
    /// Runs before the limit is set.
    pub setup: Vec<Command>,
    pub command: Command,
}

const MACHINE: &str =
    "Machines CpuMillis MemoryBytes Processes Addresses VolumeCount VolumeRecords VolumeBytes LedgerBytes";
const VOLUME: &str = "VolumeCount VolumeRecords VolumeBytes LedgerBytes";

fn way(name: &'static str, grows: &'static str, command: Command) -> Way {
    Way { name, grows, setup: vec![], command }
}

impl Way {
    pub fn increases(&self, resource: &str) -> bool {
        self.grows.split(' ').any(|grown| grown == resource)
    }

    fn after(mut self, command: Command) -> Way {
        self.setup.push(command);
        self
    }
}

/// A machine with two addresses, a volume, and a record well above the minimum size.
pub fn large_machine(volume: &str) -> MachineSpec {
    let mut machine = spec(GIB);
    machine.env = (0..14).map(|n| (format!("V{n}"), "x".repeat(2_000))).collect();
    machine.networks = vec![Attachment { network: name("lan"), addresses: vec![] }];
    machine.options.volumes = vec![format!("{volume}:/data")];
    machine
}

pub fn replicated(replicas: u32) -> ServiceSpec {
    ServiceSpec { replicas, ..ServiceSpec::new(large_machine("data-#")) }
}

pub fn new_service(spec: ServiceSpec) -> Command {
    ask_service("web", ServiceAsk::Create(Box::new(ServiceOrder { spec, pull: false })))
}

pub fn new_spec(spec: ServiceSpec) -> Command {
    change_service("web", ServiceChange::Spec(Box::new(ServiceOrder { spec, pull: false })))
}

pub fn add_replicas(count: u32, template: u64) -> Vec<ServiceStep> {
    (1..=count).map(|number| ServiceStep::Add { number, template, node: None, run: 0 }).collect()
}

pub fn new_network(network: &str, subnets: &[&str]) -> Command {
    let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
    Command::CreateNetwork { tenant: name("default"), name: name(network), subnets, mtu: None, firewall: vec![] }
}

pub fn order_certificate(tenant: &str, domain: &str) -> Command {
    certify(tenant, domain, CertificateAsk::Order { thumbprint: "t".repeat(2_000), for_ms: 1_000 })
}

fn volume(command: VolumeCommand) -> Command {
    Command::Volume(Box::new(command))
}

fn new_volume(of: Option<&str>, snapshot: bool) -> Command {
    let (id, tenant, of, name) = (VolumeId([9; 16]), name("default"), of.map(name), name("new"));
    volume(VolumeCommand::Create { id, tenant, name, size_bytes: GIB, copies: 0, every_ms: 10_000, of, snapshot })
}

fn machines(revision: u64) -> Vec<Way> {
    let mut larger = large_machine("new");
    larger.resources = Resources { cpu_millis: 500, pids_max: 2_000, ..spec(2 * GIB).resources };
    larger.networks.push(Attachment { network: name("second"), addresses: vec![] });
    let (machine, expected_revision) = (machine_id(1), None);
    larger.env.push(("MORE".into(), "x".repeat(2_000)));
    let patch = LabelPatch { set: [("a".into(), "x".repeat(60))].into(), remove: vec![] };
    vec![
        way("machine create", MACHINE, create(2, large_machine("new"))),
        way("machine update", &MACHINE["Machines ".len()..], update(1, larger, revision))
            .after(new_network("second", &["10.2.0.0/24"])),
        way("machine label", "LedgerBytes", Command::UpdateLabels { machine, patch, expected_revision }),
        way(
            "machine firewall",
            "LedgerBytes",
            Command::SetMachineFirewall { machine, rules: rules(), expected_revision },
        ),
    ]
}

fn rules() -> Vec<fabric::model::firewall::FirewallRule> {
    (1..=60).map(|port| format!("allow in tcp {port} from 10.0.0.0/24").parse().unwrap()).collect()
}

fn services() -> Vec<Way> {
    let add = |number, node, run| ServiceStep::Add { number, template: 1, node, run };
    let mut job = ServiceSpec { job: Some(Job::default()), ..ServiceSpec::new(large_machine("new")) };
    job.machine.restart = Restart::Never;
    let autoscaled = ServiceSpec { scaling: Some(Scaling::between(1, 3, 60)), ..replicated(1) };
    let scale = [vec![ServiceStep::Scale { replicas: 3 }], add_replicas(3, 1)].concat();
    let per_node = (1..=3).map(|n| add(n.into(), Some(node_id(n)), 0)).collect();
    let scheduled = vec![ServiceStep::Begin { due_ms: 2_000_000, skipped: false }, add(1, None, 1)];
    vec![
        way("service create", "Services LedgerBytes", create_service("web", 3)),
        way("service update", "LedgerBytes", new_spec(replicated(0))).after(create_service("web", 0)),
        way("replicas", MACHINE, tend("web", 0, add_replicas(3, 1))).after(new_service(replicated(3))),
        way("service scale", MACHINE, tend("web", 1, add_replicas(3, 1)))
            .after(new_service(replicated(0)))
            .after(new_spec(replicated(3))),
        way("autoscaling", MACHINE, tend("web", 0, scale)).after(new_service(autoscaled)),
        way("rolling update", MACHINE, tend("web", 1, add_replicas(3, 2)))
            .after(create_service("web", 3))
            .after(new_spec(replicated(3))),
        way("rollback", MACHINE, tend("web", 2, add_replicas(3, 1)))
            .after(new_service(replicated(3)))
            .after(new_spec(service_spec(3)))
            .after(change_service("web", ServiceChange::RollBack(Some(1)))),
        way("every node", MACHINE, tend("web", 0, per_node))
            .after(new_service(ServiceSpec { every_node: true, ..replicated(1) })),
        way("scheduled job", MACHINE, tend("web", 0, scheduled)).after(new_service(job.clone())),
        way("job run", MACHINE, tend("web", 1, vec![add(1, None, 1)]))
            .after(new_service(job))
            .after(change_service("web", ServiceChange::Run)),
    ]
}

fn volumes() -> Vec<Way> {
    let (id, size_bytes, copies, every_ms, expected_revision) = (VolumeId([9; 16]), 20 * GIB, 0, 10_000, None);
    let (tenant, new, old) = (|| name("default"), || name("new"), || name("old"));
    let (node, kept) = (node_id(2), VolumeId([8; 16]));
    let retained =
        |name| RestoreKept { tenant: tenant(), name, node, kept, size_bytes, id, copies, every_ms, expected_revision };
    let (content, snapshot_group) = (retained(new()), vec![]);
    let undelete =
        Undelete { content, snapshot_of: None, backup: None, backup_group: false, snapshot_group, created_ms: 0 };
    let group = |name, action| volume(VolumeCommand::Group(Box::new(GroupCommand { tenant: tenant(), name, action })));
    let change = |size_bytes, copies| {
        let (tenant, name) = (tenant(), old());
        volume(VolumeCommand::Change { tenant, name, size_bytes, copies, every_ms: None, expected_revision })
    };
    let import = VolumeCommand::Import { id, tenant: tenant(), name: new(), size_bytes, copies, every_ms };
    let outside = Outside::HostPath { node, path: "/srv/data".into() };
    let mount = VolumeCommand::Mount(Box::new(MountVolume { id, tenant: tenant(), name: new(), outside }));
    let plan = Box::new(BackupPlan { sealed: vec![1; 4_000], ..backup_plan("/backups") });
    let schedule =
        VolumeCommand::Schedule { tenant: tenant(), name: old(), plan: Some(plan.clone()), expected_revision };
    let origin = OriginChange::Claim { project: "shop".into(), sources: vec!["./data".into()] };
    let sources = vec![(old(), id)];
    vec![
        way("volume create", VOLUME, new_volume(None, false)),
        way("clone", VOLUME, new_volume(Some("old"), false)),
        way("snapshot", VOLUME, new_volume(Some("old"), true)),
        way("group snapshot", VOLUME, group(new(), GroupAction::Snapshot { sources, copies, every_ms })),
        way("restore of a backup", VOLUME, volume(import)),
        way("restore of retained data", VOLUME, volume(VolumeCommand::RestoreKept(Box::new(retained(new()))))),
        way("restore over a volume", "VolumeBytes", volume(VolumeCommand::RestoreKept(Box::new(retained(old())))))
            .after(desire(1, Desired::Stopped)),
        way("undelete", VOLUME, volume(VolumeCommand::Undelete(Box::new(undelete)))),
        way("host path", "VolumeCount VolumeRecords LedgerBytes", volume(mount)),
        way("resize", "VolumeBytes", change(Some(size_bytes), None)),
        way("more copies", "VolumeBytes", change(None, Some(1))),
        way("backup schedule", "LedgerBytes", volume(schedule)),
        way("group backup schedule", "LedgerBytes", group(old(), GroupAction::Schedule { plan, expected_revision })),
        way("volume origin", "LedgerBytes", set_origin("old", origin)),
    ]
}

fn others() -> Vec<Way> {
    let (sub, parent, quota) = (|| name("sub"), || Some(name("default")), Quota::default());
    let limited = VolumeCommand::LimitTenant { name: sub(), parent: parent(), quota, volume_bytes: GIB };
    let walled = WallAsk::Create { tenant: sub(), parent: parent(), change: TenantChange::default() };
    let key = PolicyKey::new(PolicyKind::Lan, parent().as_ref(), "office");
    let subnets = vec!["192.168.7.0/24".parse().unwrap()];
    let attach = PolicyAsk::Attach { key, interface: "eth0".into(), subnets, mtu: 1_500 };
    let (tenant, rules) = (name("default"), rules());
    let firewall = Command::SetNetworkFirewall { tenant, name: name("lan"), rules, expected_revision: None };
    let token = AccessAsk::CreateToken(api_token(1, Some("default"), AccessRole::Viewer));
    let given = CertificateAsk::Give(Box::new(certificate(1)));
    vec![
        way("tenant create", "Tenants LedgerBytes", Command::CreateTenant { name: sub(), parent: parent(), quota }),
        way("tenant with a volume quota", "Tenants LedgerBytes", volume(limited)),
        way("tenant with limits", "Tenants LedgerBytes", wall(walled)),
        way("image import", "Images ImageBytes LedgerBytes", put_image("default", "new", 2)),
        way("image pull", "Images ImageBytes LedgerBytes", put_pulled("default", "new", 2, "example.org/a:1")),
        way("network create", "Networks LedgerBytes", new_network("new", &["10.9.0.0/24"])),
        way("network on a LAN", "Networks LedgerBytes", policy(attach)),
        way("network firewall", "LedgerBytes", firewall),
        way("secret", "Secrets SecretBytes LedgerBytes", set_secret("default", "new", 0)),
        way("domain", "Domains LedgerBytes", claim("default", "a.example", Proof::Dns)),
        way("certificate add", "Certificates LedgerBytes", certify("default", "a.example", given)),
        way("ACME order", "Certificates LedgerBytes", order_certificate("default", "a.example")),
        way("member", "Members LedgerBytes", put_member("default", "anna", AccessRole::Viewer)),
        way("token", "ApiTokens LedgerBytes", access(token)),
        way("sink", "Sinks LedgerBytes", put_sink(Some("default"), Topic::Alarms)),
        way("VPN client", "VpnClients LedgerBytes", put("default", "laptop", client("lan", 1, vec![]))),
    ]
}

fn deployments(kind: Deployed) -> Vec<Way> {
    let key = DeploymentKey { tenant: name("default"), kind, name: "shop".into() };
    let deploy = |ask| Command::Deploy(Box::new(Deploy { key: key.clone(), ask }));
    let begin = || deploy(DeployAsk::Begin(begin_order(1, 0)));
    let as_step = |command| deploy(step(turn(1, 1), command));
    let deployed = |name, grows, command| way(name, grows, as_step(command)).after(begin());
    let stage = DeployAsk::Stage { order: turn(1, 1).order, at: 0, bytes: vec![0; 4_000] };
    vec![
        way("deployment", "Projects Deployments LedgerBytes", begin()),
        way("large deployment", "Deployments LedgerBytes", deploy(stage)),
        deployed("deployed service", "Services LedgerBytes", create_service("web", 1)),
        deployed("deployed machine", MACHINE, create(2, large_machine("new"))),
        deployed("deployed volume", VOLUME, new_volume(None, false)),
        deployed("deployed network", "Networks LedgerBytes", new_network("new", &["10.9.0.0/24"])),
        deployed("deployed secret", "Secrets SecretBytes LedgerBytes", set_secret("default", "new", 0)),
        deployed("deployed image", "Images ImageBytes LedgerBytes", put_image("default", "new", 2)),
        way("deployed replicas", MACHINE, tend("web", 0, add_replicas(3, 1)))
            .after(begin())
            .after(as_step(new_service(replicated(3)))),
    ]
}

/// All ways, for a world in which machine 1 runs on the volume `old` in the network `lan`.
pub fn all(world: &World) -> Vec<Way> {
    let (projects, apps) = (deployments(Deployed::Project), deployments(Deployed::App));
    [machines(world.machine(1).revision), services(), volumes(), others(), projects, apps]
        .into_iter()
        .flatten()
        .collect()
}
