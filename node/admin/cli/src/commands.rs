//! The top-level commands.
//!
//! Each command's arguments are defined in the module that runs it. Verbs and flags common to docker, kubectl and incus
//! are accepted too. A new command also needs a group in `help` and an example in `help/examples.txt`. Do not add stubs
//! for commands that are not implemented yet.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use super::app::AppCommand;
use super::audit::AuditCommand;
use super::backup::{BackupArgs, RestoreArgs};
use super::certificate::CertificateCommand;
use super::cluster::{LeaveArgs, StatusArgs, StopArgs};
use super::compose;
use super::daemon::{InitArgs, JoinArgs, StartArgs};
use super::debug_args::DebugCommand;
use super::disk::DiskCommand;
use super::domain::DomainCommand;
use super::flags::Global;
use super::image::ImageCommand;
use super::ingress::IngressCommand;
use super::log_search::RetentionArgs;
use super::login::ContextCommand;
use super::machine::MachineCommand;
use super::member::{CanIArgs, MemberCommand};
use super::network::NetworkCommand;
use super::node::NodeCommand;
use super::recover::RecoverArgs;
use super::run::RunArgs;
use super::secret::SecretCommand;
use super::service::ServiceCommand;
use super::sink::{AlertCommand, SinkCommand};
use super::sso::SsoCommand;
use super::streams::EventsArgs;
use super::systemd_unit::UnitCommand;
use super::tenant::TenantCommand;
use super::terminal::ExecArgs;
use super::token::TokenCommand;
use super::top::TopArgs;
use super::ui::UiArgs;
use super::usage::{BudgetCommand, CreditCommand, PriceCommand, UsageArgs};
use super::volume::{SnapshotCommand, VolumeCommand};

/// Run containers and VMs on a peer-to-peer cluster
#[derive(Debug, Parser)]
#[command(
    name = "smartnode",
    version,
    propagate_version = false,
    disable_help_subcommand = true,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

