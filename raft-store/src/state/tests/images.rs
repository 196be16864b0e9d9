use super::*;

fn world() -> World {
    World::at_level(IMAGE_RETENTION_LEVEL)
}

pub(crate) fn image_command(image: &str, action: ImageAction) -> Command {
    Command::Image(Box::new(ImageCommand { tenant: name("default"), name: name(image), action }))
}

fn content(n: u8) -> ImageContent {
    let layers = vec![(Digest([200; 32]), 900), (Digest([n ^ 64; 32]), 100)];
    ImageContent { digest: Digest([n; 32]), is_pulled: true, layers }
}

/// Registers an image of 1,000 bytes, of which 900 are in a layer that all such images share.
pub(crate) fn register_image(image: &str, n: u8) -> Command {
    let (reference, resolved_digest) = (format!("example.org/app:{n}"), format!("sha256:{n}"));
    image_command(image, ImageAction::Register { content: content(n), size_bytes: 1_000, reference, resolved_digest })
}

fn prune(world: &mut World, image: &str) -> Result<Outcome, Refusal> {
    world.apply(image_command(image, ImageAction::Prune { checked_at: world.index }))
}

/// Bytes of the tenant's images other than `shell`.
fn used_bytes(world: &World) -> u64 {
    world.state.tally(&name("default")).used(Bound::ImageBytes).unwrap() - 1_000
}

#[test]
fn shared_layers_count_once_until_their_last_image_is_removed() {
    let world = &mut world();
    for (image, n, expected) in [("a", 2, 1_000), ("b", 3, 1_100), ("alias", 3, 1_100)] {
        world.ok(register_image(image, n));
        assert_eq!(used_bytes(world), expected);
    }
    for (image, expected) in [("a", 1_000), ("b", 1_000), ("alias", 0)] {
        prune(world, image).unwrap();
        assert_eq!(used_bytes(world), expected);
    }
}

#[test]
fn older_images_count_in_full_until_they_are_indexed() {
    let world = &mut world();
    world.ok(register_image("a", 2));
    world.ok(put_pulled_image("default", "old", 3, "example.org/app:3"));
    assert_eq!(used_bytes(world), 2_000);
    assert_eq!(world.err(image_command("old", ImageAction::Index(content(4)))), Code::Revision);
    world.ok(image_command("old", ImageAction::Index(content(3))));
    assert_eq!(used_bytes(world), 1_100);
}

#[test]
fn prune_keeps_images_of_stopped_machines_and_earlier_service_versions() {
    let world = &mut world();
    world.ok(register_image("stopped", 2));
    world.ok(register_image("current", 3));
    world.create(1, MachineSpec { image: name("stopped"), ..spec(GIB) });
    world.ok(set_desired(1, Desired::Stopped));
    world.ok(create_service("web", 0));
    let mut spec = service_spec(0);
    spec.machine.image = name("current");
    world.ok(change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    for image in ["stopped", "current", "shell"] {
        assert_eq!(prune(world, image).unwrap_err().code, Code::InUse, "{image}");
    }
}

#[test]
fn a_mounted_folder_needs_an_image_of_the_tenant_and_keeps_its_last_name() {
    let world = &mut World::at_level(crate::limits::RELEASE_LEVEL);
    let mount = |digest: Option<Digest>| {
        let mut spec = service_spec(0);
        spec.machine.options.folders.extend(digest.map(|digest| format!("{digest}:/site:ro")));
        change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false })))
    };
    world.ok(create_service("web", 0));
    assert_eq!(world.err(mount(Some(Digest([2; 32])))), Code::NotFound);
    world.ok(register_image("site", 2));
    world.ok(mount(Some(Digest([2; 32]))));
    assert_eq!(world.state.mounted_folders()[0].name, name("site"));
    world.ok(register_image("alias", 2));
    prune(world, "alias").unwrap();

    // A rollback of the service needs the image too.
    world.ok(mount(None));
    assert!(world.state.mounted_folders().is_empty());
    assert!(world.state.images_in_use(&name("default")).contains(&name("site")));
    assert_eq!(prune(world, "site").unwrap_err().code, Code::InUse);
    assert_eq!(world.err(register_image("site", 3)), Code::InUse);
}

