//! Imports archives: those of clients, and those of builds, which omit the layers of the previous build.

use std::sync::Arc;

use fabric::Digest;
use fabric::model::{ImageRecord, Name};
use smartnode_api_types::backend::{Archive, Result, Write};
use smartnode_image_store::images::service::{ImageDetails, ImportOptions, LayerCache, Platform, Reference};

use crate::api::{parse_platform, register_command};
use crate::reserved::check_may_write;
use crate::service::ImageService;

/// The last build of an image, if this node has it. It is safe from garbage collection while this exists.
#[derive(Default)]
pub struct PreviousBuild {
    /// The digests of the layers that the next archive may omit.
    pub layers: Vec<String>,
    pinned: Option<(Digest, Arc<()>)>,
}

/// The default name of an imported image: the name that a pull would give it, or one derived from its digest.
fn default_name(details: &ImageDetails) -> Name {
    let reference = details.origin.as_ref().and_then(|origin| origin.reference.parse::<Reference>().ok());
    reference.map_or_else(
        || format!("image-{}", details.digest.short()).parse().expect("letters, digits and a dash form a valid name"),
        |reference| reference.ledger_name(),
    )
}

impl ImageService {
    /// Finds the newest image whose reference differs from `reference` at most in its tag.
    pub async fn previous_build(&self, tenant: &Name, reference: &str) -> PreviousBuild {
        let repository = reference.trim_end_matches(|it| it != ':');
        let newest = self.cluster.ledger().read(|state| {
            let related = state.images_of(tenant).filter(|image| image.source.reference.starts_with(repository));
            related.max_by_key(|image| image.revision).map(|image| image.digest)
        });
        let (Ok(store), Some(digest)) = (self.store.on_disk(), newest) else { return PreviousBuild::default() };
        let pinned = Some((digest, store.pin(digest)));
        let origin = self.store.inspect(digest).await.ok().and_then(|details| details.origin);
        let layers = origin.into_iter().flat_map(|origin| origin.layers).filter(|layer| layer.cached.is_some());
        PreviousBuild { layers: layers.map(|layer| layer.digest).collect(), pinned }
    }

    /// Imports a builder's archive, and keeps its layers for the next build.
    pub async fn import_build(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        previous: &PreviousBuild,
        archive: Archive,
    ) -> Result<ImageRecord> {
        let cache = LayerCache { previous: previous.pinned.as_ref().map(|(digest, _)| *digest) };
        let options = ImportOptions { cache: Some(cache), ..ImportOptions::default() };
        self.import_archive(write, (tenant, Some(name.clone())), options, archive).await
    }

    /// Without a platform, the image may also be for another architecture of the cluster.
    pub(crate) async fn import_archive(
        &self,
        write: &Write,
        (tenant, name): (&Name, Option<Name>),
        mut options: ImportOptions,
        archive: Archive,
    ) -> Result<ImageRecord> {
        self.requests.check_tenant(tenant)?;
        let architectures = self.cluster.ledger().read(|state| state.architectures());
        let other =
            architectures.into_iter().find(|name| options.platform.is_none() && *name != Platform::host().architecture);
        options.fallback = parse_platform(other.as_deref())?;
        let details = self.store.import(tenant, archive, options, Arc::new(|_| ())).await?;
        let name = name.unwrap_or_else(|| default_name(&details));
        check_may_write(&write.caller, &name)?;
        let command = register_command(tenant, &name, &details, self.content_of(&details).await?);
        if !write.dry_run {
            self.free_space_for(&self.requests.actor(&write.caller)?, &command).await?;
        }
        // A dry run does not register the image, so garbage collection removes the imported data.
        let outcome = self.requests.write(write, command).await?;
        if !write.dry_run {
            self.record_architecture(tenant, details.digest).await;
        }
        Ok(self.written_image(write, &outcome, (tenant, name), (details.digest, details.size_bytes)))
    }
}

#[cfg(test)]
mod tests {
    use smartnode_image_store::images::config::ImageConfig;
    use smartnode_image_store::images::image::OriginV1;

    use super::*;

    #[test]
    fn unnamed_image_gets_a_default_name() {
        let name = |reference: &str| {
            let origin = Some(OriginV1 { reference: reference.into(), ..OriginV1::default() });
            let (digest, config) = (Digest::of(b"image"), ImageConfig::default());
            default_name(&ImageDetails { digest, size_bytes: 1, entries: 1, config, origin }).to_string()
        };
        let pulled: Reference = "nginx:1.27".parse().unwrap();
        assert_eq!(name("docker.io/library/nginx:1.27"), pulled.ledger_name().to_string());
        assert_eq!(name(""), format!("image-{}", Digest::of(b"image").short()));
    }
}
