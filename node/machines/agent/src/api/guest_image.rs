//! Refuses image updates that would have no effect on a virtual machine.
//!
//! An image is copied to the boot volume once, at the first start. Later starts boot that volume.

use fabric::Code;
use fabric::model::{MachineSpec, VolumeMount};
use smartnode_api_types::failure::Failure;

/// Rejects an image change if the VM keeps its boot volume. `noun` is "machine" or "service".
pub fn check_new_image(noun: &str, name: &str, before: &MachineSpec, after: &MachineSpec) -> Result<(), Failure> {
    let unchanged = |disk: &VolumeMount| after.options.is_vm() && before.options.root_disk().as_ref() == Some(disk);
    let Some(disk) = after.options.root_disk().filter(unchanged) else { return Ok(()) };
    let renamed = |mount: VolumeMount| if mount.is_root_disk() { format!("new-{mount}") } else { mount.to_string() };
    let volumes: Vec<String> = after.options.mounts().map(renamed).collect();
    let message = format!("cannot change the image: {noun} {name} boots from existing volume {}", disk.source);
    let keep = if noun == "machine" { "to change only the CD, add --keep-disk; " } else { "" };
    let image = &after.image;
    Err(Failure::new(Code::InUse, message).hint(format!(
        "{keep}to boot the image from a new volume: smartnode {noun} update {name} --image {image} --set 'volumes={volumes:?}'"
    )))
}
