//! An engine runs one app's JavaScript on a dedicated thread. [`Engine`] is the handle to that thread.
//!
//! The thread sleeps until an event arrives (a request, a timer, a `fetch` response), passes it to the JavaScript, and
//! runs all resulting jobs. CPU time is measured per event and charged to the event's request. An engine that has run
//! out of memory, or cannot be interrupted, must be replaced by its owner.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

mod bindings;
mod compress;
mod crypto;
mod event_loop;
mod forms;
#[cfg(feature = "html-rewriter")]
mod html;
mod meter;
mod modules;
mod native;
mod state;
#[cfg(test)]
mod tests;
mod text;
mod timers;
mod zones;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::Duration;

use serde_json::json;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_tungstenite::tungstenite::Message;

pub use self::bindings::{Bindings, FileResponse, StaticFiles, unsupported_features};
use crate::database::{DEFAULT_BINDING, Database};
use crate::egress::policy::EgressPolicy;
use crate::limits::{Limits, THREAD_STACK_BYTES};
use crate::program::Program;
use crate::socket::Socket;

/// Receives the app's output. The flag is true for stderr.
pub type Log = Arc<dyn Fn(bool, &str) + Send + Sync>;

#[derive(Clone)]
pub struct Settings {
    pub limits: Limits,
    /// Addresses that the app's `fetch` may reach.
    pub egress_policy: EgressPolicy,
    /// Variables and secrets, which the app gets as the argument `env`.
    pub variables: BTreeMap<String, String>,
    /// Socket of the key-value store exposed as `env.KV`. With `None`, the app has no `env.KV`.
    pub store: Option<PathBuf>,
    /// The database exposed as `env.DB`. With `None`, the app has no `env.DB`.
    pub database: Option<Database>,
    pub bindings: Bindings,
    pub log: Log,
}

impl Settings {
    /// Describes `env` for `web/main.js`.
    fn environment_json(&self) -> String {
        let Bindings { vars, namespaces, databases, follows_miniflare, .. } = &self.bindings;
        let databases = databases.bindings().chain(self.database.as_ref().map(|_| DEFAULT_BINDING));
        // A namespace named DB replaces the default database. In `env`, a database named KV replaces the default store.
        let databases = databases.filter(|name| !namespaces.iter().any(|namespace| namespace == name));
        let default = (!*follows_miniflare).then_some("KV");
        let namespaces = namespaces.iter().map(String::as_str).chain(default).filter(|_| self.store.is_some());
        let (namespaces, databases): (Vec<&str>, Vec<&str>) = (namespaces.collect(), databases.collect());
        json!({
            "namespaces": namespaces,
            "databases": databases,
            "vars": vars,
            "variables": self.variables,
            "followsMiniflare": follows_miniflare,
        })
        .to_string()
    }
}

/// The reason why an app did not respond.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Fault {
    /// The app itself failed.
    #[error("{0}")]
    App(String),
    /// The request exceeded its CPU time.
    #[error("{location}the request exceeded the CPU time limit of {limit:?}")]
    Cpu {
        /// Source location in the app, followed by a colon.
        location: String,
        /// The CPU time limit per request.
        limit: Duration,
    },
    /// The app exceeded its memory limit.
    #[error("{location}the app exceeded the memory limit of {limit} MiB")]
    Memory {
        /// Source location in the app, followed by a colon.
        location: String,
        /// The memory limit, in MiB.
        limit: usize,
    },
    /// The response did not start in time.
    #[error("the app did not respond within {limit:?}{why}")]
    Timeout {
        /// Time limit for the response to start.
        limit: Duration,
        /// The likely cause, as a suffix for the message. Empty if unknown.
        why: &'static str,
    },
    /// The engine exited before it responded.
    #[error("the app restarted because another request crashed it")]
    EngineExited,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppRequest {
    /// The method, such as `GET`.
    pub method: String,
    /// The URL, with scheme and host.
    pub url: String,
    /// Names and values, alternating.
    pub headers: Vec<String>,
    pub body: Vec<u8>,
}

#[derive(Debug)]
pub struct AppResponse {
    /// 200 to 599.
    pub status: u16,
    /// Names and values, alternating.
    pub headers: Vec<String>,
    pub content: ResponseBody,
}

#[derive(Debug)]
pub enum ResponseBody {
    Full(Vec<u8>),
    /// A stream that the app is still writing.
    Stream(BodyStream),
    /// No body: the connection becomes a websocket.
    Socket(Socket),
}

/// A body that the app is still writing. Dropping it notifies the app that the client has disconnected.
#[derive(Debug)]
pub struct BodyStream {
    id: u32,
    inbox: Sender<Event>,
    chunks: mpsc::UnboundedReceiver<Result<Vec<u8>, Fault>>,
}

impl BodyStream {
    /// Returns the next chunk and lets the app write another. Returns `None` at the end, or an error if the app failed.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<u8>, Fault>>> {
        let next = ready!(self.chunks.poll_recv(context));
        if matches!(next, Some(Ok(_))) {
            let _ = self.inbox.send(Event::ChunkConsumed { id: self.id });
        }
        Poll::Ready(next)
    }
}

