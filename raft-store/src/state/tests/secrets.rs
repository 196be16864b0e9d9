use super::*;
use crate::limits::FEATURE_LEVEL;

fn world() -> World {
    let mut world = World::at_level(FEATURE_LEVEL);
    world.ok(set_secret("default", "db", 0));
    world
}

fn secret_command(command: SecretCommand) -> Command {
    Command::Secret(Box::new(command))
}

fn delete_secret() -> Command {
    secret_command(SecretCommand::Delete { tenant: name("default"), name: name("db"), expected_revision: None })
}

fn spec_with_secret(text: &str) -> MachineSpec {
    let secrets = [("/run/secrets/db:ro".to_owned(), text.to_owned())].into();
    MachineSpec { options: MachineOptions { secrets, ..MachineOptions::default() }, ..spec(64 << 20) }
}

fn service_request(text: &str) -> Box<ServiceSpecUpdate> {
    Box::new(ServiceSpecUpdate { spec: ServiceSpec::new(spec_with_secret(text)), pull: false })
}

fn versions(world: &World) -> Vec<u64> {
    let secret = world.state.secret(&name("default"), &name("db")).unwrap();
    secret.versions.iter().map(|version| version.number).collect()
}

#[test]
fn machine_keeps_its_pinned_secret_version() {
    let mut world = world();
    assert_eq!(world.err(create(1, spec_with_secret("other"))), Code::NotFound);
    world.create(1, spec_with_secret("db"));
    let pinned = |world: &World| world.machine(1).spec.options.secrets["/run/secrets/db:ro"].clone();
    assert_eq!(pinned(&world), "db@1");
    world.ok(set_secret("default", "db", 0));
    world.ok(set_secret("default", "db", 0));
    assert_eq!((pinned(&world), versions(&world)), ("db@1".into(), vec![1, 3]), "the second one is unreferenced");
    let revision = world.machine(1).revision;
    assert_eq!(world.err(update(1, spec_with_secret("db@2"), revision)), Code::NotFound);
    world.ok(update(1, spec_with_secret("db"), revision));
    assert_eq!(pinned(&world), "db@3");
    assert_eq!(world.err(delete_secret()), Code::InUse);
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(delete_secret());
    assert_eq!(world.err(delete_secret()), Code::NotFound);
}

#[test]
fn rollback_restores_secrets_unless_deleted() {
    let mut world = world();
    world.ok(service_command("web", ServiceCommand::Create(service_request("db"))));
    world.ok(set_secret("default", "db", 0));
    world.ok(change_service("web", ServiceChange::Spec(service_request("db"))));
    world.ok(set_secret("default", "db", 0));
    assert_eq!(versions(&world), [1, 2, 3], "the service may return to the first one");
    world.ok(change_service("web", ServiceChange::RollBack(None)));
    let service = world.state.service(&name("default"), &name("web")).unwrap();
    assert_eq!(service.spec.machine.options.secrets["/run/secrets/db:ro"], "db@1");
    assert_eq!(world.err(delete_secret()), Code::InUse);

    let without = Box::new(ServiceSpecUpdate { spec: service_spec(1), pull: false });
    world.ok(change_service("web", ServiceChange::Spec(without)));
    world.ok(delete_secret());
    assert_eq!(world.err(change_service("web", ServiceChange::RollBack(None))), Code::NotFound);
}

#[test]
fn unused_secret_key_is_removed() {
    let mut world = world();
    let rotate = |number| secret_command(SecretCommand::Rotate(secret_key(number)));
    assert_eq!(world.err(rotate(2)), Code::OtherKey, "they have no gaps");
    world.ok(rotate(1));
    assert_eq!(world.err(set_secret("default", "db", 0)), Code::OtherKey);
    world.ok(set_secret("default", "new", 1));
    world.ok(rotate(2));
    let reseal = |version| {
        let value = Resealed { tenant: name("default"), name: name("new"), version, sealed: vec![9; 40] };
        secret_command(SecretCommand::Reseal { key: 2, values: vec![value] })
    };
    world.ok(reseal(7));
    assert_eq!(world.state.secret_keys.keys().copied().collect::<Vec<_>>(), [1, 2]);
    world.ok(reseal(1));
    assert_eq!(world.state.secret_keys.keys().copied().collect::<Vec<_>>(), [2]);

    let token = Actor { node: node_id(1), subject: "token".into(), tenant: Some(name("default")) };
    assert_eq!(world.apply_as(token.clone(), None, rotate(3)).unwrap_err().code, Code::Denied);
    world.apply_as(token, None, set_secret("default", "db", 2)).unwrap();
}
