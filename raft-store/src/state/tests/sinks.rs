use fabric::limits::AUDIT_ENTRIES_MAX;

use super::*;
use crate::state::sinks::SINK_STORE_LEVEL;

fn world(level: u32) -> World {
    let mut world = World::at_level(level);
    world.ok(put_sink(None, Topic::Events));
    world
}

fn sink(world: &World) -> &PolicyRecord {
    world.state.policies_of(PolicyKind::Sink).next().unwrap()
}

fn report_failure(world: &mut World, watermark: u64) {
    let (key, revision) = (sink(world).key.clone(), sink(world).revision);
    let status = PolicyStatus { key, revision, watermark, problem: Some("503".into()) };
    world.ok(policy(PolicyCommand::UpdateStatus(vec![status])));
}

/// Bypasses `World`, which checks the whole audit log after each entry.
fn overfill_audit(world: &mut World) {
    let command = Command::SetFeatureLevel { level: world.state.settings.feature_level };
    let envelope = Envelope { actor: Actor::system(node_id(1)), idempotency: None, at_ms: 0, command };
    for _ in 0..AUDIT_ENTRIES_MAX + 50 {
        world.index += 1;
        world.state.apply(EntryContext::of(world.index, 1, &envelope), &envelope).unwrap();
    }
}

#[test]
fn mixed_cluster_keeps_cursors_in_the_ledger_without_auditing_them() {
    let mut world = world(SINK_STORE_LEVEL - 1);
    let count = world.state.settings.audit_count;
    report_failure(&mut world, 99);
    world.ok(put_sink(None, Topic::Audit));
    assert_eq!((world.state.settings.audit_count, sink(&world).watermark), (count + 1, 99), "a replaced sink resumes");
    assert_eq!(world.err(policy(PolicyCommand::HandOverSinks { copied_to: 0 })), Code::FeatureLevel);
}

#[test]
fn backlog_and_alerts_stay_until_they_are_handed_over() {
    let mut world = world(SINK_STORE_LEVEL - 1);
    let cursor = sink(&world).watermark;
    world.ok(put_sink(Some("default"), Topic::Usage));
    world.ok(report_usage(1, "default", 0));
    world.ok(alert_command("db", true));
    report_failure(&mut world, cursor);
    overfill_audit(&mut world);
    world.ok(Command::SetFeatureLevel { level: SINK_STORE_LEVEL });
    let state = &world.state;
    assert_eq!((state.audit_oldest(), state.alerts.len(), state.metering.undelivered.len()), (cursor, 1, 1));

    let copied_to = world.index;
    world.ok(policy(PolicyCommand::HandOverSinks { copied_to }));
    assert!(!world.state.needs_sink_handover() && sink(&world).problem.is_none());
    assert_eq!((world.state.audit.len(), sink(&world).watermark), (AUDIT_ENTRIES_MAX, cursor));
}

#[test]
fn ledger_holds_no_delivery_state_at_level_5() {
    let mut world = world(SINK_STORE_LEVEL);
    let before = sink(&world).clone();
    report_failure(&mut world, 99);
    world.ok(alert_command("db", true));
    overfill_audit(&mut world);
    assert_eq!((sink(&world), world.state.audit.len()), (&before, AUDIT_ENTRIES_MAX));
    assert!(!world.state.needs_sink_handover());
}

#[test]
fn alerts_stay_in_the_audit_log_but_produce_events_only_below_level_5() {
    let mut world = world(SINK_STORE_LEVEL - 1);
    world.ok(alert_command("db", true));
    world.ok(Command::SetFeatureLevel { level: SINK_STORE_LEVEL });
    world.ok(alert_command("db", true));
    let entries: Vec<_> = world.state.audit.iter().filter(|entry| entry.verb == "begin-trouble").collect();
    assert_eq!(entries[0].result, entries[1].result);
    assert!(!world.state.is_copy_of_alert(entries[0]) && world.state.is_copy_of_alert(entries[1]));
}
