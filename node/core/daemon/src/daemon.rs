//! The daemon: builds the real host interfaces, bootstraps or joins a cluster if requested, and runs the node and its
//! admin port until shutdown.
#![expect(clippy::disallowed_methods, reason = "sets up real host resources: sockets, lock file, hostname")]

mod admin;
mod heap;
mod listen;
mod power;
mod restart;
mod waiting;
mod zero_capacity;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::ABSENCE_DEFAULT;
use fabric::{
    BoxFuture, CERTIFICATE_FILE, Clock, Disk, IdentityError, JoinError, JoinToken, KEY_FILE, Seams, human, retry,
};
use netvirt::plane::Plane;
use smartnode_agent::Agent;
use smartnode_api::{AdminPort, PortConfig, PortError};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_cluster::{
    BootstrapError, Host, IMAGE_STREAM, NodeConfig, StartError, ThisHost, cloned_error, init_cluster, initial_address,
    join_cluster, lock_data_dir, member_options, refresh_peers,
};
use smartnode_image_store::images::service::ImageStore;
use smartnode_migration::{Migrator, SHUTDOWN_GRACE, UndrainTask};
use smartnode_network::{HostSwitches, Overlay};
use smartnode_port_proxy::dns::DnsStandby;
use smartnode_port_proxy::{Manager, ProxyHandle};
use smartnode_runtime::Runtime;
use smartnode_runtime::absent::NoMachines;
use smartnode_runtime::container::{ContainerConfig, ContainerRuntime};
use smartnode_runtime::traits::MachineLifecycle;
use smartnode_settings::VERSION;
use smartnode_settings::cluster_file::{ClusterFile, DataDirError};
use smartnode_settings::config::{CA_FILE, NodeOptions, StartMode};
use smartnode_settings::error::{CliError, Exit};
use smartnode_tenancy::{ADMIN_TOKEN_FILE, ensure_admin_token};
use smartnode_volume_store::HostVolumes;
use smartnode_volume_store::transfer::HostLayers;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use self::power::Shutdown;
use self::zero_capacity::ZeroCapacityHost;
use super::{HostServices, Node};

/// How long a removed node waits for the stop request from `smartnode leave` before it treats the removal as
/// unexpected.
const LEAVE_GRACE: Duration = Duration::from_secs(3);

/// Time-out for announcing this node's absence to the ledger when the daemon stops.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for announcing downtime before a reboot. It is longer, because without the announcement the machines fail
/// over and lose their local disks.
const REBOOT_ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Problems with the options that do not prevent a start.
pub fn warnings(options: &NodeOptions) -> Vec<String> {
    smartnode_ingress::acme_config_warning(options).into_iter().chain(listen::mismatch_warning(options)).collect()
}

/// Runs a node until shutdown.
pub fn run(options: NodeOptions, start: StartMode) -> BoxFuture<Result<(), CliError>> {
    Box::pin(async move {
        let data_dir = options.data_dir.clone();
        run_node(options, start).await.map_err(|error| with_disk_full_hint(error, &data_dir))
    })
}

/// Adds the common hint to any error caused by a full disk.
fn with_disk_full_hint(error: CliError, data_dir: &Path) -> CliError {
    if !error.is_disk_full {
        return error;
    }
    error.hint(format!(
        "free up space in {}, then retry (use `smartnode start` if the node has already joined)",
        data_dir.display()
    ))
}

/// Creates or joins a cluster and saves the options, but leaves running the node to a service manager.
pub fn enroll(mut options: NodeOptions, start: StartMode) -> BoxFuture<Result<(), CliError>> {
    Box::pin(async move {
        let data_dir = options.data_dir.clone();
        let seams = fabric::host_seams(&data_dir).map_err(|error| CliError::unusable_path(&data_dir, &error))?;
        let _lock = retry_while_busy(|| lock_data_dir(&data_dir)).await?;
        admin::load_certificate(&options)?;
        prepare(&seams, &mut options, start).await.map_err(|error| with_disk_full_hint(error, &data_dir))?;
        smartnode_cluster::member_id(&*seams.disk).map_err(|error| start_error(&error, &data_dir))?;
        listen::pin_address(&*seams.disk, &options)
    })
}

