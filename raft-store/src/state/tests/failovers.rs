//! The maximum loss of a failover, its report, and the return to the old primary.

use fabric::model::MaxLoss;

use super::*;
use crate::command::FailoverCommand;

const VOLUMES: [&str; 2] = ["data", "wal"];

pub(crate) fn set_max_loss(volume: &str, new_id: Option<VolumeId>, max_loss: MaxLoss) -> Command {
    let VolumeCommand::Configure(mut request) = constraints::configure_volume("default", volume, new_id, "zone==a")
    else {
        unreachable!()
    };
    request.size_bytes = new_id.map(|_| GIB);
    FailoverCommand::Configure { request, max_loss }.into()
}

fn volume<'a>(world: &'a World, volume: &str) -> &'a VolumeRecord {
    world.state.volume_by_name(&name("default"), &name(volume)).unwrap()
}

/// Two machines share their volumes on node 2. The copies on node 3 lack `loss_ms` of writes.
fn assessed(loss_ms: u64) -> World {
    let mut world = World::at_level(6);
    for number in [1, 2] {
        let mut spec = spec(GIB);
        spec.options.volumes = vec!["data:/data".into(), "wal:/wal".into()];
        world.run(number, spec, 2);
    }
    for of in VOLUMES {
        let report = VolumeCommand::ReportCopies { volume: volume(&world, of).id, epoch: 1, copies: vec![node_id(3)] };
        world.ok_from(2, Command::Volume(Box::new(report)));
        world.ok(assess(&world, of, loss_ms));
    }
    world
}

fn assess(world: &World, of: &str, loss_ms: u64) -> Command {
    let &VolumeRecord { id: volume, revision, .. } = volume(world, of);
    FailoverCommand::Assess { volume, epoch: 1, revision, to: node_id(3), synced_ms: 5, until_ms: 5 + loss_ms }.into()
}

fn resume(world: &World, of: &str) -> Command {
    volume_command(VolumeCommand::Resume { volume: volume(world, of).id, epoch: 2, as_of_ms: 5 })
}

fn cancel(world: &World, epoch: u64) -> Command {
    FailoverCommand::Cancel { volume: volume(world, "data").id, epoch }.into()
}

fn accept() -> Command {
    FailoverCommand::AcceptLoss { tenant: name("default"), name: name("data"), expected_revision: None }.into()
}

#[test]
fn limit_follows_the_interval_unless_it_is_set() {
    let mut world = assessed(60_001);
    let limit = |interval_ms| VolumeRecord { interval_ms, ..volume(&world, "data").clone() }.max_loss_ms();
    assert_eq!([1_000, 20_000].map(limit), [Some(60_000), Some(120_000)]);
    for (text, is_blocked) in [("any", false), ("default", true), ("2m", false), ("0s", true)] {
        world.ok(set_max_loss("data", None, MaxLoss::parse(text).unwrap()));
        assert_eq!(volume(&world, "data").options.max_loss.to_string(), text);
        assert_eq!(volume(&world, "data").blocked_failover().is_some(), is_blocked, "{text}");
    }
    assert_eq!(["", "5", "s", "-1s", "366d", "99999999999999999d"].map(MaxLoss::parse), [None; 6]);
}

#[test]
fn acceptance_covers_the_group_but_no_larger_or_later_loss() {
    assert_eq!(assessed(60_000).err(accept()), Code::InUse);
    let mut world = assessed(90_000);
    world.ok(accept());
    assert!(volume(&world, "wal").allows_loss(90_000) && !volume(&world, "wal").allows_loss(90_001));
    world.ok_from(2, cancel(&world, 1));
    assert!(!volume(&world, "data").allows_loss(90_000));
}

#[test]
fn assessment_of_an_outdated_record_cannot_shorten_or_revive_a_loss() {
    let mut world = assessed(9_000);
    let [shorter, first, longer] = [0, 10_000, 11_000].map(|loss_ms| assess(&world, "data", loss_ms));
    world.ok(first);
    assert_eq!(world.err(shorter), Code::Revision);
    world.ok(longer.clone());
    world.ok_from(2, cancel(&world, 1));
    assert_eq!(world.err(longer), Code::Revision);
}

