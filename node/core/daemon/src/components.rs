//! Creates each package's handle and connects the traits between them.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use fabric::{BoxFuture, Transport};
use smartnode_agent::{Agent, AgentHooks, AgentParts};
use smartnode_api::handler::Route;
use smartnode_api::{ApiHooks, LocalServer};
use smartnode_cluster::{Cluster, Host, Requests};
use smartnode_deploy::Deployer;
use smartnode_image_store::images::service::Images;
use smartnode_images::ImageService;
use smartnode_ingress::Ingress;
use smartnode_kv_service::KvService;
use smartnode_migration::Migrator;
use smartnode_network::{Network, NetworkParts, Overlay, Ports};
use smartnode_protect::{Protect, ProtectParts};
use smartnode_recovery::ClusterBackups;
use smartnode_runtime::Runtime;
use smartnode_scheduler::Scheduler;
use smartnode_secrets::Secrets;
use smartnode_services::{ServiceController, ServiceControllerParts};
use smartnode_sites::{Sites, SitesParts};
use smartnode_telemetry::{SinkTransport, Telemetry, TelemetryParts};
use smartnode_tenancy::Tenancy;
use smartnode_volume_store::Volumes;
use smartnode_volume_store::transfer::Layers;
use smartnode_volumes::VolumeManager;
use tokio::sync::watch;

/// Creates the image store once the transport is available.
pub type ImageStoreFactory = Box<dyn FnOnce(&Transport) -> Arc<dyn Images> + Send>;

/// Interfaces to the host that a node needs besides `Seams`.
pub struct HostServices {
    /// Reports the host's capacity and usage.
    pub host: Arc<dyn Host>,
    /// Runs machines.
    pub runtime: Arc<dyn Runtime>,
    /// Transfers machines' writable layers between nodes.
    pub layers: Arc<dyn Layers>,
    /// Stores volumes.
    pub volumes: Arc<dyn Volumes>,
    /// Opens published ports.
    pub ports: Arc<dyn Ports>,
    /// Joins machines of several nodes into networks.
    pub overlay: Overlay,
    pub images: ImageStoreFactory,
    /// Delivers messages to sinks.
    pub sink_transport: Arc<dyn SinkTransport>,
}

/// Owns the handles of all components. References from lower-level to higher-level components are weak, to avoid
/// cycles.
pub(crate) struct Components {
    pub requests: Arc<Requests>,
    pub scheduler: Arc<Scheduler>,
    pub secrets: Arc<Secrets>,
    pub images: Arc<ImageService>,
    pub tenancy: Arc<Tenancy>,
    pub agent: Arc<Agent>,
    pub volumes: Arc<VolumeManager>,
    pub migrator: Arc<Migrator>,
    pub network: Arc<Network>,
    pub kv: Arc<KvService>,
    pub ingress: Arc<Ingress>,
    pub services: Arc<ServiceController>,
    pub backups: Arc<ClusterBackups>,
    pub deployer: Arc<Deployer>,
    pub sites: Arc<Sites>,
    pub protect: Arc<Protect>,
    pub telemetry: Arc<Telemetry>,
    ports: Arc<dyn Ports>,
}

/// The admin API routes that packages serve themselves. Tests pass `None` to get the routes without a node.
pub(crate) fn package_routes(node: Option<&Components>) -> Vec<Route> {
    fn weak<T>(handle: Option<&Arc<T>>) -> Weak<T> {
        handle.map_or_else(Weak::new, Arc::downgrade)
    }
    [
        smartnode_cluster::routes(&weak(node.map(|node| &node.requests))),
        smartnode_secrets::routes(&weak(node.map(|node| &node.secrets))),
        smartnode_images::routes(&weak(node.map(|node| &node.images))),
        smartnode_tenancy::routes(&weak(node.map(|node| &node.tenancy))),
        smartnode_agent::routes(&weak(node.map(|node| &node.agent))),
        smartnode_volumes::routes(&weak(node.map(|node| &node.volumes))),
        smartnode_migration::routes(&weak(node.map(|node| &node.migrator))),
        smartnode_network::routes(&weak(node.map(|node| &node.network))),
        smartnode_kv_service::routes(&weak(node.map(|node| &node.kv))),
        smartnode_ingress::routes(&weak(node.map(|node| &node.ingress))),
        smartnode_services::routes(&weak(node.map(|node| &node.services))),
        smartnode_recovery::routes(&weak(node.map(|node| &node.backups))),
        smartnode_deploy::routes(&weak(node.map(|node| &node.deployer))),
        smartnode_sites::routes(&weak(node.map(|node| &node.sites))),
        smartnode_protect::routes(&weak(node.map(|node| &node.protect))),
        smartnode_telemetry::routes(&weak(node.map(|node| &node.telemetry))),
    ]
    .concat()
}

