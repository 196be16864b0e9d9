//! Property test with random commands. Checks that no command breaks an invariant or panics, that `apply` is
//! deterministic, that a rejected command changes nothing, and that snapshots round-trip.

mod deltas;

use fabric::model::{SnapshotSettings, VolumeSettings};
use proptest::prelude::*;

use super::*;
use crate::command::{ConfigureVolume, MaintenanceCommand};
use crate::snapshot::{CaKeys, from_records, to_records};

fn small_id() -> impl Strategy<Value = u8> {
    0u8..6
}

fn epoch() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0u64..4, 1 => any::<u64>()]
}

fn tenant() -> impl Strategy<Value = Name> {
    prop_oneof![3 => Just("default"), 1 => Just("t1"), 1 => Just("t2"), 1 => Just("nobody")].prop_map(name)
}

fn revision() -> impl Strategy<Value = Option<u64>> {
    proptest::option::weighted(0.1, 0u64..40)
}

fn network() -> impl Strategy<Value = Name> {
    prop_oneof![Just("lan"), Just("wan")].prop_map(name)
}

fn subnets() -> impl Strategy<Value = Vec<Subnet>> {
    let parse_all = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<Subnet>>();
    prop_oneof![
        Just(parse_all(&["10.0.0.0/29"])),
        Just(parse_all(&["10.0.0.0/30", "fd00::/64"])),
        Just(parse_all(&["10.0.0.4/30"])),
        Just(parse_all(&["fd01::/126"])),
        Just(parse_all(&["127.0.0.0/8"])),
    ]
}

fn attachment() -> impl Strategy<Value = Attachment> {
    let address = prop_oneof![2u8..8, Just(0), Just(1)].prop_map(|last| IpAddr::from([10, 0, 0, last]));
    (network(), proptest::option::of(address))
        .prop_map(|(network, address)| Attachment { network, addresses: address.into_iter().collect() })
}

fn network_command() -> impl Strategy<Value = Command> {
    use crate::command::CommandV1::*;
    let rules = || prop_oneof![Just(vec![]), Just(vec!["deny in any".parse().unwrap()])];
    prop_oneof![
        4 => (tenant(), network(), subnets(), rules())
            .prop_map(|(tenant, name, subnets, firewall)| CreateNetwork { tenant, name, subnets, mtu: None, firewall }),
        2 => (tenant(), attachment(), small_id()).prop_map(|(tenant, attached, n)| {
            put_policy(tenant.as_str(), &format!("c{n}"), vpn_client(attached.network.as_str(), n, attached.addresses))
        }),
        1 => (tenant(), attachment()).prop_map(|(tenant, Attachment { network, addresses })| {
            put_policy(tenant.as_str(), "db", crate::command::Policy::Floating(FloatingAddress { network, addresses, machines: vec![name("m1")] }))
        }),
        2 => (tenant(), network(), proptest::collection::vec((tenant(), network()), 0..3))
            .prop_map(|(tenant, name, to)| put_policy(tenant.as_str(), name.as_str(), crate::command::Policy::Routes(to))),
        1 => (tenant(), network(), revision())
            .prop_map(|(tenant, name, expected_revision)| DeleteNetwork { tenant, name, expected_revision }),
        1 => (tenant(), network(), rules(), revision()).prop_map(|(tenant, name, rules, expected_revision)| {
            SetNetworkFirewall { tenant, name, rules, expected_revision }
        }),
        1 => (small_id(), rules(), revision()).prop_map(|(n, rules, expected_revision)| SetMachineFirewall {
            machine: machine_id(n),
            rules,
            expected_revision
        }),
    ]
}

fn volume() -> impl Strategy<Value = Name> {
    prop_oneof![3 => Just("a"), 2 => Just("b"), 1 => Just("s")].prop_map(name)
}

fn mounts() -> impl Strategy<Value = Vec<String>> {
    let mount = prop_oneof![Just("a:/a"), Just("b:/b"), Just("a:/c:ro"), Just("s:/s:ro")].prop_map(str::to_owned);
    proptest::collection::vec(mount, 0..3)
}

fn external_volume_command() -> impl Strategy<Value = VolumeCommand> {
    (small_id(), tenant(), volume(), small_id(), any::<bool>()).prop_map(|(n, tenant, name, node, is_nfs)| {
        let external = match is_nfs {
            true => ExternalSource::Nfs("nas:/media".into()),
            false => ExternalSource::HostPath { node: node_id(node), path: "/srv".into() },
        };
        VolumeCommand::Mount(Box::new(MountVolume { id: VolumeId([n; 16]), tenant, name, external }))
    })
}

