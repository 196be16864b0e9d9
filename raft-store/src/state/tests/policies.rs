use fabric::model::{HOUR_MS, month_of};

use super::*;
use crate::limits::FEATURE_LEVEL;

pub(super) fn world(level: u32) -> World {
    let mut world = World::at_level(level);
    for (tenant, parent) in [("acme", None), ("sub", Some("acme")), ("other", None)] {
        world.ok(Command::CreateTenant { name: name(tenant), parent: parent.map(name), quota: Quota::default() });
    }
    world
}

fn put_budget(tenant: &str) -> Command {
    let key = PolicyKey::new(PolicyKind::Budget, Some(&name(tenant)), "");
    policy(PolicyCommand::Put { key, policy: Policy::Budget { micros: 1, stops_machines: true } })
}

/// Sets the watermark of the only policy of this kind.
fn set_watermark(world: &mut World, kind: PolicyKind, mark: u64) {
    let record = world.state.policies_of(kind).next().unwrap().clone();
    world.ok(policy(PolicyCommand::UpdateStatus(vec![PolicyStatus {
        key: record.key.clone(),
        revision: record.revision,
        watermark: mark,
        problem: None,
    }])));
}

#[test]
fn tenant_manages_own_policies_but_not_imposed_budgets() {
    let mut world = world(FEATURE_LEVEL);
    let is_allowed = |world: &mut World, tenant: &str, command: Command| {
        world.apply_as(Actor { tenant: Some(name(tenant)), ..Actor::system(node_id(1)) }, None, command).is_ok()
    };
    assert!(
        is_allowed(&mut world, "acme", put_sink(Some("sub"), Topic::Alarms))
            && is_allowed(&mut world, "sub", put_budget("sub"))
    );
    for denied in [
        put_sink(None, Topic::Alarms),
        put_sink(Some("other"), Topic::Alarms),
        policy(PolicyCommand::UpdateStatus(vec![])),
        report_usage(1, "other", 0),
    ] {
        assert!(!is_allowed(&mut world, "acme", denied));
    }
    assert!(is_allowed(&mut world, "acme", put_budget("sub")) && !is_allowed(&mut world, "sub", put_budget("sub")));
    world.ok(put_budget("acme"));
    assert!(!is_allowed(&mut world, "acme", put_budget("acme")));
    set_watermark(&mut world, PolicyKind::Budget, 100);
    let is_stopped = |world: &World, tenant| world.state.bounds_of(&name(tenant)).is_some_and(|it| it.is_over_budget);
    assert!(is_stopped(&world, "sub") && !is_stopped(&world, "other"));
    world.ok(put_budget("acme"));
    assert!(!is_stopped(&world, "sub"), "a new budget is evaluated again");
}

#[test]
fn usage_is_deduplicated_and_not_inherited_by_recreated_tenants() {
    let mut world = world(crate::state::STORE_LEVEL - 1);
    let hour = world.at_ms / HOUR_MS;
    for (batch, hour) in [(5, hour), (5, hour), (4, hour), (6, u64::MAX)] {
        world.ok(report_usage(batch, "other", hour));
    }
    let lines = |world: &World| {
        world
            .state
            .metering
            .lines_in_month(month_of(world.at_ms))
            .map(|(key, sum)| (key.tenant.clone(), sum[0]))
            .collect::<Vec<_>>()
    };
    assert_eq!((lines(&world), world.state.metering.undelivered.len()), (vec![("other".to_owned(), 2)], 0));
    world.ok(Command::DeleteTenant { name: name("other"), expected_revision: None });
    world.at_ms += 2 * HOUR_MS;
    world.ok(Command::CreateTenant { name: name("other"), parent: None, quota: Quota::default() });
    world.ok(report_usage(7, "other", hour));
    assert_eq!(lines(&world), [("other (deleted)".to_owned(), 3)]);

    world.ok(report_usage(8, "sub", hour));
    world.ok(Command::DeleteTenant { name: name("sub"), expected_revision: None });
    world.ok(report_usage(9, "sub", hour));
    assert_eq!(lines(&world)[0], ("acme".to_owned(), 2), "the tenant above pays, also for what comes late");
}

#[test]
fn newest_months_survive_a_clock_jump() {
    let mut world = world(crate::state::STORE_LEVEL - 1);
    for batch in 1..=20 {
        world.at_ms += if batch == 20 { 90_000 } else { 32 } * 24 * HOUR_MS;
        world.ok(report_usage(batch, "acme", world.at_ms / HOUR_MS));
    }
    assert_eq!(world.state.metering.lines.len(), USAGE_MONTHS_MAX);
}

#[test]
fn usage_is_rejected_with_a_retryable_code_once_it_has_left_the_ledger() {
    let refusal = world(FEATURE_LEVEL).apply_as(Actor::system(node_id(1)), None, report_usage(1, "acme", 0));
    assert_eq!(refusal.unwrap_err().code, Code::FeatureLevel);
}
