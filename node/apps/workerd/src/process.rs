//! One workerd process: its files, its start, its output and its end.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::OptionFuture;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getppid, mkdtemp};
use smartnode_js_engine::program::{LocationMap, Program};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

use crate::app::{Bundle, Settings};
use crate::background::{self, Watch};
use crate::config::{self, Config, Content};
use crate::error::{Error, StartError};
use crate::logs::{self, Line, Parser};
use crate::os::{CA_BUNDLES, exit_with_parent};
use crate::port::PendingPort;
use crate::procfs;
use crate::shutdown::{self, STREAM_GRACE};
use crate::watchdog::{SAMPLE_INTERVAL, Violation, Watchdog};

const CONFIG_FILE: &str = "config.capnp";
const LINE_BYTES_MAX: usize = 256 << 10;
/// An idle process is probed only this often, in samples.
const IDLE_SAMPLES: u32 = 25;
/// A process that uses less CPU time between two samples is idle.
const IDLE_CPU: Duration = Duration::from_millis(10);
/// How long workerd may take to answer the supervisor after its start.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

/// workerd's TCP ports by socket name.
pub(crate) type Ports = BTreeMap<String, u16>;

/// A private directory for the configuration and the sockets. Deleted when dropped.
pub(crate) struct RunDir(PathBuf);

