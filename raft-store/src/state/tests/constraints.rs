//! Placement constraints and the approval of zones and labels.

use super::*;

pub(crate) fn configure_volume(
    tenant: &str,
    volume: &str,
    new_id: Option<VolumeId>,
    constraint: &str,
) -> VolumeCommand {
    VolumeCommand::Configure(Box::new(ConfigureVolume {
        new_id,
        tenant: name(tenant),
        name: name(volume),
        size_bytes: Some(GIB),
        copies: Some(1),
        sync_interval_ms: None,
        constraints: Some(vec![constraint.into()]),
        preferences: None,
        expected_revision: None,
    }))
}

fn world() -> World {
    World::at_level(5)
}

fn constrained(constraint: &str) -> MachineSpec {
    let mut spec = spec(GIB);
    spec.options.constraints = vec![constraint.into()];
    spec
}

fn set_zone(node: u8, zone: &str) -> Command {
    patch_node(node, NodePatch { zone: Some(zone.into()), ..NodePatch::default() })
}

fn set_label(node: u8, key: &str) -> Command {
    let labels = LabelPatch { set: [(key.to_owned(), "yes".to_owned())].into(), remove: vec![] };
    patch_node(node, NodePatch { labels, ..NodePatch::default() })
}

#[test]
fn declared_values_match_only_after_their_own_approval() {
    for (constraint, set) in [
        ("zone==home", set_zone(2, "home")),
        ("zone!=cloud", set_zone(2, "home")),
        ("labels.pci==yes", set_label(2, "pci")),
    ] {
        let mut world = world();
        world.ok_from(2, set.clone());
        world.ok(set_label(2, "other"));
        world.create(1, constrained(constraint));
        world.place(1, &[2]);
        let expected = format!("n2 needs an operator's approval to match constraint {constraint}");
        assert_eq!(world.machine(1).wait_message(), Some(expected));
        world.ok(set);
        world.place(1, &[3, 2]);
        assert_eq!(world.placement(1).node, node_id(2));
    }
}

#[test]
fn moves_failovers_and_updates_respect_constraints() {
    let mut world = world();
    world.ok(set_zone(2, "home"));
    world.run(1, constrained("zone==home"), 2);
    assert_eq!(world.err(move_begin(1, 1, 1, 3)), Code::NoNode);
    assert_eq!(world.err(update(1, constrained("zone==cloud"), world.machine(1).revision)), Code::Placed);
    world.takeover(1, 2, &[3], 1).unwrap();
    assert_eq!(world.placement(1).node, node_id(2));
    world.ok(set_zone(3, "home"));
    world.takeover(1, 2, &[1, 3], 1).unwrap();
    assert_eq!(world.placement(1).node, node_id(3));
}

#[test]
fn a_volume_is_created_with_valid_constraints_or_not_at_all() {
    let (mut world, id) = (world(), VolumeId([1; 16]));
    let configure = |id, constraint| Command::Volume(Box::new(configure_volume("default", "data", id, constraint)));
    assert_eq!(world.err(configure(Some(id), "home")), Code::Invalid);
    world.ok(configure(Some(id), "zone==a"));
    world.ok(configure(None, "zone==b"));
    assert_eq!(world.state.volumes[&id].options.constraints, ["zone==b"]);
}