fn volume_command() -> impl Strategy<Value = Command> {
    use crate::command::VolumeCommandV1::*;
    let of = || proptest::option::weighted(0.4, volume());
    let commands = prop_oneof![
        3 => (small_id(), tenant(), volume(), of(), any::<bool>(), 0u32..3).prop_map(
            |(n, tenant, name, of, snapshot, copies)| Create {
                id: VolumeId([n; 16]),
                tenant,
                name,
                size_bytes: GIB,
                copies,
                sync_interval_ms: 10_000,
                source: of,
                snapshot
            }
        ),
        1 => (tenant(), volume(), 0u32..4, revision()).prop_map(|(tenant, name, copies, expected_revision)| Change {
            tenant,
            name,
            size_bytes: None,
            copies: Some(copies),
            sync_interval_ms: None,
            expected_revision
        }),
        1 => (tenant(), volume(), volume())
            .prop_map(|(tenant, name, from)| Restore { tenant, name, from, expected_revision: None }),
        1 => (tenant(), volume(), revision())
            .prop_map(|(tenant, name, expected_revision)| Delete { tenant, name, expected_revision }),
        4 => (small_id(), epoch(), candidates()).prop_map(|(n, epoch, copies)| ReportCopies {
            volume: VolumeId([n; 16]),
            epoch,
            copies: copies.into_iter().map(node_id).collect()
        }),
        1 => small_id().prop_map(|n| Forget { volume: VolumeId([n; 16]) }),
        1 => small_id().prop_map(|n| PassRetention { volume: VolumeId([n; 16]) }),
        2 => (tenant(), 0u64..40).prop_map(|(name, gib)| CreateTenantWithVolumeQuota {
            name,
            parent: None,
            quota: Quota::default(),
            volume_bytes: gib * GIB
        }),
        6 => damage_command(),
        3 => group_command(),
        2 => (small_id(), epoch(), small_id())
            .prop_map(|(n, epoch, to)| SetPrimary { volume: VolumeId([n; 16]), epoch, to: node_id(to) }),
        2 => (small_id(), tenant(), volume(), small_id()).prop_map(|(n, tenant, name, node)| RestoreRetained(Box::new(
            crate::command::RestoreRetained {
                tenant,
                name,
                node: node_id(node),
                retained_id: VolumeId([n + 100; 16]),
                size_bytes: GIB,
                id: VolumeId([n; 16]),
                copies: 0,
                sync_interval_ms: 10_000,
                expected_revision: None
            }
        ))),
        1 => external_volume_command(),
        1 => (small_id(), tenant(), volume()).prop_map(|(n, tenant, name)| Import {
            id: VolumeId([n; 16]),
            tenant,
            name,
            size_bytes: GIB,
            copies: 0,
            sync_interval_ms: 10_000
        }),
    ];
    prop_oneof![5 => commands.prop_map(|it| Command::Volume(Box::new(it))), 1 => maintenance_command().prop_map_into()]
}

fn damage_command() -> impl Strategy<Value = crate::command::VolumeCommandV1> {
    use crate::command::VolumeCommandV1::*;
    prop_oneof![
        (small_id(), epoch(), any::<bool>()).prop_map(|(n, epoch, is_mountable)| {
            Damaged { volume: VolumeId([n; 16]), epoch, reason: Some("corrupt".into()), is_mountable }
        }),
        (tenant(), volume(), any::<bool>(), small_id()).prop_map(|(tenant, name, accept_damage, to)| {
            Repair { tenant, name, accept_damage, to: Some(node_id(to)), expected_revision: None }
        }),
        (small_id(), epoch()).prop_map(|(n, epoch)| Lost { volume: VolumeId([n; 16]), epoch }),
    ]
}

