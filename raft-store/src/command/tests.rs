use fabric::model::{
    AccessRole, Limit, ServiceChange, ServiceSpec, ServiceSpecUpdate, SnapshotSettings, VolumeSettings,
};
use fabric::wire::{decode, encode};
use fabric::{Code, Refusal, VolumeId, extension};

use super::*;
use crate::state::tests::*;

/// One of each command.
fn samples() -> Vec<Command> {
    use CommandV1::*;
    let (machine, some) = (machine_id(1), Some(7));
    let commands = vec![
        init(1),
        admit(1, 2),
        UpdateNode { node: node_id(2), patch: Box::default(), expected_revision: some },
        remove_node(2, true),
        PlanAbsence { node: node_id(2), for_ms: 60_000 },
        EndAbsence { node: node_id(2) },
        CreateToken {
            id: TokenId([1; 8]),
            secret_hash: Digest([2; 32]),
            role: Role::Worker,
            uses: 3,
            ttl_ms: 3_600_000,
        },
        RevokeToken { id: TokenId([1; 8]) },
        CreateTenant { name: name("sub"), parent: Some(name("top")), quota: Quota::default() },
        DeleteTenant { name: name("sub"), expected_revision: None },
        SetQuota { name: name("sub"), quota: Quota::default(), expected_revision: some },
        CreateMachine {
            id: machine,
            tenant: name("sub"),
            name: name("web"),
            spec: Box::new(spec(1 << 30)),
            desired: Desired::Running,
        },
        set_desired(1, Desired::Stopped),
        UpdateLabels { machine, patch: LabelPatch::default(), expected_revision: some },
        RestartMachine { machine, expected_revision: None },
        Forget { machine, epoch: 2 },
        Place { items: vec![place_item(1, 2, &[1, 2])] },
        Confirm { machine, epoch: 2 },
        Failed { machine, epoch: 2, reason: "it broke".into(), back_off_ms: 5, keep_on_node: true },
        Release { machine, epoch: 2 },
        takeover(1, 2, 3, &[1], 9),
        move_begin(1, 2, 3, 2),
        move_switch(1, 2, 3),
        move_abort(1, 2, 3),
        put_image("sub", "shell", 1),
        DeleteImage { tenant: name("sub"), name: name("shell"), expected_revision: None },
        SetFeatureLevel { level: 1 },
        AddCa { ca: ca(1) },
        Ended { machine, epoch: 2, restarts: 1, code: 3 },
        CreateNetwork {
            tenant: name("sub"),
            name: name("lan"),
            subnets: vec!["10.0.0.0/24".parse().unwrap(), "fd00::/64".parse().unwrap()],
            mtu: Some(1400),
            firewall: vec!["allow in tcp 80 from tag role=web".parse().unwrap()],
        },
        DeleteNetwork { tenant: name("sub"), name: name("lan"), expected_revision: some },
        SetNetworkFirewall { tenant: name("sub"), name: name("lan"), rules: vec![], expected_revision: None },
        SetMachineFirewall { machine, rules: vec!["deny in any".parse().unwrap()], expected_revision: None },
        UseDisk { machine, restore: false, expected_revision: some },
        forget_lost(1, 2, 3, 9),
        update(1, spec(2 << 30), 7),
        MoveMeasured { machine, epoch: 2, outage_ms: 30, sync_ms: 10 },
        put_pulled_image("default", "nginx", 1, "docker.io/library/nginx:1.27"),
    ];
    let tenant_commands = service_samples().into_iter().chain(ingress_samples()).chain(secret_samples());
    let alerts = [alert_command("db", true), alert_command("db", false)];
    let others = setting_samples().into_iter().chain(alerts).chain(level_4_samples());
    commands.into_iter().chain(tenant_commands).chain(others).chain(level_5_samples()).chain(handovers()).collect()
}

fn level_4_samples() -> impl Iterator<Item = Command> {
    access_samples().into_iter().chain(deployment_samples()).chain(tenant_policy_samples()).chain(policy_samples())
}