/// Makes the locked data directory ready for a node with these options.
async fn prepare(seams: &Seams, options: &mut NodeOptions, start: StartMode) -> Result<ThisHost, CliError> {
    check_not_removed(seams, options)?;
    fabric::host_changes::open(&options.data_dir);
    let host = ThisHost::new(&options.data_dir)
        .with_core_millis(options.core_millis)
        .with_kvm(options.kvm)
        .with_unprotected_sync_volumes(options.unprotected_sync_volumes)
        .with_excluded_memory(options.reserved_memory);
    smartnode_agent::release_reserve_if_full(&host);
    // Check the ports before joining: a node that cannot listen must not be admitted.
    retry_while_busy(|| check_ports_free(options)).await?;
    check_secret_modes(&options.data_dir)?;
    become_member(seams, &host, options, start).await?;
    check_name_unchanged(seams, options)?;
    if let Some(file) = load_cluster_file(seams, options)? {
        listen::select_ip_version(seams, &file, options);
    }
    save_options(seams, options)?;
    ensure_admin_token(&*seams.disk, &*seams.entropy)
        .map_err(|error| CliError::unusable_path(&options.data_dir, &error))?;
    Ok(host)
}

async fn run_node(mut options: NodeOptions, start: StartMode) -> Result<(), CliError> {
    restart::reap_inherited_children().await;
    let seams =
        fabric::host_seams(&options.data_dir).map_err(|error| CliError::unusable_path(&options.data_dir, &error))?;
    let lock = retry_while_busy(|| lock_data_dir(&options.data_dir)).await?;
    let certificate = admin::load_certificate(&options)?;
    let force_upgrade = matches!(start, StartMode::Start { force_upgrade: true, .. });
    let host = prepare(&seams, &mut options, start).await?;

    let me = smartnode_cluster::member_id(&*seams.disk).map_err(|error| start_error(&error, &options.data_dir))?;
    fabric::enable_traffic_threads();
    let proxy = Manager::adopt(options.data_dir.clone()).await;
    let dns = DnsStandby::adopt(options.data_dir.clone()).await;
    let parts = build_host_services(&options, host, me, seams.clock.clone(), proxy.handle(), dns.clone())?;
    let config = NodeConfig {
        version: VERSION,
        listen: options.listen,
        advertise: options.advertise,
        zone: options.zone.clone(),
        labels: options.labels.clone(),
        reserved_ports: [options.listen.port(), options.admin_listen.port()].into(),
        transfer_rate: options.transfer_rate,
        uses_dnat: options.traffic.uses_dnat,
        snapshot_every: None,
        force_upgrade,
        waiting: watch::Sender::new(None),
    };
    let reasons = config.waiting.subscribe();
    // Otherwise the large and mostly unused buffers of Raft and QUIC would keep the pages that startup has freed.
    heap::trim();
    let node = tokio::select! {
        biased;
        node = Node::start(seams, parts, config) => node,
        never = waiting::report(&options.admin_socket, reasons) => match never {},
    };
    let node = node.map_err(|error| start_error(&error, &options.data_dir))?;
    if let Err(error) = node.identity.export_cas() {
        tracing::warn!(%error, "failed to write {CA_FILE} for remote clients");
    }
    let port = admin::port_config(&options, node.requests(), certificate);
    let outcome = serve(node, proxy, &dns, port, &options).await;
    drop(lock);
    outcome
}

/// Serves clients until the node stops.
async fn serve(
    node: Node,
    proxy: Manager,
    dns: &DnsStandby,
    port: PortConfig,
    options: &NodeOptions,
) -> Result<(), CliError> {
    let migrator = node.migrator().clone();
    let served = AdminPort::start(port, node.api_hooks()).await;
    let admin = match served {
        Ok(admin) => admin,
        Err(error) => {
            node.stop().await;
            return Err(port_in_use_error(&error));
        }
    };
    let agent = node.agent().clone();
    tracing::info!(node = %agent.cluster().name(), id = %agent.cluster().me().short(), address = %agent.cluster().advertise(), "ready");
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    tokio::spawn(heap::trim_periodically(agent.cluster().clone()));
    let (acme, trusted) = (options.acme.clone(), options.trusted_proxies.clone());
    let ingress = node.components.ingress.start(proxy.handle(), options.ingress, acme, trusted, &options.traffic);
    let proxy = crate::proxy::start(proxy, &node.components, options);
    let outcome = wait_for_stop(&agent, &migrator, options.reboot_absence, node.change_role()).await;
    if !matches!(outcome, Ok(StopReason::RoleChanged)) {
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    }
    let is_orderly = matches!(outcome, Ok(StopReason::Requested | StopReason::RoleChanged));
    if is_orderly {
        agent.drain_port_clients().await;
    }
    if let Some(ingress) = ingress {
        ingress.stop().await;
    }
    if is_orderly {
        tokio::join!(proxy.stop(), agent.drain_tunnels());
    } else {
        proxy.stop().await;
    }
    dns.stop().await;
    admin.stop().await;
    node.stop().await;
    let outcome = outcome?;
    if matches!(outcome, StopReason::Removed { .. } | StopReason::Cloned(_)) || migrator.purge_on_exit().is_some() {
        smartnode_port_proxy::stop_all(&options.data_dir);
        dns.remove();
        // No flush of a synchronous volume can complete any more.
        smartnode_runtime::block_servers::kill_all(&options.data_dir);
        stop_all_machines(&**agent.runtime()).await;
    }
    clean_up(&agent, &migrator, &options.data_dir, outcome)
}

