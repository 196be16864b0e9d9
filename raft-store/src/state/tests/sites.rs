//! A service as a standby and as a primary.

use fabric::{ClusterId, MoveId, TokenId, VolumeId};

use super::*;
use crate::command::{Ownership, Phase, PolicyKey, PolicyKind, SiteAction, SiteLink, StandbyOffer, StandbyVolume};

const GROUP: MoveId = MoveId([7; 16]);

fn group_command(action: SiteAction) -> Command {
    let key = PolicyKey::new(PolicyKind::SiteGroup, Some(&name("default")), "db");
    policy(PolicyCommand::Site { key, action: Box::new(action) })
}

fn create_db(service: &str, volume: &str) -> Command {
    let mut spec = service_spec(1);
    spec.machine.options.volumes = vec![format!("{volume}:/data")];
    service_command(service, ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

fn db(world: &World) -> &ServiceRecord {
    world.state.service(&name("default"), &name("db")).unwrap()
}

fn add_replica(world: &World) -> Command {
    reconcile("db", db(world).step_count, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }])
}

fn peer(generation: u64, phase: Phase) -> Ownership {
    Ownership { generation, phase, attempt: 1 }
}

/// A site with a standby of the service `db`, whose volume is `data`.
fn standby(copies: u32) -> World {
    let mut world = World::at_level(5);
    let link = SiteLink {
        id: TokenId::default(),
        own_name: name("fra"),
        cluster: Some(ClusterId([200; 16])),
        sealed: Vec::new(),
        invite_expires_ms: None,
        addresses: Vec::new(),
        reported_addresses: Vec::new(),
        grant: Default::default(),
        peer_grant: Default::default(),
        created_ms: 0,
    };
    let action = Box::new(SiteAction::Set { policy: Some(Policy::SiteLink(Box::new(link))), revision: 0 });
    world.ok(policy(PolicyCommand::Site { key: PolicyKey::new(PolicyKind::SiteLink, None, "ams"), action }));
    world.ok(offer(copies));
    world.ok(create_db("db", "data"));
    world
}

fn offer(copies: u32) -> Command {
    let volume =
        StandbyVolume { id: VolumeId([1; 16]), name: name("data"), size_bytes: GIB, copies, interval_ms: 10_000 };
    group_command(SiteAction::Offer(StandbyOffer {
        id: GROUP,
        site: name("ams"),
        generation: 1,
        machines: vec![name("db")],
        running: vec![name("db")],
        volumes: vec![volume],
        interval_ms: 1_000,
        node: node_id(1),
    }))
}

fn promoted() -> World {
    let mut world = standby(0);
    let running = vec![name("db")];
    world.ok(group_command(SiteAction::Prepare { id: GROUP, peer: peer(1, Phase::Stopping), running }));
    assert!(db(&world).options.stopped);
    world.ok(group_command(SiteAction::Observe { id: GROUP, peer: peer(2, Phase::Released), is_fresh: false }));
    world.ok(group_command(SiteAction::Activate { generation: 2, node: Some(node_id(1)), epochs: vec![2] }));
    world.ok(add_replica(&world));
    world
}

fn replica(world: &World) -> &MachineRecord {
    world.state.machine_by_name(&name("default"), &name("db-1")).unwrap()
}

#[test]
fn a_standby_service_cannot_run_or_lend_its_volume() {
    let mut world = standby(0);
    assert!(db(&world).options.stopped);
    assert_eq!(world.err(change_service("db", ServiceChange::Start)), Code::InUse);
    assert_eq!(world.err(add_replica(&world)), Code::NotWanted);
    let mut other = spec(GIB);
    other.options.volumes = vec!["data:/data".into()];
    assert_eq!(world.err(create(1, other)), Code::InUse);
}

#[test]
fn only_its_node_moves_a_standby_and_only_between_transfers() {
    let volume = VolumeId([1; 16]);
    let move_to = |epoch, to| volume_command(VolumeCommand::SetPrimary { volume, epoch, to: node_id(to) });
    assert_eq!(standby(0).err(move_to(1, 2)), Code::InUse);

    let mut world = upgraded(standby(0));
    world.ok(move_to(1, 2));
    world.ok(offer(0));
    assert_eq!(world.state.volumes.get(&volume).unwrap().primary.unwrap().node, node_id(2));
    assert_eq!(world.err(move_to(2, 3)), Code::StaleEpoch);

    let mut promoting = upgraded(standby(0));
    promoting.ok(group_command(SiteAction::Force { above: 1 }));
    assert_eq!(promoting.err(move_to(1, 2)), Code::InUse);
}

