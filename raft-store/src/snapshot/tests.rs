use data_encoding::HEXLOWER;
use fabric::model::{AccessRole, MachineOptions, MachineSpec, ServiceChange, ServiceSpecUpdate};
use fabric::{ClusterId, Code, IdempotencyKey};
use proptest::prelude::*;

use super::*;
use crate::command::{AccessCommand, Actor, CertificateCommand, Command, SecretCommand, SettingCommand};
use crate::limits::FEATURE_LEVEL;
use crate::state::tests::*;

/// A small state that is built without `apply`, so that its encoding depends only on the record formats.
fn small_state() -> State {
    let settings = Settings { cluster_id: ClusterId([9; 16]), epoch: 1, feature_level: 1, ..Settings::default() };
    let mut state = State { settings, ..State::default() };
    let ca = CaRecord { cert_der: vec![1; 4], key_pkcs8: Some(vec![2; 4]), added_ms: 3, revision: 4 };
    state.cas.insert(Digest::of(&ca.cert_der), ca);
    let tenant = TenantRecord {
        name: "default".parse().unwrap(),
        parent: None,
        quota: fabric::model::Quota { machines: Some(7), ..Default::default() },
        created_ms: 5,
        revision: 6,
    };
    state.tenants.insert(tenant.name.clone(), tenant);
    state.rebuild_index();
    state
}

#[test]
fn snapshot_round_trips() {
    let state = small_state();
    let records: Vec<_> = to_records(&state, CaKeys::With).collect();
    assert_eq!(records.len(), 4);
    assert_eq!(from_records(&records), Ok(state));
}

/// Forces coverage of new record types: a new `State` field fails to compile until it is listed below, and fails the
/// test until it is populated.
#[test]
fn every_record_type_round_trips() {
    let mut world = World::at_level(4);
    world.ok(alert_command("n3", true));
    world.ok(put_sink(Some("default"), crate::command::Topic::Usage));
    world.ok(report_usage(1, "default", 0));
    world.ok(Command::SetFeatureLevel { level: FEATURE_LEVEL });
    world.ok(Command::PlanAbsence { node: node_id(2), for_ms: 60_000 });
    world.ok(remove_node(3, true));
    let (tenant, lan) = (name("default"), name("lan"));
    let subnets = vec!["10.0.0.0/24".parse().unwrap()];
    world.ok(Command::CreateNetwork { tenant, name: lan, subnets, mtu: None, firewall: vec![] });
    let (unknown, volumes) = ([("later".to_owned(), 7.into())].into(), vec!["data:/srv".to_owned()]);
    let options = MachineOptions { unknown, volumes, ..MachineOptions::default() };
    world.run(1, MachineSpec { options: options.clone(), ..spec(1 << 30) }, 1);
    world.run(2, spec(1 << 30), 1);
    let mut request = ServiceSpecUpdate { spec: service_spec(1), pull: false };
    request.spec.machine.options = options.clone();
    world.ok(create_service("web", 1));
    world.ok(change_service("web", ServiceChange::Spec(Box::new(request))));
    world.ok(put_pulled_image("default", "nginx", 3, "docker.io/library/nginx:1.27"));
    let describe = crate::command::VariantAction::Describe { architecture: Some("amd64".into()), pulls: None };
    world.ok(Command::image_variant(&name("default"), world.machine(1).image, describe));
    world.ok(certificate_command("default", "a.example", CertificateCommand::Upload(Box::new(certificate(1)))));
    world.ok(put_acme_account("https://acme.example"));
    world.ok(Command::Secret(Box::new(SecretCommand::Rotate(secret_key(1)))));
    world.ok(set_secret("default", "db", 1));
    world.ok(setting(SettingCommand::Balance { after_ms: Some(60_000) }));
    world.ok(setting(SettingCommand::Rebalance { machines: vec![machine_id(1)], reason: String::new() }));
    let origin = crate::command::OriginChange::Claim { project: "shop".into(), sources: vec!["./data".into()] };
    world.ok(set_origin("data", origin));
    world.ok(grant_ports("default", "8000-8099"));
    world.ok(claim_domain("default", "example.org", crate::command::OwnershipProof::Dns));
    world.ok(deploy("shop", crate::command::DeployAction::Begin(new_request(1, 0))));
    world.ok(put_member("default", "anna", AccessRole::Admin));
    world.ok(Command::CreateTenant { name: name("gone"), parent: Some(name("default")), quota: Default::default() });
    world.ok(Command::DeleteTenant { name: name("gone"), expected_revision: None });
    world.ok(access(AccessCommand::CreateToken(api_token(1, Some("default"), AccessRole::Viewer))));
    world.ok(certificate_command(
        "default",
        "b.example",
        CertificateCommand::Order { thumbprint: "t".into(), timeout_ms: 1 },
    ));
    let (actor, key) = (Actor::system(node_id(1)), Some(IdempotencyKey([1; 16])));
    world.apply_as(actor, key, put_image("default", "other", 2)).unwrap();

    let records: Vec<_> = to_records(&world.state, CaKeys::With).collect();
    let back = from_records(&records).unwrap();
    assert_eq!((&back, &back.machines[&machine_id(1)].spec.options), (&world.state, &options));
    assert_eq!((back.settings.extension.balance_after_ms, back.settings.extension.balanced.len()), (Some(60_000), 1));
    assert_eq!(back.images[&(name("default"), name("nginx"))].source.reference, "docker.io/library/nginx:1.27");
    assert_eq!(from_records(to_records(&world.state.clone_records(), CaKeys::With)), Ok(back));
    assert_has_every_record_type(world.state);
}

