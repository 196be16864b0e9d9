//! A service as a standby and as a primary.

use fabric::ids::{ClusterId, MoveId, TokenId, VolumeId};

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
    let mut world = World::new();
    world.ok(Command::SetFeatureLevel { level: 5 });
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
    assert_eq!(world.err(change_service("db", ServiceChange::Start)), codes::IN_USE);
    assert_eq!(world.err(add_replica(&world)), codes::NOT_WANTED);
    let mut other = spec(GIB);
    other.options.volumes = vec!["data:/data".into()];
    assert_eq!(world.err(create(1, other)), codes::IN_USE);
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
        assert_eq!(world.err(command), codes::IN_USE);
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
    assert_eq!(world.err(group_command(SiteAction::Force { above: 3 })), codes::STALE_EPOCH);
}

#[test]
fn deleting_the_primary_service_ends_its_group() {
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