fn maintenance_command() -> impl Strategy<Value = MaintenanceCommand> {
    use crate::command::MaintenanceCommandV1::*;
    let id = || small_id().prop_map(|n| VolumeId([n; 16]));
    let configure =
        (tenant(), volume(), 0u64..4, 1u32..3, any::<bool>()).prop_map(|(tenant, name, gib, last, group)| {
            let request = Box::new(ConfigureVolume {
                new_id: None,
                tenant,
                name,
                size_bytes: None,
                copies: None,
                sync_interval_ms: None,
                constraints: None,
                preferences: None,
                expected_revision: None,
            });
            let schedule = SnapshotSettings {
                interval_ms: Some(10_000),
                last: Some(last),
                is_group: Some(group),
                ..SnapshotSettings::default()
            };
            let settings = VolumeSettings {
                grow_to_bytes: Some(gib * GIB),
                snapshots: Some(schedule),
                ..VolumeSettings::default()
            };
            Configure { request, settings }
        });
    let problem = proptest::option::of(Just("the disk is full".to_owned()));
    prop_oneof![
        configure,
        (id(), epoch()).prop_map(|(volume, epoch)| Grow { volume, epoch, from_bytes: GIB }),
        (id(), epoch()).prop_map(|(volume, epoch)| StartSnapshot { volume, epoch }),
        (id(), epoch(), proptest::option::of(id()), problem)
            .prop_map(|(volume, epoch, snapshot, problem)| FinishSnapshot { volume, epoch, snapshot, problem }),
        id().prop_map(|snapshot| HoldSnapshot { snapshot }),
    ]
}

fn group_command() -> impl Strategy<Value = crate::command::VolumeCommandV1> {
    use crate::command::{GroupAction, GroupCommand, VolumeCommand};
    let sources = proptest::collection::vec((volume(), small_id().prop_map(|n| VolumeId([n; 16]))), 0..3);
    let action = prop_oneof![
        sources.prop_map(|sources| GroupAction::Snapshot { sources, copies: 0, sync_interval_ms: 10_000 }),
        volume().prop_map(|from| GroupAction::Restore { from, expected_revision: None }),
    ];
    (tenant(), volume(), action)
        .prop_map(|(tenant, name, action)| VolumeCommand::Group(Box::new(GroupCommand { tenant, name, action })))
}

fn domains() -> impl Strategy<Value = Vec<String>> {
    let one = |domain: &str| Just(vec![domain.to_owned()]);
    prop_oneof![4 => Just(vec![]), 1 => one("a.example"), 1 => one("b.example/x=80"), 1 => prop_oneof![one("*.a.example"), one("x.a.example")]]
}

fn any_spec() -> impl Strategy<Value = Box<MachineSpec>> {
    let networks = proptest::collection::vec(attachment(), 0..3);
    let port = (proptest::bool::weighted(0.2), proptest::option::of(1u8..3), 80u16..82);
    let port = proptest::collection::btree_set(port, 0..3);
    let on_loss = prop_oneof![3 => Just(OnLoss::Restart), 1 => Just(OnLoss::Wait)];
    (1u64..6, any::<bool>(), proptest::option::weighted(0.2, small_id()), port, networks, on_loss, mounts(), domains())
        .prop_map(|(gib, exclusive, pinned, ports, networks, on_loss, volumes, domains)| {
            let port = |(_, ip, host_port): (bool, Option<u8>, u16)| Publish {
                ip: ip.map(|last| [127, 0, 0, last].into()),
                host_port,
                machine_port: 80,
            };
            let (udp, tcp): (Vec<_>, Vec<_>) = ports.into_iter().partition(|(is_udp, ..)| *is_udp);
            let (publish, publish_udp) = (tcp.into_iter().map(port).collect(), udp.into_iter().map(port).collect());
            let options = MachineOptions { on_loss, volumes, domains, publish_udp, ..MachineOptions::default() };
            let pinned = pinned.map(node_id);
            Box::new(MachineSpec { exclusive, pinned, publish, networks, options, ..spec(gib * GIB) })
        })
}

fn quota() -> impl Strategy<Value = Quota> {
    (proptest::option::of(0u64..20), proptest::option::of(0u32..6)).prop_map(|(gib, machines)| Quota {
        memory_bytes: gib.map(|gib| gib * GIB),
        machines,
        ..Quota::default()
    })
}

fn candidates() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(small_id(), 0..5)
}

fn desired() -> impl Strategy<Value = Desired> {
    prop_oneof![3 => Just(Desired::Running), 2 => Just(Desired::Stopped), 1 => Just(Desired::Deleted)]
}

fn node_patch() -> impl Strategy<Value = Box<NodePatch>> {
    (any::<Option<bool>>(), any::<Option<bool>>(), proptest::option::of(0u64..12)).prop_map(
        |(cordoned, draining, gib)| {
            let capacity = gib.map(|gib| Capacity { cpu_millis: 4000, memory_bytes: gib * GIB, disk_bytes: 0 });
            let zone = draining.map(|draining| if draining { "a" } else { "b" }.to_owned());
            Box::new(NodePatch { cordoned, draining, capacity, zone, ..NodePatch::default() })
        },
    )
}

