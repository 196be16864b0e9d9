//! Stores a project's read-only folder as an image.

use std::path::PathBuf;

use fabric::Digest;
use fabric::model::Name;
use raft_store::command::{ImageAction, ImageContent};
use smartnode_api_types::backend::Write;
use smartnode_api_types::failure::Failure;

use crate::pruning::image_command;
use crate::service::ImageService;

impl ImageService {
    /// Imports the tar archive that `parts` form, and registers it as `name`. Removes retained images early if the
    /// tenant's limits require that.
    pub async fn import_folder(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        parts: Vec<PathBuf>,
    ) -> Result<Digest, Failure> {
        let details = self.store.import_folder(tenant, parts).await?;
        // Only an image with layers loses its unpacked files while no machine uses it.
        let layers = vec![(Digest::of(&details.digest.0), details.size_bytes)];
        let content = ImageContent { digest: details.digest, is_pulled: false, layers };
        let (size_bytes, reference, resolved_digest) = (details.size_bytes, String::new(), String::new());
        let command =
            image_command(tenant, name, ImageAction::Register { content, size_bytes, reference, resolved_digest });
        self.free_space_for(&self.requests.actor(&write.caller)?, &command).await?;
        self.requests.write(write, command).await?;
        Ok(details.digest)
    }
}
