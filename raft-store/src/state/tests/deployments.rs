use super::*;
use crate::limits::FEATURE_LEVEL;

fn world() -> World {
    let mut world = World::new();
    world.ok(Command::SetFeatureLevel { level: FEATURE_LEVEL });
    world
}

fn shop(world: &World) -> &DeploymentRecord {
    world.state.deployments.values().find(|record| record.key.name == "my_shop").unwrap()
}

fn begin(world: &mut World, n: u8) {
    let revision = world.state.deployments.values().next().map_or(0, |record| record.revision);
    world.ok(deploy("my_shop", DeployAsk::Begin(begin_order(n, revision))));
}

fn end(turn: Turn, error: Option<Refusal>) -> Command {
    deploy("my_shop", DeployAsk::End { turn, ending: Ending { notes: vec![], error } })
}

#[test]
fn only_the_present_runner_writes_and_its_successor_learns_what_it_has_written() {
    let mut world = world();
    begin(&mut world, 1);
    world.ok(deploy("my_shop", step(turn(1, 1), create_service("web", 1))));
    assert_eq!(world.state.audit.last().unwrap().verb, "create-service", "it counts as what it holds");
    assert_eq!(world.no(deploy("my_shop", step(turn(1, 1), create_service("web", 1)))), codes::EXISTS);
    world.ok_from(2, deploy("my_shop", DeployAsk::Claim(turn(1, 1))));
    assert_eq!(world.no(deploy("my_shop", DeployAsk::Claim(turn(1, 1)))), codes::ORDER_OVER, "one of two wins");
    assert_eq!(world.no(deploy("my_shop", step(turn(1, 1), create_service("db", 1)))), codes::ORDER_OVER);
    assert_eq!(world.no(end(turn(1, 1), None)), codes::ORDER_OVER);
    let order = shop(&world).running().unwrap();
    assert_eq!((order.runner.node, &order.task[..]), (node_id(2), &b"task"[..]));
    assert_eq!(order.steps, [step_name("create-service", "default/web")].into());
    assert_eq!(world.no(deploy("my_shop", step(turn(1, 2), cordon(1)))), codes::ORDER_OVER, "no work of orders");
    world.ok(end(turn(1, 2), None));
    assert!(shop(&world).versions[0].has_worked && world.state.deploying().next().is_none());
}

#[test]
fn a_later_order_takes_the_place_of_an_earlier_one_unless_its_plan_is_old() {
    let mut world = world();
    begin(&mut world, 1);
    assert_eq!(world.no(deploy("my_shop", DeployAsk::Begin(begin_order(2, 0)))), codes::REVISION);
    begin(&mut world, 2);
    let (_, first) = world.state.order(turn(1, 1).order).unwrap();
    assert_eq!(first.ending.as_ref().unwrap().error.as_ref().unwrap().code, codes::CANCELLED);
    assert_eq!(world.no(deploy("my_shop", step(turn(1, 1), create_service("web", 1)))), codes::ORDER_OVER);
    assert_eq!(world.no(deploy("My shop", DeployAsk::Begin(begin_order(3, 0)))), codes::INVALID);
}

#[test]
fn a_version_that_has_worked_outlasts_many_that_fail() {
    let mut world = world();
    begin(&mut world, 1);
    world.ok(end(turn(1, 1), None));
    (2..=30).for_each(|n| begin(&mut world, n));
    let numbers: Vec<u64> = shop(&world).versions.iter().map(|version| version.number).collect();
    assert_eq!(numbers, [1, 22, 23, 24, 25, 26, 27, 28, 29, 30]);
    assert!(world.state.order(turn(1, 1).order).is_none() && shop(&world).orders.len() == 5);
}

#[test]
fn a_large_order_comes_in_parts_up_to_its_bound() {
    let mut world = world();
    let stage = |n: u8, at: usize, bytes: usize| {
        deploy("my_shop", DeployAsk::Stage { order: turn(n, 1).order, at: at as u32, bytes: vec![n; bytes] })
    };
    world.ok(stage(1, 0, 100));
    world.ok(stage(2, 0, ORDER_BYTES_MAX - 10));
    assert_eq!(world.no(stage(1, 100, 100)), codes::REVISION, "another client has come in between");
    assert_eq!(world.no(stage(2, ORDER_BYTES_MAX - 10, 11)), codes::LIMIT);
    world.ok(deploy("my_shop", DeployAsk::Begin(NewOrder { bytes: ORDER_BYTES_MAX as u32, ..begin_order(2, 0) })));
    assert_eq!(shop(&world).versions[0].wishes.len(), ORDER_BYTES_MAX - 4);
}

#[test]
fn a_project_that_is_down_is_forgotten_after_an_hour() {
    let mut world = world();
    begin(&mut world, 1);
    let down = NewOrder { removes: true, task_bytes: 10, ..begin_order(2, shop(&world).revision) };
    world.ok(deploy("my_shop", DeployAsk::Begin(down)));
    world.ok(end(turn(2, 1), None));
    assert!(shop(&world).versions.is_empty());
    world.at_ms += 3_600_001;
    world.ok(deploy("other", DeployAsk::Begin(begin_order(3, 0))));
    assert_eq!(world.state.deployments.len(), 1);
}

#[test]
fn a_token_begins_and_cancels_orders_of_its_tenant_and_runs_none() {
    let mut world = world();
    world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Quota::default() });
    let mut ask = |tenant: &str, ask: DeployAsk| {
        let actor = Actor { tenant: Some(name(tenant)), ..Actor::fabric(node_id(1)) };
        world.ask_as(actor, None, deploy("my_shop", ask)).map(drop).map_err(|refusal| refusal.code)
    };
    let denied = Err(codes::DENIED.to_owned());
    assert_eq!(ask("acme", DeployAsk::Begin(begin_order(1, 0))), denied);
    assert_eq!(ask("default", DeployAsk::Begin(begin_order(1, 0))), Ok(()));
    assert_eq!(ask("acme", step(turn(1, 1), put_image("acme", "x", 1))), denied);
    assert_eq!(ask("default", step(turn(1, 1), put_image("acme", "x", 1))), denied);
    assert_eq!(ask("default", DeployAsk::Claim(turn(1, 1))), denied);
    assert_eq!(ask("default", DeployAsk::Cancel { order: turn(1, 1).order }), Ok(()));
}