fn cluster_command() -> impl Strategy<Value = Command> {
    use crate::command::CommandV1::*;
    prop_oneof![
        (1u8..4, small_id()).prop_map(|(token, n)| admit(token, n)),
        (small_id(), node_patch(), revision()).prop_map(|(n, patch, expected_revision)| UpdateNode {
            node: node_id(n),
            patch,
            expected_revision
        }),
        (small_id(), any::<bool>()).prop_map(|(n, force)| remove_node(n, force)),
        (small_id(), 0u64..100_000).prop_map(|(n, for_ms)| PlanAbsence { node: node_id(n), for_ms }),
        small_id().prop_map(|n| EndAbsence { node: node_id(n) }),
        (1u8..4, 0u32..3, 0u64..100_000).prop_map(|(n, uses, ttl_ms)| CreateToken {
            id: TokenId([n; 8]),
            secret_hash: Digest([n; 32]),
            role: Role::Voter,
            uses,
            ttl_ms
        }),
        small_id().prop_map(|n| RevokeToken { id: TokenId([n; 8]) }),
        (tenant(), proptest::option::of(tenant()), quota()).prop_map(|(name, parent, quota)| CreateTenant {
            name,
            parent,
            quota
        }),
        (tenant(), revision()).prop_map(|(name, expected_revision)| DeleteTenant { name, expected_revision }),
        (tenant(), quota(), revision()).prop_map(|(name, quota, expected_revision)| SetQuota {
            name,
            quota,
            expected_revision
        }),
        (tenant(), small_id(), revision()).prop_map(|(tenant, n, expected_revision)| PutImage {
            tenant,
            name: name("shell"),
            digest: Digest([n; 32]),
            size_bytes: 1,
            expected_revision
        }),
        (tenant(), small_id()).prop_map(|(tenant, n)| put_pulled_image(
            tenant.as_str(),
            "shell",
            n,
            "localhost/shell:1"
        )),
        (tenant(), revision()).prop_map(|(tenant, expected_revision)| DeleteImage {
            tenant,
            name: name("shell"),
            expected_revision
        }),
        (tenant(), small_id()).prop_map(|(tenant, n)| {
            let command = match n {
                0 => CertificateCommand::Delete,
                1 => CertificateCommand::Order { thumbprint: "t".into(), timeout_ms: 9 },
                _ => CertificateCommand::Upload(Box::new(certificate(n))),
            };
            certificate_command(tenant.as_str(), "a.example", command)
        }),
        (tenant(), 0u64..3, 0u8..3).prop_map(|(tenant, key, what)| match what {
            0 => Secret(Box::new(SecretCommand::Rotate(secret_key(key)))),
            1 => Secret(Box::new(SecretCommand::Delete { tenant, name: name("db"), expected_revision: None })),
            _ => set_secret(tenant.as_str(), "db", key),
        }),
        (0u32..6).prop_map(|level| SetFeatureLevel { level }),
        small_id().prop_map(|n| AddCa { ca: ca(n) }),
        small_id().prop_map(init),
    ]
}

fn setting_command() -> impl Strategy<Value = Command> {
    let machines = proptest::collection::vec(small_id(), 0..3);
    let commands = prop_oneof![
        proptest::option::of(0u64..3_000).prop_map(|after_ms| SettingCommand::Balance { after_ms }),
        machines.prop_map(|machines| SettingCommand::Rebalance {
            machines: machines.into_iter().map(machine_id).collect(),
            reason: "so it is".into()
        }),
        (tenant(), quota(), revision()).prop_map(|(tenant, quota, expected_revision)| SettingCommand::Quota {
            tenant,
            limits: vec![Limit::MemoryBytes(quota.memory_bytes), Limit::Machines(quota.machines)],
            expected_revision
        }),
        any::<bool>().prop_map(|is_on| SettingCommand::BackUp { plan: is_on.then(|| Box::new(backup_plan("s3://b"))) }),
        (0u64..2_000_000).prop_map(|time_ms| SettingCommand::CorrectTime { time_ms }),
        proptest::option::of(0u64..9).prop_map(|created_ms| SettingCommand::BackedUp { created_ms, problem: None }),
    ];
    let alerts = (small_id(), any::<bool>()).prop_map(|(n, raise)| alert_command(&format!("m{n}"), raise));
    prop_oneof![3 => commands.prop_map(setting), 1 => alerts]
}

