//! Gives the embedded engine the variables, KV namespaces, databases and static assets of a manifest.

use std::io;
use std::path::Path;
use std::sync::Arc;

use hyper::Request;
use smartnode_js_engine::compatibility::{self, CompatibilityError};
use smartnode_js_engine::database::{Databases, MigrationError};
use smartnode_js_engine::engine::{Bindings, Settings, StaticFiles};
use smartnode_js_engine::worker::{Blobs, Manifest};
use thiserror::Error;

use crate::assets::Files;
use crate::http::full;

#[derive(Debug, Error)]
pub enum SetupError {
    #[error("failed to open the app's files")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(transparent)]
    Compatibility(#[from] CompatibilityError),
}

/// Adds the manifest in `bundle_dir` to `settings`, and applies its migrations. Without a `data_dir`, the app has no
/// databases.
pub async fn configure(
    settings: &mut Settings,
    manifest: &Manifest,
    bundle_dir: &Path,
    data_dir: Option<&Path>,
) -> Result<(), SetupError> {
    let blobs = Arc::new(Blobs::open(bundle_dir)?);
    let manifest = &mut manifest.clone();
    compatibility::select(manifest, &settings.variables, data_dir)?;
    let mut bindings = Bindings::without_data(manifest);
    if let Some(data_dir) = data_dir {
        bindings.databases = Databases::open(data_dir, manifest)?;
        let report = bindings.databases.migrate(manifest, &blobs).await?;
        report.messages().iter().for_each(|message| (settings.log)(true, message));
    }
    if let Some(assets) = &manifest.assets {
        let files = Files::new(assets.to_served(&settings.variables), blobs);
        let files = files.following_miniflare(manifest.follows_miniflare);
        let files = files.with_compatibility(&manifest.compatibility_date, &manifest.compatibility_flags);
        files.warnings().iter().for_each(|warning| (settings.log)(true, &format!("warning: {warning}")));
        bindings.files = Some(static_files(Arc::new(files)));
    }
    settings.bindings = bindings;
    Ok(())
}

fn static_files(files: Arc<Files>) -> StaticFiles {
    Arc::new(move |head| {
        if !files.serves(head, true) {
            return None;
        }
        let (files, request) = (files.clone(), Request::from_parts(head.clone(), full("")));
        Some(Box::pin(async move { files.handle(request).await }))
    })
}
