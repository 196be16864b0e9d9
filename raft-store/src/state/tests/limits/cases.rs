//! Test cases for every command that creates or enlarges a limited resource.

use super::super::*;

pub(crate) struct GrowthCase {
    pub name: &'static str,
    /// Names of the limited resources that the command increases, separated by spaces.
    pub increased_resources: &'static str,
    /// Commands to apply before the limit is set.
    pub setup: Vec<Command>,
    pub command: Command,
}

const MACHINE_RESOURCES: &str =
    "Machines CpuMillis MemoryBytes Processes Addresses VolumeCount VolumeRecords VolumeBytes LedgerBytes";
const VOLUME_RESOURCES: &str = "VolumeCount VolumeRecords VolumeBytes LedgerBytes";

fn case(name: &'static str, grows: &'static str, command: Command) -> GrowthCase {
    GrowthCase { name, increased_resources: grows, setup: vec![], command }
}

impl GrowthCase {
    pub(crate) fn increases(&self, resource: &str) -> bool {
        self.increased_resources.split(' ').any(|grown| grown == resource)
    }

    fn with_setup(mut self, command: Command) -> GrowthCase {
        self.setup.push(command);
        self
    }
}

/// A machine with two addresses, a volume, and a record well above the minimum size.
pub(crate) fn large_machine(volume: &str) -> MachineSpec {
    let mut machine = spec(GIB);
    machine.env = (0..14).map(|n| (format!("V{n}"), "x".repeat(2_000))).collect();
    machine.networks = vec![Attachment { network: name("lan"), addresses: vec![] }];
    machine.options.volumes = vec![format!("{volume}:/data")];
    machine
}

pub(crate) fn replicated_spec(replicas: u32) -> ServiceSpec {
    ServiceSpec { replicas, ..ServiceSpec::new(large_machine("data-#")) }
}

