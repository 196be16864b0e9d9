//! Operators' control over nodes: locked settings and dedications.

use super::*;

const WORKER: u8 = 4;

fn world(level: u32) -> World {
    let mut world = World::at_level(level);
    world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Default::default() });
    world
}

fn drain(on: bool) -> Command {
    patch_node(WORKER, NodePatch { cordoned: Some(on), draining: Some(on), ..NodePatch::default() })
}

fn dedicate(node: u8, tenant: Option<&str>) -> Command {
    tenant_policy(TenantPolicyCommand::Dedicate { node: node_id(node), tenant: tenant.map(name) })
}

fn require_dedicated(tenant: &str, required: bool) -> Command {
    tenant_policy(TenantPolicyCommand::RequireDedicated {
        required,
        tenant: name(tenant),
        change: Box::default(),
        expected_revision: None,
    })
}

#[test]
fn a_worker_undoes_only_its_own_cordon() {
    let mut world = world(5);
    world.ok_from(WORKER, drain(true));
    world.ok_from(WORKER, drain(false));
    world.ok_from(WORKER, drain(true));
    world.ok(cordon(WORKER));
    // Cordoning itself again must not let the worker lift the operator's cordon.
    world.ok_from(WORKER, cordon(WORKER));
    assert_eq!(world.err_from(WORKER, drain(false)), Code::Denied);
    let end_drain = patch_node(WORKER, NodePatch { draining: Some(false), ..NodePatch::default() });
    assert_eq!(world.err_from(WORKER, end_drain), Code::Denied);
    world.ok(drain(false));
}

#[test]
fn existing_cordons_are_locked_from_level_5() {
    let mut world = world(4);
    world.ok(cordon(WORKER));
    world.ok_from(WORKER, drain(false));
    world.ok(cordon(WORKER));
    world.ok(Command::SetFeatureLevel { level: 5 });
    assert_eq!(world.err_from(WORKER, drain(false)), Code::Denied);
}

#[test]
fn a_daemon_cannot_override_an_operators_zone_or_labels() {
    let zone: fn(&str) -> NodePatch = |zone| NodePatch { zone: Some(zone.into()), ..NodePatch::default() };
    let label: fn(&str) -> NodePatch = |value| {
        let labels = LabelPatch { set: [("disk".into(), value.into())].into(), remove: Vec::new() };
        NodePatch { labels, ..NodePatch::default() }
    };
    for node in [2, WORKER] {
        let (mut world, daemon) = (world(5), Actor::system(node_id(node)));
        for set in [zone, label] {
            world.apply_as(daemon.clone(), None, patch_node(node, set("a"))).unwrap();
            world.ok(patch_node(node, set("a")));
            assert_eq!(
                world.apply_as(daemon.clone(), None, patch_node(node, set("b"))).unwrap_err().code,
                Code::Denied
            );
            world.ok(patch_node(node, set("c")));
        }
        world.ok(remove_node(node, true));
    }
}

#[test]
fn a_tenant_that_requires_dedicated_nodes_gets_no_shared_node() {
    assert_eq!(world(4).err(require_dedicated("default", true)), Code::FeatureLevel);
    let mut world = world(5);
    world.ok(dedicate(3, Some("default")));
    assert!(world.state.last_dedicated_warning(node_id(3)).unwrap().ends_with("on shared nodes"));
    world.ok(require_dedicated("default", true));
    assert!(world.state.last_dedicated_warning(node_id(3)).unwrap().contains("cannot be scheduled"));
    world.ok(remove_node(3, true));
    world.create(1, spec(GIB));
    assert!(matches!(world.place(1, &[2]), PlaceResult::Refused { .. }));
    let token = Actor { node: node_id(1), subject: "token".into(), tenant: Some(name("default")) };
    assert_eq!(world.apply_as(token, None, require_dedicated("default", false)).unwrap_err().code, Code::Denied);
    world.ok(require_dedicated("default", false));
    assert!(matches!(world.place(1, &[2]), PlaceResult::Placed { .. }));

    world.ok(require_dedicated("acme", true));
    world.ok(Command::DeleteTenant { name: name("acme"), expected_revision: None });
    assert!(!world.state.has_pools());
}

#[test]
fn removing_the_last_dedicated_node_keeps_the_isolation_from_level_7() {
    let mut world = world(6);
    world.ok(dedicate(3, Some("default")));
    world.ok(remove_node(3, true));
    assert!(world.state.is_in_pool(node_id(2), &name("default")));
    assert_eq!(world.state.upgrade_impacts()[0].resource, "tenant default");
    world.ok(Command::SetFeatureLevel { level: 7 });
    world.create(1, spec(GIB));
    assert!(matches!(world.place(1, &[2]), PlaceResult::Refused { .. }));
    world.ok(require_dedicated("default", false));
    assert!(matches!(world.place(1, &[2]), PlaceResult::Placed { .. }));
}

#[test]
fn a_misplaced_machine_is_reported_and_cannot_grow_from_level_5() {
    for level in [4, 5] {
        let mut world = world(level);
        world.run(1, spec(GIB), 2);
        assert!(world.state.dedication_warnings(node_id(2), Some(&name("acme")))[0].contains("node relocate"));
        assert!(world.state.dedication_warnings(node_id(3), Some(&name("acme"))).is_empty());
        world.ok(dedicate(2, Some("acme")));
        assert_eq!(world.state.describe_misplaced(node_id(2)).unwrap(), "1 machine of tenant default");
        world.ok(update(1, spec(GIB / 2), world.machine(1).revision));
        assert_eq!(world.apply(update(1, spec(GIB), world.machine(1).revision)).is_ok(), level == 4);
    }
}

#[test]
fn dedications_are_audited_with_their_tenants_from_level_5() {
    let audited = |level| {
        let mut world = world(level);
        [Some("acme"), Some("default"), None].map(|tenant| {
            world.ok(dedicate(3, tenant));
            world.state.audit.back().unwrap().target.clone()
        })
    };
    assert_eq!(audited(4), ["n3"; 3]);
    assert_eq!(
        audited(5),
        ["n3 to tenant acme", "n3 to tenant default, previously acme", "n3 to all tenants, previously default"]
    );
}
