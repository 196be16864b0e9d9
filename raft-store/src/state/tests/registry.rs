//! The cluster's registry: its route, the retention of tagged manifests, and services that follow a tag.

use fabric::Digest;
use fabric::model::{ServiceChange, ServiceSpec, ServiceSpecUpdate};

use super::*;
use crate::command::{ImageAction, ImageCommand, ImageContent};
use crate::feed::{IngressView, REGISTRY_MACHINE};
use crate::snapshot::CaKeys;
use crate::state::registry::FOLLOW_TAG_LABEL;

fn enable(address: &str) -> Command {
    setting(SettingCommand::Registry { address: Some(address.to_owned()) })
}

fn image_command(image: &str, action: ImageAction) -> Command {
    Command::Image(Box::new(ImageCommand { tenant: name("default"), name: name(image), action }))
}

fn register(image: &str, content: u8, reference: &str, manifest: u8) -> Command {
    let content = ImageContent { digest: Digest([content; 32]), ..ImageContent::default() };
    let (reference, resolved_digest) = (reference.to_owned(), format!("sha256:{manifest}"));
    image_command(image, ImageAction::Register { content, size_bytes: 1, reference, resolved_digest })
}

/// Pushes a manifest, and moves the tag `app` to `content`. The manifest's own content is `100 + manifest`.
fn push(world: &mut World, manifest: u8, content: u8) {
    let reference = format!("manifest://default/app@sha256:{manifest}");
    world.ok(register(&format!("m{manifest}"), 100 + manifest, &reference, manifest));
    world.ok(register("app", content, "r.example/default/app:latest", manifest));
}

fn follower(is_following: bool, pull: bool) -> Box<ServiceSpecUpdate> {
    let mut machine = MachineSpec { image: name("app"), ..spec(GIB) };
    machine.labels.insert(FOLLOW_TAG_LABEL.to_owned(), is_following.to_string());
    Box::new(ServiceSpecUpdate { spec: ServiceSpec { machine, ..service_spec(1) }, pull })
}

#[test]
fn registry_has_its_host_to_itself() {
    let mut world = World::at_level(6);
    let routed = |host: &str| {
        let mut machine = spec(GIB);
        machine.options.domains = vec![host.to_owned()];
        machine
    };
    assert_eq!(enable("r.example").needs_level(), 6);
    for address in ["registry", "*.example", "R.example", "r.example:0", "r.example:080", "r.example/path"] {
        assert_eq!(world.err(enable(address)), Code::Invalid, "{address}");
    }
    world.create(1, routed("used.example"));
    assert_eq!(world.err(enable("used.example")), Code::Exists);
    world.ok(enable("r.example:8443"));
    assert_eq!(world.err(create(2, routed("r.example/v2/acme"))), Code::Exists);
    let targets = |world: &World| {
        let view = IngressView::from_state(&world.state, (1, 1), CaKeys::Without);
        view.routes.iter().filter(|it| it.host == "r.example").map(|it| it.machine).collect::<Vec<_>>()
    };
    assert_eq!(targets(&world), [REGISTRY_MACHINE]);
    world.ok(setting(SettingCommand::Registry { address: None }));
    assert!(targets(&world).is_empty());
}

#[test]
fn manifest_is_pruned_only_after_its_tag_has_moved() {
    let mut world = World::at_level(6);
    let prune = || image_command("m1", ImageAction::Prune { checked_at: u64::MAX });
    push(&mut world, 1, 1);
    assert!(world.state.images_in_use(&name("default")).contains(&name("m1")));
    assert_eq!(world.err(prune()), Code::Revision);
    push(&mut world, 2, 2);
    world.ok(prune());
}

#[test]
fn push_whose_manifest_was_pruned_before_its_tag_moved_is_released() {
    let mut world = World::at_level(6);
    push(&mut world, 1, 1);
    world.ok(service_command("web", ServiceCommand::Create(follower(true, false))));
    let is_pending =
        |world: &World| world.state.service(&name("default"), &name("web")).unwrap().options.release_pending;
    world.ok(register("app", 2, "r.example/default/app:latest", 2));
    assert!(!is_pending(&world));
    world.ok(register("m2", 102, "manifest://default/app@sha256:2", 2));
    assert!(is_pending(&world));
    world.ok(change_service("web", ServiceChange::Spec(follower(true, true))));
    world.ok(change_service("web", ServiceChange::RollBack(None)));
    world.ok(register("copy", 102, "manifest://default/other@sha256:2", 2));
    assert!(!is_pending(&world), "a push to another repository does not end a rollback");
}

#[test]
fn push_requests_one_release_of_each_following_service() {
    let mut world = World::at_level(6);
    push(&mut world, 1, 1);
    world.ok(service_command("web", ServiceCommand::Create(follower(true, false))));
    world.ok(service_command("pinned", ServiceCommand::Create(follower(false, false))));
    let is_pending =
        |world: &World, service| world.state.service(&name("default"), &name(service)).unwrap().options.release_pending;
    push(&mut world, 2, 2);
    assert!(is_pending(&world, "web") && !is_pending(&world, "pinned"));
    world.ok(change_service("web", ServiceChange::Spec(follower(true, false))));
    assert!(is_pending(&world, "web"), "another update does not cancel the release");
    world.ok(change_service("web", ServiceChange::Spec(follower(true, true))));
    assert!(!is_pending(&world, "web"));

    world.ok(change_service("web", ServiceChange::RollBack(None)));
    push(&mut world, 2, 2);
    assert!(!is_pending(&world, "web"), "a rollback holds until the tag moves");
    push(&mut world, 3, 103);
    let release = change_service("web", ServiceChange::Spec(follower(true, true)));
    assert_eq!(world.err(release.clone()), Code::Invalid, "an artifact is not released");
    assert_eq!(world.err(service_command("other", ServiceCommand::Create(follower(false, false)))), Code::Invalid);
    push(&mut world, 4, 4);
    assert!(is_pending(&world, "web"));
    world.ok(release);

    let mut restored = follower(true, false);
    world.ok(register("app-from-1", 1, "", 0));
    restored.spec.machine.image = name("app-from-1");
    restored.spec.machine.labels.insert(FOLLOW_TAG_LABEL.to_owned(), "app".to_owned());
    world.ok(service_command("restored", ServiceCommand::Create(restored)));
    push(&mut world, 5, 5);
    assert!(is_pending(&world, "restored"));
}
