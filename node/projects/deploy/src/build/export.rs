//! Moves the built image from the builder into the cluster.

use fabric::Code;
use fabric::model::ImageRecord;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Class;
use smartnode_images::PreviousBuild;

use super::session::Session;
use super::{Build, plan};

impl Build<'_> {
    /// Sends only the layers that the image's previous build lacks. `buildah push` is slower, but also reads a storage
    /// with another layout.
    pub(super) async fn export(&self) -> Result<ImageRecord> {
        let (Build { deployer, tenant, plan, .. }, read) =
            (self, Read { caller: self.caller.clone(), linearizable: false });
        let previous = deployer.images.previous_build(tenant, &plan.reference).await;
        let direct = async {
            let request = plan::export_request(&plan.reference, previous.layers.clone());
            let stream = deployer.agent.export_built_image(&read, tenant, &plan.builder, request).await?;
            self.import(Session::new("the direct export", stream), &previous).await
        };
        // If this fails, the next build treats this one as unfinished.
        let flush = async { self.start("the cache flush", plan::flush_command()).await?.wait().await };
        match tokio::join!(direct, flush).0 {
            Err(failure) if failure.class == Class::Invalid || failure.refusal.code == Code::Failed => {
                self.progress.add_note(format!("exporting with buildah push: {}", failure.refusal.message));
                self.import(self.start("buildah push", plan::push_command(&plan.reference)).await?, &previous).await
            }
            imported => imported,
        }
    }

    async fn import(&self, session: Session, previous: &PreviousBuild) -> Result<ImageRecord> {
        let write = Write { caller: self.caller.clone(), idempotency: None, if_revision: None, dry_run: false };
        let ((archive, mut cause), target) = (session.into_archive(), (self.tenant, &self.plan.image));
        let imported = self.deployer.images.import_build(&write, target, previous, archive).await;
        imported.map_err(|failure| cause.try_recv().unwrap_or(failure))
    }
}
