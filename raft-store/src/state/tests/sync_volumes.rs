//! Replication modes, and the copy sets of synchronous volumes.

mod histories;

use super::*;

const VOLUMES: [&str; 2] = ["data", "wal"];

fn volume<'a>(world: &'a World, volume: &str) -> &'a VolumeRecord {
    world.state.volume_by_name(&name("default"), &name(volume)).unwrap()
}

fn copy_set<'a>(world: &'a World, of: &str) -> &'a CopySet {
    &volume(world, of).options.sync.as_ref().unwrap().set
}

fn numbers(nodes: impl Iterator<Item = NodeId>) -> Vec<u8> {
    let nodes: Vec<NodeId> = nodes.collect();
    (1..=4_u8).filter(|n| nodes.contains(&node_id(*n))).collect()
}

fn primary(world: &World) -> u8 {
    numbers(volume(world, "data").primary.iter().map(|primary| primary.node))[0]
}

/// The nodes whose copy of `data` may be promoted.
fn listed(world: &World) -> Vec<u8> {
    numbers(volume(world, "data").copies.iter().map(|copy| copy.node))
}

fn dropped(world: &World) -> Vec<u8> {
    numbers(volume(world, "data").dropped_copies())
}

fn configure(of: &str, copies: Option<u32>, mode: Replication) -> Command {
    let request = Box::new(ConfigureVolume {
        new_id: None,
        tenant: name("default"),
        name: name(of),
        size_bytes: None,
        copies,
        sync_interval_ms: None,
        constraints: None,
        preferences: None,
        expected_revision: None,
    });
    let settings = VolumeSettings { replication: Some(mode), ..VolumeSettings::default() };
    MaintenanceCommand::Configure { request, settings }.into()
}

fn switch_mode(world: &World) -> Command {
    let volumes = VOLUMES.map(|of| volume(world, of));
    let switches = volumes.map(|it| ModeSwitch { volume: it.id, revision: it.revision, synced_ms: 5 });
    SyncCommand::SwitchMode(switches.to_vec()).into()
}

fn set_changes(world: &World, change: CopyChange) -> Vec<SetChange> {
    let of_volume = |of: &str| SetChange { volume: volume(world, of).id, version: copy_set(world, of).version, change };
    VOLUMES.map(of_volume).to_vec()
}

/// Changes the copies of both volumes on node `n`.
fn change_set(world: &World, n: u8, change: CopyChange) -> Command {
    SyncCommand::ChangeCopies { node: node_id(n), changes: set_changes(world, change) }.into()
}

fn commit(world: &mut World, n: u8, change: CopyChange) {
    let (sender, command) = (primary(world), change_set(world, n, change));
    world.ok_from(sender, command);
}

fn join_steps(n: u8) -> [CopyChange; 3] {
    [CopyChange::Add, CopyChange::Await(StoreId(u64::from(n))), CopyChange::Admit]
}

fn join(world: &mut World, n: u8) {
    for change in join_steps(n) {
        commit(world, n, change);
    }
}

fn renew(world: &World, of: &str) -> Command {
    SyncCommand::Renew { volume: volume(world, of).id, version: copy_set(world, of).version }.into()
}

fn report_copy(world: &World, of: &str, n: u8) -> Command {
    volume_command(VolumeCommand::ReportCopies { volume: volume(world, of).id, epoch: 1, copies: vec![node_id(n)] })
}

fn settle(world: &World, of: &str, epoch: u64) -> Command {
    volume_command(VolumeCommand::Settle { volume: volume(world, of).id, epoch })
}

fn set_primary(world: &World, to: u8) -> Command {
    volume_command(VolumeCommand::SetPrimary { volume: volume(world, "data").id, epoch: 1, to: node_id(to) })
}

/// Attempts a takeover, and returns whether it has succeeded.
fn fail_over(world: &mut World, to: u8) -> bool {
    let from = primary(world);
    matches!(world.takeover(1, from, &[to], 1), Ok(PlaceResult::Placed { .. }))
}

fn confirm(world: &mut World) {
    let (owner, epoch) = (primary(world), world.placement(1).epoch);
    world.ok_from(owner, Command::Confirm { machine: machine_id(1), epoch });
}

fn delete_writer(world: &mut World) {
    world.ok(set_desired(1, Desired::Deleted));
    world.ok_from(2, Command::Forget { machine: machine_id(1), epoch: 1 });
}

/// A machine on node 2 writes to both volumes, which have no copies.
fn uncopied() -> World {
    let mut world = World::at_level(6);
    world.run(1, spec_with_mounts(&["data:/data", "wal:/wal"]), 2);
    world
}