fn new_network(
    requests: &Requests,
    tenancy: &Arc<Tenancy>,
    (host, runtime): (&Arc<dyn Host>, &Arc<dyn Runtime>),
    overlay: Overlay,
    uses_dnat: bool,
) -> Arc<Network> {
    let (requests, tenancy, host, runtime) = (requests.clone(), tenancy.clone(), host.clone(), runtime.clone());
    Network::new(NetworkParts { requests, tenancy, host, runtime, overlay, uses_dnat })
}

fn new_sites_and_protect(parts: SitesParts, secrets: Arc<Secrets>) -> (Arc<Sites>, Arc<Protect>) {
    let (requests, scheduler, images) = (parts.requests.clone(), parts.scheduler.clone(), parts.images.clone());
    let (agent, volumes) = (parts.agent.clone(), parts.volumes.clone());
    let (kv, deployer) = (parts.kv.clone(), parts.deployer.clone());
    let sites = Sites::new(parts);
    let parts = ProtectParts { requests, scheduler, secrets, images, agent, volumes, kv, deployer, sites };
    (parts.sites.clone(), Protect::new(parts))
}

fn new_services(
    requests: &Requests,
    (agent, tenancy): (&Arc<Agent>, &Arc<Tenancy>),
    network: Arc<Network>,
    rates: Arc<Ingress>,
) -> Arc<ServiceController> {
    let (cluster, requests) = (requests.cluster().clone(), requests.clone());
    let (agent, tenancy) = (agent.clone(), tenancy.clone());
    ServiceController::new(ServiceControllerParts { cluster, requests, agent, tenancy, network, rates })
}

impl Components {
    pub(crate) fn new(cluster: &Cluster, services: HostServices, uses_dnat: bool) -> Self {
        let HostServices { host, runtime, layers, volumes: store, ports, overlay, images, sink_transport } = services;
        let requests = Requests::new(cluster.clone());
        let scheduler = Scheduler::new(cluster.clone());
        let images = ImageService::new(requests.clone(), host.clone(), images(cluster.transport()));
        let tenancy = Tenancy::new(requests.clone(), host.clone(), images.clone());
        let agent = Agent::new(AgentParts {
            requests: requests.clone(),
            scheduler: scheduler.clone(),
            tenancy: tenancy.clone(),
            images: images.clone(),
            host: host.clone(),
            runtime: runtime.clone(),
            layers,
            volume_store: store.clone(),
        });
        let volumes = VolumeManager::new(requests.clone(), agent.clone(), runtime.clone(), runtime.clone(), store);
        let network = new_network(&requests, &tenancy, (&host, &runtime), overlay, uses_dnat);
        let kv = KvService::new(requests.clone(), &agent, runtime.clone());
        let ingress = Ingress::new(requests.clone(), tenancy.clone(), agent.clone(), scheduler.clone());
        let migrator = Migrator::new(requests.clone(), agent.clone(), runtime.clone(), volumes.clone(), images.clone());
        let secrets = Secrets::new(requests.clone());
        let services = new_services(&requests, (&agent, &tenancy), network.clone(), ingress.clone());
        let deployer = Deployer::new(
            cluster.clone(),
            requests.clone(),
            tenancy.clone(),
            images.clone(),
            agent.clone(),
            services.clone(),
        );
        let parts = SitesParts {
            requests: requests.clone(),
            scheduler: scheduler.clone(),
            images: images.clone(),
            auth: tenancy.clone(),
            agent: agent.clone(),
            volumes: volumes.clone(),
            migrator: migrator.clone(),
            kv: kv.clone(),
            ingress: ingress.clone(),
            deployer: deployer.clone(),
        };
        let (sites, protect) = new_sites_and_protect(parts, secrets.clone());
        Components {
            services,
            telemetry: Telemetry::new(TelemetryParts {
                cluster: cluster.clone(),
                requests: requests.clone(),
                host,
                runtime,
                agent: agent.clone(),
                volumes: volumes.clone(),
                tenancy: tenancy.clone(),
                images: images.clone(),
                ingress: ingress.clone(),
                kv: kv.clone(),
                migrator: migrator.clone(),
                sink_transport,
            }),
            protect,
            sites,
            secrets,
            backups: ClusterBackups::new(requests.clone(), images.clone(), kv.replica().clone()),
            deployer,
            requests: Arc::new(requests),
            scheduler,
            images,
            tenancy,
            agent,
            volumes,
            migrator,
            network,
            kv,
            ingress,
            ports,
        }
    }

