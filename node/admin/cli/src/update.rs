//! `machine update`: converts flags to a spec patch, and reports which changes require a restart.

use clap::Args;
use serde_json::{Value, json};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Attachment, Changes, Desired, ItemResponse, Machine, OnLoss, Restart, UpdateMachine};
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units::{self, ParseValueError, Ports};

use super::container_flags::parse_restart_policy;
use super::disk::parse_on_loss;
use super::dry_run::lacks_only_image;
use super::environment::parse_variable;
use super::image::{self, PullPolicy};
use super::output;
use super::route_changes;
use super::secret::SecretFlags;
use super::session::Session;
use super::update_helpers::{
    OrNone, cores_or_none, domain_or_none, list_patch, map_patch, or_none, parse_json_or_string, ports_or_none,
    ports_patch, size_or_none, stale_image_warning, summarize,
};
use super::volume_flags::{VolumeFlags, new_volume_notes};
use super::waiting::{wait_for_machine, wait_for_restart};

fn parse_network(text: &str) -> Result<OrNone<Attachment>, ParseValueError> {
    or_none(text, units::parse_attachment)
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Name of the machine.
    pub name: String,
    /// Guaranteed CPU cores (live)
    #[arg(long, value_name = "CORES", value_parser = units::parse_cpu)]
    cpu: Option<u32>,
    /// Guaranteed memory, such as 256MiB, 512m or 1g (live)
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    memory: Option<u64>,
    /// CPU limit in cores, or "none" (live)
    #[arg(long, value_name = "CORES", value_parser = cores_or_none)]
    burst_cpu: Option<OrNone<u32>>,
    /// Memory limit, or "none" (live)
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    burst_memory: Option<OrNone<u64>>,
    /// Replace the published ports; "none" removes them (live, repeatable)
    #[arg(short, long, value_name = "[IP:]HOST:PORT[/udp]", value_parser = ports_or_none)]
    publish: Vec<OrNone<Ports>>,
    /// Replace the routed domains; "none" removes them (live, repeatable)
    ///
    /// Options follow in the same argument, as in 'example.org sticky timeout=5m': protocol=https|grpc|grpcs|h2c|h2,
    /// timeout=TIME, sticky, redirect=HOST, strip-prefix, header="NAME: VALUE", compress, slash-redirect=off,
    /// request-header="NAME: VALUE", keep-header=NAME, buffer, keep-alive=off|TIME, allow-http, access-log=off,
    /// source=network|loopback; access: allow=CIDR, rate=N/s|m|h, burst=N, max-body=SIZE, basic-auth=USER:HASH,
    /// forward-auth=URL, auth-header=NAME; TLS backends: verify, verify=NAME, verify-ca=PEM, verify-pin=SHA256; behind
    /// a login: bearer, open=/PATH, preflight
    #[arg(long = "domain", value_name = "HOST[/PATH][=PORT]", value_parser = domain_or_none)]
    domains: Vec<OrNone<String>>,
    #[command(flatten)]
    placement: crate::constraint_flags::ConstraintFlags,
    /// Set a label (live, repeatable)
    #[arg(short, long = "label", value_name = "K=V", value_parser = units::parse_key_value)]
    labels: Vec<(String, String)>,
    /// Remove a label (live, repeatable)
    #[arg(long = "remove-label", value_name = "KEY")]
    removed_labels: Vec<String>,
    /// Restart policy: always, on-failure or never (live)
    #[arg(long, value_name = "POLICY", value_parser = parse_restart_policy)]
    restart: Option<Restart>,
    /// Action when the node fails: "restart" on another node with a new disk, or "wait" for the node to return (live)
    #[arg(long, value_name = "POLICY", value_parser = parse_on_loss)]
    on_loss: Option<OnLoss>,
    /// Pin the machine to the node that it is on; "none" unpins it (live)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Set an environment variable (repeatable)
    #[arg(short, long = "env", value_name = "K[=V]", value_parser = parse_variable)]
    environment: Vec<(String, String)>,
    /// Remove an environment variable (repeatable)
    #[arg(long = "remove-env", value_name = "KEY")]
    removed_environment: Vec<String>,
    #[command(flatten)]
    secrets: SecretFlags,
    #[command(flatten)]
    volumes: VolumeFlags,
    /// New image; a container gets a new disk, and its old disk is quarantined for seven days
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Pull the image again
    #[arg(long)]
    pull: bool,
    /// Keep the machine's changed files on top of the new image
    #[arg(long)]
    keep_disk: bool,
    /// Replace the networks; "none" removes them (repeatable)
    #[arg(long = "network", value_name = "NET[:IP[,IP]]", value_parser = parse_network)]
    networks: Vec<OrNone<Attachment>>,
    /// Never run on two nodes at once, even in a network partition; =false turns this off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    exclusive: Option<bool>,
    /// Working directory
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// User and group to run as, by name or ID
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Override the image's entrypoint; '' removes it
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Check health by running this shell command in the machine
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Set any field of the machine spec (see inspect -o json) to a JSON value; null resets it (repeatable)
    #[arg(long = "set", value_name = "FIELD=JSON", value_parser = units::parse_key_value)]
    fields: Vec<(String, String)>,
    /// New command and arguments
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

impl UpdateArgs {
    fn into_request(self) -> UpdateMachine {
        let node = self.node.map(|node| if node == "none" { Value::Null } else { node.into() });
        let fields = [
            ("cpu_millis", self.cpu.map(Value::from)),
            ("memory_bytes", self.memory.map(Value::from)),
            ("burst_cpu_millis", self.burst_cpu.map(|cap| json!(cap.0))),
            ("burst_memory_bytes", self.burst_memory.map(|cap| json!(cap.0))),
            ("publish", ports_patch(&self.publish)),
            ("domains", list_patch(self.domains)),
            ("constraints", self.placement.required().map(Value::from)),
            ("preferences", self.placement.preferred().map(Value::from)),
            ("labels", map_patch(self.labels, self.removed_labels)),
            ("restart", self.restart.map(|policy| json!(policy))),
            ("on_loss", self.on_loss.map(|policy| json!(policy))),
            ("node", node),
            ("env", map_patch(self.environment, self.removed_environment)),
            ("image", self.image.map(Value::from)),
            ("networks", list_patch(self.networks)),
            ("exclusive", self.exclusive.map(Value::from)),
            ("workdir", self.workdir.map(Value::from)),
            ("user", self.user.map(Value::from)),
            ("entrypoint", self.entrypoint.map(|program| json!(Some(program).filter(|it| !it.is_empty()).as_slice()))),
            ("health", self.health_cmd.map(|line| json!({ "test": ["CMD-SHELL", line] }))),
            ("command", (!self.command.is_empty()).then(|| json!(self.command))),
        ];
        let named = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        let others = self.fields.into_iter().map(|(name, text)| (name, parse_json_or_string(&text)));
        UpdateMachine { labels: None, spec: named.chain(others).collect(), pull: self.pull, keep_disk: self.keep_disk }
    }
}

fn describe_changes(name: &str, changes: &Changes, dry_run: bool) -> String {
    let disk = "new disk (the old one is quarantined for 7 days; see smartnode disk list)";
    let fields = [(&changes.at_once[..], "(in place)"), (&changes.by_restart[..], "(with a restart)")];
    summarize(name, fields, changes.new_disk.then_some(disk), dry_run)
}

/// Pulls the image named in the update if necessary. If the update names no image but `pull` is set, pulls the
/// machine's current image again.
async fn fetch_image(session: &mut Session, name: &str, body: &mut UpdateMachine) -> Result<(), CliError> {
    if let Some(Value::String(wanted)) = body.spec.get_mut("image") {
        let policy = if body.pull { PullPolicy::Always } else { PullPolicy::Missing };
        *wanted = image::ensure_image(session, wanted, policy).await?;
    } else if body.pull {
        let machine = session.client.call(ops::GetMachine::at(session.tenant(), name)).await?;
        image::pull_again(session, &machine.item.spec.image, machine.item.image_reference.as_deref()).await?;
    }
    Ok(())
}

pub(crate) async fn run(session: &mut Session, mut args: UpdateArgs) -> Result<(), CliError> {
    let (name, secrets) = (args.name.clone(), std::mem::take(&mut args.secrets));
    let volumes = std::mem::take(&mut args.volumes);
    let mut body = args.into_request();
    if body == UpdateMachine::default() && secrets == SecretFlags::default() && volumes.is_empty() {
        return Err(CliError::new(Exit::Usage, "nothing to update").hint("smartnode machine update --help"));
    }
    fetch_image(session, &name, &mut body).await?;
    if !volumes.is_empty() {
        let machine = session.client.call(ops::GetMachine::at(session.tenant(), &name)).await?;
        body.spec.insert("volumes".to_owned(), json!(volumes.apply_to(machine.item.spec.volumes)?));
    }
    if secrets != SecretFlags::default() {
        let machine = session.client.call(ops::GetMachine::at(session.tenant(), &name)).await?;
        let change = secrets.build_patch(session, &machine.item.spec.secrets).await?;
        body.spec.extend(change.map(|change| ("secrets".to_owned(), change)));
    }
    if lacks_only_image(session, ops::UpdateMachine::at(session.tenant(), &name).body(&body)).await {
        return session.report_done(&format!("machine {name} would be updated"));
    }
    let before: Option<ItemResponse<Machine>> = match session.should_wait() {
        true => Some(session.client.call(ops::GetMachine::at(session.tenant(), &name)).await?),
        false => None,
    };
    let notes = new_volume_notes(session, body.spec.get("volumes")).await;
    let sets_routes = body.spec.contains_key("domains");
    let old_routes = if sets_routes { Some(route_changes::machine_routes(session, &name).await) } else { None };
    let mut updated = session.write(ops::UpdateMachine::at(session.tenant(), &name).body(&body)).await?;
    if let Some(old_routes) = old_routes {
        route_changes::warn(session, &old_routes, &updated.machine.spec.domains).await;
    }
    notes.iter().for_each(|note| session.info(note));
    session.info(&describe_changes(&name, &updated.changes, session.global.dry_run));
    if !body.pull
        && body.spec.contains_key("image")
        && let Some(warning) =
            stale_image_warning(updated.machine.image_reference.as_deref(), &updated.changes.by_restart)
    {
        session.info(&warning);
    }
    if updated.changes.by_restart.iter().any(|field| field == "image")
        && let Some(volume) = updated.machine.spec.volumes.iter().find_map(|mount| mount.strip_suffix(":/"))
    {
        session.info(&format!(
            "the machine uses volume {volume} as its root disk; the new image does not replace any data on that volume"
        ));
    }
    // There is nothing to wait for if the machine is stopped: the changes apply at its next start.
    if let Some(ItemResponse { item: before, .. }) = before.filter(|before| before.item.desired == Desired::Running) {
        let (changes, name) = (&updated.changes, &before.name);
        if !changes.by_restart.is_empty() {
            // Wait for the restart, so that failures from before the update are not reported: the update may be the fix
            // for a crash loop.
            updated.machine = wait_for_restart(session, &before).await?;
        } else if before.placement.is_none()
            || changes.at_once.is_empty()
            || changes.at_once.iter().any(|field| field.starts_with("publish"))
        {
            // Check the state even if nothing changed, so that repeating a failed update does not report success.
            updated.machine = wait_for_machine(session, name, "running").await?.unwrap_or(updated.machine);
        }
    }
    output::print_name(session.global.output, &updated, &name)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        update: UpdateArgs,
    }

    fn body(line: &str) -> Value {
        let cli = TestCli::try_parse_from(["update"].into_iter().chain(line.split(' '))).unwrap();
        json!(cli.update.into_request())
    }

    #[test]
    fn flags_map_to_patch_fields() {
        assert_eq!(body("web --memory 1g --cpu 0.5"), json!({"spec": {"memory_bytes": 1 << 30, "cpu_millis": 500}}));
        let caps = json!({"spec": {"burst_cpu_millis": null, "burst_memory_bytes": 2_u64 << 30}});
        assert_eq!(body("web --burst-cpu none --burst-memory 2g"), caps);
        let env = json!({"spec": {"env": {"A": "1=2", "B": null}, "labels": {"old": null}}});
        assert_eq!(body("web -e A=1=2 --remove-env B --remove-label old"), env);
        let lists = json!({"spec": {"publish": [], "networks": [{"network": "lan"}]}});
        assert_eq!(body("web -p none --network lan"), lists);
        let udp = |port| json!({"host_port": port, "machine_port": port, "protocol": "udp"});
        assert_eq!(body("web -p 53-54:53-54/udp"), json!({"spec": {"publish": [udp(53), udp(54)]}}));
        let domains = json!({"spec": {"domains": ["shop.example.org/api"]}});
        assert_eq!(body("web --domain Shop.example.org/api/"), domains);
        let policies = json!({"spec": {"restart": "never", "on_loss": "wait", "exclusive": true, "node": null}});
        assert_eq!(body("web --restart never --on-loss wait --exclusive --node none"), policies);
        let inside = json!({"spec": {"user": "1000", "entrypoint": [], "health": {"test": ["CMD-SHELL", "true"]}}});
        assert_eq!(body("web -u 1000 --entrypoint= --health-cmd true"), inside);
        assert_eq!(body("web --exclusive=false"), json!({"spec": {"exclusive": false}}));
        let image = json!({"spec": {"image": "next", "command": ["/bin/sh", "-c", "ls"]}, "keep_disk": true});
        assert_eq!(body("web --image next --keep-disk -- /bin/sh -c ls"), image);
        assert_eq!(
            body("web --set pids_max=9 --set workdir=/srv"),
            json!({"spec": {"pids_max": 9, "workdir": "/srv"}})
        );
        assert_eq!(body("web"), json!({}));
        assert!(TestCli::try_parse_from(["update", "web", "--restart", "sometimes"]).is_err());
    }

    #[test]
    fn summary_shows_which_changes_need_a_restart() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let changes = Changes {
            at_once: names(&["burst_memory_bytes", "cpu_millis"]),
            by_restart: names(&["env"]),
            new_disk: false,
        };
        assert_eq!(
            describe_changes("web", &changes, false),
            "updating web: burst-memory, cpu (in place); env (with a restart)"
        );
        let image = Changes { by_restart: names(&["image"]), new_disk: true, ..Changes::default() };
        assert!(
            describe_changes("web", &image, true).starts_with("would update web: image (with a restart); new disk")
        );
        assert_eq!(describe_changes("web", &Changes::default(), true), "web unchanged");
    }
}