/// Like [`uncopied`], but the volumes wait to become synchronous.
fn configured() -> World {
    let mut world = uncopied();
    for of in VOLUMES {
        world.ok(configure(of, Some(1), Replication::Sync));
    }
    world
}

/// Like [`configured`], with the copies on node 3 in sync.
fn synchronous() -> World {
    let mut world = configured();
    world.ok_from(2, switch_mode(&world));
    join(&mut world, 3);
    world
}

/// The copies on node 3 are dropped, and a voter has assessed their loss.
fn blocked() -> World {
    let mut world = synchronous();
    commit(&mut world, 3, CopyChange::Drop);
    for of in VOLUMES {
        let &VolumeRecord { id, revision, .. } = volume(&world, of);
        let to = node_id(3);
        world.ok(FailoverCommand::Assess { volume: id, epoch: 1, revision, to, synced_ms: 5, until_ms: 6 }.into());
    }
    world
}

fn accept_loss() -> Command {
    FailoverCommand::AcceptLoss { tenant: name("default"), name: name("data"), expected_revision: None }.into()
}

/// The machine is stopped, and node 2 is restoring `data` from a snapshot.
fn restoring() -> World {
    let mut world = synchronous();
    world.ok(set_desired(1, Desired::Stopped));
    world.ok(volume_command(VolumeCommand::Create {
        id: VolumeId([9; 16]),
        tenant: name("default"),
        name: name("before"),
        size_bytes: GIB,
        copies: 0,
        sync_interval_ms: 10_000,
        source: Some(name("data")),
        snapshot: true,
    }));
    world.ok_from(2, settle(&world, "before", 1));
    let (tenant, from) = (name("default"), name("before"));
    world.ok(volume_command(VolumeCommand::Restore { tenant, name: name("data"), from, expected_revision: None }));
    world
}

#[test]
fn copy_is_promoted_only_once_it_is_in_sync() {
    let mut world = synchronous();
    for change in join_steps(1) {
        assert!(!fail_over(&mut world, 1), "before {change:?}");
        commit(&mut world, 1, change);
    }
    assert!(fail_over(&mut world, 1));
    confirm(&mut world);
    assert_eq!((listed(&world), dropped(&world)), (vec![3], vec![2]));
    assert!(VOLUMES.iter().all(|of| volume(&world, of).options.losses.is_empty()));
}

#[test]
fn only_the_first_of_a_drop_and_a_takeover_succeeds() {
    for is_drop_first in [false, true] {
        let mut world = synchronous();
        let command = change_set(&world, 3, CopyChange::Drop);
        if is_drop_first {
            world.ok_from(2, command.clone());
        }
        assert_eq!(fail_over(&mut world, 3), !is_drop_first);
        assert_eq!(world.err_from(2, command), Code::StaleEpoch);
        assert_eq!(primary(&world), if is_drop_first { 2 } else { 3 });
    }
}

#[test]
fn move_waits_for_an_in_sync_destination_and_keeps_the_source_in_sync() {
    let mut world = synchronous();
    world.ok(move_begin(1, 1, 7, 1));
    for change in join_steps(1) {
        assert_eq!(world.err_from(2, move_switch(1, 1, 7)), Code::NoMove, "before {change:?}");
        commit(&mut world, 1, change);
    }
    world.ok_from(2, move_switch(1, 1, 7));
    assert_eq!((primary(&world), listed(&world)), (1, vec![2, 3]));

    let (machine, reason) = (machine_id(1), "no image".to_owned());
    world.ok_from(1, Command::Failed { machine, epoch: 2, reason, back_off_ms: 0, keep_on_node: false });
    assert_eq!((primary(&world), listed(&world)), (2, vec![1, 3]));
}

#[test]
fn move_of_a_lost_volume_does_not_promote_a_dropped_copy() {
    let mut world = synchronous();
    join(&mut world, 1);
    commit(&mut world, 3, CopyChange::Drop);
    world.ok(move_begin(1, 1, 7, 3));
    world.ok_from(2, volume_command(VolumeCommand::Lost { volume: volume(&world, "data").id, epoch: 1 }));
    assert!(world.apply_from(2, move_switch(1, 1, 7)).is_err());
    assert_eq!(listed(&world), [1]);
}

#[test]
fn unused_volume_is_handed_over_only_to_an_in_sync_copy() {
    let mut world = synchronous();
    delete_writer(&mut world);
    assert_eq!(world.err_from(2, set_primary(&world, 1)), Code::NoMove);
    world.ok_from(2, set_primary(&world, 3));
    assert_eq!((primary(&world), listed(&world)), (3, vec![2]));
}

