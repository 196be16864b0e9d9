//! The databases, buckets and queues on an app's volume, and their service to other processes.
//!
//! An app with one instance serves them from its supervisor. Otherwise, a companion service runs [`serve_stores`].

use std::convert::Infallible;
use std::fs::{self, File, TryLockError};
use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use smartnode_bindings::d1::{Databases, Migrations};
use smartnode_bindings::queues::{Batch, Outcome, Queues};
use smartnode_bindings::r2::Buckets;
use smartnode_bindings::{Body, text_response};
use smartnode_js_engine::compatibility::{self, LOCK_FILE};
use smartnode_js_engine::worker::{Consumer, Manifest};
use smartnode_retry::retry;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::app::Settings;
use crate::config::{Store, Target};
use crate::error::Error;
use crate::peers::{self, Rejection};
use crate::server::{Closing, Listener, Stream, boxed, http_server, never_closing};

/// Applies the [`Migrations`] in the request's body.
pub(crate) const MIGRATE_PATH: &str = "/smartnode/migrate";
/// A consumer sends an empty line at this interval.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum size of a batch or its outcome, as JSON.
pub(crate) const LINE_BYTES_MAX: u64 = 8 << 20;
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
const MIGRATIONS_BYTES_MAX: usize = 64 << 20;
/// Time for other processes to finish their requests and disconnect at shutdown. New calls wait for longer than this.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

pub(crate) struct Volume {
    pub databases: Databases,
    pub buckets: Buckets,
    pub queues: Queues,
    /// `None` if other processes cannot use the stores.
    key: Option<String>,
    /// Each connection of another process holds a receiver.
    closing: watch::Sender<bool>,
    _lock: Option<File>,
}

/// Waits for a previous process to exit. workerd would let two processes serve the same Durable Object.
pub(crate) async fn lock(data_dir: &Path, limit: Duration) -> Result<File, Error> {
    let path = data_dir.join(LOCK_FILE);
    let file = fs::create_dir_all(data_dir).and_then(|()| File::create(&path)).map_err(Error::file(&path))?;
    let started = Instant::now();
    let delay = |error: &TryLockError, _| {
        (matches!(error, TryLockError::WouldBlock) && started.elapsed() < limit).then_some(LOCK_RETRY_DELAY)
    };
    let locked = retry(|| async { file.try_lock() }, delay).await;
    match locked {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::DataInUse(data_dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(Error::File { path, source }),
    }
}

/// Takes the same time wherever the keys differ.
fn is_same_key(first: &str, second: &str) -> bool {
    first.len() == second.len() && first.bytes().zip(second.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0
}

impl Volume {
    pub(crate) fn open(
        manifest: &Manifest,
        settings: &Settings,
        data_dir: &Path,
        lock: Option<File>,
    ) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Volume {
            buckets: Buckets::open(data_dir, manifest, &settings.variables, settings.egress_policy, &settings.log)
                .map_err(Error::storage)?,
            queues: Queues::open(data_dir, manifest).map_err(Error::storage)?,
            databases: Databases::open(data_dir, manifest).map_err(Error::file(data_dir))?,
            key: manifest.placement.own_key.clone(),
            closing: watch::Sender::new(false),
            _lock: lock,
        }))
    }

    /// Refuses new connections, and waits for the open ones.
    pub(crate) async fn close(&self) {
        self.closing.send_replace(true);
        let _ = timeout(CLOSE_TIMEOUT, self.closing.closed()).await;
    }

    /// Answers a connection that has asked for a store, and serves it.
    pub(crate) async fn accept(self: Arc<Self>, key: &str, store: Store, mut stream: Stream) {
        let rejection = match &self.key {
            None => Some(Rejection::NoStores),
            Some(own) => (!is_same_key(own, key)).then_some(Rejection::Key),
        };
        let Some(closing) = self.admit(&mut stream, rejection).await else { return };
        if let Store::Consumer { queue, settings } = &store {
            return self.serve_consumer(queue, settings, stream, closing).await;
        }
        serve_requests(stream, closing, |request| self.handle(&store, request)).await;
    }

    /// Answers a new connection. If it is accepted, [`Volume::close`] waits until the result is dropped.
    pub(crate) async fn admit(&self, stream: &mut Stream, rejection: Option<Rejection>) -> Option<Closing> {
        let closing = self.closing.subscribe();
        let rejection = rejection.or_else(|| closing.borrow().then_some(Rejection::NotRunning));
        peers::answer(stream, rejection.as_ref()).await.then_some(closing)
    }

    async fn handle(&self, store: &Store, request: Request<Body>) -> Response<Body> {
        match store {
            Store::Database { name } if request.uri().path() == MIGRATE_PATH => {
                match self.migrate(name, request.into_body()).await {
                    Ok(messages) => text_response(StatusCode::OK, messages.join("\n")),
                    Err(error) => text_response(StatusCode::BAD_REQUEST, error.to_string()),
                }
            }
            Store::Database { name } => self.databases.handle_named(name, request).await,
            Store::Bucket { name } => self.buckets.handle_any(name, request).await,
            Store::Queue { name: queue } | Store::Consumer { queue, .. } => {
                self.queues.add(queue);
                self.queues.handle(queue, 0, request).await
            }
        }
    }

    async fn migrate(&self, name: &str, body: Body) -> Result<Vec<String>, Box<dyn std::error::Error + Send + Sync>> {
        let body = Limited::new(body, MIGRATIONS_BYTES_MAX).collect().await?.to_bytes();
        let (migrations, database): (Migrations, _) = (serde_json::from_slice(&body)?, self.databases.named(name)?);
        Ok(database.migrate(migrations).await?.messages())
    }

    /// Writes each batch as a line, and reads its outcome as a line.
    async fn serve_consumer(&self, queue: &str, settings: &Consumer, stream: Stream, mut closing: Closing) {
        let (reader, writer) = tokio::io::split(stream);
        let ((sender, outcomes), (is_connected, disconnected)) = (mpsc::channel(1), oneshot::channel::<()>());
        let receive = async move {
            let mut reader = BufReader::new(reader);
            while let Ok(Ok(line)) = timeout(HEARTBEAT_TIMEOUT, peers::read_line(&mut reader, LINE_BYTES_MAX)).await {
                if !line.is_empty() {
                    let _ = sender.try_send(serde_json::from_str::<Outcome>(&line).unwrap_or_default());
                }
            }
            drop((sender, is_connected));
            pending::<()>().await;
        };
        // A delivery that times out drops the link, so that its late outcome cannot settle the next batch.
        let link = &Mutex::new(Some((writer, outcomes)));
        let deliver = move |batch: Batch| async move {
            let (mut writer, mut outcomes) = link.lock().await.take()?;
            let line = serde_json::to_string(&batch).ok()? + "\n";
            let send = async {
                if writer.write_all(line.as_bytes()).await.is_ok() {
                    pending::<()>().await;
                }
            };
            let outcome = tokio::select! {
                outcome = outcomes.recv() => outcome,
                () = send => None,
            };
            *link.lock().await = Some((writer, outcomes));
            outcome
        };
        let left = async {
            tokio::select! {
                _ = disconnected => {}
                () = async { drop(closing.wait_for(|is_closing| *is_closing).await) } => {}
            }
        };
        tokio::select! {
            () = receive => {}
            () = self.queues.consume(queue, settings, deliver, left) => {}
        }
    }
}

