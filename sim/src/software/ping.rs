//! A self-test for the simulator: hosts ping each other over real QUIC and TLS, and count their pings on disk.
//!
//! It uses no product code, so any difference between two runs of a seed is a simulator bug.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fabric::{BoxFuture, Clock};
use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime};
use tokio::time::{sleep, timeout};

use crate::actor::{Boot, HostId, Software};
use crate::ambient::{Ambient, run_simulated};
use crate::net::address;
use crate::random;
use crate::report::tally;

const PORT: u16 = 7420;
const MESSAGE_BYTES_MAX: usize = 64;
/// Delay between pings, and before retrying a failed counter write.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct WallClock(Arc<dyn Clock>);

impl rustls::time_provider::TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.0.wall()))
    }
}

impl quinn::TimeSource for WallClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.0.wall()
    }
}

/// Per-host counters, kept outside the simulated host.
#[derive(Debug, Default)]
struct PingCounts {
    /// The highest count that the host's disk has confirmed.
    persisted: u64,
    pongs: u64,
    last_pong_us: u64,
}

/// Hosts that ping each other.
#[derive(Debug)]
pub struct Ping {
    certificate: CertificateDer<'static>,
    key: Vec<u8>,
    stats: Mutex<BTreeMap<HostId, PingCounts>>,
    calm_us: Mutex<u64>,
}

impl Ping {
    /// Generates the hosts' shared TLS certificate from `seed`.
    pub fn new(seed: u64) -> Result<Self, rcgen::Error> {
        let mut ambient = Ambient::new(0, random::stream(seed, "ping", &[]));
        let (certificate, key) = run_simulated(&mut ambient, 0, || {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
            let certificate = rcgen::CertificateParams::new(vec!["ping".to_owned()])?.self_signed(&key)?;
            Ok::<_, rcgen::Error>((certificate.der().clone(), key.serialize_der()))
        })?;
        Ok(Ping { certificate, key, stats: Mutex::default(), calm_us: Mutex::new(0) })
    }

    fn bind_endpoint(
        certificate: CertificateDer<'static>,
        key: Vec<u8>,
        boot: &Boot,
    ) -> anyhow::Result<quinn::Endpoint> {
        let provider = Arc::new(fabric::crypto_provider());
        let wall = || Arc::new(WallClock(boot.seams.clock.clone()));
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone())?;
        let versions = &[&rustls::version::TLS13];
        let server = rustls::ServerConfig::builder_with_details(provider.clone(), wall())
            .with_protocol_versions(versions)?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], PrivatePkcs8KeyDer::from(key).into())?;
        let client = rustls::ClientConfig::builder_with_details(provider, wall())
            .with_protocol_versions(versions)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server)?));
        server.time_source(wall());
        let socket = boot.seams.udp.bind(SocketAddr::from(([0, 0, 0, 0], PORT)))?;
        let config = quinn::EndpointConfig::default();
        let runtime = Arc::new(quinn::TokioRuntime);
        let mut endpoint = quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)?;
        endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client)?)));
        Ok(endpoint)
    }
}

async fn serve(endpoint: quinn::Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(async move {
            let Ok(connection) = incoming.await else { return };
            while let Ok((mut out, mut request)) = connection.accept_bi().await {
                if let Ok(bytes) = request.read_to_end(MESSAGE_BYTES_MAX).await {
                    let _ = out.write_all(&bytes).await;
                    let _ = out.finish();
                }
            }
        });
    }
}

async fn call(endpoint: &quinn::Endpoint, to: HostId, request: &[u8]) -> anyhow::Result<Vec<u8>> {
    let connection = endpoint.connect(SocketAddr::new(address(to), PORT), "ping")?.await?;
    let (mut out, mut response) = connection.open_bi().await?;
    out.write_all(request).await?;
    out.finish()?;
    Ok(response.read_to_end(MESSAGE_BYTES_MAX).await?)
}

fn stored_count(boot: &Boot) -> io::Result<u64> {
    let bytes = boot.seams.disk.read("count")?.unwrap_or_default();
    Ok(bytes.try_into().map_or(0, u64::from_le_bytes))
}

/// Runs for one boot. Returns an error once the disk has lost power.
async fn ping_loop(endpoint: quinn::Endpoint, boot: Boot, this: Arc<Ping>) -> io::Result<()> {
    let mut count = stored_count(&boot)?;
    let persisted = this.stats.lock().entry(boot.host).or_default().persisted;
    if count < persisted {
        boot.recorder.violation(&format!("persisted counter regressed from {persisted} to {count}"));
    }
    tokio::spawn(serve(endpoint.clone()));
    loop {
        count += 1;
        if let Err(error) = boot.seams.disk.write("count", &count.to_le_bytes()) {
            if !boot.has_power() {
                return Err(error);
            }
            sleep(PAUSE).await;
            continue;
        }
        this.stats.lock().entry(boot.host).or_default().persisted = count;
        let to = HostId((boot.host.0 + count) % boot.host_count + 1);
        let response = timeout(Duration::from_secs(1), call(&endpoint, to, &count.to_le_bytes())).await;
        let succeeded = matches!(response, Ok(Ok(bytes)) if bytes == count.to_le_bytes());
        boot.recorder.event(format_args!("ping {count} to {to}: {succeeded}"));
        if succeeded {
            let mut stats = this.stats.lock();
            let stats = stats.entry(boot.host).or_default();
            stats.pongs += 1;
            stats.last_pong_us = boot.recorder.world_us();
        }
        sleep(PAUSE).await;
    }
}

/// Shares one [`Ping`] between the boots.
#[derive(Debug)]
pub struct SharedPing(pub Arc<Ping>);

impl Software for SharedPing {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        let this = self.0.clone();
        *this.calm_us.lock() = boot.calm_us;
        Box::pin(async move {
            match Ping::bind_endpoint(this.certificate.clone(), this.key.clone(), &boot) {
                Ok(endpoint) => drop(ping_loop(endpoint, boot, this).await),
                Err(error) => boot.recorder.violation(&format!("failed to bind the endpoint: {error:#}")),
            }
        })
    }

    fn on_boot_ended(&self, _: HostId) {}

    fn final_violations(&self, up: &[HostId]) -> Vec<String> {
        let (stats, calm_us) = (self.0.stats.lock(), *self.0.calm_us.lock());
        let silent = |host: &&HostId| stats.get(host).is_none_or(|stats| stats.last_pong_us <= calm_us);
        up.iter().filter(silent).map(|host| format!("{host} received no response in the fault-free phase")).collect()
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let stats = self.0.stats.lock();
        let pongs: u64 = stats.values().map(|stats| stats.pongs).sum();
        let persisted: u64 = stats.values().map(|stats| stats.persisted).sum();
        tally([("pings", persisted), ("pongs", pongs)])
    }
}