pub(crate) fn new_service(spec: ServiceSpec) -> Command {
    service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

pub(crate) fn update_service(spec: ServiceSpec) -> Command {
    change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

pub(crate) fn add_replicas(count: u32, template: u64) -> Vec<ServiceStep> {
    (1..=count).map(|number| ServiceStep::Add { number, template, node: None, run: 0 }).collect()
}

pub(crate) fn order_certificate(tenant: &str, domain: &str) -> Command {
    certificate_command(tenant, domain, CertificateCommand::Order { thumbprint: "t".repeat(2_000), timeout_ms: 1_000 })
}

fn new_volume(source: Option<&str>, snapshot: bool) -> Command {
    let (id, tenant, source, name) = (VolumeId([9; 16]), name("default"), source.map(name), name("new"));
    volume_command(VolumeCommand::Create {
        id,
        tenant,
        name,
        size_bytes: GIB,
        copies: 0,
        sync_interval_ms: 10_000,
        source,
        snapshot,
    })
}

fn machine_cases(revision: u64) -> Vec<GrowthCase> {
    let mut larger = large_machine("new");
    larger.resources = Resources { cpu_millis: 500, pids_max: 2_000, ..spec(2 * GIB).resources };
    larger.networks.push(Attachment { network: name("second"), addresses: vec![] });
    let (machine, expected_revision) = (machine_id(1), None);
    larger.env.push(("MORE".into(), "x".repeat(2_000)));
    let patch = LabelPatch { set: [("a".into(), "x".repeat(60))].into(), remove: vec![] };
    vec![
        case("machine create", MACHINE_RESOURCES, create(2, large_machine("new"))),
        case("machine update", &MACHINE_RESOURCES["Machines ".len()..], update(1, larger, revision))
            .with_setup(create_network("default", "second", &["10.2.0.0/24"])),
        case("machine label", "LedgerBytes", Command::UpdateLabels { machine, patch, expected_revision }),
        case(
            "machine firewall",
            "LedgerBytes",
            Command::SetMachineFirewall { machine, rules: firewall_rules(), expected_revision },
        ),
    ]
}

fn firewall_rules() -> Vec<fabric::model::FirewallRule> {
    (1..=60).map(|port| format!("allow in tcp {port} from 10.0.0.0/24").parse().unwrap()).collect()
}

fn service_cases() -> Vec<GrowthCase> {
    let add = |number, node, run| ServiceStep::Add { number, template: 1, node, run };
    let mut job = ServiceSpec { job: Some(Job::default()), ..ServiceSpec::new(large_machine("new")) };
    job.machine.restart = Restart::Never;
    let autoscaled = ServiceSpec { scaling: Some(Scaling::between(1, 3, 60)), ..replicated_spec(1) };
    let scale = [vec![ServiceStep::Scale { replicas: 3 }], add_replicas(3, 1)].concat();
    let per_node = (1..=3).map(|n| add(n.into(), Some(node_id(n)), 0)).collect();
    let scheduled = vec![ServiceStep::StartRun { due_ms: 2_000_000, skipped: false }, add(1, None, 1)];
    vec![
        case("service create", "Services LedgerBytes", create_service("web", 3)),
        case("service update", "LedgerBytes", update_service(replicated_spec(0))).with_setup(create_service("web", 0)),
        case("replicas", MACHINE_RESOURCES, reconcile("web", 0, add_replicas(3, 1)))
            .with_setup(new_service(replicated_spec(3))),
        case("service scale", MACHINE_RESOURCES, reconcile("web", 1, add_replicas(3, 1)))
            .with_setup(new_service(replicated_spec(0)))
            .with_setup(update_service(replicated_spec(3))),
        case("autoscaling", MACHINE_RESOURCES, reconcile("web", 0, scale)).with_setup(new_service(autoscaled)),
        case("rolling update", MACHINE_RESOURCES, reconcile("web", 1, add_replicas(3, 2)))
            .with_setup(create_service("web", 3))
            .with_setup(update_service(replicated_spec(3))),
        case("rollback", MACHINE_RESOURCES, reconcile("web", 2, add_replicas(3, 1)))
            .with_setup(new_service(replicated_spec(3)))
            .with_setup(update_service(service_spec(3)))
            .with_setup(change_service("web", ServiceChange::RollBack(Some(1)))),
        case("every node", MACHINE_RESOURCES, reconcile("web", 0, per_node))
            .with_setup(new_service(ServiceSpec { every_node: true, ..replicated_spec(1) })),
        case("scheduled job", MACHINE_RESOURCES, reconcile("web", 0, scheduled)).with_setup(new_service(job.clone())),
        case("job run", MACHINE_RESOURCES, reconcile("web", 1, vec![add(1, None, 1)]))
            .with_setup(new_service(job))
            .with_setup(change_service("web", ServiceChange::Run)),
    ]
}

fn volume_cases() -> Vec<GrowthCase> {
    let (id, size_bytes, copies, sync_interval_ms, expected_revision) = (VolumeId([9; 16]), 20 * GIB, 0, 10_000, None);
    let (tenant, new, old) = (|| name("default"), || name("new"), || name("old"));
    let (node, retained_id) = (node_id(2), VolumeId([8; 16]));
    let retained = |name| RestoreRetained {
        tenant: tenant(),
        name,
        node,
        retained_id,
        size_bytes,
        id,
        copies,
        sync_interval_ms,
        expected_revision,
    };
    let group =
        |name, action| volume_command(VolumeCommand::Group(Box::new(GroupCommand { tenant: tenant(), name, action })));
    let change = |size_bytes, copies| {
        let (tenant, name) = (tenant(), old());
        volume_command(VolumeCommand::Change {
            tenant,
            name,
            size_bytes,
            copies,
            sync_interval_ms: None,
            expected_revision,
        })
    };
    let import = VolumeCommand::Import { id, tenant: tenant(), name: new(), size_bytes, copies, sync_interval_ms };
    let external = ExternalSource::HostPath { node, path: "/srv/data".into() };
    let mount = VolumeCommand::Mount(Box::new(MountVolume { id, tenant: tenant(), name: new(), external }));
    let plan = Box::new(BackupPlan { sealed: vec![1; 4_000], ..backup_plan("/backups") });
    let schedule =
        VolumeCommand::Schedule { tenant: tenant(), name: old(), plan: Some(plan.clone()), expected_revision };
    let origin = OriginChange::Claim { project: "shop".into(), sources: vec!["./data".into()] };
    let sources = vec![(old(), id)];
    vec![
        case("volume create", VOLUME_RESOURCES, new_volume(None, false)),
        case("clone", VOLUME_RESOURCES, new_volume(Some("old"), false)),
        case("snapshot", VOLUME_RESOURCES, new_volume(Some("old"), true)),
        case(
            "group snapshot",
            VOLUME_RESOURCES,
            group(new(), GroupAction::Snapshot { sources, copies, sync_interval_ms }),
        ),
        case("bounded volume", VOLUME_RESOURCES, bounded_volume(id)),
        case("constrained volume", VOLUME_RESOURCES, constrained_volume(id)),
        case("restore of a backup", VOLUME_RESOURCES, volume_command(import)),
        case(
            "restore of retained data",
            VOLUME_RESOURCES,
            volume_command(VolumeCommand::RestoreRetained(Box::new(retained(new())))),
        ),
        case(
            "restore over a volume",
            "VolumeBytes",
            volume_command(VolumeCommand::RestoreRetained(Box::new(retained(old())))),
        )
        .with_setup(set_desired(1, Desired::Stopped)),
        case("undelete", VOLUME_RESOURCES, undelete_command(retained(new()))),
        case("host path", "VolumeCount VolumeRecords LedgerBytes", volume_command(mount)),
        case("resize", "VolumeBytes", change(Some(size_bytes), None)),
        case("more copies", "VolumeBytes", change(None, Some(1))),
        case("backup schedule", "LedgerBytes", volume_command(schedule)),
        case("group backup schedule", "LedgerBytes", group(old(), GroupAction::Schedule { plan, expected_revision })),
        case("volume origin", "LedgerBytes", set_origin("old", origin)),
    ]
}

fn maintenance_cases(world: &World) -> Vec<GrowthCase> {
    use crate::state::tests::maintenance::{configure_settings, grow_up_to, keep_one_snapshot};
    let old = world.state.volume_by_name(&name("default"), &name("old")).unwrap();
    let (volume, epoch, from_bytes) = (old.id, 1, old.size_bytes);
    let schedule = |volume: &str, new_id| configure_settings(volume, new_id, keep_one_snapshot(false));
    vec![
        case("scheduled volume", VOLUME_RESOURCES, schedule("new", Some(VolumeId([9; 16])))),
        case("scheduled snapshot", VOLUME_RESOURCES, MaintenanceCommand::StartSnapshot { volume, epoch }.into())
            .with_setup(schedule("old", None)),
        case("managed copies", "VolumeBytes", crate::state::tests::protection::manage_copies("old", 1)),
        // Only the smallest growth is refused instead of reduced.
        case("automatic growth", "VolumeBytes", MaintenanceCommand::Grow { volume, epoch, from_bytes }.into())
            .with_setup(configure_settings("old", None, grow_up_to(from_bytes + 1))),
    ]
}

fn undelete_command(content: RestoreRetained) -> Command {
    volume_command(VolumeCommand::Undelete(Box::new(Undelete {
        content,
        snapshot_of: None,
        backup: None,
        backup_group: false,
        constraints: vec![],
        preferences: vec![],
        snapshot_group: vec![],
        created_ms: 0,
    })))
}

fn bounded_volume(id: VolumeId) -> Command {
    crate::state::tests::failovers::set_max_loss("new", Some(id), fabric::model::MaxLoss::Any)
}

fn constrained_volume(id: VolumeId) -> Command {
    volume_command(crate::state::tests::constraints::configure_volume("default", "new", Some(id), "zone==a"))
}

fn other_cases() -> Vec<GrowthCase> {
    let (sub, parent, quota) = (|| name("sub"), || Some(name("default")), Quota::default());
    let limited =
        VolumeCommand::CreateTenantWithVolumeQuota { name: sub(), parent: parent(), quota, volume_bytes: GIB };
    let with_policy = TenantPolicyCommand::Create { tenant: sub(), parent: parent(), change: TenantChange::default() };
    let key = PolicyKey::new(PolicyKind::Lan, parent().as_ref(), "office");
    let subnets = vec!["192.168.7.0/24".parse().unwrap()];
    let attach = PolicyCommand::Attach { key, interface: "eth0".into(), subnets, mtu: 1_500 };
    let (tenant, rules) = (name("default"), firewall_rules());
    let firewall = Command::SetNetworkFirewall { tenant, name: name("lan"), rules, expected_revision: None };
    let token = AccessCommand::CreateToken(api_token(1, Some("default"), AccessRole::Viewer));
    let upload = CertificateCommand::Upload(Box::new(certificate(1)));
    let route = PolicyKey::new(PolicyKind::SiteRoute, parent().as_ref(), "a.example");
    let set_route = SiteAction::Set { policy: Some(Policy::SiteRoute(vec![])), revision: 0 };
    let protect = crate::policies::protection::set_default(parent().as_ref(), Some(&Default::default()));
    vec![
        case("protection", "LedgerBytes", crate::policies::protection::if_revision(protect, 0)),
        case("tenant create", "Tenants LedgerBytes", Command::CreateTenant { name: sub(), parent: parent(), quota }),
        case("tenant with a volume quota", "Tenants LedgerBytes", volume_command(limited)),
        case("tenant with limits", "Tenants LedgerBytes", tenant_policy(with_policy)),
        case("layered image", "Images ImageBytes LedgerBytes", crate::state::tests::images::register_image("new", 2)),
        case("image import", "Images ImageBytes LedgerBytes", put_image("default", "new", 2)),
        case("image pull", "Images ImageBytes LedgerBytes", put_pulled_image("default", "new", 2, "example.org/a:1")),
        case("network create", "Networks LedgerBytes", create_network("default", "new", &["10.9.0.0/24"])),
        case("network on a LAN", "Networks LedgerBytes", policy(attach)),
        case("network firewall", "LedgerBytes", firewall),
        case("secret", "Secrets SecretBytes LedgerBytes", set_secret("default", "new", 0)),
        case("secret history", "Secrets SecretBytes LedgerBytes", append_secret("default", "new")),
        case("domain", "Domains LedgerBytes", claim_domain("default", "a.example", OwnershipProof::Dns)),
        case("certificate add", "Certificates LedgerBytes", certificate_command("default", "a.example", upload)),
        case("ACME order", "Certificates LedgerBytes", order_certificate("default", "a.example")),
        case("member", "Members LedgerBytes", put_member("default", "anna", AccessRole::Viewer)),
        case("token", "ApiTokens LedgerBytes", access(token)),
        case("git source", "LedgerBytes", crate::state::tests::git_sources::set("shop", None)),
        case("site route", "LedgerBytes", policy(PolicyCommand::Site { key: route, action: Box::new(set_route) })),
        case("sink", "Sinks LedgerBytes", put_sink(Some("default"), Topic::Alarms)),
        case("VPN client", "VpnClients LedgerBytes", put_policy("default", "laptop", vpn_client("lan", 1, vec![]))),
    ]
}

fn deployment_cases(kind: DeploymentKind) -> Vec<GrowthCase> {
    let key = DeploymentKey { tenant: name("default"), kind, name: "shop".into() };
    let deploy = |action| Command::Deploy(Box::new(DeployCommand { key: key.clone(), action }));
    let begin = || deploy(DeployAction::Begin(new_request(1, 0)));
    let as_step = |command| deploy(deploy_step(fencing_token(1, 1), command));
    let deployed = |name, grows, command| case(name, grows, as_step(command)).with_setup(begin());
    let stage = DeployAction::Stage { request: fencing_token(1, 1).request, offset: 0, bytes: vec![0; 4_000] };
    let resolve =
        DeployAction::Resolve { token: fencing_token(1, 1), is_new_version: true, offset: 0, bytes: vec![0; 4_000] };
    vec![
        case("resolved version", "LedgerBytes", deploy(resolve)).with_setup(begin()),
        case("deployment", "Projects Deployments LedgerBytes", begin()),
        case("large deployment", "Deployments LedgerBytes", deploy(stage)),
        deployed("deployed service", "Services LedgerBytes", create_service("web", 1)),
        deployed("deployed machine", MACHINE_RESOURCES, create(2, large_machine("new"))),
        deployed("deployed volume", VOLUME_RESOURCES, new_volume(None, false)),
        deployed("deployed network", "Networks LedgerBytes", create_network("default", "new", &["10.9.0.0/24"])),
        deployed("deployed secret", "Secrets SecretBytes LedgerBytes", set_secret("default", "new", 0)),
        deployed("deployed image", "Images ImageBytes LedgerBytes", put_image("default", "new", 2)),
        case("deployed replicas", MACHINE_RESOURCES, reconcile("web", 0, add_replicas(3, 1)))
            .with_setup(begin())
            .with_setup(as_step(new_service(replicated_spec(3)))),
    ]
}

/// All test cases. In `world`, machine 1 must be running with the volume `old` in the network `lan`.
pub(crate) fn all(world: &World) -> Vec<GrowthCase> {
    let (projects, apps) = (deployment_cases(DeploymentKind::Project), deployment_cases(DeploymentKind::App));
    [machine_cases(world.machine(1).revision), service_cases(), volume_cases(), other_cases(), projects, apps]
        .into_iter()
        .flatten()
        .chain(maintenance_cases(world))
        .collect()
}