#[test]
fn a_transfer_stops_the_service_and_an_abort_restarts_it() {
    let mut world = promoted();
    assert_eq!(replica(&world).desired, Desired::Running);
    world.ok(group_command(SiteAction::Stop));
    assert_eq!((db(&world).options.stopped, replica(&world).desired), (true, Desired::Stopped));
    for command in [
        change_service("db", ServiceChange::Start),
        service_command("db", ServiceCommand::Delete { expected_revision: None }),
    ] {
        assert_eq!(world.err(command), Code::InUse);
    }
    world.ok(group_command(SiteAction::Abort { attempt: 2 }));
    assert_eq!((db(&world).options.stopped, replica(&world).desired), (false, Desired::Running));
}

#[test]
fn the_loser_of_a_forced_promotion_stops_its_service() {
    let mut world = promoted();
    world.ok(group_command(SiteAction::Observe { id: GROUP, peer: peer(3, Phase::Primary), is_fresh: false }));
    assert_eq!((db(&world).options.stopped, replica(&world).desired), (true, Desired::Stopped));
    assert!(world.state.is_standby(replica(&world)));
    assert_eq!(world.err(group_command(SiteAction::Force { above: 3 })), Code::StaleEpoch);
}

#[test]
fn deleting_the_primary_service_ends_its_group_below_level_6() {
    let mut world = promoted();
    world.ok(service_command("db", ServiceCommand::Delete { expected_revision: None }));
    assert!(world.state.site_group_of(&name("default"), &name("db")).is_none());
    assert!(world.state.volume_by_name(&name("default"), &name("data")).unwrap().options.site.is_none());
}

#[test]
fn a_smaller_site_does_not_reduce_the_number_of_copies() {
    let mut world = standby(1);
    world.ok(offer(0));
    assert_eq!(world.state.volume_by_name(&name("default"), &name("data")).unwrap().desired_copies, 1);
}

fn upgraded(mut world: World) -> World {
    world.ok(Command::SetFeatureLevel { level: SITE_SAFETY_LEVEL });
    world
}

/// Applies a command that the other site sends on its own behalf, and returns the error code.
fn from_site(world: &mut World, command: Command) -> Option<Code> {
    let actor = Actor { subject: "site ams".into(), ..Actor::system(node_id(1)) };
    world.apply_as(actor, None, command).err().map(|refusal| refusal.code)
}

fn new_volume(volume: &str, id: u8) -> Command {
    empty_volume(VolumeId([id; 16]), volume, 0)
}

fn remove_volume(volume: &str) -> Command {
    volume_command(VolumeCommand::Delete { tenant: name("default"), name: name(volume), expected_revision: None })
}

fn remove_service(service: &str) -> Command {
    service_command(service, ServiceCommand::Delete { expected_revision: None })
}

fn create_resources() -> [Command; 3] {
    [new_volume("files-1", 2), set_secret("default", "password", 0), put_image("default", "app", 2)]
}

