use super::*;
use crate::limits::FEATURE_LEVEL;

fn world() -> World {
    World::at_level(FEATURE_LEVEL)
}

fn shop_deployment(world: &World) -> &DeploymentRecord {
    world.state.deployments.values().find(|record| record.key.name == "my_shop").unwrap()
}

fn begin_request(world: &mut World, n: u8) {
    let revision = world.state.deployments.values().next().map_or(0, |record| record.revision);
    world.ok(deploy("my_shop", DeployAction::Begin(new_request(n, revision))));
}

fn end_command(token: FencingToken, error: Option<Refusal>) -> Command {
    deploy("my_shop", DeployAction::End { token, result: DeploymentResult { notes: vec![], error } })
}

#[test]
fn only_the_current_executor_registers_an_image() {
    let mut world = world();
    begin_request(&mut world, 1);
    let register = |image| deploy("my_shop", deploy_step(fencing_token(1, 1), super::images::register_image(image, 1)));
    world.ok(register("first"));
    assert_eq!(
        shop_deployment(&world).running().unwrap().completed_steps,
        [step_name("put-image", "default/first")].into()
    );
    world.ok_from(2, deploy("my_shop", DeployAction::Claim(fencing_token(1, 1))));
    assert_eq!(world.err(register("second")), Code::OrderOver);
}

#[test]
fn only_the_current_executor_writes_and_steps_are_recorded() {
    let mut world = world();
    begin_request(&mut world, 1);
    world.ok(deploy("my_shop", deploy_step(fencing_token(1, 1), create_service("web", 1))));
    assert_eq!(world.state.audit.last().unwrap().verb, "create-service", "it counts as what it holds");
    assert_eq!(world.err(deploy("my_shop", deploy_step(fencing_token(1, 1), create_service("web", 1)))), Code::Exists);
    world.ok_from(2, deploy("my_shop", DeployAction::Claim(fencing_token(1, 1))));
    assert_eq!(
        world.err(deploy("my_shop", DeployAction::Claim(fencing_token(1, 1)))),
        Code::OrderOver,
        "one of two wins"
    );
    assert_eq!(
        world.err(deploy("my_shop", deploy_step(fencing_token(1, 1), create_service("db", 1)))),
        Code::OrderOver
    );
    assert_eq!(world.err(end_command(fencing_token(1, 1), None)), Code::OrderOver);
    let request = shop_deployment(&world).running().unwrap();
    assert_eq!((request.executor.node, &request.task[..]), (node_id(2), &b"task"[..]));
    assert_eq!(request.completed_steps, [step_name("create-service", "default/web")].into());
    assert_eq!(
        world.err(deploy("my_shop", deploy_step(fencing_token(1, 2), cordon(1)))),
        Code::OrderOver,
        "no work of orders"
    );
    world.ok(end_command(fencing_token(1, 2), None));
    assert!(shop_deployment(&world).versions[0].succeeded && world.state.active_deployments().next().is_none());
}

#[test]
fn new_request_supersedes_the_running_one_unless_stale() {
    let mut world = world();
    begin_request(&mut world, 1);
    assert_eq!(world.err(deploy("my_shop", DeployAction::Begin(new_request(2, 0)))), Code::Revision);
    begin_request(&mut world, 2);
    let (_, first) = world.state.deployment_request(fencing_token(1, 1).request).unwrap();
    assert_eq!(first.result.as_ref().unwrap().error.as_ref().unwrap().code, Code::Cancelled);
    assert_eq!(
        world.err(deploy("my_shop", deploy_step(fencing_token(1, 1), create_service("web", 1)))),
        Code::OrderOver
    );
    assert_eq!(world.err(deploy("My shop", DeployAction::Begin(new_request(3, 0)))), Code::Invalid);
}

#[test]
fn resolving_completes_a_version_or_adds_one() {
    let mut world = world();
    begin_request(&mut world, 1);
    let resolve = |number, is_new_version, offset, bytes: &[u8]| {
        let (token, bytes) = (fencing_token(1, number), bytes.to_vec());
        deploy("my_shop", DeployAction::Resolve { token, is_new_version, offset, bytes })
    };
    world.ok(resolve(1, false, 0, b"file one"));
    assert_eq!(world.err(resolve(2, false, 0, b"fenced")), Code::OrderOver);
    world.ok(resolve(1, true, 5, b"two"));
    world.ok(end_command(fencing_token(1, 1), None));
    let versions = shop_deployment(&world).versions.iter().map(|it| (it.number, &it.spec[..], it.succeeded));
    assert_eq!(versions.collect::<Vec<_>>(), [(1, &b"file one"[..], false), (2, &b"file two"[..], true)]);
}

#[test]
fn successful_version_outlives_failed_ones() {
    let mut world = world();
    begin_request(&mut world, 1);
    world.ok(end_command(fencing_token(1, 1), None));
    (2..=30).for_each(|n| begin_request(&mut world, n));
    let numbers: Vec<u64> = shop_deployment(&world).versions.iter().map(|version| version.number).collect();
    assert_eq!(numbers, [1, 22, 23, 24, 25, 26, 27, 28, 29, 30]);
    assert!(world.state.deployment_request(fencing_token(2, 1).request).is_none());
    assert!(shop_deployment(&world).requests.iter().map(|request| request.version).eq(numbers));
}