#[test]
fn former_primary_stays_in_the_set_until_its_successor_settles() {
    let mut world = synchronous();
    assert!(fail_over(&mut world, 3));
    assert_eq!(world.err_from(3, change_set(&world, 2, CopyChange::Remove)), Code::StaleEpoch);
    confirm(&mut world);
    assert!(!fail_over(&mut world, 2));
    commit(&mut world, 2, CopyChange::Remove);
}

#[test]
fn dropped_copy_is_promoted_once_its_loss_is_accepted() {
    let mut world = blocked();
    let dropped_in = copy_set(&world, "data").version;
    assert!(volume(&world, "data").blocked_failover().is_some());
    assert!(!fail_over(&mut world, 3));
    world.ok(accept_loss());
    assert!(fail_over(&mut world, 3));
    assert_eq!(copy_set(&world, "data").restored_fallback, Some(dropped_in));
    confirm(&mut world);
    for of in VOLUMES {
        assert_eq!(volume(&world, of).open_losses().map(|loss| loss.is_accepted).collect::<Vec<_>>(), [true]);
    }
    assert!(listed(&world).is_empty());
}

#[test]
fn acceptance_ends_when_the_primary_returns() {
    for is_cancelled in [false, true] {
        let mut world = blocked();
        world.ok(accept_loss());
        assert_eq!(listed(&world), [3]);
        let command: Command = match is_cancelled {
            true => FailoverCommand::Cancel { volume: volume(&world, "data").id, epoch: 1 }.into(),
            false => change_set(&world, 3, CopyChange::Await(StoreId(3))),
        };
        world.ok_from(2, command);
        assert!(!fail_over(&mut world, 3));
    }
}

#[test]
fn completed_restore_ends_the_set() {
    let mut world = restoring();
    assert_eq!(listed(&world), [3]);
    assert_eq!(world.err_from(2, change_set(&world, 3, CopyChange::Drop)), Code::StaleEpoch);
    world.ok_from(2, settle(&world, "data", 2));
    let data = volume(&world, "data");
    assert!(data.options.sync.is_none() && data.copies.is_empty() && data.can_switch_mode());
}

#[test]
fn failover_cancels_a_restore_and_removes_the_old_primary() {
    let mut world = restoring();
    world.ok(set_desired(1, Desired::Running));
    assert!(fail_over(&mut world, 3));
    assert!(volume(&world, "data").current_sync().is_some());
    assert!(copy_set(&world, "data").copies.is_empty(), "the restore may have overwritten node 2");
}

#[test]
fn removed_node_leaves_the_set() {
    let mut world = synchronous();
    let delayed = change_set(&world, 1, CopyChange::Add);
    world.ok(remove_node(3, true));
    assert!(listed(&world).is_empty() && copy_set(&world, "data").copies.is_empty());
    assert_eq!(world.err_from(2, delayed), Code::StaleEpoch);
    assert!(world.apply_from(2, change_set(&world, 3, CopyChange::Add)).is_err());
}

#[test]
fn removed_primary_does_not_become_a_copy() {
    let mut world = synchronous();
    delete_writer(&mut world);
    world.ok(remove_node(2, true));
    world.ok(set_primary(&world, 3));
    assert_eq!(primary(&world), 3);
    assert!(copy_set(&world, "data").copies.is_empty());
}

#[test]
fn deleted_volume_is_recorded_until_its_dropped_copy_is_gone() {
    let mut world = synchronous();
    commit(&mut world, 3, CopyChange::Drop);
    delete_writer(&mut world);
    let (id, delayed) = (volume(&world, "data").id, change_set(&world, 1, CopyChange::Add));
    let delete = VolumeCommand::Delete { tenant: name("default"), name: name("data"), expected_revision: None };
    world.ok(volume_command(delete));
    assert_eq!(world.err_from(2, delayed), Code::StaleEpoch);
    for n in [2, 3] {
        assert!(world.state.volumes_on(node_id(n)).any(|it| it.id == id));
        world.ok_from(n, volume_command(VolumeCommand::Forget { volume: id }));
    }
    assert!(world.state.volumes.get(&id).is_none());
}

#[test]
fn mode_change_applies_to_the_placement_group() {
    let mut world = synchronous();
    let active = |world: &World| VOLUMES.map(|of| volume(world, of).active_replication());
    world.ok(configure("wal", None, Replication::Strict));
    assert_eq!(active(&world), [Replication::Strict; 2]);
    world.ok(configure("data", None, Replication::Async));
    assert_eq!(active(&world), [Replication::Sync; 2], "leaving strict unblocks the writers at once");
    world.ok_from(2, switch_mode(&world));
    assert_eq!(active(&world), [Replication::Async; 2]);
    assert_eq!(listed(&world), [3]);
}

