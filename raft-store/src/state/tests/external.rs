//! External volumes, and per-replica volumes of services.

use fabric::wire::{decode, encode};

use super::*;
use crate::feed::FeedView;
use crate::snapshot::{CaKeys, from_records, to_records};

fn create_external(n: u8, volume: &str, external: ExternalSource) -> Command {
    let request = MountVolume { id: VolumeId([n; 16]), tenant: name("default"), name: name(volume), external };
    volume_command(VolumeCommand::Mount(Box::new(request)))
}

fn host_dir(n: u8) -> ExternalSource {
    ExternalSource::HostPath { node: node_id(n), path: "/srv/media".into() }
}

/// The volume `media` is a host directory on node 3, and `films` is an NFS export.
fn world() -> World {
    let mut world = World::new();
    assert_eq!(world.err(create_external(1, "media", host_dir(3))), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 4 });
    world.ok(create_external(1, "media", host_dir(3)));
    world.ok(create_external(2, "films", ExternalSource::Nfs("nas:/films".into())));
    world
}

#[test]
fn machine_runs_on_the_node_with_its_host_directory() {
    let mut world = world();
    world.create(1, spec_with_mounts(&["media:/media"]));
    let PlaceResult::Refused { refusal, .. } = world.place(1, &[1, 2]) else { panic!("n1 has no such folder") };
    assert!(refusal.message.contains("waits for n3, which has its volume media in /srv/media"), "{refusal}");
    world.run(2, spec_with_mounts(&["media:/media", "films:/films"]), 3);
    world.run(3, spec_with_mounts(&["media:/media"]), 3);
    assert_eq!(world.err(move_begin(3, world.machine(3).epoch, 1, 1)), Code::InUse, "the folder does not move");
    world.run(4, spec_with_mounts(&["films:/films"]), 1);

    let view = FeedView::from_state(&world.state, node_id(3), (1, 9), vec![]);
    assert_eq!(view.volumes.iter().filter(|volume| volume.options.outside.is_some()).count(), 2);
    assert_eq!(FeedView::decode((view.at, view.at_ms), &view.encode()), Ok(view));
    assert_eq!(from_records(to_records(&world.state, CaKeys::With)), Ok(world.state.clone()));

    world.ok(remove_node(3, true));
    let waits = world.state.migration_group(world.machine(2)).missing_volume_reason(node_id(1), |_| true).unwrap();
    assert!(waits.to_string().contains("media was on n3, which was removed from the cluster"), "{waits}");
}

#[test]
fn host_directories_on_different_nodes_conflict() {
    let mut world = world();
    world.ok(create_external(3, "music", host_dir(1)));
    let refused = |world: &mut World, n, spec| {
        let refusal = world.apply(create(n, spec)).unwrap_err();
        (refusal.message, refusal.hint.unwrap())
    };
    let (message, hint) = refused(&mut world, 1, spec_with_mounts(&["media:/media", "music:/music"]));
    assert_eq!(message, "m1 cannot be on two nodes: it uses a directory of n3 and uses a directory of n1");
    assert!(hint.contains("directories of one node"), "{hint}");
    let pinned = MachineSpec { pinned: Some(node_id(2)), ..spec_with_mounts(&["media:/media"]) };
    let (message, hint) = refused(&mut world, 1, pinned);
    assert_eq!(message, "m1 cannot be on two nodes: it is pinned to n2 and uses a directory of n3");
    assert_eq!(hint, "pin m1 to n3, or to no node");

    world.run(1, spec_with_mounts(&["up:/srv"]), 2);
    let (message, hint) = refused(&mut world, 2, spec_with_mounts(&["up:/srv", "media:/media:ro"]));
    assert!(message.ends_with("one node for that: m2 uses a directory of n3, m1 is on n2"), "{message}");
    assert_eq!(hint, "smartnode machine move m1 --to n3");
    world.run(2, spec_with_mounts(&["films:/films", "media:/media"]), 3);
}

