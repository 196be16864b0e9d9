//! The engine runs JavaScript apps and VMs. It is this node's own binary, packed as a local image.
//!
//! Machines get a copy of the binary, so that they cannot reach the host's file through the page cache. The image is
//! packed once per daemon run, so machines that start after an upgrade get the new version.

use std::sync::Arc;

use fabric::model::{EngineImage, MachineOptions};
use fabric::{Digest, Refusal};
use smartnode_cluster::Host;
use smartnode_image_store::images::service::Images;
use tokio::sync::OnceCell;

/// An engine image and the path of the binary in it.
type LazyImage = Arc<OnceCell<(EngineImage, String)>>;

/// The engine images, shared between clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Engine {
    app_image: LazyImage,
    /// Contains QEMU in addition to the node binary.
    vm_image: LazyImage,
}

impl Engine {
    /// Digests of the images packed so far.
    pub(crate) fn digests(&self) -> impl Iterator<Item = Digest> {
        [&self.app_image, &self.vm_image].into_iter().filter_map(|packed| packed.get().map(|(image, _)| image.digest))
    }

    /// Sets the engine image and entry point for a VM or an app that uses the engine.
    pub(crate) async fn apply(
        &self,
        images: &dyn Images,
        host: &dyn Host,
        options: &mut MachineOptions,
    ) -> Result<(), Refusal> {
        let (image, binary) = if options.is_vm() {
            let pack =
                || async { unpack_engine(images, images.pack_own_binary(host.hypervisor_files()).await?.digest).await };
            self.vm_image.get_or_try_init(pack).await?.clone()
        } else if options.engine {
            let pack = || async { unpack_engine(images, images.pack_uploads(Vec::new(), true).await?.digest).await };
            self.app_image.get_or_try_init(pack).await?.clone()
        } else {
            return Ok(());
        };
        (options.engine_image, options.entrypoint) = (Some(image), Some(vec![binary]));
        Ok(())
    }
}

async fn unpack_engine(images: &dyn Images, digest: Digest) -> Result<(EngineImage, String), Refusal> {
    let ready = images.ensure(digest, Vec::new()).await?;
    let binary =
        ready.command.into_iter().next().ok_or_else(|| Refusal::internal("the engine image has no command"))?;
    Ok((EngineImage { digest, root: ready.rootfs.to_string_lossy().into_owned() }, binary))
}
