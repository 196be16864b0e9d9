//! The engine of JavaScript apps and virtual machines: this node's own program, as an image that only this node needs.
//!
//! Machines get a copy of the program and not the host's file, which they could otherwise reach through the page cache. It is
//! packed once in the life of a daemon, so machines that start after an upgrade get the new one.

use std::sync::Arc;

use fabric::ids::Digest;
use fabric::model::{EngineImage, MachineOptions};
use fabric::rpc::Refusal;
use smartnode_member::host::Host;
use smartnode_storage::images::service::Images;
use tokio::sync::OnceCell;

/// An image of this node's program, with the path of the program in it.
type LazyImage = Arc<OnceCell<(EngineImage, String)>>;

/// The images of this node's program. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Engine {
    app_image: LazyImage,
    /// With QEMU.
    vm_image: LazyImage,
}

impl Engine {
    /// The digests of those that a machine has needed.
    pub fn digests(&self) -> impl Iterator<Item = Digest> {
        [&self.app_image, &self.vm_image].into_iter().filter_map(|packed| packed.get().map(|(image, _)| image.digest))
    }

    /// Fills in the image and the entry point for an app that asks for the engine, or a virtual machine.
    ///
    /// # Errors
    /// When the program cannot be packed.
    pub async fn apply(
        &self,
        images: &dyn Images,
        host: &dyn Host,
        options: &mut MachineOptions,
    ) -> Result<(), Refusal> {
        let (image, binary) = if options.is_vm() {
            let pack = || async { ready(images, images.pack_own_binary(host.hypervisor_files()).await?.digest).await };
            self.vm_image.get_or_try_init(pack).await?.clone()
        } else if options.engine {
            let pack = || async { ready(images, images.pack_uploads(Vec::new(), true).await?.digest).await };
            self.app_image.get_or_try_init(pack).await?.clone()
        } else {
            return Ok(());
        };
        (options.engine_image, options.entrypoint) = (Some(image), Some(vec![binary]));
        Ok(())
    }
}

async fn ready(images: &dyn Images, digest: Digest) -> Result<(EngineImage, String), Refusal> {
    let ready = images.ensure(digest, Vec::new()).await?;
    let binary = ready.command.into_iter().next().ok_or_else(|| Refusal::internal("this program is no program"))?;
    Ok((EngineImage { digest, root: ready.rootfs.to_string_lossy().into_owned() }, binary))
}
