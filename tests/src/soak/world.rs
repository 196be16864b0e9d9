//! The sites of a run, and access to their CLI and API.
#![expect(clippy::disallowed_methods, reason = "drives real processes")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fabric::testing::{deadline, scaled};
use parking_lot::MutexGuard;
use serde_json::Value;

use super::clients::{Clients, LEDGER_TENANT_PREFIX};
use super::faults::ActiveFault;
use super::hosts::{HostFault, Hosts};
use super::inventory::{CLUSTER_KINDS, Inventory, Key, TENANT_KINDS, array, text};
use super::monitor::{self, Monitor};
use super::namespaces::Namespaces;
use super::step::{NO_TENANT, host_index};
use super::{delivery, fixtures};
use crate::git::Repository;
use crate::sites::{AMS, FRA, SITE_NAMES};
use crate::tenants::words;
use crate::{Cluster, CommandOutput, poll};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const COMMAND_TIMEOUT_DURING_FAULTS: Duration = Duration::from_secs(6);
/// Without `--pull never`, a missing image would be requested from a public registry.
const MACHINE_FLAGS: &str = "--pull never --cpu 0.02 --stop-timeout 1s --";

/// Repeats `attempt` until it succeeds or `limit` has passed, and returns its last result.
pub(super) fn retry<T, E>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    let check = || Some(attempt()).filter(|result| result.is_ok() || start.elapsed() >= limit);
    poll::until_every(Duration::from_millis(500), Duration::MAX, check, String::new).0
}

fn with_machine_flags(command: Vec<String>) -> Vec<String> {
    words(MACHINE_FLAGS).into_iter().map(str::to_owned).chain(command).collect()
}

/// The parts that only a run with two sites has.
pub(super) struct Lab {
    pub namespaces: Arc<Namespaces>,
    pub repository: Repository,
}

pub(super) struct World {
    pub hosts: Arc<dyn Hosts>,
    lab: Option<Lab>,
    pub monitor: Monitor,
    pub clients: Clients,
    /// The working directory of the commands.
    pub directory: PathBuf,
    /// The site of each host that has ever run a node.
    pub sites: BTreeMap<usize, usize>,
    /// The hosts that have not been removed.
    pub members: Vec<usize>,
    pub faults: BTreeMap<usize, ActiveFault>,
    pub are_sites_cut: bool,
    /// No command of the run overrides a default, so only a command that asks for it may discard a write.
    pub uses_defaults: bool,
    pub inventory: Inventory,
}

impl World {
    fn new(hosts: Arc<dyn Hosts>, directory: PathBuf, sites: BTreeMap<usize, usize>) -> Self {
        World {
            monitor: Monitor::start(hosts.client_address(), hosts.address(0)).expect("the monitor"),
            hosts,
            lab: None,
            clients: Clients::default(),
            directory,
            members: sites.keys().copied().collect(),
            sites,
            faults: BTreeMap::new(),
            are_sites_cut: false,
            uses_defaults: false,
            inventory: Inventory::default(),
        }
    }

    /// Uses a cluster that all hosts have already formed as the site `fra`. This thread must be in the hosts' network.
    pub(super) fn with_one_site(hosts: Arc<dyn Hosts>, directory: PathBuf) -> Self {
        fs::create_dir_all(&directory).expect("the working directory");
        let sites = (0..hosts.count()).map(|at| (at, FRA)).collect();
        World::new(hosts, directory, sites)
    }

    /// Starts one node at each site, and moves this thread into the hosts' network.
    pub(super) fn with_two_sites(binary: &Path) -> Self {
        let namespaces = Arc::new(Namespaces::enter(binary, SITE_NAMES.len()));
        let directory = namespaces.cluster().path("files");
        fixtures::write(&directory, namespaces.client_address()).expect("the fixture files");
        for at in [FRA, AMS] {
            namespaces.cluster().lab.start_daemon(at, &["init", "--ingress"]).expect("a daemon");
        }
        [FRA, AMS].into_iter().for_each(|at| namespaces.cluster().wait_ready(at));
        let repository = Repository::serve(&namespaces.cluster(), "site");
        let mut world = World::new(namespaces.clone(), directory, [(FRA, FRA), (AMS, AMS)].into());
        world.lab = Some(Lab { namespaces, repository });
        world.cli(FRA, NO_TENANT, "volume backups key backup.key").ok();
        for site in [FRA, AMS] {
            world.cli(site, NO_TENANT, "sink create audit @sink/audit --topic audit").ok();
            world.cli(site, NO_TENANT, "sink create logs @sink/v1/logs --topic logs --format otlp").ok();
        }
        world
    }

    pub(super) fn lab(&self) -> &Lab {
        self.lab.as_ref().expect("this step does not work in a chaos run")
    }