/// Serves requests until the client closes the connection, which it is asked to do after `closing`.
///
/// A request that crossed a closing by this side could not be repeated, since the client cannot tell whether it took
/// effect. The client's closing also confirms that the last response has arrived, before this machine leaves its network.
pub(crate) async fn serve_requests<F: Future<Output = Response<Body>>>(
    mut stream: Stream,
    closing: Closing,
    handler: impl Fn(Request<Body>) -> F,
) {
    let service = service_fn(|request: Request<Incoming>| async {
        let mut response = handler(request.map(boxed)).await;
        if *closing.borrow() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    });
    if http_server().serve_connection(TokioIo::new(&mut stream), service).await.is_ok() {
        let _ = timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    }
}

/// Serves the stores in the data directory until `stop` completes, without running the app. Waits for an instance that
/// still has them open.
pub async fn serve_stores(
    settings: &Settings,
    key: String,
    follows_miniflare: bool,
    mut stop: BoxFuture<'_, ()>,
) -> Result<(), Error> {
    let data_dir = settings.data_dir.as_deref().ok_or(Error::NoDataDirectory)?;
    let mut manifest = Manifest { follows_miniflare, ..Manifest::default() };
    manifest.placement.own_key = Some(key);
    compatibility::select(&mut manifest, &settings.variables, Some(data_dir)).map_err(Error::storage)?;
    let lock = tokio::select! {
        lock = lock(data_dir, Duration::MAX) => lock?,
        () = &mut stop => return Ok(()),
    };
    let volume = Volume::open(&manifest, settings, data_dir, Some(lock))?;
    let listener =
        Listener::bind(&peers::listen_address(&settings.peers).unwrap_or_else(peers::network_address)).await?;
    (settings.log)(true, &format!("serving the app's stores on {}", listener.url()?));
    let accept = |stream: Stream| -> BoxFuture<'static, ()> {
        let volume = volume.clone();
        Box::pin(async move {
            match peers::read_target(stream).await {
                Some((Target::Store { key, store }, stream)) => volume.accept(&key, store, stream).await,
                Some((_, mut stream)) => _ = peers::answer(&mut stream, Some(&Rejection::Protocol)).await,
                None => {}
            }
        })
    };
    tokio::select! {
        () = listener.serve(never_closing(), &accept) => {}
        () = volume.queues.run(|_| async { Outcome::undelivered() }) => {}
        () = async { stop.await; volume.close().await } => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn second_instance_waits_until_the_first_has_exited() {
        let data_dir = tempfile::tempdir().unwrap();
        let first = lock(data_dir.path(), Duration::ZERO).await.unwrap();
        assert!(matches!(lock(data_dir.path(), Duration::ZERO).await, Err(Error::DataInUse(_))));
        let mut second = Box::pin(lock(data_dir.path(), Duration::MAX));
        assert!(futures_util::FutureExt::now_or_never(&mut second).is_none());
        drop(first);
        second.await.unwrap();
    }
}