fn deploy(service: &str, volume: &str) -> Command {
    let mut spec = service_spec(1);
    spec.machine.labels.insert(SITE_ORIGIN_LABEL.into(), "ams".into());
    spec.machine.options.volumes = vec![format!("{volume}:/data")];
    service_command(service, ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

fn take_resources() -> [Command; 4] {
    [
        deploy("a", "files-1"),
        deploy("b", "files-#"),
        set_secret("default", "password", 0),
        put_image("default", "app", 3),
    ]
}

#[test]
fn a_site_replaces_and_mounts_only_what_it_created() {
    let (mut local, mut deployed) = (upgraded(standby(0)), upgraded(standby(0)));
    for command in create_resources() {
        local.ok(command.clone());
        assert_eq!(from_site(&mut deployed, command), None);
    }
    for command in take_resources() {
        assert_eq!(from_site(&mut local, command.clone()), Some(Code::Exists));
        assert_eq!(from_site(&mut deployed, command), None);
    }
}

fn with_deployed_resources() -> World {
    let mut world = upgraded(standby(0));
    for command in create_resources() {
        assert_eq!(from_site(&mut world, command), None);
    }
    world
}

#[test]
fn a_local_write_ends_an_origin() {
    let mut world = with_deployed_resources();
    world.ok(create_db("own", "files-1"));
    world.ok(remove_service("own"));
    world.ok(set_secret("default", "password", 0));
    world.ok(put_image("default", "app", 9));
    for command in take_resources() {
        assert_eq!(from_site(&mut world, command), Some(Code::Exists));
    }
}

#[test]
fn local_use_suspends_an_origin() {
    let mut world = with_deployed_resources();
    assert_eq!(from_site(&mut world, deploy("first", "files-1")), None);
    let mut spec = service_spec(1);
    spec.machine.image = name("app");
    spec.machine.options.volumes = vec!["files-1:/data".into()];
    spec.machine.options.secrets.insert("/run/secrets/password".into(), "password".into());
    world.ok(service_command("own", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    for command in take_resources() {
        assert_eq!(from_site(&mut world, command), Some(Code::InUse));
    }
    world.ok(remove_service("own"));
    for command in take_resources() {
        assert_eq!(from_site(&mut world, command), None);
    }
}

/// Tries to create the first replica of `blog`, and returns whether it exists.
fn add_blog_replica(world: &mut World) -> bool {
    let step_count = world.state.service(&name("default"), &name("blog")).unwrap().step_count;
    world.ok(reconcile("blog", step_count, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]));
    world.state.machine_by_name(&name("default"), &name("blog-1")).is_some()
}

#[test]
fn a_new_replica_does_not_mount_a_volume_that_was_created_locally_after_the_deployment() {
    for (source, volume) in [("files-#", "files-1"), ("files", "files")] {
        let mut world = upgraded(standby(0));
        assert_eq!(from_site(&mut world, deploy("blog", source)), None);
        world.ok(new_volume(volume, 2));
        assert!(!add_blog_replica(&mut world));

        let restart = || change_service("blog", ServiceChange::Restart { update_secrets: false });
        world.ok(create_db("own", volume));
        world.ok(restart());
        assert!(!add_blog_replica(&mut world), "a local service uses the volume");
        world.ok(remove_service("own"));
        assert_eq!(from_site(&mut world, restart()), None);
        assert!(!add_blog_replica(&mut world), "only a local user can give it away");
        world.ok(restart());
        assert!(add_blog_replica(&mut world));
    }
}

#[test]
fn a_reused_name_does_not_inherit_an_origin() {
    let mut world = upgraded(standby(0));
    assert_eq!(from_site(&mut world, new_volume("files", 2)), None);
    world.ok(remove_volume("files"));
    world.ok(new_volume("files", 3));
    assert_eq!(from_site(&mut world, create_db("a", "files")), Some(Code::Exists));
}

#[test]
fn deployments_and_standbys_from_level_5_keep_their_resources() {
    let mut world = standby(0);
    for command in create_resources() {
        world.ok(command);
    }
    let mut spec = service_spec(1);
    spec.machine.image = name("app");
    spec.machine.labels.insert(SITE_ORIGIN_LABEL.into(), "ams".into());
    spec.machine.options.volumes = vec!["files-#:/data".into()];
    spec.machine.options.secrets.insert("/run/secrets/password".into(), "password".into());
    world.ok(service_command("blog", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    let mut world = upgraded(world);
    world.ok(remove_service("blog"));
    for command in take_resources().into_iter().chain([put_image("default", "shell", 4)]) {
        assert_eq!(from_site(&mut world, command), None);
    }
}

#[test]
fn the_image_of_a_group_follows_its_primary() {
    let mut world = upgraded(promoted());
    assert_eq!(from_site(&mut world, put_image("default", "shell", 4)), Some(Code::Exists));
    world.ok(group_command(SiteAction::Observe { id: GROUP, peer: peer(3, Phase::Primary), is_fresh: false }));
    assert_eq!(from_site(&mut world, put_image("default", "shell", 4)), None);
}

#[test]
fn the_generation_lasts_as_long_as_the_volumes() {
    let generation = |world: &World| {
        Some(world.state.site_group_of(&name("default"), &name("db"))?.site_group()?.ownership.generation)
    };
    let mut world = upgraded(promoted());
    world.ok(remove_service("db"));
    assert_eq!(world.err(group_command(SiteAction::Stop)), Code::NotFound);
    world.ok(create_db("db", "data"));
    assert_eq!(generation(&world), Some(2));
    world.ok(remove_service("db"));
    world.ok(remove_volume("data"));
    assert_eq!(generation(&world), None);
}

#[test]
fn a_move_continues_a_lineage_and_a_restore_starts_a_new_one() {
    let first_epoch = |world: &World| {
        Some(world.state.volume_by_name(&name("default"), &name("data"))?.options.site.as_ref()?.lineage?.first_epoch)
    };
    let [mut moved, mut restored] = [promoted(), promoted()].map(upgraded);
    moved.ok(volume_command(VolumeCommand::SetPrimary { volume: VolumeId([1; 16]), epoch: 2, to: node_id(2) }));
    assert_eq!(first_epoch(&moved), Some(2));
    restored.ok(remove_service("db"));
    restored.ok(volume_command(VolumeCommand::RestoreRetained(Box::new(RestoreRetained {
        tenant: name("default"),
        name: name("data"),
        node: node_id(1),
        retained_id: VolumeId([8; 16]),
        size_bytes: GIB,
        id: VolumeId([9; 16]),
        copies: 0,
        sync_interval_ms: 10_000,
        expected_revision: None,
    }))));
    assert_eq!(first_epoch(&restored), Some(3));
}

#[test]
fn a_restored_primary_that_is_forced_in_a_partition_yields_to_a_promoted_standby() {
    let mut world = promoted();
    world.ok(Command::SetFeatureLevel { level: 6 });
    world.state.suspend_site_groups();
    world.ok(group_command(SiteAction::Force { above: 0 }));
    let own = world.state.site_group_of(&name("default"), &name("db")).unwrap().site_group().unwrap().ownership;
    assert_eq!(own.after_observing(peer(2, Phase::Standby), true, true).phase, Phase::Primary);
    assert_eq!(own.after_observing(peer(3, Phase::Primary), true, true).phase, Phase::Standby);
    assert_eq!(peer(3, Phase::Primary).after_observing(own, false, true).phase, Phase::Primary);
}

#[test]
fn a_link_admits_one_copy_of_a_cluster_at_a_time() {
    let mut world = standby(0);
    world.ok(Command::SetFeatureLevel { level: 6 });
    let action = Box::new(SiteAction::Claim(crate::command::ClaimChange::Accept { claim_ms: 5 }));
    world.ok(policy(PolicyCommand::Site { key: PolicyKey::new(PolicyKind::SiteLink, None, "ams"), action }));
    let claims = world.state.link_claims("ams");
    assert_eq!([0, 5, 6].map(|claim_ms| claims.admits(claim_ms, true)), [false, true, false]);
    assert_eq!([0, 5, 6].map(|claim_ms| claims.admits(claim_ms, false)), [false, true, true]);
}

fn group(world: &World) -> &crate::command::SiteGroup {
    world.state.site_group_of(&name("default"), &name("db")).unwrap().site_group().unwrap()
}

fn update_db(replicas: u32, volumes: &[&str]) -> Command {
    let mut spec = service_spec(replicas);
    spec.machine.options.volumes = volumes.iter().map(|mount| (*mount).to_owned()).collect();
    change_service("db", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

#[test]
fn a_new_volume_blocks_transfers_until_it_has_joined() {
    assert_eq!(promoted().err(update_db(1, &["data:/data", "new:/new"])), Code::InUse);
    let mut world = upgraded(promoted());
    assert_eq!(world.err(update_db(2, &["cache-#:/cache"])), Code::InUse, "the replicas could be on two nodes");
    world.ok(update_db(1, &["data:/data", "new:/new"]));
    world.ok(group_command(SiteAction::Extend));
    assert_eq!(group(&world).volumes, [name("data")], "the new volume has no content yet");
    assert_eq!(world.err(group_command(SiteAction::Stop)), Code::InUse);
}

#[test]
fn a_writing_service_joins_and_a_guest_stops_with_the_primary() {
    let mut world = upgraded(promoted());
    world.ok(create_db("worker", "data"));
    assert_eq!(group(&world).machines, [name("db"), name("worker")]);

    let mut guest = spec(GIB);
    guest.options.volumes = vec!["data:/data".into()];
    guest.restart = fabric::model::Restart::Always;
    assert_eq!(world.err(create(1, guest.clone())), Code::InUse);
    guest.restart = fabric::model::Restart::Never;
    world.create(1, guest);
    assert_eq!(world.err(group_command(SiteAction::Stop)), Code::InUse);
    world.ok(group_command(SiteAction::Observe { id: GROUP, peer: peer(3, Phase::Primary), is_fresh: false }));
    assert_eq!(world.machine(1).desired, Desired::Stopped);
}

#[test]
fn a_suspended_primary_runs_again_once_its_standby_confirms_it() {
    let mut world = upgraded(promoted());
    world.ok(group_command(SiteAction::Suspend));
    assert_eq!(replica(&world).desired, Desired::Stopped);
    world.ok(group_command(SiteAction::Observe { id: GROUP, peer: peer(2, Phase::Standby), is_fresh: true }));
    assert_eq!(replica(&world).desired, Desired::Running);
}

#[test]
fn a_service_that_is_stopped_while_suspended_stays_stopped() {
    let mut world = upgraded(promoted());
    world.ok(group_command(SiteAction::Suspend));
    world.ok(change_service("db", ServiceChange::Stop { force: false }));
    world.ok(group_command(SiteAction::Force { above: 0 }));
    assert_eq!((group(&world).ownership.phase, replica(&world).desired), (Phase::Primary, Desired::Stopped));
}

#[test]
fn only_diverged_volumes_are_relocated() {
    let relocate = |generation| group_command(SiteAction::Relocate { generation, node: node_id(2) });
    assert_eq!(upgraded(standby(0)).err(relocate(1)), Code::StaleEpoch);
    let mut world = upgraded(promoted());
    assert_eq!(world.err(relocate(2)), Code::StaleEpoch);
    world.ok(group_command(SiteAction::Observe { id: GROUP, peer: peer(3, Phase::Primary), is_fresh: false }));
    world.ok(relocate(3));
    assert_eq!(world.state.volumes.get(&VolumeId([1; 16])).unwrap().primary.unwrap().node, node_id(2));
}
