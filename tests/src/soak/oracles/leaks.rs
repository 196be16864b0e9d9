//! Once all tenants are deleted, no process, mount, loop device, machine directory or volume image remains.
#![expect(clippy::disallowed_methods, reason = "inspects the hosts")]

use std::fs;
use std::path::{Path, PathBuf};

use fabric::testing::deadline;
use smartnode_lab::processes::supervisors_of;

use crate::soak::inventory::{array, text};
use crate::soak::oracle::Failure;
use crate::soak::world::{World, retry};

/// Deletes everything, and reports what remains.
pub(in crate::soak) fn clean_up(world: &mut World) -> Result<(), Failure> {
    let images = listed_images(world);
    retry(deadline(), || {
        world.refresh();
        let mut remaining = Vec::new();
        for (kind, command) in [
            ("site", "site unlink --force"),
            ("standby", "standby delete --force"),
            ("tenant", "tenant delete --cascade"),
            ("retained", "volume retained delete"),
        ] {
            for (key, _) in world.inventory.all(kind).filter(|(key, _)| key.name != "default") {
                let output = world.cli(key.site, &key.tenant, &format!("{command} {}", key.name));
                remaining.push(Failure::new(format!("undeletable {kind}"), format!("{key}: {}", output.stderr)));
            }
        }
        remaining.extend(world.members.iter().filter_map(|at| find_leak(Path::new(&world.hosts.disk(*at)))));
        let image = images.iter().find(|path| path.exists());
        remaining.extend(image.map(|path| Failure::new("leaked volume image", path.display().to_string())));
        remaining.into_iter().next().map_or(Ok(()), Err)
    })
}

/// The files of all primaries and copies. Nodes keep former copies for ten minutes, which the test does not wait for.
fn listed_images(world: &World) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (_, volume) in world.inventory.all("volume").chain(world.inventory.all("snapshot")) {
        for at in array(&volume["copies"]).iter().chain([volume]).filter_map(|it| world.locate(text(&it["node"]))) {
            paths.push(format!("{}/volumes/{}/image", world.hosts.disk(at), text(&volume["id"])).into());
        }
    }
    paths
}

fn find_leak(data_dir: &Path) -> Option<Failure> {
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_inside = |path: &PathBuf| path.starts_with(data_dir) && path != data_dir;
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let loop_files =
        entries(Path::new("/sys/block")).filter_map(|it| fs::read_to_string(it.join("loop/backing_file")).ok());
    let leaks = [
        ("supervisor", supervisors_of(data_dir).first().map(|pid| format!("/proc/{pid}").into())),
        ("mount", mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from).find(is_inside)),
        ("loop device", loop_files.map(PathBuf::from).find(is_inside)),
        ("machine directory", entries(&data_dir.join("machines")).next()),
    ];
    leaks.into_iter().find_map(|(kind, path)| Some(Failure::new(format!("leaked {kind}"), path?.display().to_string())))
}
