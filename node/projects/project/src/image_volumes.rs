//! The volumes for the directories that an image declares with `VOLUME`. Projects, services and standalone machines
//! share these rules.

use std::path::Path;

use fabric::model::VolumeMount;
use smartnode_compose::plan::names::{fnv1a, per_machine_volume};

use crate::layout::mount_source;

/// Directories that the kernel provides.
const KERNEL_PATHS: [&str; 3] = ["/proc", "/sys", "/dev"];

/// The mounts to add for the `declared` directories, each of a per-machine volume such as `OWNER-at-data-#`. Skips a
/// directory inside one of the existing `volumes`, or inside `other_paths`, which are the machine's other mount points.
pub fn image_volume_mounts(owner: &str, declared: &[String], volumes: &[String], other_paths: &[&str]) -> Vec<String> {
    let mut mounts = volumes.to_vec();
    for path in declared {
        let path = format!("/{}", path.trim_matches('/'));
        let volume_paths = mounts.iter().filter_map(|mount| mount.split(':').nth(1));
        let is_inside = |other: &str| Path::new(&path).starts_with(other);
        let is_covered = volume_paths.chain(other_paths.iter().copied()).chain(KERNEL_PATHS).any(is_inside);
        if path == "/" || is_covered {
            continue;
        }
        let mut name = per_machine_volume(owner, &path);
        if mounts.iter().any(|mount| mount_source(mount) == name) {
            // Two paths were sanitized to the same volume name, so add a hash.
            name = per_machine_volume(owner, &format!("{path}-{:08x}", fnv1a(&path) as u32));
        }
        let mount = format!("{name}:{path}");
        if VolumeMount::parse(&mount).is_some() {
            mounts.push(mount);
        }
    }
    mounts.split_off(volumes.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_with_the_same_sanitized_name_get_separate_volumes() {
        let declared = ["/a/b", "/a-b", "/a/b/c"].map(str::to_owned);
        let mounts = image_volume_mounts("db", &declared, &[], &[]);
        assert_eq!(mounts.len(), 2, "{mounts:?}");
        assert_eq!(mounts[0], "db-at-a-b-#:/a/b");
        assert_ne!(mount_source(&mounts[0]), mount_source(&mounts[1]));
    }

    #[test]
    fn disk_in_a_volume_covers_every_path() {
        assert!(image_volume_mounts("db", &["/data".to_owned()], &["db-disk:/".to_owned()], &[]).is_empty());
    }
}