    /// Locks the namespaces, for steps that start daemons or partition the sites.
    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.lab().namespaces.cluster()
    }

    pub(super) fn has_faults(&self) -> bool {
        self.are_sites_cut || !self.faults.is_empty()
    }

    pub(super) fn members_of(&self, site: usize) -> Vec<usize> {
        self.members.iter().copied().filter(|at| self.sites[at] == site).collect()
    }

    pub(super) fn is_voter(&self, at: usize) -> bool {
        self.inventory.get(&Key::new(self.sites[&at], "", "node", &format!("n{}", at + 1)))["role"] == "voter"
    }

    /// The host that serves a site's commands: if possible, a running voter without a fault.
    pub(super) fn entry(&self, site: usize) -> usize {
        let rank = |at: &usize| (self.hosts.has_exited(*at), !self.is_voter(*at), self.faults.contains_key(at));
        self.members_of(site).into_iter().min_by_key(rank).expect("a site has a node")
    }

    /// The host for a step's place, unless that node has been removed.
    pub(super) fn locate(&self, place: &str) -> Option<usize> {
        let site = SITE_NAMES.iter().position(|name| *name == place);
        site.map(|site| self.entry(site)).or_else(|| host_index(place).filter(|at| self.members.contains(at)))
    }

    pub(super) fn get_on(&self, at: usize, path: &str) -> Option<Value> {
        if self.faults.get(&at).is_some_and(ActiveFault::blocks_requests) {
            return None;
        }
        let (status, body) = self.hosts.get(at, path)?;
        (status == 200).then_some(body)
    }

    pub(super) fn get(&self, site: usize, path: &str) -> Option<Value> {
        self.get_on(self.entry(site), path)
    }

    pub(super) fn cli(&self, site: usize, tenant: &str, line: &str) -> CommandOutput {
        self.cli_on(self.entry(site), tenant, line)
    }

    /// Runs a command line, which may end with `< FILE`. A command that hangs is killed, and has the exit code -1.
    pub(super) fn cli_on(&self, at: usize, tenant: &str, line: &str) -> CommandOutput {
        let (line, input) = line.split_once(" < ").unwrap_or((line, "/dev/null"));
        let timeout = if self.has_faults() { COMMAND_TIMEOUT_DURING_FAULTS } else { scaled(COMMAND_TIMEOUT) };
        let mut command = self.hosts.client(at);
        command.arg("--yes");
        if !line.contains("--timeout") {
            command.arg(format!("--timeout={}s", timeout.as_secs()));
        }
        command.args(words(line).into_iter().flat_map(|word| self.expand(self.sites[&at], tenant, word)));
        command.envs((tenant != NO_TENANT).then_some(("SMARTNODE_TENANT", tenant)));
        command.envs(["HOME", "XDG_CONFIG_HOME", "DOCKER_CONFIG"].map(|name| (name, &self.directory)));
        command.env("SMARTNODE_BACKUP_KEY", "backup.key");
        let paths = ["stdout", "stderr"].map(|name| self.directory.join(name));
        let [stdout, stderr] = paths.each_ref().map(|path| File::create(path).expect("an output file"));
        let stdin = File::open(self.directory.join(input)).map_or_else(|_| Stdio::null(), Stdio::from);
        let child = command.current_dir(&self.directory).stdin(stdin).stdout(stdout).stderr(stderr).spawn();
        let (mut child, start) = (child.expect("the CLI runs"), Instant::now());
        let limit = timeout + if self.has_faults() { timeout } else { deadline() };
        let (status, _) = poll::within("the command exits", Duration::MAX, || {
            if start.elapsed() > limit || poll::is_interrupted() {
                let _ = child.kill();
            }
            child.try_wait().expect("a child")
        });
        let [stdout, stderr] = paths.map(|path| fs::read(path).unwrap_or_default());
        CommandOutput::from_output(&std::process::Output { status, stdout, stderr })
    }

    /// Replaces a word that starts with `@`. Such values differ between runs, so command lists cannot contain them.
    fn expand(&self, site: usize, tenant: &str, word: &str) -> Vec<String> {
        let monitor = self.hosts.client_address();
        let last = |path: &str, list: &str, name: &str| {
            Some(text(&array(&self.get(site, path)?[list]).last()?[name]).to_owned())
        };
        let value = match word.split_once('/').unwrap_or((word, "")) {
            ("@writer", _) => return with_machine_flags(fixtures::writer(tenant, monitor)),
            ("@probe", name) => return with_machine_flags(fixtures::probe(name, tenant, monitor)),
            ("@sink", path) => Some(format!("http://{monitor}:{}/{path}", monitor::PORT)),
            // Command lines have no quoting, so plus signs separate the options.
            ("@route", route) => Some(route.replace('+', " ")),
            // Braces would be placeholders.
            ("@no-check", _) => Some(r#"health={"test":["NONE"]}"#.to_owned()),
            ("@monitor", _) => Some(format!("{monitor}/32")),
            ("@git", _) => Some(self.lab().repository.url.clone()),
            ("@pushed", tag) => Some(delivery::pushed_reference(tenant, tag)),
            ("@catalog", _) => Some(fixtures::catalog(&self.directory)),
            ("@repository", suffix) => {
                let path = self.directory.join(format!("backups-{site}-{tenant}{suffix}"));
                fs::create_dir_all(&path).expect("a directory");
                Some(path.display().to_string())
            }
            (kind @ ("@retained" | "@deleted"), volume) => {
                let items = self.inventory.at(site, "retained").map(|(_, item)| item);
                let items = items.filter(|it| it["volume"] == volume && it["tenant"] == tenant);
                let items = items.filter(|it| kind == "@retained" || it["reason"] == "deleted");
                items.max_by_key(|it| it["since_ms"].as_u64()).map(|it| text(&it["id"]).to_owned())
            }
            ("@backup", volume) => last(&format!("/v1/tenants/{tenant}/volumes/{volume}/backups"), "items", "id"),
            ("@id", collection) => last(&format!("/v1/{collection}"), "items", "id"),
            ("@alert", _) => last("/v1/status", "unwell", "key"),
            ("@removed", _) => {
                let removed = self.sites.iter().rfind(|(at, it)| **it == site && !self.members.contains(at));
                removed.map(|(at, _)| self.hosts.disk(*at))
            }
            _ => Some(word.to_owned()),
        };
        vec![value.unwrap_or_else(|| "0000000000".to_owned())]
    }

    /// Reads both sites' resources, and powers off the hosts of removed nodes.
    pub(super) fn refresh(&mut self) {
        self.refresh_tenants(&|_| true);
    }

    /// Like [`World::refresh`], but keeps the earlier state of the tenants that are not selected.
    pub(super) fn refresh_tenants(&mut self, is_selected: &dyn Fn(&str) -> bool) {
        for site in [FRA, AMS] {
            if self.members_of(site).is_empty() {
                continue;
            }
            let items = self.read_site(site, is_selected);
            self.inventory.is_current[site] = items.is_some();
            let Some(items) = items else { continue };
            self.inventory
                .items
                .retain(|key, _| key.site != site || (key.tenant != NO_TENANT && !is_selected(&key.tenant)));
            self.inventory.items.extend(items);
            for at in self.members_of(site) {
                if !self.inventory.at(site, "node").any(|(key, _)| host_index(&key.name) == Some(at)) {
                    self.retire(at);
                }
            }
        }
    }

    /// Powers a host off for good.
    pub(super) fn retire(&mut self, at: usize) {
        self.faults.remove(&at);
        self.hosts.inject(HostFault::PowerCut, at);
        self.members.retain(|member| *member != at);
    }

    /// The entry host, or another if that one has been demoted since the inventory was read.
    fn writable_voter(&self, site: usize) -> Option<usize> {
        let is_usable = |status: Value| status["writable"] == true && status["role"] == "voter";
        let entry = self.entry(site);
        let status = self.get_on(entry, "/v1/status")?;
        if status["role"] == "voter" {
            return is_usable(status).then_some(entry);
        }
        self.members_of(site).into_iter().find(|at| self.get_on(*at, "/v1/status").is_some_and(is_usable))
    }

    fn read_site(&self, site: usize, is_selected: &dyn Fn(&str) -> bool) -> Option<Vec<(Key, Value)>> {
        let at = self.writable_voter(site)?;
        let tenants = self.get_on(at, "/v1/tenants?consistency=linearizable")?;
        let mut lists = Vec::from(CLUSTER_KINDS.map(|(kind, path)| (NO_TENANT, kind, format!("/v1/{path}"))));
        for tenant in array(&tenants["items"])
            .iter()
            .map(|it| text(&it["name"]))
            .filter(|name| *name != "default" && !name.starts_with(LEDGER_TENANT_PREFIX) && is_selected(name))
        {
            lists.extend(TENANT_KINDS.map(|(kind, path)| (tenant, kind, format!("/v1/tenants/{tenant}/{path}"))));
        }
        let read = |(tenant, kind, path): &(&str, &str, String)| {
            let list = self.get_on(at, path)?;
            let items = array(&list["items"]).iter().filter(|item| item["desired"] != "deleted");
            Some(items.map(|item| (Key::of_item(site, tenant, kind, item), item.clone())).collect::<Vec<_>>())
        };
        // In parallel, because each list waits for unreachable nodes.
        std::thread::scope(|scope| {
            let readers: Vec<_> = lists.iter().map(|list| scope.spawn(move || read(list))).collect();
            Some(readers.into_iter().map(|reader| reader.join().ok()?).collect::<Option<Vec<_>>>()?.concat())
        })
    }
}
