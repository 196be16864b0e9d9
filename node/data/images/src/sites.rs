//! Registers the images that arrive from another site.

use fabric::Digest;
use fabric::model::{ImageRecord, ImageVariant, Name};

use raft_store::command::{Command, ImageAction, ImageCommand, ImageContent, VariantAction};
use smartnode_api_types::backend::{Result, Write};
use smartnode_data_io::stream::Pipe;

use crate::reserved::check_may_write;
use crate::service::ImageService;

impl ImageService {
    /// Receives an image and gives it this name, within the limits of the caller's tenant.
    pub async fn receive_from_site(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        digest: Digest,
        pipe: &mut Pipe,
    ) -> Result<()> {
        check_may_write(&write.caller, name)?;
        let register =
            |action| Command::Image(Box::new(ImageCommand { tenant: tenant.clone(), name: name.clone(), action }));
        let actor = self.requests.actor(&write.caller)?;
        let admit = |size_bytes| {
            let content = ImageContent { digest, ..ImageContent::default() };
            let action =
                ImageAction::Register { content, size_bytes, reference: String::new(), resolved_digest: String::new() };
            self.requests.dry_run_command(actor.clone(), register(action)).map(drop).map_err(|failure| *failure.refusal)
        };
        let owned =
            self.cluster.ledger().read(|state| state.images_of(tenant).map(|it: &ImageRecord| it.digest).collect());
        self.store.receive_from_site((digest, owned), &admit, pipe).await?;
        let details = self.store.inspect(digest).await?;
        let (content, mut origin) = (self.content_of(&details).await?, details.origin.unwrap_or_default());
        // A reference resolves to its newest image, so an alias would replace this site's own image in new machines.
        let has_reference = |it: &ImageRecord| it.name != *name && it.source.reference == origin.reference;
        if name.as_str().contains("-from-")
            && self.cluster.ledger().read(|state| state.images_of(tenant).any(has_reference))
        {
            origin.reference.clear();
            origin.resolved_digest.clear();
        }
        let (size_bytes, reference, resolved_digest) = (details.size_bytes, origin.reference, origin.resolved_digest);
        self.requests
            .write(write, register(ImageAction::Register { content, size_bytes, reference, resolved_digest }))
            .await?;
        self.record_architecture(tenant, digest).await;
        Ok(())
    }

    /// Receives a further variant of one of the tenant's images.
    pub async fn receive_variant_from_site(
        &self,
        write: &Write,
        (tenant, image): (&Name, Digest),
        (architecture, digest): (&str, Digest),
        pipe: &mut Pipe,
    ) -> Result<()> {
        let actor = self.requests.actor(&write.caller)?;
        self.cluster.ledger().linearizable().await?;
        let admit = |size_bytes| {
            let variant =
                ImageVariant { architecture: architecture.to_owned(), digest, size_bytes, layers: Vec::new() };
            let command = Command::image_variant(tenant, image, VariantAction::Add(variant));
            self.requests.dry_run_command(actor.clone(), command).map(drop).map_err(|failure| *failure.refusal)
        };
        let owned = self.images_used_by(tenant).into_iter().collect();
        self.store.receive_from_site((digest, owned), &admit, pipe).await?;
        Ok(self.add_variant(&actor, tenant, image, digest).await?)
    }
}