fn handovers() -> [Command; 3] {
    let key = PolicyKey::new(PolicyKind::SiteGroup, Some(&name("default")), "db");
    let release = PolicyCommand::Site { key, action: Box::new(SiteAction::Release { attempt: 7 }) };
    [PolicyCommand::HandOverSinks { copied_to: 7 }, PolicyCommand::ReleaseUsage { export: 7 }, release].map(policy)
}

fn retained_content() -> RestoreRetained {
    RestoreRetained {
        tenant: name("sub"),
        name: name("data"),
        node: node_id(2),
        retained_id: VolumeId([7; 16]),
        size_bytes: 1 << 30,
        id: VolumeId([8; 16]),
        copies: 1,
        sync_interval_ms: 10_000,
        expected_revision: Some(5),
    }
}

fn level_5_samples() -> impl Iterator<Item = Command> {
    let (volume, expected_revision) = (VolumeId([6; 16]), Some(5));
    let group =
        |action| VolumeCommand::Group(Box::new(GroupCommand { tenant: name("sub"), name: name("data"), action }));
    let origin =
        |change| VolumeCommand::SetOrigin(Box::new(SetOrigin { tenant: name("sub"), name: name("data"), change }));
    let volumes = [
        VolumeCommand::Damaged { volume, epoch: 3, reason: Some("corrupt".into()), is_mountable: true },
        VolumeCommand::Repair {
            tenant: name("sub"),
            name: name("data"),
            accept_damage: false,
            to: Some(node_id(2)),
            expected_revision,
        },
        VolumeCommand::PassRetention { volume },
        crate::state::tests::constraints::configure_volume("sub", "data", Some(volume), "zone==a"),
        VolumeCommand::Undelete(Box::new(Undelete {
            content: retained_content(),
            snapshot_of: Some(volume),
            backup: None,
            backup_group: true,
            constraints: vec!["zone==a".into()],
            preferences: vec![],
            snapshot_group: vec![volume],
            created_ms: 9,
        })),
        group(GroupAction::Snapshot { sources: vec![(name("wal"), volume)], copies: 1, sync_interval_ms: 10_000 }),
        group(GroupAction::Restore { from: name("before"), expected_revision }),
        origin(OriginChange::Claim { project: "shop".into(), sources: vec!["data".into()] }),
        origin(OriginChange::Manifest { offset: 1, total_bytes: 3, bytes: vec![7, 8] }),
    ];
    let change = Box::default();
    let dedicated = tenant_policy(TenantPolicyCommand::RequireDedicated {
        required: true,
        tenant: name("sub"),
        change,
        expected_revision,
    });
    let rotation = [
        CaCommand::Rotate(ca(2)),
        CaCommand::Confirm { revision: 7, nodes: vec![node_id(2)] },
        CaCommand::Retire { ca: Digest([1; 32]), force: true },
    ];
    let roles = [RoleStep::Promote, RoleStep::Demote, RoleStep::StepDown, RoleStep::Finish]
        .map(|step| Command::from(RoleCommand { node: node_id(2), step, expected_revision }));
    let correction = Command::Setting(Box::new(SettingCommand::CorrectTime { time_ms: 9 }));
    let services = [
        ServiceChange::RotateToken,
        ServiceChange::Restart { update_secrets: true },
        ServiceChange::Stop { force: true },
        ServiceChange::Start,
    ]
    .map(|change| change_service("web", change));
    let volumes = volumes.into_iter().map(|command| Command::Volume(Box::new(command)));
    volumes.chain(services).chain([dedicated, correction]).chain(rotation.map(Command::from)).chain(roles)
}