#[test]
fn prune_is_rejected_after_a_new_pull_or_deployment() {
    let world = &mut world();
    world.ok(register_image("a", 2));
    for change in [register_image("a", 3), deploy("shop", DeployAction::Begin(new_request(1, 0)))] {
        let checked_at = world.index;
        world.ok(change);
        assert_eq!(world.err(image_command("a", ImageAction::Prune { checked_at })), Code::Revision);
    }
    prune(world, "a").unwrap();
}

#[test]
fn layers_registry_logins_and_long_environments_need_level_5() {
    let key = PolicyKey::new(PolicyKind::RegistryLogin, Some(&name("default")), "ghcr.io");
    let policy = Policy::RegistryLogin { user: "me".into(), sealed: vec![1; 40], plain_http: false };
    let machine = MachineSpec { env: (0..257).map(|n| (format!("V{n}"), String::new())).collect(), ..spec(GIB) };
    let service = Box::new(ServiceSpecUpdate { spec: ServiceSpec::new(machine.clone()), pull: false });
    for command in [
        register_image("a", 2),
        Command::Policy(Box::new(PolicyCommand::Put { key, policy })),
        create(1, machine),
        service_command("web", ServiceCommand::Create(service)),
    ] {
        assert_eq!(command.needs_level(), 5);
        world().ok(command);
    }
}

#[test]
fn storing_an_image_again_ends_the_backoff_of_its_machines() {
    let mut world = world();
    world.run(1, spec(GIB), 2);
    let (machine, reason) = (machine_id(1), "no node has the image".to_owned());
    world.ok_from(2, Command::Failed { machine, epoch: 1, reason, back_off_ms: 60_000, keep_on_node: true });
    let same = put_image("default", "shell", world.machine(1).image.0[0]);
    world.ok(same.clone());
    world.ok(Command::SetFeatureLevel { level: 6 });
    world.ok(put_image("default", "other", 99));
    assert!(world.machine(1).not_before_ms > world.at_ms);
    world.ok(same);
    assert_eq!(world.machine(1).not_before_ms, 0);
}

const ARM_SHELL: Digest = Digest([77; 32]);

/// Node 2 is ARM64. The other nodes and the image `shell`, whose digest is returned, are x86-64.
fn mixed_world() -> (World, Digest) {
    let mut world = World::at_level(IMAGE_VARIANTS_LEVEL);
    for n in 1..=4 {
        world.ok_from(n, Command::set_architecture(node_id(n), if n == 2 { "arm64" } else { "amd64" }));
    }
    let shell = world.state.images[&(name("default"), name("shell"))].digest;
    world.ok(describe_as_amd64(shell));
    (world, shell)
}

fn describe_as_amd64(image: Digest) -> Command {
    let action = VariantAction::Describe { architecture: Some("amd64".into()), pulls: None };
    Command::image_variant(&name("default"), image, action)
}

fn add_arm64(image: Digest, digest: Digest) -> Command {
    let variant = fabric::model::ImageVariant { architecture: "arm64".into(), digest, size_bytes: 500, layers: vec![] };
    Command::image_variant(&name("default"), image, VariantAction::Add(variant))
}

#[test]
fn a_machine_reaches_a_node_only_with_a_variant_for_it() {
    let (mut world, shell) = mixed_world();
    world.create(2, spec(GIB));
    assert!(refusal_message(world.place(2, &[2])).contains("CPU architecture of image shell (amd64)"));
    world.run(1, spec(GIB), 1);
    assert_eq!(world.err(move_begin(1, 1, 1, 2)), Code::NoNode);
    world.ok(add_arm64(shell, ARM_SHELL));
    assert_eq!(world.err(add_arm64(shell, Digest([78; 32]))), Code::Exists);
    assert_eq!((used_bytes(&world), world.machine(1).restarts), (500, 0));
    assert_eq!(["amd64", "arm64"].map(|it| world.machine(1).image_for(Some(it))), [shell, ARM_SHELL]);
    world.ok(move_begin(1, 1, 1, 2));
}

#[test]
fn new_node_accepts_only_portable_images_until_it_reports() {
    let (mut world, shell) = mixed_world();
    for n in [5, 6] {
        world.ok(admit(1, n));
        world.create(n, spec(GIB));
        assert!(refusal_message(world.place(n, &[n])).contains("has yet to report its architecture"));
    }
    world.ok_from(5, Command::set_architecture(node_id(5), "amd64"));
    world.run(1, spec(GIB), 5);
    world.ok(add_arm64(shell, ARM_SHELL));
    world.run(2, spec(GIB), 6);
}

