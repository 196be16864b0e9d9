//! Runs an app: starts workerd, serves what surrounds it, restarts it, and shuts down.

use std::collections::BTreeMap;
use std::future::pending;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use smartnode_js_engine::client_headers::TrustedProxies;
use smartnode_js_engine::compatibility;
use smartnode_js_engine::server::{Listen, ScheduledEvent};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::app::{Bundle, Settings, add_default_bindings};
use crate::background;
use crate::config::{self, Config, Input};
use crate::error::{Error, EventError};
use crate::events::Events;
use crate::exports::Exports;
use crate::front::{self, Development, Front};
use crate::peers;
use crate::process::{Launch, Ports, Process, RunDir};
use crate::server::{Listener, never_closing};
use crate::services::Services;
use crate::shutdown::{EXCLUSIVE_STREAM_GRACE, REQUEST_GRACE, STREAM_GRACE, may_stream};
use crate::upstream::{Running, Upstream};
use crate::watchdog::Restarts;

/// Time for workerd to exit after a job's only event.
const JOB_GRACE: Duration = Duration::from_secs(2);
const DEVELOPMENT_GRACE: Duration = Duration::from_millis(300);
/// Time to record the result of the last queue batch, which would otherwise be delivered again.
const SETTLE_DELAY: Duration = Duration::from_millis(100);

/// Where clients connect.
#[derive(Debug, Clone, Copy)]
pub enum Endpoint<'a> {
    /// Opened once the app has loaded.
    Address(&'a Listen),
    /// Stays open between versions.
    Listener(&'a Listener),
}

/// An app whose data is open and migrated.
struct Instance<'a> {
    bundle: Bundle,
    settings: &'a Settings,
    services: Arc<Services>,
    data_dir: PathBuf,
    run_dir: RunDir,
}

/// Serves an app until `stop` completes. Calls its `scheduled` handler for each event from `due`.
pub async fn serve(
    bundle: Bundle,
    settings: &Settings,
    endpoint: Endpoint<'_>,
    due: Option<mpsc::Receiver<ScheduledEvent>>,
    mut stop: BoxFuture<'_, ()>,
) -> Result<(), Error> {
    let mut instance = Instance::open(bundle, settings).await?;
    let is_direct = !front::is_needed(&instance.bundle, settings.data_dir.is_some());
    if !settings.is_development {
        background::instrument(&mut instance.bundle);
    }
    let manifest = &instance.bundle.manifest;
    let has_events = due.is_some() || settings.is_development || !manifest.consumers.is_empty();
    let address = match endpoint {
        Endpoint::Address(Listen::Tcp(address)) if is_direct => Some(*address),
        _ => None,
    };
    let accepts_calls = peers::listen_address(&settings.peers).is_some();
    let input = Input { is_direct: address.is_some(), ..instance.input(has_events, accepts_calls) };
    let config = config::generate(&input)?;
    let _bindings = instance.install(&config)?;
    let launch = Launch { bundle: &instance.bundle, settings, config: &config, run_dir: &instance.run_dir, address };
    let mut process = tokio::select! {
        process = Process::start(&launch), if !manifest.is_static => Some(process?),
        () = async {}, if manifest.is_static => None,
        () = &mut stop => return Ok(()),
    };
    let (ports, running) = watch::channel(process.as_ref().map(|process| process.ports().clone()));
    let peer_listener = bind(peers::listen_address(&settings.peers).as_ref()).await?;
    let own_listener = match endpoint {
        Endpoint::Address(listen) if address.is_none() => bind(Some(listen)).await?,
        _ => None,
    };
    let listener = if let Endpoint::Listener(listener) = endpoint { Some(listener) } else { own_listener.as_ref() };
    let direct_port = process.as_ref().and_then(|process| process.ports().get(config::HTTP_SOCKET).copied());
    let url = match address.zip(direct_port) {
        Some((address, port)) => format!("http://{}", std::net::SocketAddr::new(address.ip(), port)),
        None => listener.map(Listener::url).transpose()?.unwrap_or_default(),
    };
    (settings.log)(true, &format!("listening on {url}"));

    let lifetime = async {
        let grace = tokio::select! {
            error = keep_running(process.as_mut(), &launch, &ports) => return Err(error),
            grace = instance.serve_clients(listener, &running, stop) => grace,
        };
        ports.send_replace(None);
        match &mut process {
            Some(process) if settings.is_development => process.stop(grace).await,
            Some(process) => process.drain(grace).await,
            None => {}
        }
        sleep(if manifest.consumers.is_empty() { Duration::ZERO } else { SETTLE_DELAY }).await;
        instance.services.close().await;
        Ok(())
    };
    tokio::select! {
        result = lifetime => result,
        () = instance.serve_peers(peer_listener, &running) => Ok(()),
        () = instance.deliver_events(due, Events::new(running.clone())) => Ok(()),
    }
}

