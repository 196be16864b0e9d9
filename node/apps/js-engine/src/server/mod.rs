//! The HTTP server for one app. Starts the JavaScript engine, and replaces it when it needs a restart or the sources
//! change.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

mod body;
mod source_watcher;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, upgrade};
use hyper_util::rt::{TokioIo, TokioTimer};
use smartnode_http_escape::EscapedStream;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_tungstenite::tungstenite::protocol::Role;
use url::{Url, form_urlencoded};

use crate::client_headers::TrustedProxies;
use crate::egress::{flatten_headers, unflatten_headers, with_causes};
use crate::engine::{AppRequest, AppResponse, Engine, Fault, ResponseBody, Settings};
use crate::limits::{CONNECTIONS_MAX, HEADER_TIMEOUT};
use crate::program::{Program, ProgramError};
use crate::responses;
use crate::socket::accept_key;
use body::Body;

pub use source_watcher::{SourceWatcher, fingerprint};

/// Grace period for in-flight responses at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// In development, a request to this path triggers the app's `scheduled` handler.
const TRIGGER_PATH: &str = "/__scheduled";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The source folder or main module. The sources are watched, and errors are shown to clients.
    Folder(PathBuf),
    /// A file created by [`Program::pack`].
    Packed(PathBuf),
}

impl Source {
    fn load_program(&self) -> Result<Program, ProgramError> {
        match self {
            Source::Folder(path) => Program::load(path),
            Source::Packed(path) => Program::unpack(path),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    /// A TCP address; port 0 picks a free one.
    Tcp(SocketAddr),
    Unix(PathBuf),
}

#[derive(Clone)]
pub struct Options {
    pub source: Source,
    pub listen: Listen,
    pub settings: Settings,
}

/// One invocation of the app's `scheduled` handler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledEvent {
    /// The cron expression that fired.
    pub cron: String,
    /// The scheduled time, in Unix milliseconds.
    pub at_ms: u64,
}

#[derive(Debug, Error)]
pub enum ServeError {
    /// The app cannot be loaded.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// The app does not start.
    #[error(transparent)]
    App(#[from] Fault),
    /// The address cannot be used.
    #[error("failed to listen on {place}")]
    Listen { place: String, source: io::Error },
    /// Any other I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The app's current engine.
#[derive(Default)]
struct EngineSlot {
    program: Option<Arc<Program>>,
    engine: Option<Arc<Engine>>,
    /// The error from the last failed start. Requests fail with it while there is no engine.
    error: String,
}

struct App {
    options: Options,
    proxies: TrustedProxies,
    slot: Mutex<EngineSlot>,
    /// Signals connections to close after their current response.
    shutdown: watch::Sender<bool>,
}

/// Serves an app until SIGTERM or SIGINT. Calls its `scheduled` handler for each event from `due`.
///
/// # Errors
/// See [`ServeError`]. With [`Source::Folder`], an app that fails to start is not an error: the server waits for the
/// sources to be fixed.
pub async fn serve(options: Options, due: mpsc::Receiver<ScheduledEvent>) -> Result<(), ServeError> {
    let proxies = TrustedProxies::from_variables(&options.settings.variables, &options.settings.log);
    let app = Arc::new(App { options, proxies, slot: Mutex::default(), shutdown: watch::Sender::new(false) });
    let is_watched = matches!(app.options.source, Source::Folder(_));
    match app.load().await {
        Err(error) if !is_watched => return Err(error),
        _ => {}
    }
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    tokio::select! {
        result = accept_loop(&app, &permits) => result?,
        () = source_watcher::watch(&app) => {}
        () = app.run_schedules(due) => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    app.shutdown.send_replace(true);
    if let Some(engine) = &app.slot.lock().await.engine {
        engine.close_sockets();
    }
    let drain = async {
        let _ = permits.acquire_many(CONNECTIONS_MAX as u32).await;
        if let Some(engine) = app.slot.lock().await.engine.take().and_then(Arc::into_inner) {
            engine.close().await;
        }
    };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, drain).await;
    Ok(())
}

/// Accepts connections until the future is dropped.
async fn accept_loop(app: &Arc<App>, permits: &Arc<Semaphore>) -> Result<(), ServeError> {
    let failed = |place: String| move |source| ServeError::Listen { place, source };
    match &app.options.listen {
        Listen::Tcp(address) => {
            let listener = TcpListener::bind(address).await.map_err(failed(address.to_string()))?;
            app.log(&format!("listening on http://{}", listener.local_addr()?));
            loop {
                let Ok(place) = permits.clone().acquire_owned().await else { return Ok(()) };
                let Ok((stream, peer)) = listener.accept().await else {
                    // The client already disconnected, or the host is out of resources.
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let _ = stream.set_nodelay(true);
                spawn_connection(app.clone(), stream, Some(peer.ip()), place);
            }
        }
        Listen::Unix(path) => {
            let _ = std::fs::remove_file(path);
            let listener = UnixListener::bind(path).map_err(failed(path.display().to_string()))?;
            app.log(&format!("listening on unix:{}", path.display()));
            loop {
                let Ok(place) = permits.clone().acquire_owned().await else { return Ok(()) };
                let Ok((stream, _)) = listener.accept().await else {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                spawn_connection(app.clone(), stream, None, place);
            }
        }
    }
}

fn spawn_connection(
    app: Arc<App>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Option<IpAddr>,
    permit: OwnedSemaphorePermit,
) {
    tokio::spawn(async move {
        let _permit = permit;
        let mut shutdown = app.shutdown.subscribe();
        let service = service_fn(move |mut request: Request<Incoming>| {
            app.proxies.sanitize(request.headers_mut(), peer);
            let app = app.clone();
            async move {
                let is_health_check = responses::is_health_check(request.headers());
                let response = app.handle(request).await;
                if !is_health_check {
                    responses::record(response.status());
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        let stream = TokioIo::new(EscapedStream::new(stream));
        let mut connection = pin!(http.serve_connection(stream, service).with_upgrades());
        // Clients may disconnect at any time, so errors are ignored.
        tokio::select! {
            _ = connection.as_mut() => return,
            _ = shutdown.changed() => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    });
}

/// Calls an app's `scheduled` once, without a server. Used by the cluster's cron jobs.
pub async fn run_once(source: &Source, settings: Settings, event: ScheduledEvent) -> Result<(), ServeError> {
    let engine = Engine::start(Arc::new(source.load_program()?), settings).await?;
    engine.scheduled(event.cron, event.at_ms).await?;
    engine.close().await;
    Ok(())
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn fault_status(fault: &Fault) -> u16 {
    match fault {
        Fault::App(_) => 500,
        Fault::Timeout { .. } => 504,
        Fault::Cpu { .. } | Fault::Memory { .. } | Fault::EngineExited => 503,
    }
}

impl App {
    fn log(&self, message: &str) {
        (self.options.settings.log)(true, message);
    }

    /// Starts the app from its source. On failure, the current engine keeps running.
    async fn load(&self) -> Result<(), ServeError> {
        let started = self.start().await;
        let mut slot = self.slot.lock().await;
        match started {
            Ok((program, engine)) => {
                *slot = EngineSlot { program: Some(program), engine: Some(Arc::new(engine)), error: String::new() };
                Ok(())
            }
            Err(error) => {
                slot.error = with_causes(&error);
                if let Source::Folder(_) = self.options.source {
                    self.log(&slot.error);
                }
                Err(error)
            }
        }
    }

    async fn start(&self) -> Result<(Arc<Program>, Engine), ServeError> {
        let program = Arc::new(self.options.source.load_program()?);
        let engine = Engine::start(program.clone(), self.options.settings.clone()).await?;
        Ok((program, engine))
    }

    /// The engine that handles new requests.
    async fn engine(&self) -> Result<Arc<Engine>, Fault> {
        let mut slot = self.slot.lock().await;
        if let Some(engine) = slot.engine.as_ref().filter(|engine| !engine.needs_restart()) {
            return Ok(engine.clone());
        }
        let Some(program) = slot.program.clone() else { return Err(Fault::App(slot.error.clone())) };
        let engine = Arc::new(Engine::start(program, self.options.settings.clone()).await?);
        slot.engine = Some(engine.clone());
        Ok(engine)
    }

    /// Calls `scheduled` for each schedule that is due, for as long as the future is polled.
    async fn run_schedules(&self, mut due: mpsc::Receiver<ScheduledEvent>) {
        while let Some(ScheduledEvent { cron, at_ms }) = due.recv().await {
            // Errors are in the app's log already.
            if let Ok(engine) = self.engine().await {
                let _ = engine.scheduled(cron, at_ms).await;
            }
        }
        std::future::pending().await
    }

    async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        if let Some(file) = self.options.settings.bindings.files.as_ref().and_then(|files| files(&head)) {
            return file.await.map(Body::File);
        }
        let request = Request::from_parts(head, body);
        let is_development = matches!(self.options.source, Source::Folder(_));
        let started = tokio::time::Instant::now();
        let request_line = is_development.then(|| format!("{} {}", request.method(), request.uri()));
        let key = request.headers().get(SEC_WEBSOCKET_KEY).and_then(|key| key.to_str().ok());
        let accept_header = key.and_then(|key| HeaderValue::try_from(accept_key(key)).ok());
        let result = match is_development && request.uri().path() == TRIGGER_PATH {
            true => self.trigger_scheduled(request.uri().query().unwrap_or_default().to_owned()).await,
            false => self.dispatch(request).await,
        };
        let app_response = result.unwrap_or_else(|(status, message)| {
            let show_details = is_development || status < 500;
            let message = if show_details {
                message
            } else {
                "the app failed to respond; see the app logs for details".to_owned()
            };
            let headers = ["content-type", "text/plain; charset=utf-8"].map(str::to_owned).into();
            AppResponse { status, headers, content: ResponseBody::Full(format!("{message}\n").into_bytes()) }
        });
        if let Some(request_line) = request_line {
            self.log(&format!("{request_line} {} {:.0?}", app_response.status, started.elapsed()));
        }
        let mut response = Response::new(Body::from(app_response.content));
        *response.status_mut() = hyper::StatusCode::from_u16(app_response.status).unwrap_or_default();
        *response.headers_mut() = unflatten_headers(&app_response.headers);
        if let Some(accept_header) = accept_header.filter(|_| app_response.status == 101) {
            let headers = response.headers_mut();
            headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
            headers.insert(SEC_WEBSOCKET_ACCEPT, accept_header);
        }
        response
    }

    /// Calls the `scheduled` handler with the cron expression from the `cron` query parameter.
    async fn trigger_scheduled(&self, query: String) -> Result<AppResponse, (u16, String)> {
        let param = form_urlencoded::parse(query.as_bytes()).into_owned().find(|(name, _)| name == "cron");
        let cron = param.map_or_else(|| "* * * * *".to_owned(), |(_, cron)| cron);
        let failed = |fault: Fault| (fault_status(&fault), fault.to_string());
        self.engine().await.map_err(failed)?.scheduled(cron, now_ms()).await.map_err(failed)?;
        Ok(AppResponse { status: 200, headers: vec![], content: ResponseBody::Full(b"done\n".into()) })
    }

    /// Passes a request to the app.
    async fn dispatch(&self, mut request: Request<Incoming>) -> Result<AppResponse, (u16, String)> {
        let client = upgrade::on(&mut request);
        let (head, body) = request.into_parts();
        let max = self.options.settings.limits.body_bytes;
        let body = Limited::new(body, max).collect().await.map_err(|error| match error.is::<LengthLimitError>() {
            true => (413, format!("request body exceeds the limit of {max} bytes")),
            false => (400, format!("failed to read the request body: {error}")),
        })?;
        let text = |name: &'static str| head.headers.get(name).and_then(|value| value.to_str().ok());
        let scheme = if text("x-forwarded-proto") == Some("https") { "https" } else { "http" };
        let host = text("host").unwrap_or("localhost");
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let url = Url::parse(&format!("{scheme}://{host}{path}"));
        let url = url.map_err(|error| (400, format!("invalid request URL: {error}")))?;
        // The Fetch API allows no body on GET and HEAD requests, so discard it.
        let has_body = !matches!(head.method, Method::GET | Method::HEAD);
        let app_request = AppRequest {
            method: head.method.to_string(),
            url: url.into(),
            headers: flatten_headers(&head.headers),
            body: if has_body { body.to_bytes().into() } else { vec![] },
        };
        let has_key = text("sec-websocket-key").is_some();
        let failed = |fault: Fault| (fault_status(&fault), fault.to_string());
        let mut response = self.engine().await.map_err(failed)?.fetch(app_request).await.map_err(failed)?;
        if let ResponseBody::Socket(socket) = response.content {
            if !has_key {
                return Err((426, "this URL requires a WebSocket connection".to_owned()));
            }
            response.content = ResponseBody::Full(vec![]);
            tokio::spawn(async move {
                if let Ok(client) = client.await {
                    socket.run(TokioIo::new(client), Role::Server).await;
                }
            });
        }
        Ok(response)
    }
}