#[test]
fn group_returns_to_a_primary_that_is_back_before_the_start() {
    let mut world = assessed(9_000);
    world.takeover(1, 2, &[3], 1).unwrap();
    assert_eq!(world.err_from(1, cancel(&world, 2)), Code::InUse, "only the old primary has the writes");
    world.ok_from(2, cancel(&world, 2));
    assert_eq!(world.err_from(3, resume(&world, "wal")), Code::StaleEpoch);
    world.ok_from(2, Command::Confirm { machine: machine_id(2), epoch: 3 });
    for volume in VOLUMES.map(|it| volume(&world, it)) {
        assert_eq!(volume.primary.map(|it| (it.node, it.settled)), Some((node_id(2), true)));
        assert!(volume.options.losses.is_empty() && volume.options.failover.is_none());
    }
}

#[test]
fn committed_failover_records_its_loss_until_it_is_acknowledged() {
    let mut world = assessed(9_000);
    world.takeover(1, 2, &[3], 1).unwrap();
    world.ok_from(3, resume(&world, "wal"));
    assert_eq!(world.err_from(2, cancel(&world, 2)), Code::InUse);
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    for (epoch, expected) in [(0, vec![9_000]), (1, vec![])] {
        world.ok(FailoverCommand::Acknowledge { tenant: name("default"), name: name("data"), epoch }.into());
        assert_eq!(volume(&world, "data").open_losses().map(|it| it.loss_ms()).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn takeover_that_races_with_a_cancellation_is_still_reported() {
    let mut world = assessed(9_000);
    world.ok_from(2, cancel(&world, 1));
    world.takeover(1, 2, &[3], 1).unwrap();
    world.ok_from(3, resume(&world, "data"));
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert_eq!(volume(&world, "data").open_losses().count(), 1);
}

/// No machine uses the volumes any more, and node 2 has just cancelled the assessment of `data`.
fn cancelled() -> World {
    let mut world = assessed(9_000);
    for number in [1, 2] {
        world.ok(set_desired(number, Desired::Deleted));
        world.ok_from(2, Command::Forget { machine: machine_id(number), epoch: 1 });
    }
    world.ok_from(2, cancel(&world, 1));
    world
}

/// Settles `data` on node 3, and returns the two nodes of each loss.
fn settled_losses(mut world: World) -> Vec<(NodeId, NodeId)> {
    world.ok_from(3, volume_command(VolumeCommand::Settle { volume: volume(&world, "data").id, epoch: 2 }));
    volume(&world, "data").open_losses().map(|it| (it.from, it.to)).collect()
}

#[test]
fn placement_that_races_with_a_cancellation_is_refused() {
    let (mut world, mut spec) = (assessed(9_000), spec(GIB));
    spec.options.volumes = vec!["data:/data".into()];
    world.create(3, spec);
    let proposal = Command::Place { items: vec![place_item(3, world.machine(3).epoch, &[3])] };
    world.ok_from(2, cancel(&world, 1));
    let Outcome::Placed { items } = world.ok(proposal) else { unreachable!() };
    assert!(matches!(&items[0], PlaceResult::Refused { refusal, .. } if refusal.code == Code::StaleEpoch));
    assert!(matches!(world.place(3, &[2]), PlaceResult::Placed { .. }));
}

#[test]
fn unused_volume_reports_a_loss_after_a_promotion_but_not_after_a_handover() {
    for (actor, expected) in [(1, vec![(node_id(2), node_id(3))]), (2, vec![])] {
        let mut world = cancelled();
        let command = VolumeCommand::SetPrimary { volume: volume(&world, "data").id, epoch: 1, to: node_id(3) };
        world.ok_from(actor, volume_command(command));
        assert_eq!(settled_losses(world), expected);
    }
}

#[test]
fn primary_can_take_back_an_unassessed_promotion() {
    let mut world = cancelled();
    world.ok(volume_command(VolumeCommand::SetPrimary { volume: volume(&world, "data").id, epoch: 1, to: node_id(3) }));
    assert!(world.state.can_cancel_failover(volume(&world, "data"), node_id(2)));
}

#[test]
fn volumes_return_after_their_machines_failed_to_start_on_the_copy() {
    let mut world = assessed(9_000);
    world.takeover(1, 2, &[3], 1).unwrap();
    for machine in [1, 2].map(machine_id) {
        world.ok_from(
            3,
            Command::Failed { machine, epoch: 2, reason: "no image".into(), back_off_ms: 0, keep_on_node: false },
        );
    }
    world.ok_from(2, cancel(&world, 2));
    assert_eq!(VOLUMES.map(|it| volume(&world, it).primary.unwrap().node), [node_id(2); 2]);
}

/// The group has failed over to node 3, where the copy of `wal` is corrupt.
fn promoted_with_damage() -> World {
    let mut world = assessed(9_000);
    world.takeover(1, 2, &[3], 1).unwrap();
    let (volume, reason) = (volume(&world, "wal").id, Some("corrupt blocks".to_owned()));
    let report = VolumeCommand::Damaged { volume, epoch: 2, reason, is_mountable: true };
    world.ok_from(3, Command::Volume(Box::new(report)));
    world
}

#[test]
fn promoted_copy_does_not_settle_while_a_sibling_is_damaged() {
    let mut world = promoted_with_damage();
    let settle = VolumeCommand::Settle { volume: volume(&world, "data").id, epoch: 2 };
    assert_eq!(world.err_from(3, Command::Volume(Box::new(settle))), Code::LastCopy);
    assert!(world.state.secondary_nodes(volume(&world, "data")).contains(&node_id(2)));
}

#[test]
fn promoted_copy_reports_its_loss_after_an_abandoned_repair() {
    let mut world = promoted_with_damage();
    for accept_damage in [false, true] {
        let (tenant, name, to) = (name("default"), name("wal"), Some(node_id(2)));
        let repair = VolumeCommand::Repair { tenant, name, accept_damage, to, expected_revision: None };
        world.ok(Command::Volume(Box::new(repair)));
    }
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert_eq!(VOLUMES.map(|it| volume(&world, it).open_losses().count()), [1; 2]);
}

#[test]
fn removed_copy_is_no_longer_offered() {
    let mut world = assessed(90_000);
    world.ok(remove_node(3, true));
    let data = volume(&world, "data");
    assert_eq!((data.blocked_failover(), world.state.pending_failover(data)), (None, None));
    assert_eq!(world.err(accept()), Code::InUse);
}

#[test]
fn use_is_counted_when_the_first_machine_starts() {
    let mut world = assessed(0);
    let before = volume(&world, "data").options.uses.count;
    assert_eq!(world.state.absence_limits_ms(node_id(2)).count(), 2);
    for number in [1, 2] {
        assert!(world.state.is_volume_in_use(volume(&world, "data")));
        world.ok(set_desired(number, Desired::Stopped));
    }
    assert_eq!(world.state.absence_limits_ms(node_id(2)).count(), 0);
    for number in [1, 2] {
        world.ok(set_desired(number, Desired::Running));
        assert_eq!(volume(&world, "data").options.uses.count, before + 1);
    }
}

#[test]
fn new_volume_is_unstarted_only_where_no_machine_ran() {
    for (next, expected) in [(2, Vec::<u64>::new()), (3, vec![1])] {
        let (mut world, mut spec, machine) = (World::new(), spec(GIB), machine_id(1));
        world.ok(Command::SetFeatureLevel { level: 6 });
        spec.options.volumes = vec!["data:/data".into()];
        world.create(1, spec);
        world.place(1, &[2]);
        world.ok_from(
            2,
            Command::Failed { machine, epoch: 1, reason: "no image".into(), back_off_ms: 0, keep_on_node: false },
        );
        assert!(!volume(&world, "data").is_unstarted(1), "the machine may still run there");
        world.place(1, &[next]);
        world.ok_from(next, Command::Confirm { machine, epoch: 2 });
        assert_eq!(volume(&world, "data").options.unstarted_epochs, expected);
    }
}
