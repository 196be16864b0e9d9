//! Lets the archive of a build omit the layers of the previous build.

use fabric::Digest;

use super::Archive;
use super::select::{SelectedImage, docker_layers};
use crate::images::{Session, Store, StoreError};
use crate::oci::layer::{self, ParsedLayer};

/// Keeps the layers of a `docker save` archive with its image, as a pull does.
#[derive(Debug, Clone, Copy, Default)]
pub struct LayerCache {
    /// A local image whose layers the archive may omit.
    pub previous: Option<Digest>,
}

impl LayerCache {
    /// Adds the omitted layers that the previous image has. Their chunks are kept as long as the sessions live.
    pub(super) fn complete(self, store: &Store, archive: &mut Archive) -> Vec<Session> {
        let previous = self.previous.and_then(|digest| store.read_image(&digest).ok());
        let stored = previous.as_ref().and_then(|image| image.origin()).map_or(&[][..], |origin| &origin.layers);
        let mut sessions = Vec::new();
        for (path, diff_id) in docker_layers(archive) {
            // Each stored digest was verified. One that equals a diff ID is that of an uncompressed layer.
            if !archive.layers.contains_key(&path)
                && let Some(source) = stored.iter().find(|layer| layer.digest == diff_id)
                && let Some((layer, session)) = layer::load_cached(source.clone(), store.session(), &archive.budget)
            {
                archive.layers.insert(path, (source.size, Ok(ParsedLayer { diff_id: Some(diff_id), ..layer })));
                sessions.push(session);
            }
        }
        sessions
    }

    pub(super) fn save(image: &mut SelectedImage, session: &mut Session) -> Result<(), StoreError> {
        for (source, layer) in image.origin.layers.iter_mut().zip(&mut image.layers) {
            if layer.cached.is_none() {
                layer.save_to_cache(session)?;
            }
            source.cached = layer.cached.take();
        }
        Ok(())
    }
}