fn policy_command() -> impl Strategy<Value = Command> {
    let key = |tenant: Option<Name>| PolicyKey::new(PolicyKind::Sink, tenant.as_ref(), "chat");
    prop_oneof![
        proptest::option::of(tenant()).prop_map(|tenant| put_sink(tenant.as_ref().map(Name::as_str), Topic::Usage)),
        proptest::option::of(tenant()).prop_map(move |tenant| policy(PolicyCommand::Delete(key(tenant)))),
        (proptest::option::of(tenant()), proptest::option::of(0..3_u32)).prop_map(|(tenant, copies)| {
            let rules = crate::policies::protection::Protection { copies, ..Default::default() };
            crate::policies::protection::set_default(tenant.as_ref(), copies.map(|_| &rules))
        }),
        proptest::option::of("[a-z]{3}").prop_map(|url| {
            use crate::policies::catalog::{CatalogSource, set_source};
            set_source(&name("acme"), url.map(|url| CatalogSource { url, branch: None }))
        }),
        (tenant(), proptest::option::of(0..40_u64), 0..4_u8).prop_map(|(tenant, service_revision, action)| {
            use crate::policies::git_sources::{GitSourceAction, change_source, delete_source};
            let action = match action {
                0 => return delete_source(&tenant, "shop"),
                1 => GitSourceAction::Poll { retry: service_revision.is_some() },
                2 => GitSourceAction::Report { status: "{}".into() },
                _ => GitSourceAction::Set { settings: "{}".into(), status: None, service_revision },
            };
            change_source(&tenant, "shop", action)
        }),
        any::<u64>().prop_map(|export| policy(PolicyCommand::ReleaseUsage { export })),
        any::<u64>().prop_map(|copied_to| policy(PolicyCommand::HandOverSinks { copied_to })),
        (small_id(), tenant(), any::<u64>()).prop_map(|(batch, tenant, hour)| report_usage(
            batch.into(),
            tenant.as_str(),
            hour
        )),
    ]
}

fn access_command() -> impl Strategy<Value = Command> {
    let role = || proptest::sample::select(AccessRole::ALL.to_vec());
    let member = || prop_oneof![Just("anna"), Just("ben")].prop_map(name);
    let commands = prop_oneof![
        3 => (tenant(), member(), role()).prop_map(|(tenant, name, role)| AccessCommand::PutMember { tenant, name, role }),
        1 => (tenant(), member()).prop_map(|(tenant, name)| AccessCommand::RemoveMember { tenant, name }),
        3 => (small_id(), proptest::option::of(tenant()), proptest::option::of(member()), role()).prop_map(
            |(n, tenant, member, role)| {
                let role = if member.is_none() { Some(role) } else { None };
                AccessCommand::CreateToken(ApiTokenSpec { tenant, member, role, ..api_token(n, None, AccessRole::Viewer) })
            }
        ),
        1 => small_id().prop_map(|n| AccessCommand::RevokeToken { id: TokenId([n; 8]) }),
    ];
    commands.prop_map(access)
}

fn deploy_command() -> impl Strategy<Value = Command> {
    let tokens = || (small_id(), 1..3_u64).prop_map(|(request, number)| fencing_token(request, number));
    let commands = prop_oneof![
        3 => (small_id(), 0..40_u64).prop_map(|(n, revision)| DeployAction::Begin(new_request(n, revision.saturating_sub(20)))),
        1 => tokens().prop_map(DeployAction::Claim),
        2 => (tokens(), small_id()).prop_map(|(token, n)| deploy_step(token, create_service("web", n.into()))),
        1 => tokens().prop_map(|token| DeployAction::End { token, result: DeploymentResult::default() }),
        1 => tokens().prop_map(|token| DeployAction::Cancel { request: token.request }),
    ];
    (prop_oneof![Just("shop"), Just("blog")], commands).prop_map(|(project, action)| deploy(project, action))
}