/// How long to wait for the previous daemon to release the ports and the lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Retries acquiring a port or lock that the previous daemon may still hold. Even a killed daemon's lock can linger,
/// because a child that it had just forked holds the lock until `exec`.
async fn retry_while_busy<T>(acquire: impl Fn() -> Result<T, CliError>) -> Result<T, CliError> {
    let start = tokio::time::Instant::now();
    let delay = |error: &CliError, _| {
        (error.exit == Exit::Conflict && start.elapsed() < RELEASE_TIMEOUT).then_some(RELEASE_TIMEOUT / 20)
    };
    retry(|| std::future::ready(acquire()), delay).await
}

/// Why a daemon stopped, other than by failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopReason {
    /// By a signal or through the admin port.
    Requested,
    /// The node was promoted or demoted, and must restart.
    RoleChanged,
    /// Peers report that this node was removed.
    Removed {
        /// Whether the removal included a handover. Otherwise, as after `recover`, the ledger may have unique writes.
        is_planned: bool,
    },
    /// The same node runs on another host, at this address: one of the two data directories is a copy.
    Cloned(SocketAddr),
}

/// Stops the machines of a node that is no longer a member, since no daemon would ever stop them on this host. They
/// start elsewhere unless the cluster was dissolved. Their disks are kept.
async fn stop_all_machines(runtime: &dyn MachineLifecycle) {
    let observed = runtime.list().await.unwrap_or_default();
    let stops = observed.iter().filter(|machine| machine.is_up()).map(|machine| async {
        if let Err(error) = runtime.stop(machine.id, SHUTDOWN_GRACE).await {
            tracing::error!(machine = %machine.id, %error, "failed to stop a machine after leaving the cluster");
        }
    });
    futures_util::future::join_all(stops).await;
}

/// Marks and erases the data of a node that is no longer a member, and restarts a node whose role has changed.
fn clean_up(agent: &Agent, migrator: &Migrator, data_dir: &Path, reason: StopReason) -> Result<(), CliError> {
    let erase_error = |error: std::io::Error| {
        CliError::new(Exit::Failed, format!("failed to erase the ledger in {}: {error}", data_dir.display()))
            .hint("wipe this disk, because it may hold the CA key")
    };
    match (reason, migrator.purge_on_exit()) {
        (_, Some(purge)) => {
            crate::uninstall::remove_networks(agent.cluster().me());
            mark_removed(&*agent.cluster().seams().disk);
            let erased = super::purge::erase_ledger(data_dir);
            if purge {
                super::purge::purge(data_dir);
            }
            erased.map_err(erase_error)
        }
        (StopReason::Removed { is_planned }, None) => {
            crate::uninstall::remove_networks(agent.cluster().me());
            mark_removed(&*agent.cluster().seams().disk);
            if is_planned {
                super::purge::erase_ledger(data_dir).map_err(erase_error)?;
            }
            Err(removed_error("peers report that this node was removed from the cluster", data_dir))
        }
        (StopReason::Cloned(other), None) => {
            netvirt::switch::remove_all(agent.cluster().me());
            Err(cloned_error(other, data_dir))
        }
        (StopReason::RoleChanged, None) => Err(restart::execute_again()),
        (StopReason::Requested, None) => {
            netvirt::switch::EgressGateway::remove_tc_filters(agent.cluster().me());
            Ok(())
        }
    }
}

/// Marks this node as removed in its cluster file, so that later starts fail without contacting a peer. Call only when
/// no other task writes that file.
fn mark_removed(disk: &dyn Disk) {
    let result = ClusterFile::load(disk)
        .and_then(|file| file.map_or(Ok(()), |file| ClusterFile { removed: true, ..file }.save(disk)));
    if let Err(error) = result {
        // Without the mark, the next start learns of the removal from peers.
        tracing::warn!(%error, "failed to record on disk that this node was removed from the cluster");
    }
}