fn service_samples() -> Vec<Command> {
    let steps = vec![
        ServiceStep::Add { number: 1, template: 2, node: None, run: 0 },
        ServiceStep::Retire { machine: machine_id(1) },
        ServiceStep::FinishUpdate { failure: Some("it does not stay up".into()) },
    ];
    vec![
        create_service("web", 3),
        change_service("web", ServiceChange::RollBack(None)),
        service_command("web", ServiceCommand::Delete { expected_revision: Some(7) }),
        reconcile("web", 4, steps),
        Command::Volume(Box::new(VolumeCommand::Create {
            id: VolumeId([6; 16]),
            tenant: name("sub"),
            name: name("data"),
            size_bytes: 1 << 30,
            copies: 2,
            sync_interval_ms: 10_000,
            source: Some(name("other")),
            snapshot: false,
        })),
        Command::Volume(Box::new(VolumeCommand::SetPrimary { volume: VolumeId([6; 16]), epoch: 3, to: node_id(2) })),
        Command::Volume(Box::new(VolumeCommand::RestoreRetained(Box::new(retained_content())))),
    ]
}

fn ingress_samples() -> [Command; 2] {
    let upload = CertificateCommand::Upload(Box::new(certificate(9)));
    [certificate_command("sub", "a.example", upload), put_acme_account("https://acme.example")]
}

fn secret_samples() -> [Command; 2] {
    [set_secret("sub", "db", 0), Command::Secret(Box::new(SecretCommand::Rotate(secret_key(1))))]
}

fn setting_samples() -> [Command; 6] {
    let limits = vec![Limit::CpuMillis(Some(2_000)), Limit::MemoryBytes(None), Limit::Machines(Some(3))];
    let reason = "n1 is fuller than n2".to_owned();
    [
        SettingCommand::Quota { tenant: name("sub"), limits, expected_revision: Some(7) },
        SettingCommand::Balance { after_ms: Some(300_000) },
        SettingCommand::Balance { after_ms: None },
        SettingCommand::Rebalance { machines: vec![machine_id(1)], reason },
        SettingCommand::BackUp { plan: Some(Box::new(backup_plan("s3://b"))) },
        SettingCommand::BackedUp { created_ms: Some(7), problem: Some("older ones stay".to_owned()) },
    ]
    .map(|command| Command::Setting(Box::new(command)))
}

fn access_samples() -> [Command; 4] {
    let token = ApiTokenSpec {
        services: vec![name("web")],
        allowed_sources: vec!["10.0.0.0/24".parse().unwrap()],
        ..api_token(1, Some("sub"), AccessRole::Deployer)
    };
    [
        put_member("sub", "anna", AccessRole::Deployer),
        access(AccessCommand::RemoveMember { tenant: name("sub"), name: name("anna") }),
        access(AccessCommand::CreateToken(token)),
        access(AccessCommand::RevokeToken { id: TokenId([1; 8]) }),
    ]
}

fn policy_samples() -> Vec<Command> {
    let key = |kind| PolicyKey::new(kind, Some(&name("sub")), "x");
    let (text, grants) =
        (String::from, vec![Grant { group: "devs".into(), tenant: Some(name("sub")), role: AccessRole::Viewer }]);
    let provider = Provider {
        issuer: text("a"),
        client_id: text("b"),
        sealed: vec![1],
        scopes: text("c"),
        groups_claim: text("d"),
        grants,
    };
    let policies = [
        Policy::Mute { until_ms: 1, reason: text("why") },
        Policy::Prices { currency: text("EUR"), micros: [2; 9] },
        Policy::Budget { micros: 3, stops_machines: true },
        Policy::Logs { bytes: 4, for_ms: 5 },
        Policy::Provider(provider),
        Policy::IngressLogin,
        vpn_client("lan", 1, vec![[10, 0, 0, 9].into()]),
        Policy::Floating(FloatingAddress { network: name("lan"), addresses: vec![], machines: vec![name("db")] }),
        routes(&["sub/lan"]),
    ];
    let status = PolicyStatus { key: key(PolicyKind::Sink), revision: 6, watermark: 7, problem: Some(text("away")) };
    let others = [
        PolicyCommand::Delete(key(PolicyKind::Sink)),
        PolicyCommand::Test(key(PolicyKind::Sink)),
        PolicyCommand::UpdateStatus(vec![status]),
        PolicyCommand::SetGateway { client: key(PolicyKind::Client), revision: 8 },
        PolicyCommand::Attach { key: key(PolicyKind::Lan), interface: text("eth0"), subnets: vec![], mtu: 1_500 },
    ];
    let commands = policies.into_iter().map(|it| PolicyCommand::Put { key: key(it.kind()), policy: it }).chain(others);
    commands.map(policy).chain([put_sink(None, Topic::Logs), report_usage(8, "sub", 9)]).collect()
}