#[test]
fn asynchronous_copy_is_not_in_sync_after_the_switch() {
    let mut world = configured();
    for of in VOLUMES {
        world.ok_from(2, report_copy(&world, of, 3));
    }
    world.ok_from(2, switch_mode(&world));
    for of in VOLUMES {
        // A report from before the switch may arrive late.
        world.ok_from(2, report_copy(&world, of, 3));
    }
    assert_eq!(dropped(&world), [3]);
    assert!(!fail_over(&mut world, 3));
}

#[test]
fn first_copy_takes_the_mode_of_the_group_and_the_last_one_needs_async() {
    let mut world = uncopied();
    let modes = |world: &World| VOLUMES.map(|of| volume(world, of).options.replication);
    assert_eq!(world.err(configure("data", None, Replication::Strict)), Code::Invalid);
    world.ok(configure("data", Some(1), Replication::Strict));
    assert_eq!(modes(&world), [Replication::Strict, Replication::Async]);
    world.ok(volume_command(change_copies("wal", 1)));
    assert_eq!(modes(&world), [Replication::Strict; 2]);
    assert_eq!(world.err(volume_command(change_copies("wal", 0))), Code::Invalid);
    world.ok(configure("wal", Some(0), Replication::Async));
    assert_eq!(modes(&world), [Replication::Strict, Replication::Async]);
}

#[test]
fn machine_cannot_write_to_copied_volumes_of_both_kinds() {
    let mut world = synchronous();
    world.ok(empty_volume(VolumeId([8; 16]), "copied", 1));
    assert_eq!(world.err(create(2, spec_with_mounts(&["data:/data:ro", "copied:/copied"]))), Code::Invalid);
    let (added, revision) = (spec_with_mounts(&["data:/data", "copied:/copied"]), world.machine(1).revision);
    assert_eq!(world.err(update(1, added, revision)), Code::Invalid);
    world.create(2, spec_with_mounts(&["data:/data", "copied:/copied:ro", "scratch:/scratch"]));
}

#[test]
fn implicit_volume_inherits_the_copies_and_mode_of_a_synchronous_one() {
    let mut world = synchronous();
    world.create(2, spec_with_mounts(&["data:/data", "scratch:/scratch"]));
    let scratch = volume(&world, "scratch");
    assert_eq!((scratch.desired_copies, scratch.options.replication), (1, Replication::Sync));
}

#[test]
fn asynchronous_peer_of_a_synchronous_volume_allows_no_loss() {
    let mut world = uncopied();
    world.ok(configure("data", Some(1), Replication::Sync));
    let switch =
        ModeSwitch { volume: volume(&world, "data").id, revision: volume(&world, "data").revision, synced_ms: 5 };
    world.ok_from(2, SyncCommand::SwitchMode(vec![switch]).into());
    assert!(volume(&world, "wal").allows_loss(1));
    world.ok(volume_command(change_copies("wal", 1)));
    assert!(!volume(&world, "wal").allows_loss(1));
}

#[test]
fn delayed_mode_switch_is_refused() {
    let mut world = configured();
    let first = switch_mode(&world);
    world.ok_from(2, first.clone());
    assert_eq!(world.err_from(2, first.clone()), Code::StaleEpoch);
    world.ok(configure("data", None, Replication::Async));
    assert_eq!(world.err_from(2, first), Code::StaleEpoch, "a machine may have the volumes mounted");
}

#[test]
fn set_change_needs_the_primary_and_the_current_version_of_every_volume() {
    let mut world = synchronous();
    assert_eq!(world.err_from(3, change_set(&world, 3, CopyChange::Drop)), Code::StaleEpoch);
    let mut changes = set_changes(&world, CopyChange::Drop);
    changes[1].version -= 1;
    assert_eq!(world.err_from(2, SyncCommand::ChangeCopies { node: node_id(3), changes }.into()), Code::StaleEpoch);
    assert_eq!(listed(&world), [3]);
}

#[test]
fn renewal_drops_all_copies_and_skips_discarded_versions() {
    let mut world = synchronous();
    let command = renew(&world, "data");
    world.at_ms += 60_000;
    world.ok_from(2, command.clone());
    assert!(listed(&world).is_empty() && dropped(&world) == [3]);
    assert_eq!(copy_set(&world, "data").version, world.at_ms);
    assert_eq!(world.err_from(2, command), Code::StaleEpoch);
}