/// Waits until the daemon should stop, and prepares for the downtime. Fails if the local ledger halts: the daemon must
/// then exit, or its peers would still count it as a working voter.
async fn wait_for_stop(
    agent: &Arc<Agent>,
    migrator: &Arc<Migrator>,
    reboot_absence: Duration,
    role_changed: BoxFuture<()>,
) -> Result<StopReason, CliError> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let watchdog = ping_watchdog(agent.clone());
    let undrain_task = migrator.spawn_undrain();
    let role_changed = async {
        role_changed.await;
        tracing::info!("restarting the daemon in its new role; machines keep running");
        announce_absence(agent, ABSENCE_DEFAULT, REBOOT_ANNOUNCE_TIMEOUT).await;
    };
    let shutdown = tokio::select! {
        biased;
        other = agent.cluster().clone_detector().wait_until_replaced() => return Ok(StopReason::Cloned(other.address)),
        () = agent.cluster().shutdown().cancelled() => return Ok(StopReason::Requested),
        reason = agent.cluster().ledger().wait_halted() => {
            let stopped = CliError::new(Exit::Failed, format!("the ledger on this node stopped: {reason}"))
                .hint("fix the cause, then run `smartnode start`; machines keep running");
            return Err(CliError { is_disk_full: agent.cluster().ledger().is_disk_full(), ..stopped });
        }
        () = agent.cluster().transport().wait_removed() => {
            let is_planned = agent.cluster().data_stores().is_sealed();
            agent.cluster().data_stores().seal_permanently();
            // With `smartnode leave`, the node is removed shortly before the stop request arrives, so wait for that
            // request.
            let left = tokio::time::timeout(LEAVE_GRACE, agent.cluster().shutdown().cancelled()).await;
            return Ok(if left.is_ok() { StopReason::Requested } else { StopReason::Removed { is_planned } });
        }
        _ = terminate.recv() => power::detect_shutdown().await,
        _ = interrupt.recv() => Shutdown::Daemon,
        () = role_changed => return Ok(StopReason::RoleChanged),
        () = watchdog => Shutdown::Daemon,
    };
    tokio::select! {
        biased;
        () = agent.cluster().shutdown().cancelled() => {}
        () = prepare_for(shutdown, agent, migrator, reboot_absence, undrain_task) => {}
    }
    Ok(StopReason::Requested)
}

/// Prepares the machines of this node for the absence of its daemon or host.
async fn prepare_for(
    shutdown: Shutdown,
    agent: &Agent,
    migrator: &Arc<Migrator>,
    reboot_absence: Duration,
    undrain_task: UndrainTask,
) {
    match shutdown {
        Shutdown::Daemon => {
            tracing::info!("stopping the daemon; machines keep running");
            announce_absence(agent, ABSENCE_DEFAULT, ANNOUNCE_TIMEOUT).await;
        }
        Shutdown::Reboot => {
            let absence = human::duration(reboot_absence);
            tracing::info!("host is rebooting; failover of its machines is suspended for {absence}");
            migrator.lock_all_machines();
            announce_absence(agent, reboot_absence, REBOOT_ANNOUNCE_TIMEOUT).await;
            migrator.stop_synchronous_machines().await;
        }
        Shutdown::PowerOff => {
            migrator.hand_over(undrain_task, extend_stop_timeout).await;
            if migrator.has_only_pinned_machines() {
                announce_absence(agent, reboot_absence, REBOOT_ANNOUNCE_TIMEOUT).await;
            }
            migrator.stop_synchronous_machines().await;
        }
    }
}

/// Announces planned downtime, which suspends failover. A failure is only logged: if the cluster has no leader, it
/// cannot fail over machines either.
async fn announce_absence(agent: &Agent, absence: Duration, timeout: Duration) {
    if !matches!(tokio::time::timeout(timeout, agent.lease().begin_absence(absence)).await, Ok(Ok(()))) {
        tracing::warn!("failed to notify the cluster of planned downtime");
    }
}

fn extend_stop_timeout(extension: Duration) {
    let _ = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(extension.as_micros() as u32)]);
}

/// Pings the systemd watchdog if it is enabled. Never returns.
async fn ping_watchdog(agent: Arc<Agent>) {
    if let Some(interval) = sd_notify::watchdog_enabled() {
        loop {
            tokio::time::sleep(interval / 2).await;
            // Liveness check: this call blocks if the node is deadlocked, so the watchdog ping is not sent.
            let _ = agent.cluster().ledger().status();
            let _ = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]);
        }
    }
    std::future::pending().await
}