fn tenant_policy_samples() -> [Command; 8] {
    let (tenant, host, node) = (name("sub"), "a.example".to_owned(), node_id(2));
    let change = TenantChange {
        quota: vec![Limit::Machines(Some(3))],
        limits: vec![(fabric::model::Bound::TrafficBytes, Some(7))],
        allowed_ranges: Some(vec!["10.0.0.0/24".parse().unwrap()]),
        is_restricted: Some(true),
        ports: None,
    };
    [
        tenant_policy(TenantPolicyCommand::Create { tenant: tenant.clone(), parent: Some(name("default")), change }),
        grant_ports("sub", "192.0.2.7:80-90"),
        tenant_policy(TenantPolicyCommand::Dedicate { node, tenant: Some(tenant.clone()) }),
        tenant_policy(TenantPolicyCommand::IngressPorts { node, ports: vec![80, 443] }),
        claim_domain("sub", &host, OwnershipProof::Http),
        tenant_policy(TenantPolicyCommand::ProofLost { tenant: tenant.clone(), host: host.clone() }),
        tenant_policy(TenantPolicyCommand::Release { tenant: tenant.clone(), host }),
        tenant_policy(TenantPolicyCommand::AuditAccess {
            tenant,
            machine: name("web"),
            method: MachineAccess::Forward,
        }),
    ]
}

fn deployment_samples() -> [Command; 6] {
    let (token, result) = (fencing_token(1, 2), DeploymentResult { notes: vec!["done".into()], error: None });
    [
        DeployAction::Stage { request: token.request, offset: 3, bytes: vec![7] },
        DeployAction::Begin(new_request(1, 5)),
        DeployAction::Claim(token),
        deploy_step(token, create_service("web", 1)),
        DeployAction::End { token, result },
        DeployAction::Cancel { request: token.request },
    ]
    .map(|command| deploy("shop", command))
}

fn encode_envelope(command: Command) -> Vec<u8> {
    encode(&Envelope {
        actor: Actor::system(node_id(1)),
        idempotency: Some(IdempotencyKey([4; 16])),
        at_ms: 5,
        command,
    })
}

#[test]
fn image_commands_keep_their_encoding() {
    use crate::state::tests::images::{image_command, register_image};
    let key = PolicyKey::new(PolicyKind::RegistryLogin, Some(&name("default")), "ghcr.io");
    let policy = Policy::RegistryLogin { user: "me".into(), sealed: vec![1], plain_http: true };
    let commands = [
        register_image("a", 1),
        image_command("a", ImageAction::Index(ImageContent::default())),
        image_command("a", ImageAction::Prune { checked_at: 7 }),
        Command::Policy(Box::new(PolicyCommand::Put { key, policy })),
    ];
    let digests = commands.map(|command| Digest::of(&encode_envelope(command)).short());
    assert_eq!(digests.join(" "), "3dc88da1fd 4f853f873b 0b8e429d39 129a9e852b");
}

