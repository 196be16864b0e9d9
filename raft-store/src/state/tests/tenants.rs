use super::*;

fn create_tenant(text: &str, parent: Option<&str>) -> Command {
    Command::CreateTenant { name: name(text), parent: parent.map(name), quota: Quota::default() }
}

fn set_quota(text: &str, quota: Quota) -> Command {
    Command::SetQuota { name: name(text), quota, expected_revision: None }
}

fn delete_tenant(text: &str) -> Command {
    Command::DeleteTenant { name: name(text), expected_revision: None }
}

fn create(n: u8, tenant: &str, memory_bytes: u64) -> Command {
    create_in(tenant, n, spec(memory_bytes))
}

#[test]
fn tenant_tree_depth_is_limited() {
    let mut world = World::new();
    world.ok(create_tenant("t1", None));
    assert_eq!(world.err(create_tenant("t1", None)), Code::Exists);
    assert_eq!(world.err(create_tenant("t2", Some("nobody"))), Code::NotFound);
    for level in 2..=8 {
        world.ok(create_tenant(&format!("t{level}"), Some(&format!("t{}", level - 1))));
    }
    assert_eq!(world.err(create_tenant("t9", Some("t8"))), Code::Limit);
    assert!(world.state.is_within(&name("t8"), &name("t1")));
    assert!(!world.state.is_within(&name("t1"), &name("t8")));
    assert_eq!(world.err(delete_tenant("t1")), Code::InUse);
    world.ok(delete_tenant("t8"));
    world.ok(delete_tenant("t7"));
    assert_eq!(world.err(delete_tenant("t7")), Code::NotFound);
}

#[test]
fn tenant_with_resources_cannot_be_deleted() {
    let mut world = World::new();
    world.ok(create_tenant("t", None));
    world.ok(put_image("t", "shell", 1));
    world.ok(create(1, "t", GIB));
    let refusal = world.apply(delete_tenant("t")).unwrap_err();
    assert_eq!(refusal.message, "tenant t owns 1 machine, 1 image, 0 networks and 0 tenants");
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(Command::DeleteImage { tenant: name("t"), name: name("shell"), expected_revision: None });
    world.ok(delete_tenant("t"));
}

#[test]
fn quotas_of_all_ancestors_apply() {
    let mut world = World::new();
    world.ok(create_tenant("top", None));
    world.ok(create_tenant("sub", Some("top")));
    world.ok(put_image("sub", "shell", 1));
    world.ok(put_image("top", "shell", 1));
    world.ok(set_quota("top", Quota { memory_bytes: Some(3 * GIB), ..Quota::default() }));
    world.ok(create(1, "sub", 2 * GIB));
    let refusal = world.apply(create(2, "sub", 2 * GIB)).unwrap_err();
    assert_eq!(refusal.message, "the quota of tenant top is exceeded: 4 GiB of 3 GiB memory");
    world.ok(create(2, "top", GIB));
    assert_eq!(world.err(create(3, "top", GIB)), Code::Quota);
    assert_eq!(world.err(set_quota("top", Quota { machines: Some(1), ..Quota::default() })), Code::InUse);
    assert_eq!(world.err(set_quota("sub", Quota { cpu_millis: Some(99), ..Quota::default() })), Code::InUse);
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.state.usage(&name("top")).memory_bytes, GIB);
    world.ok(set_quota("top", Quota { machines: Some(1), ..Quota::default() }));
    assert_eq!(world.err(create(3, "sub", GIB)), Code::Quota);
}