impl RunDir {
    pub(crate) fn new() -> Result<Self, Error> {
        let template = std::env::temp_dir().join("workerd-XXXXXX");
        mkdtemp(&template).map(RunDir).map_err(|errno| Error::file(&template)(errno.into()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn write(&self, config: &Config<'_>, bundle: &Bundle, data_dir: &Path) -> io::Result<()> {
        for (index, content) in config.files.iter().enumerate() {
            let path = self.0.join(config::embedded_file(index));
            match content {
                Content::Text(text) => fs::write(path, text)?,
                Content::Blob(blob) => fs::write(path, bundle.blobs.read(*blob)?)?,
            }
        }
        if !bundle.manifest.objects.is_empty() {
            let objects = std::path::absolute(data_dir.join(config::OBJECTS_DIR))?;
            DirBuilder::new().recursive(true).mode(0o700).create(&objects)?;
            fs::File::open(data_dir)?.sync_all()?;
            std::os::unix::fs::symlink(objects, self.0.join(config::OBJECTS_DIR))?;
        }
        fs::create_dir(self.0.join(config::PROBE_DIR))?;
        fs::write(self.0.join(CONFIG_FILE), &config.text)
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Everything needed to start workerd, any number of times.
pub(crate) struct Launch<'a> {
    pub bundle: &'a Bundle,
    pub settings: &'a Settings,
    pub config: &'a Config<'a>,
    pub run_dir: &'a RunDir,
    /// The public address, if workerd accepts on it directly.
    pub address: Option<SocketAddr>,
}

/// Why a process ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Exit {
    #[error("the app {0}")]
    Killed(Violation),
    #[error("the app exceeded its memory limit (--memory): the JavaScript heap is full")]
    HeapExhausted,
    #[error("workerd was killed, probably because the machine ran out of memory")]
    OutOfMemory,
    #[error("workerd crashed with signal {0}")]
    Signal(i32),
    #[error("workerd exited with code {0}")]
    Code(i32),
}

/// workerd is killed when this value is dropped.
pub(crate) struct Process<'a> {
    launch: &'a Launch<'a>,
    child: Child,
    pid: Pid,
    output: Output,
    ticks: Interval,
    ports: Ports,
    /// The app's port, if workerd accepts on it directly.
    public_port: Option<PendingPort>,
    is_heap_exhausted: bool,
    /// Parsed on first use, since most apps never log a stack trace.
    source_maps: OnceCell<Vec<LocationMap>>,
}

struct Output {
    reader: BufReader<pipe::Receiver>,
    line: Vec<u8>,
    parser: Parser,
}

impl Output {
    /// Returns `None` once the process has exited. Cancel safe.
    async fn next(&mut self) -> Option<Line> {
        loop {
            let available = self.reader.fill_buf().await.ok().filter(|bytes| !bytes.is_empty())?;
            let end = available.iter().position(|byte| *byte == b'\n');
            let length = end.map_or(available.len(), |end| end + 1);
            self.line.extend(&available[..length.min(LINE_BYTES_MAX - self.line.len())]);
            self.reader.consume(length);
            if end.is_some()
                && let Some(line) = self.parser.parse(&String::from_utf8_lossy(&std::mem::take(&mut self.line)))
            {
                return Some(line);
            }
        }
    }
}

impl Launch<'_> {
    fn spawn(&self, binary: &Path, port: Option<&PendingPort>) -> io::Result<(Child, pipe::Receiver)> {
        let (reader, writer) = io::pipe()?;
        let _ = fs::remove_file(self.run_dir.path().join(config::PROBE_FILE));
        let mut command = Command::new(std::path::absolute(binary)?);
        // Events need --experimental, and uncaught exceptions are logged only with --verbose.
        command.args(["serve", CONFIG_FILE, "--experimental", "--verbose", "--control-fd=1"]);
        command.current_dir(self.run_dir.path()).env_clear().env("TZ", "UTC");
        command.envs(self.config.environment.iter().map(|(name, value)| (name, value)));
        let system_bundle = || CA_BUNDLES.iter().find(|path| Path::new(path).exists()).map(Into::into);
        command.envs(std::env::var_os("SSL_CERT_FILE").or_else(system_bundle).map(|path| ("SSL_CERT_FILE", path)));
        match port {
            Some(port) => command.arg(format!("--socket-fd={}=0", config::HTTP_SOCKET)).stdin(port.share()?),
            None => command.stdin(Stdio::null()),
        };
        // In its own process group, workerd does not receive the terminal's Ctrl-C.
        command.stdout(writer.try_clone()?).stderr(writer).process_group(0).kill_on_drop(true);
        let parent = Pid::this();
        let die_with_parent = move || {
            exit_with_parent()?;
            if getppid() == parent { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
        };
        #[expect(unsafe_code, reason = "only the child can set its parent-death signal")]
        // SAFETY: the closure makes two system calls, and neither allocates nor locks.
        unsafe {
            command.pre_exec(die_with_parent);
        }
        Ok((command.spawn()?, pipe::Receiver::from_owned_fd(reader.into())?))
    }
}

impl<'a> Process<'a> {
    /// Starts workerd, and waits until it has loaded the app.
    pub(crate) async fn start(launch: &'a Launch<'a>) -> Result<Self, Error> {
        let binary = launch.settings.binary.as_deref().ok_or(Error::NoEngine)?;
        let listen_error =
            |source| Error::Listen { address: launch.address.map(|it| it.to_string()).unwrap_or_default(), source };
        let port = launch.address.map(PendingPort::new).transpose().map_err(listen_error)?;
        let spawned = launch.spawn(binary, port.as_ref());
        let (child, reader) = spawned.map_err(|source| Error::Spawn { binary: binary.to_owned(), source })?;
        let pid = Pid::from_raw(child.id().ok_or_else(|| io::Error::other("workerd has no process id"))? as i32);
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut process = Process {
            launch,
            child,
            pid,
            output: Output { reader: BufReader::new(reader), line: vec![], parser: Parser::default() },
            ticks,
            ports: Ports::new(),
            public_port: port,
            is_heap_exhausted: false,
            source_maps: OnceCell::new(),
        };
        process.wait_until_loaded().await?;
        if let Some(port) = process.ports.get(background::SOCKET) {
            let started = timeout(CONTROL_TIMEOUT, background::start_tracking(*port)).await;
            if let Err(error) = started.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                (launch.settings.log)(true, &format!("failed to track waitUntil work: {error}"));
            }
        }
        if let Some(port) = &process.public_port {
            process.ports.insert(config::HTTP_SOCKET.to_owned(), port.open(pid).map_err(listen_error)?.port());
        }
        Ok(process)
    }

    pub(crate) fn ports(&self) -> &Ports {
        &self.ports
    }

    async fn wait_until_loaded(&mut self) -> Result<(), StartError> {
        let mut watchdog = Watchdog::for_start(self.launch.settings.limits);
        // Explains an exit that workerd did not log as an error, such as a missing library.
        let mut last_message = String::new();
        while self.ports.len() < self.launch.config.socket_count {
            tokio::select! {
                line = self.output.next() => match line {
                    Some(Line::Engine { is_error, text }) => match logs::start_error(is_error, &self.map_locations(&text)) {
                        Some(error) => return Err(error),
                        None => last_message = format!(": {text}"),
                    },
                    Some(line) => self.handle(line),
                    None => return Err(StartError::Other(format!("{}{last_message}", self.wait().await))),
                },
                _ = self.ticks.tick() => if let Some(violation) = watchdog.check(procfs::sample(self.pid), || 1) {
                    return Err(StartError::Other(format!("its top-level code {violation}")));
                },
            }
        }
        Ok(())
    }

    /// Logs the output and enforces the limits until the process ends. Cancel safe.
    pub(crate) async fn supervise(&mut self) -> Exit {
        let mut watchdog = Watchdog::new(self.launch.settings.limits);
        let ports: Vec<u16> = self.ports.values().copied().collect();
        let mut probe: Option<Pin<Box<_>>> = None;
        let (mut previous_cpu, mut idle_samples) = (Duration::ZERO, 0);
        loop {
            tokio::select! {
                line = self.output.next() => match line {
                    Some(line) => self.handle(line),
                    None => return self.wait().await,
                },
                Some(()) = OptionFuture::from(probe.as_mut()) => {
                    probe = None;
                    watchdog.probe_answered();
                }
                _ = self.ticks.tick() => {
                    let sample = procfs::sample(self.pid);
                    if let Some(violation) = watchdog.check(sample, || procfs::active_connections(&ports)) {
                        self.stop(Duration::ZERO).await;
                        return Exit::Killed(violation);
                    }
                    let is_busy = sample.cpu > std::mem::replace(&mut previous_cpu, sample.cpu) + IDLE_CPU;
                    idle_samples += 1;
                    if probe.is_none() && (is_busy || idle_samples >= IDLE_SAMPLES) {
                        idle_samples = 0;
                        watchdog.probe_sent(sample);
                        probe = Some(Box::pin(send_probe(self.launch.run_dir.path().join(config::PROBE_FILE))));
                    }
                }
            }
        }
    }

    /// Lets requests finish for at most `grace`, then kills the process.
    pub(crate) async fn stop(&mut self, grace: Duration) {
        if self.child.id().is_some() && !grace.is_zero() {
            let _ = kill(self.pid, Signal::SIGTERM);
            let _ = timeout(grace, self.log_remaining()).await;
        }
        let _ = self.child.kill().await;
        self.public_port = None;
        let _ = timeout(SAMPLE_INTERVAL, self.log_remaining()).await;
    }

    /// Lets requests and `waitUntil` work finish for at most `grace`, and other connections for at most
    /// [`STREAM_GRACE`]. Then kills the process.
    pub(crate) async fn drain(&mut self, grace: Duration) {
        let (started, pid) = (Instant::now(), self.pid);
        if let Some(Err(error)) = self.public_port.as_ref().map(PendingPort::close) {
            (self.launch.settings.log)(true, &format!("failed to close the app's port: {error}"));
        }
        let [clients, control] = [config::HTTP_SOCKET, background::SOCKET].map(|name| self.ports.get(name).copied());
        if let Some(clients) = clients.filter(|_| self.child.id().is_some()) {
            let finish = async {
                let work = OptionFuture::from(control.map(Watch::open)).await.and_then(Result::ok);
                let _ = kill(pid, Signal::SIGTERM);
                shutdown::wait_until_idle(clients, work).await;
            };
            tokio::select! {
                _ = timeout(grace, finish) => {}
                () = self.log_remaining() => {}
            }
            // workerd needs a moment to exit by itself.
            let remaining = STREAM_GRACE.min(grace).saturating_sub(started.elapsed()).max(SAMPLE_INTERVAL);
            let _ = timeout(remaining, self.log_remaining()).await;
        }
        self.stop(Duration::ZERO).await;
    }

    async fn log_remaining(&mut self) {
        while let Some(line) = self.output.next().await {
            self.handle(line);
        }
    }

    async fn wait(&mut self) -> Exit {
        let status = self.child.wait().await.unwrap_or_default();
        // The next process binds the same port.
        self.public_port = None;
        match status.signal() {
            _ if self.is_heap_exhausted => Exit::HeapExhausted,
            Some(signal) if signal == Signal::SIGKILL as i32 => Exit::OutOfMemory,
            Some(signal) => Exit::Signal(signal),
            None => Exit::Code(status.code().unwrap_or_default()),
        }
    }

    fn handle(&mut self, line: Line) {
        let log = &self.launch.settings.log;
        match line {
            Line::Listening { socket, port } => drop(self.ports.entry(socket).or_insert(port)),
            Line::App { is_error, text } => log(is_error, &self.map_locations(&text)),
            Line::Engine { text, .. } => log(true, &format!("workerd: {text}")),
            Line::HeapExhausted => self.is_heap_exhausted = true,
        }
    }

    fn map_locations(&self, text: &str) -> String {
        if !text.contains("  at ") {
            return text.to_owned();
        }
        let maps = self.source_maps.get_or_init(|| source_maps(self.launch.bundle));
        let Bundle { program, manifest, .. } = self.launch.bundle;
        let mut text = text.to_owned();
        if manifest.is_service_worker {
            // workerd names such a script after its service.
            text = text.replace(" at app:", &format!(" at {}:", program.main));
            text = text.replace(" (app:", &format!(" ({}:", program.main));
        }
        maps.iter().fold(text, |text, map| map.map_locations(&text))
    }
}

fn source_maps(Bundle { program, manifest, blobs }: &Bundle) -> Vec<LocationMap> {
    let mut maps: BTreeMap<&String, String> = program.map.iter().map(|map| (&program.main, map.clone())).collect();
    for (name, blob) in &manifest.source_maps {
        maps.extend(blobs.read(*blob).ok().and_then(|bytes| String::from_utf8(bytes).ok()).map(|map| (name, map)));
    }
    let parse = |(name, map): (&String, String)| {
        LocationMap::new(&Program { main: name.clone(), modules: BTreeMap::new(), map: Some(map) })
    };
    maps.into_iter().map(parse).collect()
}

/// Returns when workerd has answered. A failure counts as an answer: it does not show that JavaScript is running.
async fn send_probe(socket: PathBuf) {
    let Ok(mut stream) = UnixStream::connect(socket).await else { return };
    if stream.write_all(b"GET /probe HTTP/1.1\r\nHost: probe\r\nConnection: close\r\n\r\n").await.is_ok() {
        let _ = stream.read(&mut [0; 512]).await;
    }
}
