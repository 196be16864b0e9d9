//! Provides a machine's read-only folders. The runtime mounts each unpacked image as it mounts a host directory.

use fabric::Refusal;
use fabric::model::{MachineOptions, MountSource, VolumeMount};

use crate::agent::Agent;

/// Fetches and unpacks the images of the folders, and returns their mounts for the runtime.
pub(super) async fn resolve(agent: &Agent, options: &MachineOptions) -> Result<Vec<String>, Refusal> {
    let (folders, mut mounts) = (Vec::from_iter(options.folder_mounts()), Vec::new());
    for folder in folders {
        let image = agent.images.ensure_image(folder.image).await?;
        // The runtime follows no symbolic links, and the path of the data directory may contain one.
        let root = std::fs::canonicalize(&image.rootfs)
            .map_err(|error| Refusal::internal(format!("failed to open image {}: {error}", folder.image.short())))?;
        let source = MountSource::Folder(root.to_string_lossy().into_owned()).to_string();
        mounts.push(VolumeMount { source, ..folder.mount }.to_string());
    }
    Ok(mounts)
}