#[test]
fn volume_maintenance_commands_keep_their_encoding() {
    let volume = VolumeId([6; 16]);
    let VolumeCommand::Configure(request) =
        crate::state::tests::constraints::configure_volume("sub", "data", Some(volume), "zone==a")
    else {
        unreachable!()
    };
    let snapshots = Some(SnapshotSettings { interval_ms: Some(60_000), daily: Some(7), ..Default::default() });
    let settings = VolumeSettings { verify_first: Some(true), grow_to_bytes: Some(9), snapshots, ..Default::default() };
    let commands = [
        MaintenanceCommand::Configure { request, settings },
        MaintenanceCommand::Grow { volume, epoch: 3, from_bytes: 1 << 30 },
        MaintenanceCommand::StartSnapshot { volume, epoch: 3 },
        MaintenanceCommand::FinishSnapshot { volume, epoch: 3, snapshot: Some(volume), problem: Some("full".into()) },
        MaintenanceCommand::HoldSnapshot { snapshot: volume },
    ];
    let digests = commands.map(|command| Digest::of(&encode_envelope(command.into())).short());
    assert_eq!(digests.join(" "), "20e1059d33 57cf878b0d e5ba1cd1fc 527ce6ac18 c62a343353");
}

#[test]
fn protection_commands_require_level_6_and_keep_their_encoding() {
    use crate::policies::protection::{self, DrillRule, NamedTarget, Protection, StandbyRule};
    use crate::policies::sites::{site_command, unit_key};
    use crate::policies::units::{Unit, UnitKind};
    let unit = Unit::new(&name("sub"), UnitKind::Project, "shop");
    let rules = Protection {
        copies: Some(1),
        backup: Some(name("nightly")),
        standby: Some(StandbyRule { site: name("ams"), every_ms: 2, wait_for_peer: true }),
        drill: Some(DrillRule { every_ms: 3, command: vec!["true".into()], service: Some("db".into()) }),
        ..Protection::default()
    };
    let off = Protection { no_backup: true, no_standby: true, no_drill: true, ..Protection::default() };
    let (location, tenants) = ("s3://a/b".to_owned(), vec![name("sub")]);
    let target = NamedTarget { location, every_ms: 4, tenants, sealed: vec![5], is_paused: true, ..Default::default() };
    let record = SiteUnit {
        id: fabric::MoveId([6; 16]),
        site: name("ams"),
        is_home: true,
        ownership: Ownership { generation: 7, phase: Phase::Released, attempt: 8 },
        groups: vec![name("db")],
        running: vec![name("web")],
        confirmed_ms: 9,
    };
    let (tenant, volume) = (name("sub"), name("data"));
    let commands = [
        protection::set(&unit, Some(&rules)),
        protection::set(&unit, None),
        protection::set_default(None, Some(&off)),
        protection::if_revision(protection::set(&unit, Some(&rules)), 9),
        protection::set_target(&name("nightly"), Some(target)),
        MaintenanceCommand::ManageCopies { tenant, name: volume, copies: 2, expected_revision: Some(3) }.into(),
        site_command(&unit_key(&unit), SiteAction::set_unit(Some(record), 4)),
        site_command(&unit_key(&unit), SiteAction::set_unit(None, 5)),
    ];
    assert!(commands.iter().all(|command| command.needs_level() == 6));
    let digests = commands.map(|command| Digest::of(&encode_envelope(command)).short());
    let expected = "97c65fd274 a93da720a1 d6275e69f3 1054338238 27ed6d9156 7c67641a86 383c3db9cf 0d7e1b2071";
    assert_eq!(digests.join(" "), expected);
}

#[test]
fn catalog_commands_keep_their_encoding() {
    use crate::policies::catalog::{CatalogSource, set_source};
    let source = CatalogSource { url: "file:///a".into(), branch: Some("b".into()) };
    let commands = [set_source(&name("acme"), Some(source)), set_source(&name("acme"), None)];
    let digests = commands.map(|command| Digest::of(&encode_envelope(command)).short());
    assert_eq!(digests.join(" "), "ff1cbbe286 dee8bcd8de");
}