fn tenant_policy_command() -> impl Strategy<Value = Command> {
    let host = || prop_oneof![Just("example"), Just("a.example")];
    prop_oneof![
        (tenant(), prop_oneof![Just(""), Just("80-81"), Just("81-9000")])
            .prop_map(|(owner, ports)| grant_ports(owner.as_str(), ports)),
        (tenant(), 0..Bound::LEDGER_BOUND_COUNT, 0..3_u64).prop_map(|(owner, index, limit)| {
            change_tenant(
                owner.as_str(),
                TenantChange { limits: vec![(Bound::ALL[index].0, Some(limit))], ..Default::default() },
            )
        }),
        (tenant(), host()).prop_map(|(owner, host)| claim_domain(owner.as_str(), host, OwnershipProof::Dns)),
        (tenant(), host())
            .prop_map(|(tenant, host)| tenant_policy(TenantPolicyCommand::Release { tenant, host: host.into() })),
        (small_id(), proptest::option::of(tenant()))
            .prop_map(|(n, tenant)| tenant_policy(TenantPolicyCommand::Dedicate { node: node_id(n), tenant })),
        (tenant(), any::<bool>()).prop_map(|(tenant, allowed)| {
            let change = Box::default();
            tenant_policy(TenantPolicyCommand::AllowBuilds { allowed, tenant, change, expected_revision: None })
        }),
        (tenant(), any::<bool>()).prop_map(|(tenant, required)| {
            tenant_policy(TenantPolicyCommand::RequireDedicated {
                required,
                tenant,
                change: Box::default(),
                expected_revision: None,
            })
        }),
    ]
}

fn machine_command() -> impl Strategy<Value = Command> {
    use crate::command::CommandV1::*;
    let any_machine = || small_id().prop_map(machine_id);
    prop_oneof![
        4 => (small_id(), small_id(), tenant(), any_spec(), desired()).prop_map(|(id, n, tenant, spec, desired)| CreateMachine {
            id: machine_id(id),
            tenant,
            name: name(&format!("m{n}")),
            spec,
            desired
        }),
        2 => (any_machine(), desired(), proptest::option::of(0..3_u64), revision()).prop_map(
            |(machine, desired, exited_run, expected_revision)| SetDesired { machine, desired, exited_run, expected_revision }
        ),
        1 => (any_machine(), small_id(), revision()).prop_map(|(machine, n, expected_revision)| UpdateLabels {
            machine,
            patch: LabelPatch { set: [("k".into(), n.to_string())].into(), remove: vec![] },
            expected_revision
        }),
        1 => (any_machine(), revision()).prop_map(|(machine, expected_revision)| RestartMachine { machine, expected_revision }),
        2 => (any_machine(), epoch()).prop_map(|(machine, epoch)| Forget { machine, epoch }),
        6 => proptest::collection::vec((small_id(), epoch(), candidates()), 1..5).prop_map(|items| Place {
            items: items.iter().map(|(n, epoch, candidates)| place_item(*n, *epoch, candidates)).collect()
        }),
        3 => (any_machine(), epoch()).prop_map(|(machine, epoch)| Confirm { machine, epoch }),
        2 => (any_machine(), epoch(), 0u64..3, 0i32..2)
            .prop_map(|(machine, epoch, restarts, code)| Ended { machine, epoch, restarts, code }),
        2 => (any_machine(), epoch(), any::<u64>(), any::<bool>()).prop_map(|(machine, epoch, back_off_ms, keep_on_node)| Failed {
            machine,
            epoch,
            reason: "it broke".into(),
            back_off_ms: back_off_ms % 2_000_000,
            keep_on_node,
        }),
        1 => (any_machine(), epoch()).prop_map(|(machine, epoch)| Release { machine, epoch }),
        2 => (any_machine(), epoch()).prop_map(|(machine, epoch)| Starting { machine, epoch }),
        2 => (any_machine(), epoch()).prop_map(|(machine, epoch)| SetLeaseWaiver { machine, epoch, returned: None }),
        4 => (small_id(), epoch(), small_id(), candidates(), 1u64..3)
            .prop_map(|(n, epoch, from, candidates, term)| takeover(n, epoch, from, &candidates, term)),
        4 => (small_id(), epoch(), 0u8..2, small_id()).prop_map(|(n, epoch, id, to)| move_begin(n, epoch, id, to)),
        4 => (small_id(), epoch(), 0u8..2).prop_map(|(n, epoch, id)| move_switch(n, epoch, id)),
        1 => (small_id(), epoch(), 0u8..2).prop_map(|(n, epoch, id)| move_abort(n, epoch, id)),
        1 => (any_machine(), epoch()).prop_map(|(machine, epoch)| MoveMeasured { machine, epoch, outage_ms: 30, sync_ms: 10 }),
        1 => (any_machine(), any::<bool>(), revision())
            .prop_map(|(machine, own, expected_revision)| UseDisk { machine, restore: own, expected_revision }),
        1 => (small_id(), epoch(), small_id(), 1u64..3).prop_map(|(n, epoch, from, term)| forget_lost(n, epoch, from, term)),
        4 => (any_machine(), any_spec(), any::<[bool; 3]>(), 0u64..40).prop_map(|(machine, spec, flags, revision)| {
            let [restart, pull, keep_disk] = flags;
            let update = Box::new(MachineUpdate { spec: *spec, restart, pull, keep_disk });
            UpdateMachine { machine, update, revision }
        }),
    ]
}