#[test]
fn monitored_version_succeeds_only_with_its_monitor() {
    let mut world = world();
    begin_request(&mut world, 1);
    let (token, next) = (fencing_token(1, 1), fencing_token(9, 1));
    let monitor = deploy("my_shop", DeployAction::Monitor { token, notes: vec![], id: next.request, task: vec![1] });
    world.ok(monitor.clone());
    assert_eq!(world.err(monitor), Code::OrderOver);
    assert!(!shop_deployment(&world).versions[0].succeeded);
    world.ok(end_command(next, None));
    assert!(shop_deployment(&world).versions[0].succeeded);
}

#[test]
fn requests_belong_to_versions_by_order_whatever_their_times() {
    let mut world = world();
    begin_request(&mut world, 1);
    world.ok(end_command(fencing_token(1, 1), None));
    let mut record = shop_deployment(&world).clone();
    record.versions[0].created_ms += 3_600_000;
    assert_eq!(record.requests_of(1).count(), 1);
    let first = record.requests[0].clone();
    let again = DeploymentRequest { id: fencing_token(3, 1).request, ..first.clone() };
    record.requests.extend([DeploymentRequest { is_removal: true, version: 0, ..first }, again.clone()]);
    assert!(record.requests_of(1).eq([&again]));
}

#[test]
fn lock_outlives_later_requests_and_interrupts_none() {
    let mut world = world();
    begin_request(&mut world, 1);
    world.ok(deploy("my_shop", DeployAction::Lock(Some(fencing_token(99, 1).request))));
    assert!(shop_deployment(&world).accepts_token(fencing_token(1, 1)));
    (2..=30).for_each(|n| begin_request(&mut world, n));
    assert!(shop_deployment(&world).is_locked());
    world.ok(deploy("my_shop", DeployAction::Lock(None)));
    assert!(!shop_deployment(&world).is_locked());
}

#[test]
fn large_request_is_staged_up_to_the_size_limit() {
    let mut world = world();
    let stage = |n: u8, offset: usize, bytes: usize| {
        deploy(
            "my_shop",
            DeployAction::Stage { request: fencing_token(n, 1).request, offset: offset as u32, bytes: vec![n; bytes] },
        )
    };
    world.ok(stage(1, 0, 100));
    world.ok(stage(2, 0, DEPLOYMENT_BYTES_MAX - 10));
    assert_eq!(world.err(stage(1, 100, 100)), Code::Revision, "another client has come in between");
    assert_eq!(world.err(stage(2, DEPLOYMENT_BYTES_MAX - 10, 11)), Code::Limit);
    world.ok(deploy(
        "my_shop",
        DeployAction::Begin(NewDeploymentRequest { content_bytes: DEPLOYMENT_BYTES_MAX as u32, ..new_request(2, 0) }),
    ));
    assert_eq!(shop_deployment(&world).versions[0].spec.len(), DEPLOYMENT_BYTES_MAX - 4);
}

#[test]
fn removed_project_is_pruned_after_an_hour() {
    let mut world = world();
    begin_request(&mut world, 1);
    let down = NewDeploymentRequest {
        is_removal: true,
        version: 0,
        task_bytes: 10,
        ..new_request(2, shop_deployment(&world).revision)
    };
    world.ok(deploy("my_shop", DeployAction::Begin(down)));
    world.ok(end_command(fencing_token(2, 1), None));
    assert!(shop_deployment(&world).versions.is_empty());
    world.at_ms += 3_600_001;
    world.ok(deploy("other", DeployAction::Begin(new_request(3, 0))));
    assert_eq!(world.state.deployments.len(), 1);
}

#[test]
fn tenant_token_may_start_and_cancel_but_not_claim_requests() {
    let mut world = world();
    world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Quota::default() });
    let mut send = |tenant: &str, send: DeployAction| {
        let actor = Actor { tenant: Some(name(tenant)), ..Actor::system(node_id(1)) };
        world.apply_as(actor, None, deploy("my_shop", send)).map(drop).map_err(|refusal| refusal.code)
    };
    let denied = Err(Code::Denied);
    assert_eq!(send("acme", DeployAction::Begin(new_request(1, 0))), denied);
    assert_eq!(send("default", DeployAction::Begin(new_request(1, 0))), Ok(()));
    assert_eq!(send("acme", deploy_step(fencing_token(1, 1), put_image("acme", "x", 1))), denied);
    assert_eq!(send("default", deploy_step(fencing_token(1, 1), put_image("acme", "x", 1))), denied);
    assert_eq!(send("default", DeployAction::Claim(fencing_token(1, 1))), denied);
    assert_eq!(send("default", DeployAction::Cancel { request: fencing_token(1, 1).request }), Ok(()));
}
