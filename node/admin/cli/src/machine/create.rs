//! Creates machines for `machine create` and `run`, and builds the machine specs of services.

use std::path::PathBuf;

use clap::Args;
use fabric::model::{DEFAULT_NETWORK, Hypervisor, VOLUME_BYTES_DEFAULT};
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    Attachment, BUDGET_EXHAUSTED, CreateMachine, Desired, Machine, MachineSpec, OnLoss, Restart,
};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units::{self, Ports};

use super::guest::{self, GuestFlags};
use crate::container_flags::{ContainerArgs, parse_restart_policy};
use crate::disk::parse_on_loss;
use crate::environment::{self, parse_variable};
use crate::image::{self, PullPolicy};
use crate::session::Session;
use crate::volume::{DiskFlags, warn_missing_copies};
use crate::waiting::{wait_for_machine, warn_if_unhealthy};
use crate::{output, secret};

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name, unique within the tenant
    pub name: String,
    /// Image name or registry reference, such as nginx:1.27 or ghcr.io/owner/app:2
    #[arg(long, value_name = "IMAGE")]
    pub image: String,
    #[command(flatten)]
    pub flags: MachineFlags,
    /// Command and arguments [default: from the image]
    #[arg(last = true, value_name = "CMD", help_heading = None)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct MachineFlags {
    /// When to pull the image: always, missing or never
    #[arg(long, value_name = "WHEN", value_enum, default_value = "missing", hide_possible_values = true)]
    pub pull: PullPolicy,
    /// Pin the machine to this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Guaranteed CPU cores [default: 0.1]
    #[arg(long, value_name = "CORES", value_parser = units::parse_cpu)]
    pub cpu: Option<u32>,
    /// Guaranteed memory, such as 256MiB, 512m or 1g [default: 64MiB]
    #[arg(short, long, value_name = "SIZE", value_parser = units::parse_size)]
    pub memory: Option<u64>,
    /// CPU limit in cores [default: the node's capacity]
    #[arg(long, value_name = "CORES", value_parser = units::parse_cpu)]
    pub burst_cpu: Option<u32>,
    /// Memory limit [default: the node's capacity]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    pub burst_memory: Option<u64>,
    /// Publish the machine's PORT as port HOST on every node. Accepts ranges (8000-8009:8000-8009), /udp, /proxy for
    /// the PROXY protocol, and /no-dnat or /udp,no-dnat to bypass kernel forwarding (repeatable)
    #[arg(short, long, value_name = "[IP:]HOST:PORT[/udp]", value_parser = units::parse_publish)]
    pub publish: Vec<Ports>,
    /// Route HTTP requests for this domain to the machine through the ingress; PORT defaults to the image's exposed
    /// port (repeatable)
    ///
    /// Options follow in the same argument, as in 'example.org sticky timeout=5m': protocol=https|grpc|grpcs|h2c|h2,
    /// timeout=TIME, sticky, redirect=HOST, strip-prefix, header="NAME: VALUE", compress, slash-redirect=off,
    /// request-header="NAME: VALUE", keep-header=NAME, buffer, keep-alive=off|TIME, allow-http, access-log=off,
    /// source=network|loopback; access: allow=CIDR, rate=N/s|m|h, burst=N, max-body=SIZE, basic-auth=USER:HASH,
    /// forward-auth=URL, auth-header=NAME; TLS backends: verify, verify=NAME, verify-ca=PEM, verify-pin=SHA256; behind
    /// a login: bearer, open=/PATH, preflight
    #[arg(long = "domain", value_name = "HOST[/PATH][=PORT]", value_parser = units::parse_domain)]
    pub domains: Vec<String>,
    /// Connect to a network, optionally with fixed addresses, or "none"; the first network has the default route
    /// (repeatable) [default: the network named "default"]
    #[arg(long = "network", alias = "net", value_name = "NET[:IP[,IP]]", value_parser = units::parse_attachment)]
    pub networks: Vec<Attachment>,
    /// Add a firewall rule, such as "allow in tcp 80 from any" (repeatable; the first match wins)
    #[arg(long, value_name = "RULE")]
    pub firewall: Vec<String>,
    /// Set an environment variable; K alone copies it from your environment (repeatable)
    #[arg(short, long = "env", value_name = "K[=V]", value_parser = parse_variable)]
    pub environment: Vec<(String, String)>,
    /// Read environment variables from a local file (repeatable)
    #[arg(long = "env-file", value_name = "PATH", value_parser = text::path_parser())]
    pub env_files: Vec<PathBuf>,
    /// Working directory [default: from the image]
    #[arg(short, long, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Set a label (repeatable)
    #[arg(short, long = "label", value_name = "K=V", value_parser = units::parse_key_value)]
    pub labels: Vec<(String, String)>,
    /// Never run on two nodes at once: if the machine could fail over, it is frozen while its node cannot reach a
    /// quorum. If the host is a VM that resumes from a pause, an overlap of about a second is possible
    #[arg(long)]
    pub exclusive: bool,
    /// Restart policy: always, on-failure or never
    #[arg(long, value_name = "POLICY", default_value = "always", value_parser = parse_restart_policy)]
    pub restart: Restart,
    /// Action when the node fails: "restart" on another node with a new disk, or "wait" for the node to return
    /// [default: wait for a standalone machine without volumes, otherwise restart]
    #[arg(long, value_name = "POLICY", value_parser = parse_on_loss)]
    pub on_loss: Option<OnLoss>,
    #[command(flatten)]
    pub placement: crate::constraint_flags::ConstraintFlags,
    #[command(flatten)]
    pub disk: DiskFlags,
    #[command(flatten)]
    pub inside: ContainerArgs,
    #[command(flatten)]
    pub guest: GuestFlags,
}