impl Drop for BodyStream {
    fn drop(&mut self) {
        let _ = self.inbox.send(Event::ClientGone { id: self.id });
    }
}

/// Sends the response to a request.
type Reply = oneshot::Sender<Result<AppResponse, Fault>>;

#[derive(Debug)]
pub(crate) enum Event {
    /// An incoming HTTP request for the app's `fetch` handler.
    Request {
        id: u32,
        request: AppRequest,
        reply: Reply,
    },
    /// One of the app's cron triggers is due.
    Scheduled {
        id: u32,
        cron: String,
        at_ms: u64,
        reply: Reply,
    },
    /// The previous response chunk was consumed, so the app may write the next one.
    ChunkConsumed {
        id: u32,
    },
    /// The client no longer waits for the response.
    ClientGone {
        id: u32,
    },
    /// The status and headers of the response to an outbound `fetch`.
    ResponseHead {
        call: u32,
        status: u16,
        reason: String,
        url: String,
        headers: Vec<String>,
    },
    /// The next chunk of a `fetch` response, or `None` at the end.
    ResponseChunk {
        call: u32,
        content: Option<Vec<u8>>,
    },
    /// An outbound `fetch`, `env.KV` or `env.DB` call failed.
    CallFailed {
        call: u32,
        message: String,
    },
    DatabaseResult {
        call: u32,
        json: String,
    },
    /// A message from a WebSocket peer. The connection resumes reading when `ack` is dropped.
    SocketMessage {
        socket: u32,
        message: Message,
        ack: oneshot::Sender<()>,
    },
    SocketClosed {
        socket: u32,
        code: u16,
        reason: String,
        is_clean: bool,
    },
    CloseSockets,
    /// Closes all WebSockets, and stops the engine once in-flight requests have finished.
    Stop,
}

/// A running app.
#[derive(Debug)]
pub struct Engine {
    inbox: Sender<Event>,
    next_id: AtomicU32,
    needs_restart: Arc<AtomicBool>,
    /// Resolves when the thread has exited.
    exited: Option<oneshot::Receiver<()>>,
}

/// Notifies the engine that the client has disconnected, if dropped before the response arrives.
struct CancelGuard<'a> {
    engine: &'a Engine,
    id: Option<u32>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let _ = self.engine.inbox.send(Event::ClientGone { id });
        }
    }
}

impl Engine {
    /// Starts an app and returns after its top-level code has run. Must be called on a tokio runtime, which executes
    /// the app's outbound `fetch` calls.
    ///
    /// # Errors
    /// Returns the app's startup error, with file, line and column.
    pub async fn start(program: Arc<Program>, settings: Settings) -> Result<Self, Fault> {
        let (inbox, events) = channel();
        let (ready, started) = oneshot::channel();
        let needs_restart = Arc::new(AtomicBool::new(false));
        let (running, exited) = oneshot::channel();
        let channels = event_loop::EngineChannels {
            inbox: inbox.clone(),
            events,
            needs_restart: needs_restart.clone(),
            tokio: Handle::current(),
            exit_signal: running,
        };
        let thread = thread::Builder::new().name("app".to_owned()).stack_size(THREAD_STACK_BYTES);
        thread
            .spawn(move || event_loop::run(&program, settings, channels, ready))
            .map_err(|error| Fault::App(format!("failed to start a thread: {error}")))?;
        started.await.unwrap_or(Err(Fault::EngineExited))?;
        Ok(Engine { inbox, next_id: AtomicU32::new(1), needs_restart, exited: Some(exited) })
    }

    /// Sends a request to the app. Errors are also written to the app's log.
    pub async fn fetch(&self, request: AppRequest) -> Result<AppResponse, Fault> {
        self.send_and_wait(|id, reply| Event::Request { id, request, reply }).await
    }

    /// Calls the app's `scheduled` handler.
    pub async fn scheduled(&self, cron: String, at_ms: u64) -> Result<(), Fault> {
        self.send_and_wait(|id, reply| Event::Scheduled { id, cron, at_ms, reply }).await.map(drop)
    }

    async fn send_and_wait(&self, event: impl FnOnce(u32, Reply) -> Event) -> Result<AppResponse, Fault> {
        let (reply, response) = oneshot::channel();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut guard = CancelGuard { engine: self, id: Some(id) };
        self.inbox.send(event(id, reply)).map_err(|_| Fault::EngineExited)?;
        let response = response.await;
        guard.id = None;
        response.unwrap_or(Err(Fault::EngineExited))
    }

    /// Closes the app's websockets. Their clients reconnect, and reach another instance.
    pub fn close_sockets(&self) {
        let _ = self.inbox.send(Event::CloseSockets);
    }

    /// Stops the engine and waits for the app's in-flight work to finish.
    pub async fn close(mut self) {
        let exited = self.exited.take();
        drop(self);
        if let Some(exited) = exited {
            let _ = exited.await;
        }
    }

    /// Whether the engine must be replaced. In-flight requests may still succeed.
    pub fn needs_restart(&self) -> bool {
        self.needs_restart.load(Ordering::Relaxed)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.inbox.send(Event::Stop);
    }
}