fn any_service_command() -> impl Strategy<Value = Command> {
    let machine = || small_id().prop_map(machine_id);
    let failure = proptest::option::of(Just("it broke".to_owned()));
    let step = prop_oneof![
        4 => (1u32..5, 1u64..4, proptest::option::weighted(0.1, small_id()), 0u64..2).prop_map(
            |(number, template, node, run)| ServiceStep::Add { number, template, node: node.map(node_id), run }
        ),
        2 => machine().prop_map(|machine| ServiceStep::Retire { machine }),
        2 => machine().prop_map(|machine| ServiceStep::Remove { machine }),
        1 => failure.prop_map(|failure| ServiceStep::FinishUpdate { failure }),
        1 => (0u32..4).prop_map(|replicas| ServiceStep::Scale { replicas }),
    ];
    prop_oneof![
        2 => (0u32..4).prop_map(|replicas| create_service("web", replicas)),
        2 => (0u32..4, proptest::collection::vec(attachment(), 0..3), any::<bool>()).prop_map(
            |(replicas, networks, is_new)| {
                let mut spec = service_spec(replicas);
                spec.machine.networks = networks;
                let request = Box::new(ServiceSpecUpdate { spec, pull: false });
                match is_new {
                    true => service_command("web", ServiceCommand::Create(request)),
                    false => change_service("web", ServiceChange::Spec(request)),
                }
            }
        ),
        2 => (0u32..4, 0u8..3, any::<bool>()).prop_map(|(replicas, argument, pull)| {
            let mut spec = service_spec(replicas);
            spec.machine.command.push(argument.to_string());
            spec.machine.options.api = argument > 0;
            change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull })))
        }),
        1 => proptest::option::of(0u64..4).prop_map(|to| change_service("web", ServiceChange::RollBack(to))),
        1 => Just(change_service("web", ServiceChange::Resume)),
        2 => proptest::sample::select(vec![
            ServiceChange::RotateToken,
            ServiceChange::Restart { update_secrets: true },
            ServiceChange::RestartInPlace { update_secrets: true },
            ServiceChange::Stop { force: true },
            ServiceChange::Start,
        ])
        .prop_map(|change| change_service("web", change)),
        6 => proptest::collection::vec(step, 1..4).prop_map(|steps| reconcile("web", 0, steps)),
    ]
}

/// Replaces random epochs and owners with those in the state, so that fewer commands are rejected as stale.
pub(super) fn make_plausible(state: &State, mut command: Command, actor: &mut Actor) -> Command {
    use crate::command::CommandV1::*;
    match &mut command {
        Confirm { machine, epoch }
        | Ended { machine, epoch, .. }
        | Failed { machine, epoch, .. }
        | Starting { machine, epoch }
        | Release { machine, epoch }
        | SetLeaseWaiver { machine, epoch, .. }
        | Forget { machine, epoch }
        | MoveBegin { machine, from_epoch: epoch, .. }
        | MoveSwitch { machine, from_epoch: epoch, .. }
        | MoveAbort { machine, from_epoch: epoch, .. } => {
            if let Some(placement) = state.machines.get(machine).and_then(|m| m.placement) {
                (*epoch, actor.node) = (placement.epoch, placement.node);
            }
        }
        Takeover { machine, epoch, from, .. } | ForgetLost { machine, epoch, from, .. } => {
            if let Some(placement) = state.machines.get(machine).and_then(|m| m.placement) {
                (*epoch, *from) = (placement.epoch, placement.node);
            }
        }
        UpdateMachine { machine, revision, .. } => {
            *revision = state.machines.get(machine).map_or(*revision, |m| m.revision);
        }
        Service { tenant, name, command: request } => {
            if let (ServiceCommand::Reconcile(plan), Some(service)) = (&mut **request, state.service(tenant, name)) {
                plan.expected_step_count = service.step_count;
                for step in &mut plan.steps {
                    if let ServiceStep::Retire { machine } | ServiceStep::Remove { machine } = step
                        && let Some(member) = service.members.keys().nth(usize::from(machine.0[0]))
                    {
                        *machine = *member;
                    }
                }
            }
        }
        Volume(command) => {
            if let Some((volume, epoch)) = primary_fields(command)
                && let Some(record) = state.volumes.values().find(|record| record.primary.is_some())
                && let Some(primary) = record.primary
            {
                (*volume, *epoch, actor.node) = (record.id, primary.epoch, primary.node);
            }
        }
        Place { items } => {
            for item in items {
                item.expected_epoch = state.machines.get(&item.machine).map_or(0, |m| m.epoch);
            }
        }
        _ => {}
    }
    command
}

