//! Git sources and the access of their followers.

use super::*;
use crate::policies::git_sources::{GitSourceAction, change_source, delete_source};

const SERVICE: &str = "git-shop";

fn change(action: GitSourceAction) -> Command {
    change_source(&name("default"), "shop", action)
}

pub(super) fn set(source: &str, service_revision: Option<u64>) -> Command {
    let action = GitSourceAction::Set { settings: "{}".into(), status: None, service_revision };
    change_source(&name("default"), source, action)
}

fn service(world: &World) -> &ServiceRecord {
    world.state.service(&name("default"), &name(SERVICE)).unwrap()
}

fn follower_spec(argument: &str) -> Box<ServiceSpecUpdate> {
    let mut spec = service_spec(2);
    spec.machine.options.engine = true;
    spec.machine.command = vec![argument.to_owned()];
    spec.machine.labels.insert(GIT_SOURCE_LABEL.to_owned(), "shop".to_owned());
    Box::new(ServiceSpecUpdate { spec, pull: false })
}

/// Creates a machine from the current template, on node 1.
fn add_machine(world: &mut World, number: u32) -> MachineId {
    let (template, after) = (service(world).template, service(world).step_count);
    let add = ServiceStep::Add { number, template, node: None, run: 0 };
    world.ok(reconcile(SERVICE, after, vec![add, ServiceStep::Place { number, candidates: vec![node_id(1)] }]));
    *service(world).members.iter().find(|(_, member)| member.number == number).unwrap().0
}

fn following() -> (World, MachineId) {
    let mut world = World::at_level(6);
    world.ok(service_command(SERVICE, ServiceCommand::Create(follower_spec("follow"))));
    world.ok(set("shop", Some(service(&world).revision)));
    let machine = add_machine(&mut world, 1);
    (world, machine)
}

fn has_access(world: &World, machine: MachineId) -> bool {
    world.state.git_source_of_machine(machine, node_id(1)).is_some()
}

#[test]
fn git_sources_need_level_6() {
    let mut world = World::at_level(5);
    for command in [set("shop", None), delete_source(&name("default"), "shop")] {
        assert_eq!(world.err(command), Code::FeatureLevel);
    }
}

#[test]
fn counters_rise_and_the_status_survives_new_settings() {
    let mut world = World::at_level(6);
    assert_eq!(world.err(change(GitSourceAction::Poll { retry: false })), Code::NotFound);
    assert_eq!(world.err(change(GitSourceAction::Report { status: "{}".into() })), Code::NotFound);
    for (command, expected) in [
        (set("shop", None), (1, 1, "")),
        (change(GitSourceAction::Poll { retry: false }), (1, 2, "")),
        (change(GitSourceAction::Poll { retry: true }), (2, 3, "")),
        (change(GitSourceAction::Report { status: "[]".into() }), (2, 3, "[]")),
        (set("shop", None), (3, 4, "[]")),
    ] {
        world.ok(command);
        let source = world.state.git_source(&name("default"), "shop").unwrap();
        assert_eq!((source.generation, source.polls, source.status.as_str()), expected);
    }
}

#[test]
fn git_sources_are_limited_in_number_and_size() {
    let mut world = World::at_level(6);
    world.ok(set("shop", None));
    world.ok(change(GitSourceAction::Report { status: "s".repeat(128 << 10) }));
    assert_eq!(world.err(change(GitSourceAction::Report { status: "s".repeat(130 << 10) })), Code::Invalid);
    for number in 1..100 {
        world.ok(set(&format!("s{number}"), None));
    }
    assert_eq!(world.err(set("more", None)), Code::Limit);
}

#[test]
fn git_sources_belong_to_their_tenant() {
    let mut world = World::at_level(6);
    world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Quota::default() });
    let actor = Actor { node: node_id(1), subject: "member acme/anna".into(), tenant: Some(name("acme")) };
    assert_eq!(world.apply_as(actor.clone(), None, set("shop", None)).unwrap_err().code, Code::Denied);
    let action = GitSourceAction::Set { settings: "{}".into(), status: None, service_revision: None };
    world.apply_as(actor, None, change_source(&name("acme"), "shop", action)).unwrap();
    assert_eq!(world.state.git_source_names().collect::<Vec<_>>(), [(&name("acme"), "shop")]);
    world.ok(Command::DeleteTenant { name: name("acme"), expected_revision: None });
    assert_eq!(world.state.git_source_names().count(), 0);
}

#[test]
fn only_the_granted_template_has_access_and_only_on_its_node() {
    let (mut world, first) = following();
    assert_eq!(world.state.git_source_of_machine(first, node_id(1)), Some((&name("default"), "shop")));
    assert_eq!(world.state.git_source_of_machine(first, node_id(2)), None);
    world.run(1, follower_spec("follow").spec.machine, 1);
    assert!(!has_access(&world, machine_id(1)), "a standalone machine with the label");

    let outdated = service(&world).revision;
    world.ok(change_service(SERVICE, ServiceChange::Spec(follower_spec("other"))));
    let second = add_machine(&mut world, 2);
    assert!(!has_access(&world, first) && !has_access(&world, second));
    assert_eq!(world.err(set("shop", Some(outdated))), Code::Revision);
    world.ok(set("shop", Some(service(&world).revision)));
    assert!(!has_access(&world, first) && has_access(&world, second));
    world.ok(delete_source(&name("default"), "shop"));
    assert!(!has_access(&world, second));
}

#[test]
fn later_service_of_the_same_name_has_no_access() {
    let (mut world, _) = following();
    world.ok(service_command(SERVICE, ServiceCommand::Delete { expected_revision: None }));
    world.at_ms += 1;
    world.ok(service_command(SERVICE, ServiceCommand::Create(follower_spec("other"))));
    let machine = add_machine(&mut world, 2);
    assert!(!has_access(&world, machine));
}

#[test]
fn uses_of_a_followers_secret_are_found() {
    let (mut world, _) = following();
    let with_secret = |secret: &str| {
        let mut update = follower_spec("follow");
        update.spec.machine.options.secrets.insert("/run/secrets/key".to_owned(), secret.to_owned());
        update
    };
    world.ok(set_secret("default", "key", 0));
    world.ok(change_service(SERVICE, ServiceChange::Spec(with_secret("key"))));
    for (secret, expected) in [("key", Some(name("key"))), ("other", None)] {
        for command in [
            service_command("web", ServiceCommand::Create(with_secret(secret))),
            change_service("web", ServiceChange::Spec(with_secret(&format!("{secret}@1")))),
            create(1, with_secret(secret).spec.machine),
            update(1, with_secret(secret).spec.machine, 1),
            set_secret("default", secret, 0),
        ] {
            assert_eq!(world.state.follower_secret_in(&name("default"), &command), expected);
        }
    }
}

#[test]
fn follower_gets_no_backup_or_standby() {
    assert_eq!(following().0.state.units(&name("default")), []);
}

#[test]
fn restored_follower_waits_until_it_is_started() {
    let (mut world, machine) = following();
    world.state.stop_followers();
    // A restored state is loaded from a snapshot.
    world.state.rebuild_index();
    assert_eq!(world.state.machines[&machine].desired, Desired::Stopped);
    assert!(!has_access(&world, machine));
    world.ok(change_service(SERVICE, ServiceChange::Start));
    assert!(has_access(&world, machine));
}