async fn become_member(
    seams: &Seams,
    host: &ThisHost,
    options: &NodeOptions,
    start: StartMode,
) -> Result<(), CliError> {
    match start {
        StartMode::Start { peers, .. } => {
            let contacted = refresh_peers(seams, &resolve_peers(&peers).await?).await;
            contacted.map_err(|error| bootstrap_error(&error, &options.data_dir))
        }
        StartMode::Init { default_copies } => {
            let local = member_options(options, initial_advertise_address(options, None)?)?;
            let created = init_cluster(seams, host, &local, default_copies);
            let cluster = created.map_err(|error| bootstrap_error(&error, &options.data_dir))?;
            tracing::info!(%cluster, advertise = %local.advertise, "cluster initialized");
            Ok(())
        }
        StartMode::Join { peers, token, timeout } => {
            let token: JoinToken = token.parse().map_err(|error| {
                CliError::from_error(Exit::Usage, &error)
                    .hint("copy the whole token, or create a new one on a cluster node: smartnode token create")
            })?;
            let peers = resolve_peers(&peers).await?;
            let peer = listen::preferred_peer(&*seams.udp, peers.iter().copied()).or(peers.first().copied());
            let local = member_options(options, initial_advertise_address(options, peer)?)?;
            let joined = join_cluster(seams, host, &local, &peers, &token, timeout).await;
            let cluster = joined.map_err(|error| bootstrap_error(&error, &options.data_dir))?;
            tracing::info!(%cluster, advertise = %local.advertise, "joined the cluster");
            Ok(())
        }
    }
}

/// The address at which peers reach this node, as far as it is known at the start.
fn initial_advertise_address(options: &NodeOptions, peer: Option<SocketAddr>) -> Result<SocketAddr, CliError> {
    initial_address(&fabric::HostUdp, options, peer)
}

async fn resolve_peers(peers: &[String]) -> Result<Vec<SocketAddr>, CliError> {
    let mut found = Vec::new();
    for peer in peers {
        let with_port =
            if peer.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
                peer.clone()
            } else {
                format!("{peer}:{}", smartnode_settings::config::FABRIC_PORT)
            };
        let addresses = tokio::net::lookup_host(&with_port).await;
        found.extend(addresses.map_err(|error| {
            CliError::new(Exit::Unreachable, format!("failed to resolve peer {peer:?}: {error}"))
                .hint("specify the peer as IP:PORT")
        })?);
    }
    Ok(found)
}

fn build_host_services(
    options: &NodeOptions,
    host: ThisHost,
    node: fabric::NodeId,
    clock: Arc<dyn Clock>,
    ports: Arc<ProxyHandle>,
    dns: Arc<DnsStandby>,
) -> Result<HostServices, CliError> {
    let data = options.data_dir.clone();
    let switches = HostSwitches::new(node, dns, options.traffic.forward_interfaces.clone(), options.traffic.uses_dnat);
    let overlay = Overlay::new(node, Plane::new(node, clock.clone()), Box::new(switches));
    let networks = Arc::new(overlay.clone());
    let opened = ContainerRuntime::open(ContainerConfig { data: data.clone(), node, exe: None, networks });
    let (runtime, host): (Arc<dyn Runtime>, Arc<dyn Host>) = match opened {
        Ok(runtime) => (Arc::new(runtime), Arc::new(host)),
        Err(error) => {
            tracing::warn!(%error, "failed to start the container runtime; this node remains a cluster member but cannot run machines");
            (Arc::new(NoMachines::new(error.to_string())), Arc::new(ZeroCapacityHost(host)))
        }
    };
    let images = data.join("images");
    // The image store is opened later, once the transport exists. Create its directory now, while an error can still
    // abort startup.
    std::fs::create_dir_all(&images).map_err(|error| CliError::unusable_path(&images, &error))?;
    let machines = runtime.clone();
    let layer = Arc::new(move |machine| machines.writable_layer(machine));
    let volumes = HostVolumes::new(data.join("volumes"), format!("smartnode-{}", node.short()));
    Ok(HostServices {
        host,
        layers: Arc::new(HostLayers::new(layer, data.join("staging"), clock)),
        volumes: Arc::new(volumes.with_protected_path(options.admin_socket.clone())),
        ports,
        sink_transport: Arc::new(smartnode_telemetry::HostSinkTransport),
        overlay,
        runtime,
        images: Box::new(move |transport| match ImageStore::open(&images, transport, IMAGE_STREAM) {
            Ok(store) => Arc::new(store),
            Err(error) => {
                tracing::error!(%error, "failed to open the image store");
                Arc::new(smartnode_image_store::images::service::NoImages::new(error.to_string()))
            }
        }),
    })
}

/// Fails if another process uses a port of the node.
fn check_ports_free(options: &NodeOptions) -> Result<(), CliError> {
    let message = |address: SocketAddr, error| format!("failed to listen on {address}: {error}");
    std::net::UdpSocket::bind(options.listen)
        .map_err(|error| CliError::new(Exit::Conflict, message(options.listen, error)).hint(PORT_HINT))?;
    std::net::TcpListener::bind(options.admin_listen)
        .map_err(|error| CliError::new(Exit::Conflict, message(options.admin_listen, error)).hint(ADMIN_PORT_HINT))?;
    Ok(())
}

/// Files of the data directory that give access to the cluster or to this node.
const SECRETS: [&str; 2] = [KEY_FILE, ADMIN_TOKEN_FILE];

