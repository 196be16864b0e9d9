use fabric::limits::{BALANCE_COOLDOWN, BALANCE_MOVES_MAX};

use super::*;

fn set_balancing(after_ms: Option<u64>) -> Command {
    setting(SettingCommand::Balance { after_ms })
}

fn rebalance(machines: impl IntoIterator<Item = u8>) -> Command {
    let machines = machines.into_iter().map(machine_id).collect();
    setting(SettingCommand::Rebalance { machines, reason: "n1 is fuller than n2".into() })
}

#[test]
fn machine_is_rebalanced_at_most_once_an_hour() {
    let mut world = World::new();
    assert_eq!(world.err(set_balancing(Some(60_000))), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 3 });
    assert_eq!(world.err(set_balancing(Some(10))), Code::Invalid);
    assert_eq!(world.err(rebalance([1])), Code::Denied, "it was not requested");
    assert_eq!(world.err_from(4, set_balancing(Some(60_000))), Code::Denied, "a worker speaks for itself");
    world.ok(set_balancing(Some(60_000)));
    world.create(1, spec(GIB));
    world.create(2, spec(GIB));
    world.ok(rebalance([1, 2]));
    let entry = world.state.audit.back().unwrap();
    assert_eq!((&*entry.verb, &*entry.target, &*entry.result), ("balance", "m1, m2", "ok: n1 is fuller than n2"));
    world.ok(rebalance([3]));
    assert_eq!(world.err(rebalance([4, 2])), Code::TooEarly);
    // The cooldown survives switching balancing off and on.
    world.ok(set_balancing(None));
    assert_eq!(world.err(rebalance([4])), Code::Denied);
    world.ok(set_balancing(Some(60_000)));
    assert!(world.state.in_balance_cooldown(machine_id(2), world.at_ms));
    world.at_ms += BALANCE_COOLDOWN.as_millis() as u64;
    world.ok(rebalance([2]));
    assert_eq!(world.state.settings.extension.balanced.len(), 1, "those of before are forgotten");
}

#[test]
fn rebalance_moves_per_hour_are_limited() {
    let mut world = World::at_level(3);
    world.ok(set_balancing(Some(60_000)));
    let machines = |count: usize| {
        let all = (0..count as u128).map(|n| MachineId(n.to_be_bytes())).collect();
        setting(SettingCommand::Rebalance { machines: all, reason: String::new() })
    };
    assert_eq!(world.err(machines(BALANCE_MOVES_MAX + 1)), Code::Limit);
    world.ok(machines(BALANCE_MOVES_MAX));
    assert_eq!(world.err(rebalance([200])), Code::Limit);
}

#[test]
fn cluster_backup_status_resets_when_the_target_changes() {
    let mut world = World::at_level(3);
    let plan = |to: &str| setting(SettingCommand::BackUp { plan: Some(Box::new(backup_plan(to))) });
    assert_eq!(world.err(plan("s3://b")), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 4 });
    assert_eq!(world.err(plan("")), Code::Invalid);
    let report = |created_ms, problem: Option<&str>| {
        setting(SettingCommand::BackedUp { created_ms, problem: problem.map(str::to_owned) })
    };
    world.ok(report(Some(5), None));
    assert_eq!(world.state.settings.extension.backup, None, "it was not requested");
    world.ok(plan("s3://b"));
    world.ok(report(Some(5), None));
    world.ok(report(None, Some("it is full")));
    let stored = world.state.settings.extension.backup.clone().unwrap();
    assert_eq!((stored.last_ms, stored.problem.as_deref()), (Some(5), Some("it is full")));
    assert!(stored.last_attempt_ms > 0);
    world.ok(plan("s3://b"));
    assert_eq!(world.state.settings.extension.backup.as_ref().unwrap().last_ms, Some(5));
    world.ok(plan("/mnt/backup"));
    assert_eq!(world.state.settings.extension.backup.as_ref().unwrap().last_ms, None);
    world.ok(setting(SettingCommand::BackUp { plan: None }));
    assert_eq!(world.state.settings.extension.backup, None);
}
