//! Opens the app's data, and routes workerd's binding requests to it.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hyper::{Request, Response, StatusCode};
use smartnode_bindings::assets::Files;
use smartnode_bindings::cache::Cache;
use smartnode_bindings::d1::Databases;
use smartnode_bindings::kv::Namespaces;
use smartnode_bindings::queues::Queues;
use smartnode_bindings::r2::Buckets;
use smartnode_bindings::{Body, text_response};
use smartnode_platform::compatibility::LOCK_FILE;
use smartnode_platform::engine::Log;
use smartnode_platform::limits::CACHE_MEMORY_DIVISOR;
use smartnode_retry::retry;
use tokio::time::Instant;

use crate::app::{Bundle, Settings};
use crate::config::{ROUTE_HEADER, Route};
use crate::error::Error;
use crate::server::Handler;

/// How long to wait for a previous instance to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

pub(crate) struct Services {
    namespaces: Namespaces,
    databases: Databases,
    buckets: Buckets,
    cache: Cache,
    pub queues: Queues,
    pub files: Option<Files>,
    _lock: Option<File>,
}

/// workerd would let two processes serve the same Durable Object.
async fn lock(data_dir: &Path) -> Result<File, Error> {
    let path = data_dir.join(LOCK_FILE);
    let file = fs::create_dir_all(data_dir).and_then(|()| File::create(&path)).map_err(Error::file(&path))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let delay = |error: &TryLockError, _| {
        (matches!(error, TryLockError::WouldBlock) && Instant::now() < deadline).then_some(LOCK_RETRY_DELAY)
    };
    let locked = retry(|| async { file.try_lock() }, delay).await;
    match locked {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::DataInUse(data_dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(Error::File { path, source }),
    }
}

/// Opens the app's databases, and applies its migrations.
pub(crate) async fn open_databases(bundle: &Bundle, data_dir: &Path, log: &Log) -> Result<Databases, Error> {
    let databases = Databases::open(data_dir, &bundle.manifest).map_err(Error::file(data_dir))?;
    let report = databases.migrate(&bundle.manifest, &bundle.blobs).await.map_err(Error::storage)?;
    report.messages().iter().for_each(|message| log(true, message));
    Ok(databases)
}

impl Services {
    pub(crate) async fn open(bundle: &Bundle, settings: &Settings, data_dir: &Path) -> Result<Arc<Self>, Error> {
        let manifest = &bundle.manifest;
        let lock = if manifest.needs_volume() { Some(lock(data_dir).await?) } else { None };
        let files = manifest.assets.clone().map(|assets| {
            Files::new(assets, bundle.blobs.clone())
                .with_compatibility(&manifest.compatibility_date, &manifest.compatibility_flags)
        });
        files.iter().flat_map(Files::warnings).for_each(|warning| (settings.log)(true, &format!("warning: {warning}")));
        Ok(Arc::new(Services {
            namespaces: Namespaces::new(settings.kv_socket.clone().unwrap_or_default(), manifest.follows_miniflare),
            buckets: Buckets::open(data_dir, manifest, &settings.variables, settings.egress_policy, &settings.log)
                .map_err(Error::storage)?,
            queues: Queues::open(data_dir, manifest).map_err(Error::storage)?,
            // Last, so that an app that cannot start for another reason leaves the schema unchanged.
            databases: open_databases(bundle, data_dir, &settings.log).await?,
            cache: Cache::new(settings.limits.memory_bytes / CACHE_MEMORY_DIVISOR)
                .following_miniflare(manifest.follows_miniflare),
            files,
            _lock: lock,
        }))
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
        match (route, &self.files) {
            (Route::Kv { binding }, _) => self.namespaces.handle(binding, request).await,
            (Route::D1 { binding }, _) => self.databases.handle(binding, request).await,
            (Route::R2 { bucket }, _) => self.buckets.handle(bucket, request).await,
            (Route::Queue { queue, delay_secs }, _) => self.queues.handle(queue, *delay_secs, request).await,
            (Route::Cache, _) => self.cache.handle(request).await,
            (Route::Assets, Some(files)) => files.handle(request).await,
            (Route::Assets, None) => text_response(StatusCode::NOT_FOUND, "the app has no static assets"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn second_instance_waits_until_the_first_has_exited() {
        let data_dir = tempfile::tempdir().unwrap();
        let first = lock(data_dir.path()).await.unwrap();
        let mut second = Box::pin(lock(data_dir.path()));
        assert!(futures_util::FutureExt::now_or_never(&mut second).is_none());
        drop(first);
        second.await.unwrap();
    }
}