fn assert_has_every_record_type(state: State) {
    let State {
        settings,
        cas,
        nodes,
        absences,
        placement_revisions: revisions,
        tombstones,
        former_nodes,
        tokens,
        tenants,
        images,
        image_variants,
        networks,
        machines,
        services,
        volumes,
        certificates,
        acme_accounts: accounts,
        secrets,
        secret_keys,
        alerts,
        members,
        api_tokens,
        volume_origins,
        deployments,
        tenant_policies,
        domains,
        policies,
        metering: Metering { lines, last_batches: batches, payers: payer_records, undelivered: waiting, acme_orders },
        audit,
        idempotency,
        idempotency_order,
        index: _,
    } = state;
    assert_eq!(acme_orders.0.len(), 1);
    let counts =
        [cas.len(), nodes.len(), absences.len(), revisions.len(), tombstones.len(), tokens.len(), tenants.len()];
    let more = [images.len(), networks.len(), machines.len(), services.len(), volumes.len(), volume_origins.len()];
    let history = [audit.len(), idempotency.len(), idempotency_order.len()];
    let credentials = [certificates.len(), accounts.len(), secrets.len(), secret_keys.len()];
    let others = [former_nodes.len(), alerts.len(), members.len(), api_tokens.len(), deployments.len()];
    let all = [
        &counts[..],
        &more,
        &history,
        &credentials,
        &others,
        &[
            tenant_policies.len(),
            domains.len(),
            image_variants.len(),
            policies.len(),
            lines.len(),
            batches.len(),
            payer_records.len(),
            waiting.len(),
        ],
    ]
    .concat();
    assert!(settings.index > 0 && all.iter().all(|count| *count > 0), "{all:?}");
}

#[test]
fn snapshot_without_keys_omits_all_secrets() {
    let read = from_records(to_records(&small_state(), CaKeys::Without)).unwrap();
    assert!(read.cas.values().all(|ca| ca.key_pkcs8.is_none()));
    assert!(read.is_initialized());
    assert_ne!(read.digest(), small_state().digest());

    let mut world = World::at_level(FEATURE_LEVEL);
    world.ok(certificate_command("default", "a.example", CertificateCommand::Upload(Box::new(certificate(1)))));
    world.ok(put_acme_account("https://acme.example"));
    world.ok(Command::Secret(Box::new(SecretCommand::Rotate(secret_key(1)))));
    world.ok(set_secret("default", "db", 1));
    let read = from_records(to_records(&world.state, CaKeys::Without)).unwrap();
    let record = read.certificate_for(&name("default"), "a.example").unwrap();
    assert!(
        record.certificate.as_ref().unwrap().key.is_none() && !record.certificate.as_ref().unwrap().chain.is_empty()
    );
    assert!(read.acme_accounts.values().all(|account| account.credentials.is_none()));
    assert!(read.secrets.values().all(|secret| secret.version() == 1 && secret.versions[0].sealed.is_empty()));
    assert!(read.secret_keys.values().all(|key| key.part.is_none()));
}

/// Existing clusters have these bytes on disk. If this test fails, the format has changed: add a new record version
/// instead.
#[test]
fn golden_bytes() {
    let bodies: Vec<String> =
        to_records(&small_state(), CaKeys::With).map(|frame| HEXLOWER.encode(&frame[wire::HEADER_BYTES..])).collect();
    assert_eq!(bodies, GOLDEN);
}

#[rustfmt::skip]
const GOLDEN: [&str; 4] = [
    "090909090909090909090909090909090100000000000000010000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000",
    "0101010102020202f8ffffff0400000001000000f0ffffff040000000000000003000000000000000400000000000000",
    "64656661756c74ff000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000010000000700000005000000000000000600000000000000",
    "03000000000000002afe7a3741235e4cb29cdb7810cd8a2a67503bb1107ab2faa1b2caf5950282b3",
];

#[test]
fn incomplete_or_corrupt_snapshot_is_rejected() {
    let records: Vec<_> = to_records(&small_state(), CaKeys::With).collect();
    let read = |records: &[Vec<u8>]| from_records(records).map(drop);
    assert_eq!(read(&records[..3]), Err(SnapshotError::Incomplete("the end marker is missing")));
    assert_eq!(read(&[]), Err(SnapshotError::Incomplete("the end marker is missing")));
    assert!(matches!(read(&records[1..]), Err(SnapshotError::Incomplete(_))), "a record is missing");
    let twice = [records.clone(), records.clone()].concat();
    assert!(matches!(read(&twice), Err(SnapshotError::Incomplete(_))));
    let mut damaged = records.clone();
    damaged[1][60] ^= 1;
    assert_eq!(read(&damaged), Err(SnapshotError::Record { index: 1, cause: WireError::Checksum }));
    let mut foreign = records;
    foreign[2] = wire::encode(&fabric::Refusal::new(Code::from("x"), "y"));
    assert_eq!(read(&foreign), Err(SnapshotError::Unknown { index: 2, kind: 2, version: 1 }));
}

proptest! {
    #[test]
    fn arbitrary_records_never_panic(records in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..5)) {
        prop_assert!(from_records(records).is_err());
    }
}