/// Resolves the `--network` flags. Without any, a machine joins the tenant's default network, as in Docker.
fn resolve_networks(mut attachments: Vec<Attachment>) -> Result<Vec<Attachment>> {
    if attachments.is_empty() {
        return Ok(vec![Attachment { network: DEFAULT_NETWORK.to_owned(), addresses: vec![] }]);
    }
    let count = attachments.len();
    attachments.retain(|it| it.network != "none");
    match attachments.len() {
        left if left == count || left == 0 => Ok(attachments),
        _ => Err(CliError::new(Exit::Usage, "--network none cannot be combined with other networks")),
    }
}

/// Builds a machine spec from the flags, pulling or importing the image if necessary. Returns `None` in a dry run that
/// cannot continue because the disk image has not been imported.
pub(crate) async fn build_spec(
    session: &mut Session,
    (name, image): (&str, &str),
    args: MachineFlags,
    command: Vec<String>,
) -> Result<Option<MachineSpec>> {
    let networks = resolve_networks(args.networks)?;
    let env = environment::collect_variables(&args.env_files, args.environment)?;
    let defaults = args.guest.base_spec()?;
    let found = match args.guest.is_vm() {
        true => guest::resolve_disk_image(session, image).await?.map(|(image, min_bytes)| (image, Some(min_bytes))),
        false => Some((image::ensure_image(session, image, args.pull).await?, None)),
    };
    let Some((image, min_bytes)) = found else { return Ok(None) };
    if args.guest.is_vm() {
        guest::warn_about_folders(session, &args.inside.volumes).await;
    }
    let secrets = secret::resolve_mounts(session, &args.inside.secrets).await?;
    if min_bytes > Some(VOLUME_BYTES_DEFAULT) && args.inside.volumes.contains(&format!("{name}-disk-#:/")) {
        let error =
            CliError::new(Exit::Usage, "this image does not fit on the default 10 GiB disk of a service's machines");
        return Err(error.hint("create larger volumes named big-1, big-2 and so on, and mount them with -v 'big-#:/'"));
    }
    let min_bytes = min_bytes.filter(|_| !args.inside.volumes.iter().any(|volume| volume.ends_with(":/")));
    if min_bytes.is_some() {
        guest::check_unused_boot_volume(session, name, &format!("{name}-disk")).await?;
    }
    let size =
        min_bytes.map(|min_bytes| guest::volume_bytes(args.disk.size, min_bytes)).transpose()?.or(args.disk.size);
    let spec = MachineSpec {
        image,
        command,
        env,
        cpu_millis: args.cpu.unwrap_or(defaults.cpu_millis),
        memory_bytes: args.memory.unwrap_or(defaults.memory_bytes),
        burst_cpu_millis: args.burst_cpu,
        burst_memory_bytes: args.burst_memory,
        publish: args.publish.concat(),
        domains: args.domains,
        labels: args.labels.into_iter().collect(),
        exclusive: args.exclusive,
        restart: args.restart,
        node: args.node.map(Into::into),
        networks,
        firewall: args.firewall,
        workdir: args.workdir.unwrap_or_default(),
        on_loss: args.on_loss,
        constraints: args.placement.required().unwrap_or_default(),
        preferences: args.placement.preferred().unwrap_or_default(),
        secrets,
        ..defaults
    };
    let mut spec = args.inside.apply_to(spec);
    args.disk.add_disk(session, name, size, &mut spec).await?;
    Ok(Some(spec))
}

