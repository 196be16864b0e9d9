use super::*;
use crate::state::{ALERTS_MAX, ALERTS_PER_ENTRY_MAX};

fn world_at_level_4() -> World {
    World::at_level(4)
}

#[test]
fn alert_is_raised_and_resolved_only_once() {
    let mut world = world_at_level_4();
    world.ok(alert_command("db", true));
    assert_eq!(world.err(alert_command("db", true)), Code::Revision, "by a leader that did not know it");
    let record = world.state.alerts.values().next().unwrap();
    assert_eq!((record.reason.as_str(), record.since_ms), ("its node n2 is down", 7));
    let entry =
        world.state.audit.iter().rev().find(|entry| entry.verb == "begin-trouble" && entry.result != "revision");
    let entry = entry.unwrap();
    assert_eq!(entry.result, "ok: machine db: its node n2 is down");
    assert_eq!((entry.tenant.clone(), entry.target.as_str()), (Some(name("default")), "db"));
    world.ok(alert_command("db", false));
    assert!(world.state.alerts.is_empty());
    assert_eq!(world.err(alert_command("db", false)), Code::Revision);
}

#[test]
fn alert_count_and_size_are_limited() {
    let mut world = world_at_level_4();
    let raise_alerts = |count: usize, from: usize| {
        let updates = (0..count).map(|index| match alert_command(&format!("m{}", from + index), true) {
            Command::Alert(command) => command.updates()[0].clone(),
            _ => unreachable!(),
        });
        Command::Alert(Box::new(AlertCommand::Raise(updates.collect())))
    };
    assert_eq!(world.err(raise_alerts(0, 0)), Code::Invalid);
    assert_eq!(world.err(raise_alerts(ALERTS_PER_ENTRY_MAX + 1, 0)), Code::Invalid);
    assert_eq!(world.err(alert_command(&"x".repeat(300), true)), Code::Invalid);
    let full = ALERTS_MAX / ALERTS_PER_ENTRY_MAX;
    (0..full).for_each(|index| drop(world.ok(raise_alerts(ALERTS_PER_ENTRY_MAX, index * ALERTS_PER_ENTRY_MAX))));
    assert_eq!(world.err(raise_alerts(ALERTS_PER_ENTRY_MAX, 9_000)), Code::Limit);
    world.state.check_invariants().unwrap();
}

#[test]
fn a_removed_node_keeps_its_name_from_level_4_on() {
    let mut world = World::new();
    world.ok(remove_node(3, true));
    assert_eq!(world.state.name_of(node_id(3)), node_id(3).short());
    let mut world = world_at_level_4();
    let before = world.state.name_of(node_id(3));
    world.ok(remove_node(3, true));
    assert_eq!((world.state.name_of(node_id(3)), world.state.nodes.contains_key(&node_id(3))), (before, false));
}
