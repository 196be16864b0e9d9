use super::*;
use crate::feed::FeedView;
use crate::limits::FEATURE_LEVEL;

/// Tenants `default` and `acme` have two networks each. `acme/twin` uses the same subnet as `default/back`.
fn world() -> World {
    let mut world = World::at_level(FEATURE_LEVEL);
    world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Quota::default() });
    for (tenant, it, number) in
        [("default", "front", 1), ("default", "back", 2), ("acme", "lan", 3), ("acme", "twin", 2)]
    {
        let subnets = vec![format!("10.{number}.0.0/29").parse().unwrap()];
        world.ok(Command::CreateNetwork { tenant: name(tenant), name: name(it), subnets, mtu: None, firewall: vec![] });
    }
    world
}

fn error_code_of(world: &mut World, command: Command) -> Code {
    world.apply_as(Actor::system(node_id(1)), None, command).unwrap_err().code
}

fn peers(world: &World, tenant: &str, network: &str) -> Vec<String> {
    let network = world.state.network_by_name(&name(tenant), &name(network)).unwrap();
    world.state.peered_networks(network).map(|other| other.name.to_string()).collect()
}

#[test]
fn route_requires_both_tenants_and_is_deleted_with_a_network() {
    let mut world = world();
    world.ok(put_policy("default", "front", routes(&["default/back", "acme/lan", "acme/twin", "nobody/nothing"])));
    assert_eq!([peers(&world, "default", "front"), peers(&world, "default", "back")], [["back"], ["front"]]);
    assert_eq!(error_code_of(&mut world, put_policy("acme", "twin", routes(&["default/front"]))), Code::Overlap);
    world.ok(put_policy("acme", "lan", routes(&["default/front"])));
    assert_eq!(peers(&world, "default", "front"), ["lan", "back"]);
    world.ok(put_policy("default", "back", routes(&[])));
    assert_eq!(peers(&world, "default", "front"), ["lan"]);
    let lan = world.state.network_by_name(&name("acme"), &name("lan")).unwrap().clone();
    world.ok(Command::DeleteNetwork { tenant: lan.tenant.clone(), name: lan.name.clone(), expected_revision: None });
    world.ok(Command::CreateNetwork {
        tenant: lan.tenant,
        name: lan.name,
        subnets: lan.subnets,
        mtu: None,
        firewall: vec![],
    });
    world.ok(put_policy("acme", "lan", routes(&["default/front"])));
    assert!(peers(&world, "default", "front").is_empty(), "the new network was not agreed to");
}

#[test]
fn vpn_clients_have_unique_addresses_keys_and_one_gateway() {
    let mut world = world();
    for n in 1..=5 {
        world.ok(put_policy("default", &format!("c{n}"), vpn_client("front", n, vec![])));
    }
    assert_eq!(error_code_of(&mut world, put_policy("default", "c6", vpn_client("front", 6, vec![]))), Code::Limit);
    assert_eq!(error_code_of(&mut world, put_policy("acme", "c1", vpn_client("lan", 1, vec![]))), Code::Exists);
    assert_eq!(
        error_code_of(&mut world, put_policy("acme", "c1", vpn_client("lan", 9, vec![[10, 3, 0, 1].into()]))),
        Code::Invalid
    );
    world.ok(put_policy("default", "front", routes(&["default/back"])));
    let view = FeedView::from_state(&world.state, node_id(1), (1, 9), vec![]);
    assert_eq!((view.networks[0].neighbours.len(), view.networks[0].routed.len()), (5, 1));
    assert_eq!(FeedView::decode((view.at, view.at_ms), &view.encode()), Ok(view));

    let key = PolicyKey::new(PolicyKind::Client, Some(&name("default")), "c1");
    let before = world.state.policies[&key].revision;
    world.state.set_vpn_gateway(node_id(2), &key, before).unwrap();
    world.state.set_vpn_gateway(node_id(1), &key, before).unwrap();
    assert!(world.state.set_vpn_gateway(node_id(3), &key, before).is_err());
    assert_eq!(world.state.policies[&key].client().unwrap().gateways, [node_id(2), node_id(1)]);
}