/// Calls an app's `scheduled` handler once, without opening a port. Used by the cluster's cron jobs.
pub async fn run_once(bundle: Bundle, settings: &Settings, event: ScheduledEvent) -> Result<(), Error> {
    let instance = Instance::open(bundle, settings).await?;
    let input = instance.input(true, false);
    let config = config::generate(&input)?;
    let _bindings = instance.install(&config)?;
    let Instance { bundle, run_dir, .. } = &instance;
    let launch = Launch { bundle, settings, config: &config, run_dir, address: None };
    let mut process = Process::start(&launch).await?;
    let (_ports, running) = watch::channel(Some(process.ports().clone()));
    let events = Events::new(running);
    let result = tokio::select! {
        result = events.scheduled(&event) => result,
        exit = process.supervise() => {
            (settings.log)(true, &exit.to_string());
            Err(EventError::Interrupted)
        }
    };
    process.stop(JOB_GRACE).await;
    result.map_err(Error::Scheduled)
}

async fn bind(address: Option<&Listen>) -> Result<Option<Listener>, Error> {
    match address {
        Some(address) => Listener::bind(address).await.map(Some),
        None => Ok(None),
    }
}

/// Restarts workerd whenever it ends. Returns only if a start fails.
async fn keep_running<'a>(
    process: Option<&mut Process<'a>>,
    launch: &'a Launch<'a>,
    ports: &watch::Sender<Option<Ports>>,
) -> Error {
    let Some(process) = process else { return pending().await };
    let mut backoff = Restarts::default();
    loop {
        let started = Instant::now();
        let exit = process.supervise().await;
        ports.send_replace(None);
        let delay = backoff.delay_after(started.elapsed());
        let when = if delay.is_zero() { String::new() } else { format!(" in {delay:?}") };
        (launch.settings.log)(true, &format!("{exit}; restarting{when}"));
        sleep(delay).await;
        match Process::start(launch).await {
            Ok(restarted) => *process = restarted,
            Err(error) => return error,
        }
        ports.send_replace(Some(process.ports().clone()));
    }
}

impl<'a> Instance<'a> {
    async fn open(mut bundle: Bundle, settings: &'a Settings) -> Result<Self, Error> {
        let is_set = |name: &str| settings.variables.contains_key(name);
        if settings.data_dir.is_none() && smartnode_bindings::r2::needs_volume(&bundle.manifest, is_set) {
            return Err(Error::NoDataDirectory);
        }
        compatibility::select(&mut bundle.manifest, &settings.variables, settings.data_dir.as_deref())
            .map_err(Error::storage)?;
        add_default_bindings(&mut bundle.manifest, settings);
        for secret in bundle.manifest.hyperdrive_secrets().filter(|secret| !is_set(secret)) {
            (settings.log)(true, &format!("warning: secret {secret} is not set, so its Hyperdrive binding is null"));
        }
        let run_dir = RunDir::new()?;
        let data_dir = settings.data_dir.clone().unwrap_or_else(|| run_dir.path().to_owned());
        let services = Services::open(&bundle, settings, &data_dir).await?;
        Ok(Instance { bundle, settings, services, data_dir, run_dir })
    }