/// Fails if a secret file is accessible to other users, as ssh does. The mode is not fixed silently, because the secret
/// may already have leaked.
fn check_secret_modes(data_dir: &Path) -> Result<(), CliError> {
    use std::os::unix::fs::MetadataExt;
    let is_exposed = |path: &std::path::PathBuf| std::fs::metadata(path).is_ok_and(|meta| meta.mode() & 0o077 != 0);
    let secrets = SECRETS.into_iter().chain(raft_store::ledger::SECRET_FILES);
    match secrets.map(|name| data_dir.join(name)).find(is_exposed) {
        None => Ok(()),
        Some(path) => {
            let message = format!("secret file {} is accessible to other users", path.display());
            Err(CliError::new(Exit::Denied, message).hint(format!("chmod 600 {}", path.display())))
        }
    }
}

fn load_cluster_file(seams: &Seams, options: &NodeOptions) -> Result<Option<ClusterFile>, CliError> {
    ClusterFile::load(&*seams.disk).map_err(|error| start_error(&error.into(), &options.data_dir))
}

/// Fails if the data directory is marked as belonging to a removed node. Without this check, the daemon would report
/// readiness before its peers rejected it.
fn check_not_removed(seams: &Seams, options: &NodeOptions) -> Result<(), CliError> {
    match load_cluster_file(seams, options)? {
        Some(file) if file.removed => {
            Err(removed_error("this node has left or was removed from the cluster", &options.data_dir))
        }
        _ => Ok(()),
    }
}

/// Saves the node's options for its next start and for clients that need to find its socket.
fn save_options(seams: &Seams, options: &NodeOptions) -> Result<(), CliError> {
    match load_cluster_file(seams, options)? {
        Some(mut file) if file.saved != options.saved => {
            file.saved = options.saved.clone();
            file.save(&*seams.disk).map_err(|error| start_error(&error.into(), &options.data_dir))
        }
        _ => Ok(()),
    }
}

/// Refuses a name that differs from the node's name in the ledger: it would have no effect.
fn check_name_unchanged(seams: &Seams, options: &NodeOptions) -> Result<(), CliError> {
    match (load_cluster_file(seams, options)?, &options.name) {
        (Some(file), Some(name)) if file.name != *name => {
            let message = format!("cannot rename node {} to {name}", file.name);
            Err(CliError::new(Exit::Conflict, message).hint(
                "omit --name, or leave the cluster and rejoin under the new name; zone, labels and addresses can be \
                 changed at any start",
            ))
        }
        _ => Ok(()),
    }
}

fn not_member_error(error: &StartError) -> CliError {
    CliError::from_error(Exit::NotFound, error)
        .hint("create a cluster with `smartnode init`, or join one with `smartnode join PEER --token TOKEN`")
}

const PORT_HINT: &str = "check whether another node uses this port, or choose another port with --listen IP:PORT";
const ADMIN_PORT_HINT: &str = "choose another address with --admin-listen IP:PORT or --admin-socket PATH";

/// Maximum volumes listed in a former member's error.
const VOLUMES_NAMED_MAX: usize = 8;

/// The error for a node that is no longer a member.
fn removed_error(cause: &str, data_dir: &Path) -> CliError {
    let (data, volumes) = (data_dir.display(), smartnode_volume_store::names_in_data_dir(data_dir));
    let error = CliError::new(Exit::Denied, cause);
    if volumes.is_empty() {
        return error.hint(format!(
            "to rejoin, rename {data} (or delete it, including all machine disks, with `rm -rf {data}`), then run \
             `smartnode join PEER --token TOKEN`"
        ));
    }
    // The directory may hold the only copies of these volumes.
    let summary = match volumes.len() {
        number @ 0..=VOLUMES_NAMED_MAX => format!("{}: {}", human::count(number, "volume"), volumes.join(", ")),
        number => format!("{number} volumes, including {}", volumes[..VOLUMES_NAMED_MAX].join(", ")),
    };
    error.hint(format!(
        "{data} contains {summary}. To rejoin and keep the data, run `mv {data} {data}.old`, then `smartnode join \
         PEER --token TOKEN`, then `smartnode volume retained adopt {data}.old`"
    ))
}

/// The exit code for a damaged data directory. Under systemd this is `BadData`, which the unit lists in
/// `RestartPreventExitStatus`.
fn bad_data_exit() -> Exit {
    if std::env::var_os("NOTIFY_SOCKET").is_some() { Exit::BadData } else { Exit::Failed }
}