#[test]
fn git_source_commands_keep_their_encoding() {
    use crate::policies::git_sources::{GitSourceAction, change_source, delete_source};
    let set = GitSourceAction::Set { settings: "a".into(), status: Some("b".into()), service_revision: Some(7) };
    let actions = [set, GitSourceAction::Poll { retry: true }, GitSourceAction::Report { status: "c".into() }];
    let commands = actions.map(|action| change_source(&name("acme"), "shop", action));
    let commands = commands.into_iter().chain([delete_source(&name("acme"), "shop")]);
    let digests: Vec<String> = commands.map(|command| Digest::of(&encode_envelope(command)).short()).collect();
    assert_eq!(digests.join(" "), "a31cafde83 9690adbedd 6896c99824 90f4ed24e7");
}

#[test]
fn dns_challenge_commands_keep_their_encoding() {
    let zone = AcmeZone { zone: "acme.a.example".into(), nameserver: "ns.a.example".into(), port: 53 };
    let commands = [
        Command::Ingress { command: Box::new(IngressCommand::Zone(Some(Box::new(zone)))) },
        certificate_command("default", "*.a.example", CertificateCommand::DnsChallenge("value".into())),
        certificate_command("default", "*.a.example", CertificateCommand::Retry),
    ];
    let digests = commands.map(|command| Digest::of(&encode_envelope(command)).short());
    assert_eq!(digests.join(" "), "efc8fd7c2d 80c69a1805 9d7293ce05");
}

#[test]
fn postponing_an_order_requires_level_6_and_keeps_its_encoding() {
    let postpone = CertificateCommand::Postpone { reason: "busy".into(), back_off_ms: 7 };
    let command = certificate_command("default", "a.example", postpone);
    assert_eq!(command.needs_level(), 6);
    assert_eq!(Digest::of(&encode_envelope(command)).short(), "94d9615809");
}

#[test]
fn allowing_builds_requires_level_6_and_keeps_its_encoding() {
    let (tenant, change) = (name("sub"), Box::default());
    let command =
        tenant_policy(TenantPolicyCommand::AllowBuilds { allowed: true, tenant, change, expected_revision: Some(7) });
    assert_eq!(command.needs_level(), 6);
    assert_eq!(Digest::of(&encode_envelope(command)).short(), "797a3d063d");
}

#[test]
fn lease_waiver_command_keeps_its_encoding() {
    let command = Command::SetLeaseWaiver { machine: MachineId([1; 16]), epoch: 2, returned: Some(7) };
    assert_eq!(Digest::of(&encode_envelope(command)).short(), "ca0d15f836");
}

#[test]
fn failover_commands_require_level_6_and_keep_their_encoding() {
    let (volume, epoch) = (VolumeId([6; 16]), 3);
    let commands: [Command; 6] = [
        crate::state::tests::failovers::set_max_loss("data", None, fabric::model::MaxLoss::Millis(7)),
        FailoverCommand::AcceptLoss { tenant: name("sub"), name: name("data"), expected_revision: Some(5) }.into(),
        FailoverCommand::Acknowledge { tenant: name("sub"), name: name("data"), epoch }.into(),
        FailoverCommand::Assess { volume, epoch, revision: 6, to: node_id(2), synced_ms: 4, until_ms: 5 }.into(),
        FailoverCommand::Cancel { volume, epoch }.into(),
        FailoverCommand::Retained { volume, epoch, retained: Some(volume) }.into(),
    ];
    assert!(commands.iter().all(|command| command.needs_level() == 6));
    assert_eq!(Digest::of(&commands.map(encode_envelope).concat()).short(), "8907b46b88");
}

#[test]
fn resolving_a_version_requires_level_6_and_keeps_its_encoding() {
    let token = crate::state::tests::fencing_token(1, 2);
    let action = DeployAction::Resolve { token, is_new_version: true, offset: 3, bytes: vec![4] };
    let command = crate::state::tests::deploy("shop", action);
    assert_eq!(command.needs_level(), 6);
    assert_eq!(Digest::of(&encode_envelope(command)).short(), "68edbda8c4");
}

