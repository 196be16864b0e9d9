//! The engine of JavaScript apps: this node's own program, as an image that only this node needs.
//!
//! Machines get a copy of the program and not the host's file, which they could otherwise reach through the page cache. It is
//! packed once in the life of a daemon, so machines that start after an upgrade get the new one.

use std::sync::Arc;

use fabric::ids::Digest;
use fabric::model::{EngineImage, MachineOptions};
use fabric::rpc::Refusal;
use smartnode_storage::images::service::Images;
use tokio::sync::OnceCell;

/// The image of this node's program, with the path of the program in it. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Engine(Arc<OnceCell<(EngineImage, String)>>);

impl Engine {
    /// Its digest, once a machine has needed it.
    pub fn digest(&self) -> Option<Digest> {
        self.0.get().map(|(image, _)| image.digest)
    }

    /// Fills in the image and the entry point for a machine that asks for the engine.
    ///
    /// # Errors
    /// When the program cannot be packed.
    pub async fn give(&self, images: &dyn Images, options: &mut MachineOptions) -> Result<(), Refusal> {
        if options.engine {
            let (image, program) = self.0.get_or_try_init(|| pack(images)).await?.clone();
            (options.engine_image, options.entrypoint) = (Some(image), Some(vec![program]));
        }
        Ok(())
    }
}

async fn pack(images: &dyn Images) -> Result<(EngineImage, String), Refusal> {
    let digest = images.pack_given(Vec::new(), true).await?.digest;
    let ready = images.ensure(digest, Vec::new()).await?;
    let program = ready.command.into_iter().next().ok_or_else(|| Refusal::internal("this program is no program"))?;
    Ok((EngineImage { digest, root: ready.rootfs.to_string_lossy().into_owned() }, program))
}