    pub(crate) fn api_hooks(&self, changes: watch::Receiver<u64>) -> Arc<ApiHooks> {
        let budgets = netvirt::budget::Budgets::for_api();
        budgets.watch_machines(self.agent.runtime().load_source());
        Arc::new(ApiHooks {
            budgets,
            routes: package_routes(Some(self)),
            auth: self.tenancy.clone(),
            limits: self.tenancy.clone(),
            quorum: self.requests.clone(),
            denials: self.telemetry.clone(),
            sites: self.sites.clone(),
            changes,
        })
    }

    /// Gives lower-level packages their weak references to higher-level ones. Must be called before any task starts or
    /// any request is served.
    pub(crate) fn bind(&self, api: &Arc<LocalServer>) {
        let stores = self.requests.cluster().data_stores();
        stores.register(Arc::downgrade(&self.volumes) as _);
        stores.register(Arc::downgrade(&self.kv) as _);
        stores.register(Arc::downgrade(&self.images) as _);
        stores.register(Arc::downgrade(&self.deployer) as _);
        stores.register(Arc::downgrade(&self.agent) as _);
        self.scheduler.set_locality(Arc::downgrade(&self.volumes) as _);
        self.agent.bind_hooks(AgentHooks {
            volumes: Arc::downgrade(&self.volumes) as _,
            migration: Arc::downgrade(&self.migrator) as _,
            network: Arc::downgrade(&self.network) as _,
            telemetry: Arc::downgrade(&self.telemetry) as _,
        });
        self.volumes.bind_mover(Arc::downgrade(&self.migrator) as _);
        self.services.bind_api(Arc::downgrade(api) as _);
        self.images.bind_deployments(Arc::downgrade(&self.deployer) as _);
        self.images.bind_api(Arc::downgrade(api));
        self.deployer.bind_api(Arc::downgrade(api) as _);
        self.sites.bind_api(Arc::downgrade(api) as _);
        self.protect.bind_api(Arc::downgrade(api) as _);
        self.telemetry.bind_api(Arc::downgrade(api) as _);
    }

    pub(crate) fn tasks(&self, reserved_ports: BTreeSet<u16>) -> Vec<BoxFuture<()>> {
        let tasks = [
            self.agent.tasks(),
            self.network.tasks(self.ports.clone(), reserved_ports),
            self.scheduler.tasks(),
            self.services.tasks(),
            self.migrator.tasks(),
            self.images.tasks(),
            self.volumes.tasks(),
            self.backups.tasks(),
            self.kv.tasks(),
            self.deployer.tasks(),
            self.sites.tasks(),
            self.protect.tasks(),
            self.telemetry.tasks(),
            self.tenancy.tasks(),
        ];
        tasks.into_iter().flatten().collect()
    }
}
