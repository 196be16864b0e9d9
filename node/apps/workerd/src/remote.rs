//! Databases, buckets and queues that another process serves: their home app, or its companion service.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use http_body_util::BodyExt;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONNECTION, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use smartnode_bindings::d1::{self, Migrations};
use smartnode_bindings::queues::{self, Outcome};
use smartnode_bindings::r2::{self, Buckets};
use smartnode_bindings::{Body, full};
use smartnode_js_engine::engine::Log;
use smartnode_js_engine::worker::{Binding, Blobs, Manifest};
use smartnode_retry::retry;
use thiserror::Error;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::time::{Instant, sleep};

use crate::app::{Peers, Settings};
use crate::config::{Route, Store, Target};
use crate::error::Error;
use crate::peers::{self, DialError, HOLD_PERIOD, RETRY_DELAY, SHORT_HOLD_PERIOD};
use crate::server::{Stream, boxed};
use crate::store_server::{HEARTBEAT_INTERVAL, LINE_BYTES_MAX, MIGRATE_PATH};

/// Follows the app's name in the name of its companion service.
const COMPANION_SUFFIX: &str = "-stores";
/// A handover of the volume also waits for the previous machine to drain. Below the ingress's request timeout.
const HANDOVER_HOLD_PERIOD: Duration = Duration::from_secs(50);
/// An idle connection is closed after this long. A home that stops waits for that.
const IDLE_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Debug, Error)]
enum RemoteError {
    #[error("failed to reach the stores of app {0}: {1}")]
    Unreachable(String, DialError),
    #[error("lost the connection to the stores of app {0}; the call may have taken effect")]
    Interrupted(String),
    #[error("{0}")]
    Migration(String),
}

/// The app whose volume holds a store.
struct Home {
    app: String,
    /// `None` for a consumer that was deployed before apps could share stores. It only accepts messages.
    key: Option<String>,
    peers: Peers,
    /// Whether to try the companion service before the app. A home can change between them at any time.
    has_companion: AtomicBool,
}

impl Home {
    async fn dial(&self, store: &Store) -> Result<Stream, DialError> {
        let target = match (&self.key, store) {
            (None, Store::Queue { name }) => {
                return peers::dial(&self.peers, &self.app, &Target::Queue { name: name.clone(), delay_secs: 0 }).await;
            }
            (key, store) => Target::Store { key: key.clone().unwrap_or_default(), store: store.clone() },
        };
        let host = |is_companion: bool| format!("{}{}", self.app, if is_companion { COMPANION_SUFFIX } else { "" });
        let first = self.has_companion.load(Ordering::Relaxed);
        let error = match peers::dial(&self.peers, &host(first), &target).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        match peers::dial(&self.peers, &host(!first), &target).await {
            Ok(stream) => {
                self.has_companion.store(!first, Ordering::Relaxed);
                Ok(stream)
            }
            Err(other) => Err(if matches!(error, DialError::NotFound) || other.is_handover() { other } else { error }),
        }
    }

    async fn connect(&self, store: &Store, hold: Duration) -> Result<Stream, RemoteError> {
        let (started, mut limit) = (Instant::now(), hold);
        let delay = move |error: &DialError, _| {
            if error.is_handover() && hold == HOLD_PERIOD {
                limit = HANDOVER_HOLD_PERIOD;
            }
            (started.elapsed() < limit).then_some(RETRY_DELAY)
        };
        retry(|| self.dial(store), delay).await.map_err(|error| RemoteError::Unreachable(self.app.clone(), error))
    }
}

/// A connection, with the time of its last response.
type IdleConnection = (Instant, SendRequest<Body>);

/// One store, with its idle connections.
struct Remote {
    home: Arc<Home>,
    store: Store,
    /// Oldest first.
    idle: Arc<Mutex<Vec<IdleConnection>>>,
    /// The migrations that this process has not seen succeed yet.
    migrations: Mutex<Option<Arc<Migrations>>>,
}

/// workerd reads a response only after it has sent the whole request.
async fn discard(request: Request<Body>) {
    let mut body = request.into_body();
    while let Some(Ok(_)) = body.frame().await {}
}

impl Remote {
    fn take_idle(&self) -> Option<SendRequest<Body>> {
        self.idle.lock().pop().filter(|(since, _)| since.elapsed() < IDLE_TIMEOUT).map(|(_, sender)| sender)
    }