#[test]
fn external_volume_has_no_copies_snapshots_or_backups() {
    let mut world = world();
    let (tenant, media) = (name("default"), name("media"));
    let refused = [
        change_copies("media", 1),
        VolumeCommand::Create {
            id: VolumeId([9; 16]),
            tenant: tenant.clone(),
            name: name("before"),
            size_bytes: GIB,
            copies: 0,
            sync_interval_ms: 10_000,
            source: Some(media.clone()),
            snapshot: true,
        },
        VolumeCommand::Schedule {
            tenant: tenant.clone(),
            name: media.clone(),
            plan: Some(Box::new(backup_plan("/mnt"))),
            expected_revision: None,
        },
    ];
    for command in refused {
        let refusal = world.apply(Command::Volume(Box::new(command))).unwrap_err();
        assert!(refusal.message.contains("volume media is /srv/media of n3"), "{refusal}");
    }
    assert_eq!(world.err(create(1, spec_with_mounts(&["films:/"]))), Code::InUse, "it cannot be a root disk");
    assert_eq!(world.err(create_external(3, "media", host_dir(3))), Code::Exists);
    assert_eq!(world.err(create_external(3, "more", host_dir(9))), Code::NotFound);
    assert_eq!(world.err(create_external(3, "more", ExternalSource::Nfs("nas".into()))), Code::Invalid);
    let token = Actor { node: node_id(1), subject: "token 1".into(), tenant: Some(tenant.clone()) };
    let denied = world.apply_as(token, None, create_external(3, "more", host_dir(3))).unwrap_err();
    assert_eq!(denied.code, Code::Denied, "only operators reach into hosts");
    world.ok(volume_command(VolumeCommand::Delete { tenant, name: media, expected_revision: None }));

    let envelope = Envelope {
        actor: Actor::system(node_id(1)),
        idempotency: None,
        at_ms: 5,
        command: create_external(1, "a", host_dir(3)),
    };
    assert_eq!(decode::<Envelope>(&encode(&envelope)), Ok(envelope));
}

#[test]
fn file_store_of_a_new_replica_is_small_from_level_7() {
    for (level, expected) in [(6, fabric::model::VOLUME_BYTES_DEFAULT), (7, fabric::model::InlineFile::STORE_BYTES)] {
        let mut spec = service_spec(1);
        spec.machine.options.volumes = vec!["files-#:/.mounted-files".into()];
        let mut world = World::at_level(level);
        world.ok(service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
        world.ok(reconcile("web", 0, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]));
        assert_eq!(world.state.volume_by_name(&name("default"), &name("files-1")).unwrap().size_bytes, expected);
    }
}

#[test]
fn replacement_replica_reuses_its_predecessors_volume() {
    let create = || {
        let mut spec = service_spec(2);
        spec.machine.options.volumes = vec!["web-data-#:/data".into()];
        service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
    };
    let mut world = World::at_level(3);
    assert_eq!(world.err(create()), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 4 });
    world.ok(create());
    let add = |number| ServiceStep::Add { number, template: 1, node: None, run: 0 };
    world.ok(reconcile("web", 0, vec![add(1), add(2)]));
    let second_replica = |world: &World| {
        let machine = world.state.machine_by_name(&name("default"), &name("web-2")).unwrap();
        let (mount, volume) = world.state.mounts_of(machine).next().unwrap();
        assert!(machine.spec.exclusive && mount.source == "web-data-2");
        (machine.id, volume.id)
    };
    let (machine, volume) = second_replica(&world);
    world.ok(reconcile("web", 1, vec![ServiceStep::Remove { machine }]));
    world.ok(reconcile("web", 2, vec![add(2)]));
    let (next, again) = second_replica(&world);
    assert!(next != machine && again == volume);
    assert_eq!(world.err(super::create(1, spec_with_mounts(&["data-#:/data"]))), Code::Invalid, "it has no number");
}