#[test]
fn lowered_quota_rejects_growth_but_stops_nothing() {
    let mut world = World::at_level(3);
    let limit = |limits: Vec<Limit>| {
        setting(SettingCommand::Quota { tenant: name("default"), limits, expected_revision: None })
    };
    world.run(1, spec(2 * GIB), 1);
    world.run(2, spec(2 * GIB), 2);
    world.ok(limit(vec![Limit::MemoryBytes(Some(GIB)), Limit::Machines(Some(9)), Limit::VolumeBytes(Some(GIB))]));
    assert_eq!(world.state.usage(&name("default")).memory_bytes, 4 * GIB);
    let refusal = world.apply(create(3, "default", GIB)).unwrap_err();
    assert_eq!(refusal.message, "the quota of tenant default is exceeded: 5 GiB of 1 GiB memory");
    // A machine that needs no more than before can be updated, although the quota is exceeded.
    let revision = world.machine(1).revision;
    world.ok(update(1, spec(GIB), revision));
    let revision = world.machine(2).revision;
    assert_eq!(world.err(update(2, spec(3 * GIB), revision)), Code::Quota);
    let set = world.ok(limit(vec![Limit::MemoryBytes(None)]));
    assert_eq!(world.ok(limit(vec![Limit::MemoryBytes(None)])), set, "nothing has changed");
    let quota = world.state.tenants[&name("default")].quota;
    assert_eq!((quota.memory_bytes, quota.machines, quota.later.volume_bytes), (None, Some(9), Some(GIB)));
    world.ok(create(3, "default", GIB));
}

#[test]
fn stale_tenant_revision_is_rejected() {
    let mut world = World::new();
    world.ok(create_tenant("t", None));
    let revision = world.state.tenants[&name("t")].revision;
    let quota = Quota { machines: Some(5), ..Quota::default() };
    let set = |expected| Command::SetQuota { name: name("t"), quota, expected_revision: Some(expected) };
    world.ok(set(revision));
    assert_eq!(world.err(set(revision)), Code::Revision);
    assert_eq!(world.err(Command::DeleteTenant { name: name("t"), expected_revision: Some(revision) }), Code::Revision);
}

#[test]
fn image_in_use_can_be_replaced_but_not_deleted() {
    let mut world = World::new();
    world.create(1, spec(GIB));
    world.ok(put_image("default", "shell", 2));
    assert_eq!(world.machine(1).image, Digest([1; 32]), "a machine keeps the content that it was created with");
    let revision = world.state.images[&(name("default"), name("shell"))].revision;
    assert_eq!(world.ok(put_image("default", "shell", 2)), Outcome::Done { revision });
    let delete = Command::DeleteImage { tenant: name("default"), name: name("shell"), expected_revision: None };
    let refusal = world.apply(delete.clone()).unwrap_err();
    assert_eq!((&refusal.code, &*refusal.message), (&Code::InUse, "image shell is used by 1 machine"));
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(delete.clone());
    assert_eq!(world.err(delete), Code::NotFound);
    assert_eq!(world.err(put_image("nobody", "shell", 1)), Code::NotFound);
    for image in ["b", "a", "c"] {
        world.ok(put_image("default", image, 1));
    }
    let names: Vec<_> = world.state.images_of(&name("default")).map(|image| image.name.to_string()).collect();
    assert_eq!(names, ["a", "b", "c"]);
}

#[test]
fn image_source_is_kept_until_replaced() {
    let mut world = World::new();
    let pulled = put_pulled_image("default", "nginx", 1, "docker.io/library/nginx:1.27");
    assert_eq!(world.err(pulled.clone()), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 3 });
    world.ok(pulled.clone());
    let source = |world: &World| {
        let image = &world.state.images[&(name("default"), name("nginx"))];
        (image.revision, image.source.reference.clone(), image.source.named.clone())
    };
    let first = source(&world);
    assert_eq!((&*first.1, &*first.2), ("docker.io/library/nginx:1.27", "sha256:1"));
    world.ok(pulled);
    assert_eq!(source(&world), first, "nothing has changed");
    assert_eq!(world.err(put_pulled_image("default", "nginx", 2, &"x".repeat(2_000))), Code::Invalid);
    world.ok(put_image("default", "nginx", 1));
    assert_eq!(source(&world).1, "");
}