#[test]
fn architecture_constraint_excludes_nodes_that_have_a_variant() {
    let (mut world, shell) = mixed_world();
    world.ok(add_arm64(shell, ARM_SHELL));
    let mut constrained = spec(GIB);
    constrained.options.constraints = vec!["node.platform.arch == x86_64".into()];
    world.create(1, constrained.clone());
    assert!(refusal_message(world.place(1, &[2])).contains("node.platform.arch"));
    world.run(2, constrained, 1);
}

#[test]
fn upgraded_node_accepts_all_images_until_it_reports() {
    let mut world = World::at_level(IMAGE_VARIANTS_LEVEL);
    world.ok_from(1, Command::set_architecture(node_id(1), "amd64"));
    world.ok(describe_as_amd64(world.state.images[&(name("default"), name("shell"))].digest));
    world.run(1, spec(GIB), 2);
}

#[test]
fn variants_outlive_the_name_and_end_with_the_last_machine() {
    let (mut world, shell) = mixed_world();
    world.ok(add_arm64(shell, ARM_SHELL));
    world.run(1, spec(GIB), 2);
    world.ok(put_image("default", "shell", 9));
    world.ok(put_image("default", "next", 9));
    let is_kept =
        |world: &World| crate::state::ImageUses::of(&world.state).list().iter().any(|it| it.digest == ARM_SHELL);
    assert!(is_kept(&world) && world.state.variants_of(&name("default"), shell).is_some());

    let next = world.state.images[&(name("default"), name("next"))].digest;
    world.ok(describe_as_amd64(next));
    let change = update(1, MachineSpec { image: name("next"), ..spec(GIB) }, world.machine(1).revision);
    assert_eq!(world.err(change.clone()), Code::Placed);
    world.ok(add_arm64(next, Digest([78; 32])));
    world.ok(change);
    assert_eq!(world.machine(1).image_for(Some("arm64")), Digest([78; 32]));
    assert!(!is_kept(&world));
}

/// Adds the ARM64 image `next`.
pub(super) fn put_arm64_image(world: &mut World) {
    world.ok(put_image("default", "next", 9));
    let action = VariantAction::Describe { architecture: Some("arm64".into()), pulls: None };
    world.ok(Command::image_variant(&name("default"), Digest([9; 32]), action));
}

#[test]
fn image_change_suggests_a_move_only_to_a_node_that_runs_both_images() {
    let (mut world, shell) = mixed_world();
    world.run(1, spec(GIB), 1);
    put_arm64_image(&mut world);
    let hint = |world: &mut World| {
        let change = update(1, MachineSpec { image: name("next"), ..spec(GIB) }, world.machine(1).revision);
        world.apply(change).unwrap_err().hint.unwrap()
    };
    assert_eq!(hint(&mut world), "add a variant for the machine's node: smartnode image add-variant next OTHER");
    world.ok(add_arm64(shell, ARM_SHELL));
    let arm = world.state.name_of(node_id(2));
    assert!(hint(&mut world).ends_with(&format!("smartnode machine move m1 --to {arm}")));
    world.ok(cordon(2));
    assert!(hint(&mut world).ends_with(&format!("smartnode node uncordon {arm}")));
}

#[test]
fn architectures_and_variants_need_the_level_and_the_rights() {
    assert_eq!(world().err(Command::set_architecture(node_id(1), "amd64")), Code::FeatureLevel);
    let (mut world, shell) = mixed_world();
    assert_eq!(world.err_from(4, Command::set_architecture(node_id(1), "arm64")), Code::Denied);
    assert_eq!(world.err_from(4, Command::set_architecture(node_id(4), "s390x")), Code::Invalid);
    let tenant = Actor { tenant: Some(name("default")), ..Actor::system(node_id(1)) };
    assert!(world.state.authorize(&tenant, &add_arm64(shell, ARM_SHELL)).is_ok());
    assert!(world.state.authorize(&tenant, &describe_as_amd64(shell)).is_err());
    let mut privileged = spec(GIB);
    privileged.options.cap_add = vec!["SYS_ADMIN".into()];
    world.create(1, privileged);
    assert!(world.state.authorize(&tenant, &add_arm64(shell, ARM_SHELL)).is_err());
}