    /// Offers the connection for reuse once its response has ended.
    fn keep(&self, mut sender: SendRequest<Body>) {
        let idle = self.idle.clone();
        tokio::spawn(async move {
            if sender.ready().await.is_ok() {
                idle.lock().push((Instant::now(), sender));
                sleep(IDLE_TIMEOUT).await;
                idle.lock().retain(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
            }
        });
    }

    async fn handshake(&self, hold: Duration) -> Result<SendRequest<Body>, RemoteError> {
        let stream = TokioIo::new(self.home.connect(&self.store, hold).await?);
        let handshake = http1::handshake(stream).await;
        let (sender, connection) = handshake.map_err(|_| RemoteError::Interrupted(self.home.app.clone()))?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Waits up to `hold` for the home. Never repeats a request that the home may have received.
    async fn send(&self, mut request: Request<Body>, hold: Duration) -> Result<Response<Body>, RemoteError> {
        loop {
            let idle = self.take_idle();
            let was_idle = idle.is_some();
            let mut sender = match idle {
                Some(sender) => sender,
                None => match self.handshake(hold).await {
                    Ok(sender) => sender,
                    Err(error) => {
                        discard(request).await;
                        return Err(error);
                    }
                },
            };
            match sender.try_send_request(request).await {
                Ok(mut response) => {
                    self.keep(sender);
                    response.headers_mut().remove(CONNECTION);
                    return Ok(response.map(boxed));
                }
                Err(mut error) => match error.take_message().filter(|_| was_idle) {
                    Some(unsent) => request = unsent,
                    None => return Err(RemoteError::Interrupted(self.home.app.clone())),
                },
            }
        }
    }

    /// The home applies each file once, whichever app or instance brings it.
    async fn migrate(&self, hold: Duration, log: &Log) -> Result<(), RemoteError> {
        let Some(migrations) = self.migrations.lock().clone() else { return Ok(()) };
        let body = full(serde_json::to_vec(&*migrations).unwrap_or_default());
        let request = Request::post(MIGRATE_PATH).header(HOST, "d1").body(body);
        let request = request.map_err(|error| RemoteError::Migration(error.to_string()))?;
        let (head, body) = self.send(request, hold).await?.into_parts();
        let body = body.collect().await.map_err(|_| RemoteError::Interrupted(self.home.app.clone()))?.to_bytes();
        let text = String::from_utf8_lossy(&body);
        if !head.status.is_success() {
            return Err(RemoteError::Migration(text.into_owned()));
        }
        text.lines().for_each(|message| log(true, message));
        *self.migrations.lock() = None;
        Ok(())
    }

    async fn handle(&self, request: Request<Body>, log: &Log) -> Response<Body> {
        let error = match self.migrate(HOLD_PERIOD, log).await {
            Ok(()) => match self.send(request, HOLD_PERIOD).await {
                Ok(response) => return response,
                Err(error) => error,
            },
            Err(error) => {
                discard(request).await;
                error
            }
        };
        log(true, &error.to_string());
        match self.store {
            Store::Database { .. } => d1::error_response(&error),
            Store::Bucket { .. } => r2::unavailable_response(error.to_string()),
            Store::Queue { .. } | Store::Consumer { .. } => queues::unavailable_response(error.to_string()),
        }
    }

    /// Receives a queue's batches, as JSON. Never returns.
    async fn consume<F: Future<Output = Outcome>>(&self, deliver: impl Fn(String) -> F, log: &Log) {
        let mut is_reported = false;
        loop {
            match self.home.connect(&self.store, HOLD_PERIOD).await {
                Ok(stream) => {
                    is_reported = false;
                    let _ = receive_batches(stream, &deliver).await;
                }
                Err(error) if !std::mem::replace(&mut is_reported, true) => {
                    log(true, &format!("warning: queue delivery is paused: {error}"));
                }
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn receive_batches<F: Future<Output = Outcome>>(stream: Stream, deliver: impl Fn(String) -> F) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::new(reader);
    loop {
        let handle = async { Ok::<_, io::Error>(deliver(peers::read_line(&mut reader, LINE_BYTES_MAX).await?).await) };
        let heartbeat = async {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                if let Err(error) = writer.write_all(b"\n").await {
                    return error;
                }
            }
        };
        let outcome = tokio::select! {
            outcome = handle => outcome?,
            error = heartbeat => return Err(error),
        };
        writer.write_all((serde_json::to_string(&outcome)? + "\n").as_bytes()).await?;
    }
}

/// The stores of an app that are not on this instance's volume.
pub(crate) struct Remotes {
    /// By binding.
    databases: BTreeMap<String, Remote>,
    buckets: BTreeMap<String, Remote>,
    queues: BTreeMap<String, Remote>,
    consumed: Vec<Remote>,
    log: Log,
}

impl Remotes {
    /// Connects to nothing yet. Skips the buckets that `local` has on an S3 server.
    pub(crate) fn new(manifest: &Manifest, blobs: &Blobs, settings: &Settings, local: &Buckets) -> Result<Self, Error> {
        let (placement, mut homes) = (&manifest.placement, BTreeMap::new());
        let mut remote = |app: &String, store: Store| {
            let home: &Arc<Home> = homes.entry(app.clone()).or_insert_with(|| {
                let (key, peers) = (placement.keys.get(app).cloned(), settings.peers.clone());
                Arc::new(Home { app: app.clone(), key, peers, has_companion: AtomicBool::new(false) })
            });
            Remote { home: home.clone(), store, idle: Arc::default(), migrations: Mutex::default() }
        };
        let (databases, buckets, queues, consumed) = Default::default();
        let mut all = Remotes { databases, buckets, queues, consumed, log: settings.log.clone() };
        for (binding, app) in &placement.database_homes {
            let store = Store::Database { name: placement.database_name(binding).to_owned() };
            all.databases.insert(binding.clone(), remote(app, store));
        }
        for (name, app) in placement.bucket_homes.iter().filter(|(name, _)| !local.is_on_s3(name)) {
            all.buckets.insert(name.clone(), remote(app, Store::Bucket { name: name.clone() }));
        }
        for binding in manifest.bindings.values() {
            if let Binding::Queue { queue, consumer_app: Some(app), .. } = binding {
                all.queues.insert(queue.clone(), remote(app, Store::Queue { name: queue.clone() }));
            }
        }
        for (queue, consumer) in &manifest.consumers {
            let store = Store::Consumer { queue: queue.clone(), settings: consumer.clone() };
            let Some(app) = placement.queue_homes.get(queue) else { continue };
            all.consumed.push(remote(app, store));
            // Producers that were deployed earlier send to the consumer, which forwards their messages.
            all.queues.insert(queue.clone(), remote(app, Store::Queue { name: queue.clone() }));
        }
        if !all.databases.is_empty() {
            for migrations in Migrations::read_all(manifest, blobs).map_err(Error::storage)? {
                if let Some(database) = all.databases.get(&migrations.binding) {
                    *database.migrations.lock() = Some(Arc::new(migrations));
                }
            }
        }
        Ok(all)
    }

    /// Fails only if a migration fails. If a home is unavailable, the first query migrates, so that apps that use each
    /// other's databases can start in any order.
    pub(crate) async fn migrate(&self) -> Result<(), Error> {
        for database in self.databases.values() {
            match database.migrate(SHORT_HOLD_PERIOD, &self.log).await {
                Ok(()) => {}
                Err(error @ RemoteError::Migration(_)) => return Err(Error::storage(error)),
                Err(error) => (self.log)(true, &format!("warning: migrations wait for the first query: {error}")),
            }
        }
        Ok(())
    }

    /// Returns the request if its store is not one of these.
    pub(crate) async fn handle(
        &self,
        route: &Route,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Box<Request<Body>>> {
        let remote = match route {
            Route::D1 { binding } => self.databases.get(binding),
            Route::R2 { bucket } => self.buckets.get(bucket),
            Route::Queue { queue, delay_secs } => {
                request.headers_mut().entry(queues::DELAY_HEADER).or_insert((*delay_secs).into());
                self.queues.get(queue)
            }
            Route::Kv { .. } | Route::Assets | Route::Cache => None,
        };
        match remote {
            Some(remote) => Ok(remote.handle(request, &self.log).await),
            None => Err(Box::new(request)),
        }
    }

    /// Returns only if the app consumes no such queue.
    pub(crate) async fn consume<F: Future<Output = Outcome>>(&self, deliver: impl Fn(String) -> F) {
        join_all(self.consumed.iter().map(|queue| queue.consume(&deliver, &self.log))).await;
    }
}