// `defer` builds a subcommand's arguments only when that subcommand is used, since building all of them takes longer
// than most commands take to run. Do not put doc comments on argument structs: with `defer`, they would replace the
// subcommand's summary.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a cluster with this host as its first node
    Init(InitArgs),
    /// Join this host to a cluster
    Join(JoinArgs),
    /// Start this node's daemon
    ///
    /// To start a machine or service, use smartnode start NAME. For a project, use smartnode projects start.
    Start(StartArgs),
    /// Stop this node's daemon; its machines keep running
    ///
    /// To stop a machine or service, use smartnode stop NAME. For a project, use smartnode projects stop.
    Stop(StopArgs),
    /// Remove this node from the cluster permanently
    ///
    /// When the last node leaves, the cluster and its machines are deleted.
    Leave(LeaveArgs),
    /// Show cluster health, fault tolerance and alerts
    Status(StatusArgs),
    /// Open the web console
    ///
    /// The browser is logged in with your current permissions.
    Ui(UiArgs),
    /// Show a live dashboard of the cluster
    ///
    /// With machine names, show the resource usage of those machines.
    Top(TopArgs),
    /// Manage nodes (the cluster's hosts)
    #[command(subcommand)]
    Node(NodeCommand),
    /// Link this cluster to others
    #[command(subcommand)]
    Site(super::site::SiteCommand),
    /// Keep copies of machines at another site, and promote them
    #[command(subcommand)]
    Standby(super::site::standbys::StandbyCommand),
    /// Protect whole applications with copies, backups and standbys
    #[command(subcommand)]
    #[expect(private_interfaces, reason = "only this package runs the command")]
    Protect(super::protect::ProtectCommand),
    /// Forward connections to another site (internal)
    #[command(hide = true)]
    SiteProxy {
        /// Ports to listen on
        ports: Vec<u16>,
    },
    /// Manage join tokens and API tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage the cluster's certificate authority
    #[command(subcommand)]
    Ca(super::ca::CaCommand),
    /// Create and start a machine from an image
    Run(Box<RunArgs>),
    /// Run a command in a machine
    ///
    /// Exits with the command's exit code.
    Exec(ExecArgs),
    /// Show or search the logs of machines and services
    Logs(compose::LogsArgs),
    /// List the current project's machines, or all machines
    Ps(compose::PsArgs),
    /// Manage machines (containers and VMs)
    #[command(subcommand, visible_alias = "container")]
    Machine(MachineCommand),
    /// Manage replicated services and jobs
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Manage images
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage persistent volumes and their backups
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Manage volume snapshots
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Manage networks and firewalls
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage WireGuard VPN clients
    #[command(subcommand)]
    Vpn(super::vpn::VpnCommand),
    /// Manage secrets
    ///
    /// Machines read their secrets from files in /run/secrets.
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Manage quarantined machine disks
    ///
    /// When a machine gets a new disk after a failover or an image change, its old disk is quarantined for seven days.
    #[command(subcommand)]
    Disk(DiskCommand),
    /// Deploy or update a compose project
    Up(Box<compose::UpArgs>),
    /// Remove a compose project, but keep its volumes
    Down(compose::DownArgs),
    /// List, inspect, stop and start compose projects
    Projects(compose::ProjectsArgs),
    /// Validate and print the resolved compose file (offline)
    Config(compose::ConfigArgs),
    /// Export services and machines as a compose file
    Export(compose::ExportArgs),
    /// Manage projects and apps that follow a git branch
    ///
    /// To follow a branch, use smartnode up --git URL.
    #[command(subcommand)]
    Git(crate::git::GitCommand),
    /// Release the commits of a git source (internal)
    #[command(hide = true)]
    GitFollower,
    /// Create projects from ready-to-run applications
    #[command(subcommand)]
    Catalog(crate::catalog::CatalogCommand),
    /// Develop and deploy JavaScript apps
    #[command(subcommand)]
    App(AppCommand),
    /// Serve an app (internal)
    #[command(hide = true)]
    AppServer(Box<smartnode_app_server::AppServerArgs>),
    /// Manage HTTP routes
    #[command(subcommand)]
    Ingress(IngressCommand),
    /// Manage a tenant's domains
    #[command(subcommand)]
    Domain(DomainCommand),
    /// Manage TLS certificates
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Manage tenants and their quotas
    ///
    /// A tenant owns machines, services, images, networks and volumes, and is isolated from other tenants.
    #[command(subcommand, visible_alias = "namespace")]
    Tenant(TenantCommand),
    /// Manage a tenant's members and their roles
    #[command(subcommand)]
    Member(MemberCommand),
    /// Configure single sign-on (OpenID Connect)
    #[command(subcommand)]
    Sso(SsoCommand),
    /// Log in to remote clusters and switch between them
    #[command(subcommand)]
    Context(ContextCommand),
    /// Show your identity and role
    Whoami,
    /// Check whether you are allowed to perform an action
    CanI(CanIArgs),
    /// Show cluster events
    Events(EventsArgs),
    /// List, mute and acknowledge alerts
    #[command(subcommand, name = "alert")]
    Alarm(AlertCommand),
    /// Send alerts, events and logs to external systems
    ///
    /// A sink is a destination: a webhook, chat, email address, syslog server or AMQP broker.
    #[command(subcommand)]
    Sink(SinkCommand),
    /// Show or set a tenant's log retention
    ///
    /// Retained logs stay searchable after their machines are deleted.
    LogRetention(RetentionArgs),
    /// Show monthly usage and cost per tenant
    ///
    /// Use -o csv or -o focus (the FinOps FOCUS format) to export the report.
    Usage(UsageArgs),
    /// Manage the price list
    #[command(subcommand)]
    Price(PriceCommand),
    /// Manage monthly tenant budgets
    #[command(subcommand)]
    Budget(BudgetCommand),
    /// Manage credits on tenants' bills
    #[command(subcommand)]
    Credit(CreditCommand),
    /// Export and verify the audit log
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Diagnose problems with this host and the cluster
    Doctor(crate::doctor_args::DoctorArgs),
    /// Collect diagnostics for a bug report
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Back up the cluster state
    ///
    /// The backup is encrypted. To back up the data in a volume, use smartnode volume backup.
    Backup(BackupArgs),
    /// Restore a cluster from a backup
    ///
    /// This host becomes the first node of the restored cluster.
    Restore(Box<RestoreArgs>),
    /// Recover from a permanent loss of quorum
    ///
    /// Removes the dead voters so that the cluster accepts changes again. Machines keep running.
    Recover(RecoverArgs),
    /// Manage this node's systemd unit
    #[command(subcommand)]
    Unit(UnitCommand),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Generate man pages
    #[command(hide = true)]
    Manual {
        /// Directory to write to
        directory: PathBuf,
    },
    /// Show the version
    Version,
    /// Demonstrate failover on a temporary local cluster
    ///
    /// Starts three nodes on this host, kills one, and measures the recovery time.
    Demo {
        /// Deploy, scale and update a sample shop under load, then kill a node
        #[arg(long)]
        app: bool,
        /// Link two sites, move a machine between them, then kill one site
        #[arg(long, conflicts_with = "app")]
        sites: bool,
    },
    /// Serve the demo's counter (internal)
    #[command(hide = true)]
    CounterServer {
        /// Port to listen on
        #[arg(long)]
        port: u16,
        /// File that stores the count
        #[arg(long)]
        file: PathBuf,
    },
}

impl Command {
    /// Expands a shorthand to the full command.
    pub fn expand(self) -> Self {
        match self {
            Command::Exec(args) => Command::Machine(MachineCommand::Exec(args)),
            Command::Service(command) => command.into_unit_command().map_or_else(Command::Service, Command::Unit),
            command => command,
        }
    }
}
