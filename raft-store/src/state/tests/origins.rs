//! Volume origins, and mounts of a directory inside a volume.

use super::*;
use crate::snapshot::{CaKeys, from_records, to_records};

fn upload_manifest(offset: u32, total_bytes: u32, bytes: &[u8]) -> Command {
    set_origin("data", OriginChange::Manifest { offset, total_bytes, bytes: bytes.to_vec() })
}

#[test]
fn a_manifest_is_replaced_atomically_and_deleted_with_its_volume() {
    let (mut world, id) = (World::new(), VolumeId([1; 16]));
    world.ok(Command::SetFeatureLevel { level: 4 });
    let external = ExternalSource::Nfs("nas:/data".into());
    let volume = MountVolume { id, tenant: name("default"), name: name("data"), external };
    world.ok(volume_command(VolumeCommand::Mount(Box::new(volume))));
    assert_eq!(world.err(upload_manifest(0, 3, b"old")), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 5 });
    world.ok(upload_manifest(0, 3, b"old"));
    world.ok(upload_manifest(0, 3, b"ne"));
    assert_eq!(world.state.volume_origins[&id].manifest, b"old");
    assert_eq!(from_records(to_records(&world.state, CaKeys::With)).as_ref(), Ok(&world.state));
    world.ok(upload_manifest(2, 3, b"w"));
    assert_eq!(world.state.volume_origins[&id].manifest, b"new");
    assert_eq!(world.err(upload_manifest(2, 3, b"w")), Code::Revision);
    assert_eq!(world.err(upload_manifest(0, u32::MAX, b"w")), Code::Limit);
    let claim = OriginChange::Claim { project: "shop".into(), sources: vec!["x".repeat(1 << 16)] };
    assert_eq!(world.err(set_origin("data", claim)), Code::Limit);
    let delete = VolumeCommand::Delete { tenant: name("default"), name: name("data"), expected_revision: None };
    world.ok(Command::Volume(Box::new(delete)));
    assert!(world.state.volume_origins.is_empty());
}

#[test]
fn a_subpath_needs_feature_level_5_and_stays_inside_the_volume() {
    let text = "data:/srv:ro:subpath=a b/c:d";
    let mount = VolumeMount::parse(text).unwrap();
    assert_eq!((mount.subpath.as_str(), mount.read_only, mount.to_string().as_str()), ("a b/c:d", true, text));
    assert_eq!(MachineOptions { volumes: vec![text.into()], ..MachineOptions::default() }.needs_level(), 5);
    for bad in ["", "/etc", "..", "a/../..", "a//b", "./a", "a\0"] {
        assert_eq!(VolumeMount::parse(&format!("data:/srv:subpath={bad}")), None, "{bad:?}");
    }
    assert_eq!(VolumeMount::parse("data:/:subpath=a"), None);
}