#[test]
fn monitors_and_locks_require_level_6_and_keep_their_encoding() {
    let token = crate::state::tests::fencing_token(1, 2);
    let monitor = DeployAction::Monitor { token, notes: vec!["a".into()], id: token.request, task: vec![3] };
    let commands = [monitor, DeployAction::Lock(Some(token.request))].map(|it| crate::state::tests::deploy("shop", it));
    assert!(commands.iter().all(|command| command.needs_level() == 6));
    assert_eq!(Digest::of(&commands.map(encode_envelope).concat()).short(), "721f28c571");
}

#[test]
fn every_command_round_trips() {
    for command in samples() {
        let frame = encode_envelope(command.clone());
        assert_eq!(decode::<Envelope>(&frame).map(|envelope| envelope.command), Ok(command));
    }
}

#[test]
fn machine_options_are_encoded_after_the_envelope() {
    let options = MachineOptions { workdir: "/srv".into(), ..MachineOptions::default() };
    let command = create(1, MachineSpec { options, ..spec(1 << 30) });
    let envelope = Envelope { actor: Actor::system(node_id(1)), idempotency: None, at_ms: 5, command };
    let frames = extension::encode(&envelope);
    assert_eq!(extension::decode(&frames), Ok(envelope));
    assert!(decode::<Envelope>(&frames).is_err(), "an earlier program refuses them, and does not read a part");
    let options = MachineOptions { workdir: "/srv".into(), ..MachineOptions::default() };
    let command = update(1, MachineSpec { options, ..spec(1 << 30) }, 7);
    let envelope = Envelope { actor: Actor::system(node_id(1)), idempotency: None, at_ms: 5, command };
    assert_eq!(extension::decode(&extension::encode(&envelope)), Ok(envelope));
}

#[test]
fn evictions_require_level_5_and_keep_their_encoding() {
    let eviction = fabric::model::ReplicaEviction {
        machine: machine_id(1),
        operation: fabric::OperationId([2; 16]),
        from: node_id(3),
        replacement: Some(4),
        is_withdrawn: true,
        was_ready: true,
        is_forced: false,
        since_ms: 5,
        renewed_ms: 6,
    };
    let steps = [ServiceStep::Evict(Box::new(eviction)), ServiceStep::EndEviction { machine: machine_id(1) }];
    let digests = steps.map(|step| {
        let plan = ServiceSteps { expected_step_count: 7, steps: vec![step] };
        let command = service_command("web", ServiceCommand::Reconcile(plan));
        assert_eq!(command.needs_level(), 5);
        Digest::of(&encode_envelope(command)).short()
    });
    assert_eq!(digests.join(" "), "d8dbfa7461 374d9b1522");
}

#[test]
fn commands_with_newer_options_require_their_feature_level() {
    let levels = |hostname: &str| {
        let options = MachineOptions { hostname: hostname.into(), ..MachineOptions::default() };
        let machine = MachineSpec { options, ..spec(1 << 30) };
        let request = Box::new(ServiceSpecUpdate { spec: ServiceSpec::new(machine.clone()), pull: false });
        [
            create(1, machine.clone()),
            update(1, machine, 7),
            service_command("web", ServiceCommand::Create(request.clone())),
            change_service("web", ServiceChange::Spec(request)),
        ]
        .map(|command| command.needs_level())
    };
    assert_eq!(levels(""), [1, 3, 3, 3]);
    assert_eq!(levels("mail.example.org"), [4; 4]);
}

/// Pins the encoding of commands, which existing Raft logs depend on. If this test fails, revert the format change and
/// add a new envelope version instead.
#[test]
fn golden_digests() {
    let found: Vec<String> =
        samples().into_iter().map(|c| format!("{} {}", c.verb(), Digest::of(&encode_envelope(c)).short())).collect();
    assert_eq!(found.join("\n"), GOLDEN.trim());
}