fn start_error(error: &StartError, data_dir: &Path) -> CliError {
    let bad_data = || CliError::from_error(bad_data_exit(), error);
    match error {
        StartError::NotMember => not_member_error(error),
        StartError::Cloned { other } => cloned_error(*other, data_dir),
        StartError::Transport(_) => CliError::from_error(Exit::Conflict, error).hint(PORT_HINT),
        StartError::Ledger(damage) if damage.is_corruption() => bad_data().hint(rejoin_hint(data_dir)),
        StartError::Ledger(ledger) => {
            CliError { is_disk_full: ledger.is_disk_full(), ..CliError::from_error(Exit::Failed, error) }
        }
        StartError::Dir(DataDirError::Damaged { .. }) => bad_data().hint(rejoin_hint(data_dir)),
        StartError::Dir(DataDirError::Newer(_)) | StartError::NewerFormat { .. } => bad_data(),
        StartError::OldNode { .. } => CliError::from_error(Exit::Conflict, error).hint(
            "stop all nodes, install this version on each, and start them again. To keep the cluster running, \
             reinstall the earlier version here, and upgrade one version at a time",
        ),
        StartError::Removed => removed_error(&error.to_string(), data_dir),
        StartError::Missing { file: KEY_FILE } => bad_data().hint(rejoin_hint(data_dir)),
        StartError::Missing { .. } => bad_data().hint(RENEW_HINT),
        StartError::Identity(identity) => identity_error(error, identity, data_dir),
        StartError::Boot(_) => bad_data().hint(format!(
            "check the host clock with `date` (it must be later than the daemon's last start); if the clock is \
             correct, run `rm {}` and `smartnode start`",
            data_dir.join("boot").display()
        )),
        // Without its record of migrations in progress, the node could start a machine that now runs elsewhere, or
        // start it on a stale disk. The file is safe to delete only after those migrations have ended.
        StartError::Moves { file, .. } => bad_data().hint(format!(
            "wait until `smartnode machine list` on another node shows that the machines that were moving {} this \
             node are assigned elsewhere; then run `rm {}` and `smartnode start`",
            if *file == smartnode_agent::MOVES_IN_FILE { "to" } else { "from" },
            data_dir.join(file).display()
        )),
        StartError::Bootstrap(_) => CliError::from_error(Exit::Unreachable, error).hint("retry the command"),
        _ => CliError::from_error(Exit::Failed, error),
    }
}

fn port_in_use_error(error: &PortError) -> CliError {
    CliError::from_error(Exit::Conflict, error).hint(ADMIN_PORT_HINT)
}

/// The hint for a node whose key or ledger is gone, so that it has to join as a new one.
fn rejoin_hint(data_dir: &Path) -> String {
    format!(
        "run `smartnode node remove NAME --force` on another node; then, on this host, stop all machines with `pkill \
         smartnode-sup`, rename {} and run `smartnode join PEER --token TOKEN`",
        data_dir.display()
    )
}

const RENEW_HINT: &str = "to renew the certificate, run `smartnode token create` on another node, then `smartnode join PEER --token \
     TOKEN` here; the node keeps its identity";

/// The error for damaged files of a node's identity. All of them can be issued again except the key.
fn identity_error(error: &dyn std::error::Error, identity: &IdentityError, data_dir: &Path) -> CliError {
    let base = CliError::from_error(bad_data_exit(), error);
    match identity {
        IdentityError::Disk { .. } => CliError { exit: Exit::Failed, ..base },
        IdentityError::Damaged { file: KEY_FILE, .. } => base.hint(rejoin_hint(data_dir)),
        IdentityError::Damaged { .. } => base.hint(RENEW_HINT),
        _ => CliError { cause: format!("failed to load {CERTIFICATE_FILE}: {}", base.cause), ..base }.hint(RENEW_HINT),
    }
}