/// Creates a machine for `machine create` and `run`, pulling its image first if necessary.
pub(crate) async fn create(
    session: &mut Session,
    name: String,
    image: &str,
    args: MachineFlags,
    command: Vec<String>,
) -> Result<()> {
    let copies = args.disk.copies();
    let Some(spec) = build_spec(session, (&name, image), args, command).await? else { return Ok(()) };
    let body = CreateMachine { name, spec, desired: Desired::Running };
    if crate::dry_run::lacks_only_image(session, ops::CreateMachine::at(session.tenant()).body(&body)).await {
        return session.report_done(&format!("machine {} would be created", body.name));
    }
    let mut created: Result<Machine> = session.write(ops::CreateMachine::at(session.tenant()).body(&body)).await;
    if created.as_ref().is_err_and(|error| error.exit == Exit::Conflict)
        && wait_for_free_name(session, &body.name).await?
    {
        created = session.write(ops::CreateMachine::at(session.tenant()).body(&body)).await;
    }
    let created = created?;
    if !created.spec.kind.is_default() && created.spec.restart == Restart::Always && !session.global.dry_run {
        session.info(&format!(
            "the guest boots again if it powers itself off; to leave it off instead: smartnode machine update {} --restart on-failure",
            created.name
        ));
    }
    crate::route_changes::warn(session, &[], &created.spec.domains).await;
    warn_missing_copies(session, &body.spec.volumes, copies).await;
    let created = match session.should_wait() {
        true => wait_for_machine(session, &created.name, "running").await?.unwrap_or(created),
        false if session.global.dry_run && crate::waiting::is_over_budget(&created) => {
            session.info(&format!("{} would be created, but not started: the {BUDGET_EXHAUSTED}", created.name));
            created
        }
        false => {
            warn_if_unhealthy(session, &created);
            created
        }
    };
    let lacks_node = created.placement.is_none() && !crate::waiting::is_over_budget(&created);
    if let Some(why) = created.waiting.as_ref().filter(|_| lacks_node) {
        session.info(&match session.global.dry_run {
            true => format!("{} would be created", created.name),
            false => format!("{} is waiting for a node: {why}", created.name),
        });
    }
    if let Some(placement) = created.placement.as_ref().filter(|_| !created.spec.kind.is_default()) {
        // Warn if the VM's node lacks KVM. Best effort, since tenant users lack permission to read nodes. The machine's
        // log has the same warning.
        let node = session.client.call(ops::GetNode::at(&placement.node)).await.ok();
        if node.and_then(|node| node.item.gossip?.hypervisor).is_some_and(|it| !Hypervisor::describes_kvm(&it)) {
            session.info(&format!(
                "warning: {} has no KVM, so machine {} uses slow CPU emulation",
                placement.node, created.name
            ));
        }
    }
    output::print_name(session.global.output, &created, &created.name)
}

/// If `name` belongs to a machine that is being deleted, waits for the deletion to finish. Returns whether creating the
/// machine should be retried.
async fn wait_for_free_name(session: &mut Session, name: &str) -> Result<bool> {
    // A retry with the same idempotency key would only return the same response.
    if session.global.dry_run || session.global.idempotency_key.is_some() {
        return Ok(false);
    }
    match session.client.call(ops::GetMachine::at(session.tenant(), name)).await {
        Ok(former) if former.item.desired == Desired::Deleted => {
            wait_for_machine(session, name, "gone").await.map(|_| true)
        }
        Ok(_) => Ok(false),
        Err(failure) if failure.class == Class::NotFound => Ok(true),
        Err(failure) => Err(failure.into()),
    }
}