    fn input(&self, has_events: bool, accepts_calls: bool) -> Input<'_> {
        let program = &self.bundle.program;
        let is_instrumented = program.modules.contains_key(background::MAIN_MODULE);
        Input {
            program,
            main: if is_instrumented { background::MAIN_MODULE } else { &program.main },
            manifest: &self.bundle.manifest,
            variables: &self.settings.variables,
            egress_policy: self.settings.egress_policy,
            heap_bytes: self.settings.limits.memory_bytes,
            has_events,
            accepts_calls,
            is_direct: false,
        }
    }

    /// Writes the configuration, and serves the sockets that it refers to until the result is dropped.
    fn install(&self, config: &Config<'_>) -> Result<JoinSet<()>, Error> {
        let directory = self.run_dir.path();
        self.run_dir.write(config, &self.bundle, &self.data_dir).map_err(Error::file(directory))?;
        let mut tasks = JoinSet::new();
        let listener = Listener::bind_unix(&directory.join(config::BINDINGS_FILE))?;
        let handler = self.services.clone().handler(config.routes.clone());
        tasks.spawn(async move { listener.serve_http(never_closing(), handler).await });
        for (index, peer) in config.peers.iter().cloned().enumerate() {
            let listener = Listener::bind_unix(&directory.join(config::peer_file(index)))?;
            let (peers, log) = (self.settings.peers.clone(), self.settings.log.clone());
            let call = move |stream| -> BoxFuture<'static, ()> {
                Box::pin(peers::call(stream, peers.clone(), peer.clone(), log.clone()))
            };
            tasks.spawn(async move { listener.serve(never_closing(), &call).await });
        }
        Ok(tasks)
    }

    /// Serves the listener until `stop`, and lets its requests finish. Returns the rest of the grace period.
    async fn serve_clients(&self, listener: Option<&Listener>, running: &Running, stop: BoxFuture<'_, ()>) -> Duration {
        let Settings { is_development, log, variables, data_dir, .. } = self.settings;
        let grace = if *is_development { DEVELOPMENT_GRACE } else { REQUEST_GRACE };
        let Some(listener) = listener else {
            stop.await;
            // workerd waits for streams and other requests alike.
            return if may_stream(&self.bundle) { STREAM_GRACE } else { grace };
        };
        let upstream = Upstream::new(running.clone(), config::HTTP_SOCKET);
        let front = Front {
            proxies: TrustedProxies::from_variables(variables, log),
            services: self.services.clone(),
            upstream: (!self.bundle.manifest.is_static).then(|| upstream.clone()),
            development: is_development.then(|| Development { events: Events::new(running.clone()), log: log.clone() }),
        };
        let (close, closing) = watch::channel(false);
        let mut connections = pin!(listener.serve_http(closing, front.into_handler()));
        tokio::select! {
            () = &mut connections => {}
            () = upstream.close_idle() => {}
            () = stop => {}
        }
        let started = Instant::now();
        // `app dev` keeps its port for the next version. Elsewhere, refused clients wait for the next instance.
        if let (Listener::Tcp(listener), false) = (listener, is_development) {
            let _ = crate::os::refuse_connections(listener.as_fd());
        }
        upstream.end_streams(if data_dir.is_some() { EXCLUSIVE_STREAM_GRACE } else { STREAM_GRACE });
        close.send_replace(true);
        let _ = timeout(grace, connections).await;
        grace.saturating_sub(started.elapsed())
    }

    /// Never returns.
    async fn serve_peers(&self, listener: Option<Listener>, running: &Running) {
        let Some(listener) = listener else { return pending().await };
        let manifest = &self.bundle.manifest;
        let mut entrypoints = BTreeMap::new();
        for name in manifest.entrypoints.iter().cloned().map(Some).chain([None]).filter(|_| !manifest.is_static) {
            let upstream = Upstream::new(running.clone(), &config::entrypoint_socket(name.as_deref()));
            entrypoints.insert(name, upstream);
        }
        let queues = manifest.consumers.keys().cloned().collect();
        let exports = Arc::new(Exports { services: self.services.clone(), entrypoints, queues });
        let accept = |stream| -> BoxFuture<'static, ()> { Box::pin(exports.clone().accept(stream)) };
        // Only the default entrypoint of an app with assets pools connections.
        let pooled = exports.entrypoints.get(&None).filter(|_| manifest.assets.is_some());
        tokio::join!(listener.serve(never_closing(), &accept), join_all(pooled.map(|upstream| upstream.close_idle())));
    }

    /// Never returns.
    async fn deliver_events(&self, due: Option<mpsc::Receiver<ScheduledEvent>>, events: Events) {
        let schedules = async {
            let Some(mut due) = due else { return };
            while let Some(event) = due.recv().await {
                if let Err(error) = events.scheduled(&event).await {
                    (self.settings.log)(true, &Error::Scheduled(error).to_string());
                }
            }
        };
        tokio::join!(schedules, self.services.consume(&events));
    }
}
