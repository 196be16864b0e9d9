use super::*;
use crate::limits::FEATURE_LEVEL;

fn tenant_actor(tenant: &str, n: u8) -> Actor {
    Actor { node: node_id(n), subject: "token 1".into(), tenant: Some(name(tenant)) }
}

#[test]
fn unknown_node_is_denied() {
    let mut world = World::new();
    assert_eq!(world.err_from(9, admit(1, 5)), Code::Denied);
    assert_eq!(world.err_from(9, cordon(2)), Code::Denied);
}

#[test]
fn worker_may_act_only_for_itself() {
    let mut world = World::new();
    world.run(1, spec(GIB), 4);
    world.run(2, spec(GIB), 2);
    world.ok_from(4, cordon(4));
    world.ok_from(4, Command::PlanAbsence { node: node_id(4), for_ms: 1000 });
    world.ok_from(4, Command::EndAbsence { node: node_id(4) });
    world.ok_from(4, admit(1, 5));
    world.ok_from(4, Command::Confirm { machine: machine_id(1), epoch: 1 });
    world.ok_from(4, move_begin(1, 1, 1, 2));
    world.ok_from(4, move_abort(1, 1, 1));
    let foreign = [
        cordon(2),
        remove_node(2, false),
        Command::PlanAbsence { node: node_id(2), for_ms: 1000 },
        Command::Confirm { machine: machine_id(2), epoch: 1 },
        Command::Place { items: vec![place_item(2, 1, &[4])] },
        takeover(2, 1, 2, &[4], 1),
        move_begin(2, 1, 2, 4),
        set_desired(1, Desired::Deleted),
        Command::RevokeToken { id: TokenId([1; 8]) },
        put_image("default", "evil", 1),
        Command::AddCa { ca: ca(5) },
        Command::SetFeatureLevel { level: 1 },
    ];
    for command in foreign {
        assert_eq!(world.err_from(4, command.clone()), Code::Denied, "{command:?}");
    }
    // A worker gains no rights by acting with a tenant's token.
    let result = world.apply_as(tenant_actor("default", 4), None, put_image("default", "x", 1));
    assert_eq!(result.unwrap_err().code, Code::Denied);
}

#[test]
fn tenant_token_is_limited_to_its_subtree() {
    let mut world = World::new();
    for (tenant, parent) in [("top", None), ("sub", Some("top")), ("other", None)] {
        let parent = parent.map(name);
        world.ok(Command::CreateTenant { name: name(tenant), parent, quota: Quota::default() });
    }
    world.create(1, spec(GIB));
    let mut send = |command| world.apply_as(tenant_actor("top", 1), None, command).map_err(|refusal| refusal.code);
    let denied = Err(Code::Denied);
    let create_under = |parent: Option<&str>| Command::CreateTenant {
        name: name("new"),
        parent: parent.map(name),
        quota: Quota::default(),
    };
    let quota = |tenant| Command::SetQuota { name: name(tenant), quota: Quota::default(), expected_revision: None };
    assert!(send(put_image("top", "i", 1)).is_ok());
    assert!(send(put_image("sub", "shell", 1)).is_ok());
    assert_eq!(send(put_image("other", "i", 1)), denied);
    assert_eq!(send(create_under(None)), denied);
    assert_eq!(send(create_under(Some("other"))), denied);
    assert!(send(create_under(Some("sub"))).is_ok());
    assert!(send(quota("sub")).is_ok());
    assert_eq!(send(quota("top")), denied, "its own limits are its parent's business");
    let limit = |tenant| SettingCommand::Quota { tenant: name(tenant), limits: vec![], expected_revision: None };
    assert_eq!(send(setting(limit("sub"))), Err(Code::FeatureLevel), "it may ask for that");
    assert_eq!(send(setting(limit("top"))), denied);
    assert_eq!(send(setting(SettingCommand::Balance { after_ms: None })), denied);
    assert_eq!(send(cordon(2)), denied);
    let backups =
        VolumeCommand::Schedule { tenant: name("top"), name: name("data"), plan: None, expected_revision: None };
    assert_eq!(send(Command::Volume(Box::new(backups))), denied, "they leave the cluster");
    let create = |tenant| create_named(2, tenant, "m", spec(GIB));
    assert_eq!(send(create("default")), denied);
    assert!(send(create("sub")).is_ok());
    assert!(send(set_desired(2, Desired::Stopped)).is_ok());
    // Other tenants' machines appear not to exist.
    assert_eq!(send(set_desired(1, Desired::Stopped)), Err(Code::NotFound));
    assert_eq!(send(set_desired(9, Desired::Stopped)), Err(Code::NotFound));
}

#[test]
fn tenant_creates_subtenants_with_a_volume_limit() {
    let mut world = World::at_level(FEATURE_LEVEL);
    for tenant in ["top", "other"] {
        world.ok(Command::CreateTenant { name: name(tenant), parent: None, quota: Quota::default() });
    }
    let mut send = |parent: Option<&str>| {
        let (name, parent, quota) = (name("sub"), parent.map(name), Quota::default());
        let limited = VolumeCommand::CreateTenantWithVolumeQuota { name, parent, quota, volume_bytes: GIB };
        let result = world.apply_as(tenant_actor("top", 1), None, Command::Volume(Box::new(limited)));
        result.map(drop).map_err(|refusal| refusal.code)
    };
    assert_eq!(send(None), Err(Code::Denied));
    assert_eq!(send(Some("other")), Err(Code::Denied));
    assert_eq!(send(Some("top")), Ok(()));
}
