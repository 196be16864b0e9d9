//! CA rotation.

use super::*;
use crate::snapshot::{CaKeys, from_records, to_records};
use crate::state::encryption::{BACKUPS_CONTEXT, KeyScope, POLICIES_CONTEXT};

fn world() -> World {
    World::at_level(CA_ROTATION_LEVEL)
}

fn current_ca(world: &World) -> CaRecord {
    world.state.current_ca().unwrap().1.clone()
}

fn retire(old: &CaRecord, force: bool) -> Command {
    CaCommand::Retire { ca: Digest::of(&old.cert_der), force }.into()
}

fn confirm(revision: u64, nodes: &[u8]) -> Command {
    CaCommand::Confirm { revision, nodes: nodes.iter().copied().map(node_id).collect() }.into()
}

#[test]
fn the_old_ca_is_retired_only_after_every_node_has_the_new_one() {
    assert_eq!(World::new().err(CaCommand::Rotate(ca(7)).into()), Code::FeatureLevel);
    let mut world = world();
    let (old, founded_ms) = (current_ca(&world), world.state.cluster_created_ms());
    assert_eq!(world.err(retire(&old, true)), Code::Conflict);
    assert_eq!(world.err_from(4, CaCommand::Rotate(ca(7)).into()), Code::Denied);
    world.at_ms += 1_000;
    world.ok(CaCommand::Rotate(ca(7)).into());
    world.ok(CaCommand::Rotate(ca(8)).into());
    let new = current_ca(&world);
    assert_eq!((world.state.cas.len(), &new.cert_der), (2, &ca(7).cert_der));
    world.ok(confirm(new.revision, &[1, 2, 3]));
    world.ok(admit(1, 5));
    assert_eq!(from_records(to_records(&world.state, CaKeys::With)).as_ref(), Ok(&world.state));

    assert_eq!(world.err(remove_node(4, true)), Code::OtherKey);
    let tombstone = Tombstone { ca: Digest::of(&new.cert_der), ..tombstone(4) };
    world.ok(Command::RemoveNode { node: node_id(4), tombstone, force: true, expected_revision: None });
    assert_eq!(world.err(retire(&old, false)), Code::InUse);
    world.ok(confirm(new.revision, &[5]));
    assert_eq!(world.err(retire(&new, false)), Code::Conflict);
    world.ok(retire(&old, false));
    assert_eq!((world.state.cas.len(), world.state.cluster_created_ms()), (1, founded_ms));
    assert_eq!(world.err(admit(1, 6)), Code::TokenWrong);
    world.ok(confirm(new.revision, &[1]));
    assert_eq!(world.state.nodes_pending_ca().count(), 4, "a late confirmation does not count for the retirement");
}

const VOLUME: VolumeId = VolumeId([6; 16]);

fn scopes(state: &State) -> [KeyScope; 5] {
    [
        state.secret_scope(&name("default"), &name("db"), 1),
        KeyScope::new(POLICIES_CONTEXT, "sink /chat".into()),
        KeyScope::new(POLICIES_CONTEXT, "provider".into()),
        KeyScope::new(BACKUPS_CONTEXT, VOLUME.to_string()),
        KeyScope::new(BACKUPS_CONTEXT, state.settings.cluster_id.to_string()),
    ]
}

/// One command per kind of encrypted value, in the order of [`scopes`].
fn encrypted_writes(state: &State, ca: &CaRecord) -> [Command; 5] {
    let [secret, address, client_secret, volume, cluster] = scopes(state).map(|it| it.encrypt(ca, vec![42]).unwrap());
    let plan = |sealed| Some(Box::new(BackupPlan { sealed, ..backup_plan("s3://b") }));
    let (tenant, expected_revision) = (|| name("default"), None);
    let mut sink = put_sink(None, Topic::Alarms);
    if let Command::Policy(request) = &mut sink
        && let PolicyCommand::Put { policy: Policy::Sink(sink), .. } = &mut **request
    {
        sink.sealed = address;
    }
    let (issuer, client_id, scopes, groups_claim, grants) = Default::default();
    let provider =
        Policy::Provider(Provider { issuer, client_id, sealed: client_secret, scopes, groups_claim, grants });
    let secret = SecretCommand::Set { tenant: tenant(), name: name("db"), key: 1, sealed: secret, expected_revision };
    let volume =
        VolumeCommand::Schedule { tenant: tenant(), name: name("data"), plan: plan(volume), expected_revision };
    [
        Command::Secret(Box::new(secret)),
        sink,
        policy(PolicyCommand::Put { key: PolicyKey::new(PolicyKind::Provider, None, ""), policy: provider }),
        Command::Volume(Box::new(volume)),
        setting(SettingCommand::BackUp { plan: plan(cluster) }),
    ]
}

fn count_decryptable(state: &State, ca: &CaRecord) -> usize {
    let stored = [
        &state.secret(&name("default"), &name("db")).unwrap().versions[0].sealed,
        &state.policies_of(PolicyKind::Sink).next().unwrap().sink().unwrap().sealed,
        &state.provider().unwrap().sealed,
        &state.volumes[&VOLUME].backup.as_ref().unwrap().sealed,
        &state.settings.extension.backup.as_ref().unwrap().sealed,
    ];
    scopes(state).iter().zip(stored).filter(|(scope, sealed)| scope.decrypt(ca, sealed) == Some(vec![42])).count()
}

#[test]
fn ca_rotation_reencrypts_every_value() {
    let mut world = world();
    world.ok(Command::Secret(Box::new(SecretCommand::Rotate(secret_key(1)))));
    world.ok(empty_volume(VOLUME, "data", 1));
    for number in [7, 8] {
        let old = current_ca(&world);
        for step in [CaCommand::Rotate(ca(number)).into(), retire(&old, true)] {
            for write in encrypted_writes(&world.state, &old) {
                world.ok(write);
            }
            world.ok(step);
            assert_eq!(
                (count_decryptable(&world.state, &old), count_decryptable(&world.state, &current_ca(&world))),
                (0, 5)
            );
        }
        for write in encrypted_writes(&world.state, &old) {
            assert_eq!(world.err(write), Code::OtherKey);
        }
    }
}