const GOLDEN: &str = "
init-cluster 28b8c50fbe
admit-node ba5791b059
update-node cda2e34e7b
remove-node db5c74027a
plan-absence fc7cd2dafe
end-absence 8000d718eb
create-token ea551c3a8c
revoke-token 123ddd1264
create-tenant 871eea2901
delete-tenant 2d9b51558c
set-quota 7a1ac7dd08
create-machine 14b746ae14
stop-machine 2042e399a5
update-labels 3eb39cd7c8
restart-machine 71032bd250
forget-machine b8dfa53d3f
place 17e81df50b
confirm 4553b7f4c5
failed 2e345a1fe2
release cc2f4688fb
takeover 2eda5eed2c
move-begin b7a9911073
move-switch 98154c591a
move-abort 039d1326ae
put-image 8f916667cd
delete-image 6289fc6985
set-feature-level 2885e63ac2
add-ca 8a2df52439
ended 192ba45dce
create-network c0d15c85f1
delete-network cda847fe9c
set-network-firewall 9c062af458
set-machine-firewall 5da1271bfa
abandon-disk 9a74a74b3d
forget-lost ca366799ee
update-machine 2ded00cb85
move-measured c3b5f539b3
put-image f3169a63b1
create-service 03cf7596db
roll-back-service a6d15a5a53
delete-service ead589bacb
tend-service fdd4b36276
create-volume 7f74d117e9
move-volume 4254fb755a
restore-kept-volume 691a59a2cf
put-certificate bea0695f86
put-acme-account 9517373098
set-secret a7fa2cb10c
rotate-secrets e6e121479a
set-quota 099ce44f5c
begin-balancing b2fde4b2cb
end-balancing bf91f755be
balance 9895bc08d1
schedule-backups 7daa286022
back-up 06e7bc7da1
begin-trouble 9d7adaeb06
end-trouble 54a454c45d
put-member b4466c733a
remove-member eb4b6eecc1
create-api-token e90bfbea10
revoke-api-token fa11272e3d
stage-order a8655bcead
begin-order 9ff20e8d60
claim-order 5d49c9ecfd
step-order 10f2917aed
end-order 916e0f8c20
cancel-order 0487d4c420
create-tenant 4c777f152d
update-tenant c875c07a2b
dedicate-node 5e2dba5f25
note-door 3ffa57838a
add-domain 3347344981
lose-proof b8aa7259e3
release-domain 9a7330c696
forward-port f1990e0305
mute-alarm 5fd1992c29
set-prices 4e4dd6bda0
set-budget 91853cd49f
set-log-retention e808468bb4
set-sso 02e921d756
require-login 8bcd1e09d2
create-vpn-client d5e5c28fd8
put-floating-address 87bc17e7c6
set-routes 6de9c81622
delete-sink 4d9df1a04a
test-sink 6e118013cf
note-policies 73fa2e2cc2
carry-vpn-client fb0b840807
attach-network 8c257c43f1
put-sink 2aa1ea3261
report-usage 404f0ac76c
report-volume-damage 0024a7cdca
repair-volume 66edbf755f
forget-volume 18affea8e6
create-volume 5af336e4c4
restore-kept-volume ad4bb67a90
create-snapshot 42ce5bf56b
restore-volume f23e3a75fe
set-volume-origin 6c431ee2bb
set-volume-origin e3c8390cf5
rotate-service-token a57c179123
restart-service 7a4bb43638
stop-service 1f2ac9311c
start-service 0c42ae5e7a
require-dedicated-nodes 8e69dcc29c
correct-time d18aa88730
rotate-ca a91e07bf06
install-ca b181ba2bd6
retire-ca 03e3222a2b
promote-node b0d6ec8b68
demote-node cb590b9bfc
step-down 093f113b78
finish-role-change 3729984bd2
note-policies 0cc826ab7f
report-usage a670c8ab26
commit-transfer 446155a0bf
";

#[test]
fn response_converts_to_and_from_result() {
    for result in [Ok(Outcome::Removed), Err(Refusal::new(Code::from("code"), "message"))] {
        let response = CommandResponse::from(result.clone());
        assert_eq!(decode::<CommandResponse>(&encode(&response)), Ok(response.clone()));
        assert_eq!(Result::from(response), result);
    }
}