/// The volume and epoch of a command that only a volume's primary may send.
fn primary_fields(command: &mut VolumeCommand) -> Option<(&mut VolumeId, &mut u64)> {
    match command {
        VolumeCommand::ReportCopies { volume, epoch, .. }
        | VolumeCommand::Damaged { volume, epoch, .. }
        | VolumeCommand::Lost { volume, epoch }
        | VolumeCommand::SetPrimary { volume, epoch, .. } => Some((volume, epoch)),
        VolumeCommand::Maintenance(command) => match &mut **command {
            MaintenanceCommand::Grow { volume, epoch, .. }
            | MaintenanceCommand::StartSnapshot { volume, epoch }
            | MaintenanceCommand::FinishSnapshot { volume, epoch, .. } => Some((volume, epoch)),
            _ => None,
        },
        _ => None,
    }
}

#[derive(Debug, Clone)]
pub(super) struct RandomEntry {
    pub(super) command: Command,
    node: u8,
    tenant: Option<Name>,
    key: Option<u8>,
    is_plausible: bool,
    pause_ms: u64,
}

pub(super) fn any_entry() -> impl Strategy<Value = RandomEntry> {
    (
        prop_oneof![
            2 => cluster_command().boxed(),
            5 => machine_command().boxed(),
            2 => network_command().boxed(),
            2 => volume_command().boxed(),
            2 => any_service_command().boxed(),
            1 => setting_command().boxed(),
            1 => access_command().boxed(),
            1 => policy_command().boxed(),
            1 => deploy_command().boxed(),
            1 => tenant_policy_command().boxed(),
        ],
        prop_oneof![6 => Just(1u8), 2 => small_id()],
        proptest::option::weighted(0.1, tenant()),
        proptest::option::weighted(0.3, 0u8..8),
        proptest::bool::weighted(0.8),
        prop_oneof![4 => Just(0u64), 1 => 0u64..40_000],
    )
        .prop_map(|(command, node, tenant, key, is_plausible, pause_ms)| RandomEntry {
            command,
            node,
            tenant,
            key,
            is_plausible,
            pause_ms,
        })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, max_shrink_iters: 2000, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_preserve_invariants(level in 3..=crate::limits::FEATURE_LEVEL, inputs in proptest::collection::vec(any_entry(), 1..60)) {
        let mut world = World::new();
        if level >= 4 {
            // Multi-writer volumes require level 4.
            world.ok(Command::SetFeatureLevel { level });
        }
        let mut replica = world.state.clone();
        for input in inputs {
            world.at_ms += input.pause_ms;
            let mut actor = Actor { node: node_id(input.node), subject: "someone".into(), tenant: input.tenant };
            let command = if input.is_plausible { make_plausible(&world.state, input.command, &mut actor) } else { input.command };
            let key = input.key.map(|n| IdempotencyKey([n; 16]));
            let envelope = Envelope { actor, idempotency: key, at_ms: world.at_ms, command };
            let entry = EntryContext::of(world.index + 1, world.term, &envelope);
            // `apply_as` checks the invariants, and that a rejection changes nothing.
            let response = world.apply_as(envelope.actor.clone(), envelope.idempotency, envelope.command.clone());
            prop_assert_eq!(response, replica.apply(entry, &envelope));
        }
        prop_assert_eq!(world.state.digest(), replica.digest());
        let read = from_records(to_records(&world.state, CaKeys::With)).unwrap();
        prop_assert_eq!(read.digest(), replica.digest());
        prop_assert!(read == world.state);
    }
}
