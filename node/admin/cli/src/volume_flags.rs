//! `--volume` and `--remove-volume` of `machine update` and `service update`.

use clap::Args;
use fabric::model::VolumeMount;
use serde_json::Value;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use crate::session::Session;

#[derive(Debug, Default, Args)]
pub(crate) struct VolumeFlags {
    /// Mount a volume, creating it if needed; replaces the mount at the same path (repeatable)
    #[arg(short, long = "volume", value_name = "NAME:/PATH[:ro]", value_parser = units::parse_volume)]
    volumes: Vec<String>,
    /// Unmount a volume, by name or path; its data is kept (repeatable)
    #[arg(long = "remove-volume", value_name = "VOLUME")]
    removed_volumes: Vec<String>,
}

impl VolumeFlags {
    pub(crate) fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.removed_volumes.is_empty()
    }

    /// The new list of mounts. Existing ones keep their order, which determines the names of a VM's disks.
    pub(crate) fn apply_to(self, mut mounts: Vec<String>) -> Result<Vec<String>> {
        for removed in self.removed_volumes {
            let count = mounts.len();
            mounts.retain(|text| VolumeMount::parse(text).is_none_or(|it| it.source != removed && it.path != removed));
            if mounts.len() == count {
                let current = if mounts.is_empty() { "none".to_owned() } else { mounts.join(", ") };
                return Err(CliError::new(Exit::NotFound, format!("{removed} is not mounted"))
                    .hint(format!("current mounts: {current}")));
            }
        }
        let path = |text: &str| VolumeMount::parse(text).map(|mount| mount.path);
        for added in self.volumes {
            match mounts.iter_mut().find(|mount| path(mount) == path(&added)) {
                Some(mount) => *mount = added,
                None => mounts.push(added),
            }
        }
        Ok(mounts)
    }
}

/// Describes the volumes that an update to these `mounts` creates, since a mistyped name gives a machine an empty one.
pub(crate) async fn new_volume_notes(session: &mut Session, mounts: Option<&Value>) -> Vec<String> {
    let (verb, mut notes) = (if session.global.dry_run { "would create" } else { "creating" }, Vec::new());
    for mount in mounts.and_then(Value::as_array).map_or(&[][..], Vec::as_slice) {
        let Some((source, _)) = mount.as_str().and_then(|mount| mount.split_once(':')) else { continue };
        // Each replica has its own volume, and the first stands for all.
        let Some(mount) = mount.as_str().and_then(|mount| VolumeMount::parse(&mount.replace('#', "1"))) else {
            continue;
        };
        let Some(name) = mount.volume() else { continue };
        let found = session.client.call_as::<Value>(ops::GetVolume::at(session.tenant(), name.as_str())).await;
        if found.is_err_and(|failure| failure.class == Class::NotFound) {
            notes.push(format!("volume {source} does not exist; {verb} an empty one for {}", mount.path));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_added_replaced_and_removed_without_touching_the_root_disk() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let apply = |added, removed| {
            let flags = VolumeFlags { volumes: list(added), removed_volumes: list(removed) };
            flags.apply_to(list("disk:/ a:/a b:/b")).map(|mounts| mounts.join(" "))
        };
        assert_eq!(apply("c:/c d:/a:ro", "").unwrap(), "disk:/ d:/a:ro b:/b c:/c");
        assert_eq!(apply("", "a /b").unwrap(), "disk:/");
        assert_eq!(apply("", "c").unwrap_err().exit, Exit::NotFound);
    }
}