fn bootstrap_error(error: &BootstrapError, data_dir: &Path) -> CliError {
    let refused = |refusal: &fabric::Refusal| {
        let failure = Failure::from(refusal.clone());
        // An invalid token counts as denied even if only a newer version knows the code.
        let exit = if refusal.code.as_str().starts_with("token-") { Exit::Denied } else { failure.class.into() };
        let hint = refusal
            .hint
            .clone()
            .unwrap_or_else(|| "run `smartnode token create` on a cluster node to get a new join command".into());
        CliError::new(exit, format!("the cluster rejected this node: {}", refusal.message)).hint(hint)
    };
    match error {
        BootstrapError::Join(JoinError::Refused(refusal)) => refused(refusal),
        BootstrapError::Join(JoinError::Untrusted { source: IdentityError::ForeignToken { .. }, .. }) => {
            CliError::from_error(Exit::Denied, error)
                .hint("run `smartnode token create` on a node of the cluster that you want to join")
        }
        BootstrapError::Join(JoinError::Untrusted { source: IdentityError::Expired(_), .. }) => {
            CliError::from_error(Exit::Denied, error)
                .hint("if this node's clock is ahead, run `timedatectl set-ntp true`")
        }
        BootstrapError::Join(JoinError::Untrusted { .. }) => CliError::from_error(Exit::Denied, error),
        BootstrapError::Join(JoinError::ClockSkew { .. }) => {
            CliError::from_error(Exit::Failed, error).hint("timedatectl set-ntp true")
        }
        BootstrapError::Join(JoinError::NoResponse { .. }) => CliError::from_error(Exit::Timeout, error),
        BootstrapError::Join(_) => CliError::from_error(Exit::Unreachable, error)
            .hint("check that the peer is running, its address is correct and its UDP port is open"),
        BootstrapError::OtherCluster { .. } => CliError::from_error(Exit::Conflict, error).hint(
            "use another --data-dir, or leave the current cluster first; if this node missed a CA rotation, delete \
             node.crt in its data directory and join with a new token",
        ),
        BootstrapError::Dir(DataDirError::Damaged { .. }) | BootstrapError::NoKey => {
            CliError::from_error(Exit::Failed, error).hint(rejoin_hint(data_dir))
        }
        BootstrapError::Identity(identity) => identity_error(error, identity, data_dir),
        _ => CliError::from_error(Class::Internal.into(), error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::OpenOptions;
    use std::os::unix::fs::OpenOptionsExt;

    use smartnode_settings::config::{NodeArgs, PathArgs};

    /// The options of a node whose data directory is `data`, and its seams.
    fn node(data: &Path, args: NodeArgs) -> (NodeOptions, Seams) {
        let paths = PathArgs { data_dir: Some(data.into()), config: None };
        (NodeOptions::resolve(&paths, args).unwrap(), fabric::host_seams(data).unwrap())
    }

    fn member_file() -> ClusterFile {
        let local = smartnode_cluster::MemberOptions {
            name: "n1".parse().unwrap(),
            advertise: ([127, 0, 0, 1], 7420).into(),
            zone: "z".into(),
            labels: Default::default(),
            feature_level: raft_store::limits::FEATURE_LEVEL,
        };
        local.cluster_file(fabric::ClusterId([1; 16]))
    }

    #[test]
    fn start_saves_its_options() {
        let data = tempfile::tempdir().unwrap();
        let listen: SocketAddr = ([127, 0, 0, 1], 30_500).into();
        let (options, seams) = node(data.path(), NodeArgs { listen: Some(listen), ..NodeArgs::default() });
        save_options(&seams, &options).expect("no member yet");
        member_file().save(&*seams.disk).unwrap();
        save_options(&seams, &options).unwrap();
        let (reloaded, _) = node(data.path(), NodeArgs::default());
        assert_eq!(reloaded, options);
        assert_eq!(reloaded.listen, listen);
    }

    #[tokio::test]
    async fn removed_node_is_refused_in_every_start_mode() {
        let data = tempfile::tempdir().unwrap();
        let (options, seams) = node(data.path(), NodeArgs::default());
        let file = ClusterFile { removed: false, ..member_file() };
        file.save(&*seams.disk).unwrap();
        check_not_removed(&seams, &options).expect("a member");
        mark_removed(&*seams.disk);
        assert_eq!(ClusterFile::load(&*seams.disk).unwrap(), Some(ClusterFile { removed: true, ..file }));
        let (peers, token) = (vec!["127.0.0.1:1".into()], "sn1-x".into());
        let join = StartMode::Join { peers, token, timeout: Duration::ZERO };
        let resume = StartMode::Start { peers: vec![], force_upgrade: false };
        for start in [resume, StartMode::Init { default_copies: 0 }, join] {
            let error = run(options.clone(), start).await.expect_err("its membership is over");
            assert!(error.exit == Exit::Denied && error.cause.contains("was removed from the cluster"), "{error}");
            let hint = error.hint.unwrap();
            assert!(hint.contains(&format!("rm -rf {}", data.path().display())) && hint.contains("join"), "{hint}");
        }
    }

    #[test]
    fn only_secret_files_must_be_private() {
        let data = tempfile::tempdir().unwrap();
        let create = |name: &str, mode| {
            let file =
                OpenOptions::new().create(true).truncate(false).write(true).mode(mode).open(data.path().join(name));
            drop(file.unwrap());
        };
        create("ledger-id", 0o644);
        create("ledger.redb", 0o600);
        check_secret_modes(data.path()).expect("nothing is given away");
        create("feed", 0o644);
        let error = check_secret_modes(data.path()).expect_err("a view holds secrets");
        assert!(error.exit == Exit::Denied && error.to_string().contains("feed"), "{error}");
    }
}
