//! Opens the app's data, and routes workerd's binding requests to it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hyper::{Request, Response, StatusCode};
use smartnode_bindings::assets::Files;
use smartnode_bindings::cache::Cache;
use smartnode_bindings::d1::Databases;
use smartnode_bindings::kv::Namespaces;
use smartnode_bindings::{Body, text_response};
use smartnode_js_engine::engine::Log;
use smartnode_js_engine::limits::CACHE_MEMORY_DIVISOR;

use crate::app::{Bundle, Settings};
use crate::config::{ROUTE_HEADER, Route};
use crate::error::Error;
use crate::events::Events;
use crate::remote::Remotes;
use crate::server::Handler;
use crate::store_server::{Volume, lock};

/// How long to wait for a previous instance to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Services {
    namespaces: Namespaces,
    pub volume: Arc<Volume>,
    remotes: Remotes,
    cache: Cache,
    pub files: Option<Files>,
}

/// Applies the migrations of the databases on the app's own volume.
pub(crate) async fn migrate(databases: &Databases, bundle: &Bundle, log: &Log) -> Result<(), Error> {
    let report = databases.migrate(&bundle.manifest, &bundle.blobs).await.map_err(Error::storage)?;
    report.messages().iter().for_each(|message| log(true, message));
    Ok(())
}

impl Services {
    pub(crate) async fn open(bundle: &Bundle, settings: &Settings, data_dir: &Path) -> Result<Arc<Self>, Error> {
        let manifest = &bundle.manifest;
        let has_data = manifest.needs_volume() || manifest.placement.own_key.is_some();
        let lock = if has_data { Some(lock(data_dir, LOCK_TIMEOUT).await?) } else { None };
        let files = manifest.assets.as_ref().map(|assets| {
            Files::new(assets.to_served(&settings.variables), bundle.blobs.clone())
                .with_compatibility(&manifest.compatibility_date, &manifest.compatibility_flags)
                .following_miniflare(manifest.follows_miniflare)
        });
        files.iter().flat_map(Files::warnings).for_each(|warning| (settings.log)(true, &format!("warning: {warning}")));
        let volume = Volume::open(manifest, settings, data_dir, lock)?;
        let remotes = Remotes::new(manifest, &bundle.blobs, settings, &volume.buckets)?;
        // Last, so that an app that cannot start for another reason leaves the schema unchanged.
        migrate(&volume.databases, bundle, &settings.log).await?;
        remotes.migrate().await?;
        Ok(Arc::new(Services {
            namespaces: Namespaces::new(settings.kv_socket.clone().unwrap_or_default(), manifest.follows_miniflare),
            volume,
            remotes,
            cache: Cache::new(settings.limits.memory_bytes / CACHE_MEMORY_DIVISOR)
                .following_miniflare(manifest.follows_miniflare),
            files,
        }))
    }

    /// Delivers the batches of the queues that the app consumes. Never returns.
    pub(crate) async fn consume(&self, events: &Events) {
        let own = self.volume.queues.run(|batch| events.queue(batch));
        tokio::join!(own, self.remotes.consume(|batch| events.queue_json(batch)));
    }

    /// Lets other apps finish their requests to this app's stores.
    pub(crate) async fn close(&self) {
        self.volume.close().await;
    }

    /// Serves the socket that all bindings share. workerd overwrites the route header, so an app cannot choose it.
    pub(crate) fn handler(self: Arc<Self>, routes: Vec<Route>) -> Handler {
        Arc::new(move |mut request| {
            let header = request.headers_mut().remove(ROUTE_HEADER);
            let route = header.and_then(|index| routes.get(index.to_str().ok()?.parse::<usize>().ok()?)).cloned();
            let services = self.clone();
            Box::pin(async move {
                match route {
                    Some(route) => services.handle(&route, request).await,
                    None => text_response(StatusCode::BAD_REQUEST, "unknown binding"),
                }
            })
        })
    }

    pub(crate) async fn handle(&self, route: &Route, request: Request<Body>) -> Response<Body> {
        let request = match self.remotes.handle(route, request).await {
            Ok(response) => return response,
            Err(request) => *request,
        };
        let volume = &self.volume;
        match (route, &self.files) {
            (Route::Kv { binding }, _) => self.namespaces.handle(binding, request).await,
            (Route::D1 { binding }, _) => volume.databases.handle(binding, request).await,
            (Route::R2 { bucket }, _) => volume.buckets.handle(bucket, request).await,
            (Route::Queue { queue, delay_secs }, _) => volume.queues.handle(queue, *delay_secs, request).await,
            (Route::Cache, _) => self.cache.handle(request).await,
            (Route::Assets, Some(files)) => files.handle(request).await,
            (Route::Assets, None) => text_response(StatusCode::NOT_FOUND, "the app has no static assets"),
        }
    }
}
