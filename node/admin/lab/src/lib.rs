//! Emulates several hosts on one computer, for the clusters of `smartnode demo` and the tests.
//!
//! As root, each host is a network namespace with a veth to a switch (a bridge in its own namespace), so hosts can be
//! disconnected individually without affecting the real network. Without root, each host is a loopback address. All
//! namespace names start with the lab's prefix. The namespaces are removed when the lab is dropped, even after a
//! failure.
#![expect(clippy::disallowed_methods, reason = "drives real processes and namespaces; never part of a node")]

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use thiserror::Error;

pub mod counter;
pub mod counter_server;
pub mod customers;
pub mod external_client;
pub mod processes;

pub const HOSTS_MAX: usize = 200;
/// The daemons' empty configuration file, in the lab's directory.
const CONFIG: &str = "smartnode.toml";

#[derive(Debug, Error)]
pub enum LabError {
    /// A command could not be started.
    #[error("failed to run {program}")]
    Spawn {
        program: String,
        #[source]
        source: io::Error,
    },
    /// A command exited with an error.
    #[error("{command} failed: {stderr}")]
    Failed { command: String, stderr: String },
    /// A directory or file could not be created.
    #[error("failed to create {path}")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// How hosts are isolated from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Network namespaces; needs root.
    Namespaces,
    /// Loopback addresses.
    Loopback,
}

impl Isolation {
    /// Namespaces if this process can create them, otherwise loopback addresses.
    pub fn detect() -> Self {
        let root = nix::unistd::geteuid().is_root();
        let quiet = |mut command: Command| command.stdout(Stdio::null()).stderr(Stdio::null()).status();
        let works = |program: &str, arguments: &[&str]| {
            let mut command = Command::new(program);
            command.args(arguments);
            quiet(command).is_ok_and(|status| status.success())
        };
        let namespaces = root && works("unshare", &["--net", "true"]) && works("ip", &["netns", "list"]);
        if namespaces { Isolation::Namespaces } else { Isolation::Loopback }
    }
}

/// One temporary host.
#[derive(Debug)]
pub struct Host {
    /// `n1`, `n2`, ...
    pub name: String,
    /// The node listens on port 7420 of this address.
    pub address: IpAddr,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// Standard error of the daemon.
    pub log: PathBuf,
    /// The binary for this host's daemon and clients. Hosts may run different versions.
    pub binary: PathBuf,
    /// A directory from which the daemon reads `loadavg` and `pressure/*` instead of `/proc`.
    pub load_dir: Option<PathBuf>,
    /// Whether `init` keeps its default number of volume copies. Otherwise volumes have only their stated copies.
    pub has_default_copies: bool,
    namespace: Option<String>,
    daemon: Option<Child>,
}

/// The hosts and the network between them.
#[derive(Debug)]
pub struct Lab {
    prefix: String,
    root: PathBuf,
    binary: PathBuf,
    isolation: Isolation,
    hosts: Vec<Host>,
}

fn run(command: &mut Command) -> Result<Output, LabError> {
    // Use a separate process group, so that Ctrl-C in the terminal does not interrupt cleanup commands.
    command.process_group(0).stdin(Stdio::null());
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|source| LabError::Spawn { program: program.clone(), source })?;
    if output.status.success() {
        return Ok(output);
    }
    let arguments: Vec<_> = command.get_args().map(|argument| argument.to_string_lossy()).collect();
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(LabError::Failed { command: format!("{program} {}", arguments.join(" ")), stderr })
}

fn ip(arguments: &str) -> Result<Output, LabError> {
    run(Command::new("ip").args(arguments.split_whitespace()))
}

impl Lab {
    /// Creates a lab without hosts. Its files are stored in `root`, and its daemons run the binary `program`. `tag`, at
    /// most 6 letters, becomes part of the namespace names.
    pub fn new(tag: &str, root: &Path, program: &Path, isolation: Isolation) -> Result<Self, LabError> {
        let file = |source| LabError::File { path: root.to_owned(), source };
        fs::create_dir_all(root).map_err(file)?;
        // Give every daemon an empty configuration file, so that none reads the configuration of a real node installed
        // on this computer.
        fs::write(root.join(CONFIG), "").map_err(file)?;
        let prefix = format!("sn{tag}{}", std::process::id());
        let (root, program) = (root.to_owned(), program.to_owned());
        let lab = Lab { prefix, root, binary: program, isolation, hosts: Vec::new() };
        if isolation == Isolation::Namespaces {
            let switch = lab.switch_namespace();
            ip(&format!("netns add {switch}"))?;
            ip(&format!("-n {switch} link add br0 type bridge"))?;
            ip(&format!("-n {switch} address add 10.77.0.254/24 dev br0"))?;
            ip(&format!("-n {switch} link set br0 up"))?;
            ip(&format!("-n {switch} link set lo up"))?;
        }
        Ok(lab)
    }

    /// The namespace of the switch. Clients outside of the cluster reach all hosts from there.
    pub fn switch_namespace(&self) -> String {
        format!("{}sw", self.prefix)
    }

    pub fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// Adds the next host.
    pub fn add_host(&mut self) -> Result<&mut Host, LabError> {
        let number = self.hosts.len() + 1;
        assert!(number <= HOSTS_MAX, "a lab has at most {HOSTS_MAX} hosts");
        let name = format!("n{number}");
        let (address, namespace) = match self.isolation {
            Isolation::Loopback => (Ipv4Addr::new(127, 77, 0, number as u8), None),
            Isolation::Namespaces => (Ipv4Addr::new(10, 77, 0, number as u8), Some(format!("{}{name}", self.prefix))),
        };
        let data_dir = self.root.join(&name);
        fs::create_dir_all(&data_dir).map_err(|source| LabError::File { path: data_dir.clone(), source })?;
        let log = self.root.join(format!("{name}.log"));
        let new_namespace = namespace.clone();
        // Register the host before setting it up, so that it is cleaned up even if a later step fails.
        let program = self.binary.clone();
        self.hosts.push(Host {
            name,
            address: address.into(),
            data_dir,
            log,
            binary: program,
            load_dir: None,
            has_default_copies: false,
            namespace,
            daemon: None,
        });
        if let Some(namespace) = new_namespace {
            let (switch, veth) = (self.switch_namespace(), format!("v{number}"));
            ip(&format!("netns add {namespace}"))?;
            ip(&format!("-n {switch} link add {veth} type veth peer name eth0 netns {namespace}"))?;
            ip(&format!("-n {switch} link set {veth} master br0 up"))?;
            ip(&format!("-n {namespace} address add {address}/24 dev eth0"))?;
            ip(&format!("-n {namespace} link set eth0 up"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
        }
        Ok(self.hosts.last_mut().expect("just added"))
    }

    /// A host by its position, from 0.
    pub fn host(&self, index: usize) -> &Host {
        &self.hosts[index]
    }

    /// Mutable access to a host. Change it only while its daemon is stopped.
    pub fn host_mut(&mut self, index: usize) -> &mut Host {
        &mut self.hosts[index]
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// A command that runs on a host.
    pub fn command_on(&self, index: usize, program: &Path) -> Command {
        self.hosts[index].command(program)
    }

    /// The `smartnode` client on a host, connected to that host's daemon.
    pub fn client(&self, index: usize, arguments: &[&str]) -> Command {
        let mut command = self.command_on(index, &self.hosts[index].binary);
        command.env("SMARTNODE_ADMIN", format!("unix:{}", self.hosts[index].admin_socket().display())).args(arguments);
        command
    }

    /// Starts the daemon of a host as a child of this process: `init`, `join ...` or `start`, with the flags that every
    /// node of a lab needs.
    ///
    /// # Errors
    /// When it cannot be started. Errors of the daemon itself are in the host's log.
    pub fn start_daemon(&mut self, index: usize, arguments: &[&str]) -> Result<(), LabError> {
        let config = self.root.join(CONFIG);
        let host = &mut self.hosts[index];
        let program = host.binary.clone();
        let log = File::options().create(true).append(true).open(&host.log);
        let log = log.map_err(|source| LabError::File { path: host.log.clone(), source })?;
        let (address, name) = (host.address, host.name.clone());
        let admin: IpAddr = if host.namespace.is_some() { Ipv4Addr::LOCALHOST.into() } else { address };
        let mut command = host.command(&program);
        command.args(arguments).arg("--data-dir").arg(&host.data_dir);
        command.args(["--name", &name]);
        if !arguments.contains(&"--listen") {
            command.args(["--listen", &format!("{address}:7420"), "--advertise", &format!("{address}:7420")]);
        }
        if !arguments.contains(&"--admin-listen") {
            command.args(["--admin-listen", &format!("{admin}:7421")]);
        }
        command.arg("--admin-socket").arg(host.admin_socket()).arg("--config").arg(config);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
        let spawned = command.spawn();
        let source = |source| LabError::Spawn { program: program.display().to_string(), source };
        host.daemon = Some(spawned.map_err(source)?);
        Ok(())
    }

    /// Kills only the daemon, with SIGKILL.
    pub fn kill_daemon(&mut self, index: usize) {
        if let Some(mut daemon) = self.hosts[index].daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }

    /// Sends a signal to the daemon.
    pub fn signal_daemon(&self, index: usize, signal: nix::sys::signal::Signal) {
        if let Some(daemon) = &self.hosts[index].daemon {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(daemon.id() as i32), signal);
        }
    }

    /// Kills daemon, proxy, block servers, supervisors and machines of a host at once, like a power cut.
    pub fn kill_host(&mut self, index: usize) {
        let supervisors = processes::supervisors_of(&self.hosts[index].data_dir);
        if let Some(daemon) = &mut self.hosts[index].daemon {
            let _ = daemon.kill();
        }
        for pid in &supervisors {
            processes::kill(*pid);
        }
        processes::proxies_of(&self.hosts[index].data_dir).into_iter().for_each(processes::kill);
        processes::dns_standbys_of(&self.hosts[index].data_dir).into_iter().for_each(processes::kill);
        processes::kill_machines(&self.hosts[index].data_dir);
        // Last, so that no machine sees an I/O error.
        processes::kill_together(&processes::block_servers_of(&self.hosts[index].data_dir));
        if let Some(mut daemon) = self.hosts[index].daemon.take() {
            let _ = daemon.wait();
        }
    }

    /// `None` while the daemon is running.
    pub fn daemon_exit_status(&mut self, index: usize) -> Option<std::process::ExitStatus> {
        self.hosts[index].daemon.as_mut()?.try_wait().ok().flatten()
    }

    pub fn daemon_pid(&self, index: usize) -> Option<u32> {
        self.hosts[index].daemon.as_ref().map(Child::id)
    }

    /// Drops packets from host `from` to host `to`. Call it for both directions to partition them fully. Needs
    /// namespaces.
    pub fn drop_packets(&self, from: usize, to: usize) -> Result<(), LabError> {
        let (source, target) = (self.hosts[from].address, &self.hosts[to]);
        let rules = format!(
            "add table ip lab\nadd chain ip lab door {{ type filter hook input priority 0; }}\n\
             add rule ip lab door ip saddr {source} drop\n"
        );
        self.apply_nft_rules(target, &rules)
    }

    /// Removes all drop rules for packets to a host.
    pub fn heal(&self, index: usize) -> Result<(), LabError> {
        self.apply_nft_rules(&self.hosts[index], "add table ip lab\ndelete table ip lab\n")
    }

    fn apply_nft_rules(&self, host: &Host, rules: &str) -> Result<(), LabError> {
        let path = self.root.join(format!("{}.nft", host.name));
        fs::write(&path, rules).map_err(|source| LabError::File { path: path.clone(), source })?;
        run(host.command(Path::new("nft")).arg("-f").arg(&path)).map(drop)
    }

    /// Kills all of the lab's processes and removes its namespaces. The caller removes the files in the root directory.
    pub fn tear_down(&mut self) {
        // Kill all daemons first, or the survivors would keep the host busy with handling each death.
        for daemon in self.hosts.iter_mut().filter_map(|host| host.daemon.as_mut()) {
            let _ = daemon.kill();
        }
        for index in 0..self.hosts.len() {
            self.kill_host(index);
            processes::remove_leftovers(&self.hosts[index].data_dir);
        }
        for host in &self.hosts {
            if let Some(namespace) = &host.namespace {
                let _ = ip(&format!("netns delete {namespace}"));
            }
        }
        if self.isolation == Isolation::Namespaces {
            let _ = ip(&format!("netns delete {}", self.switch_namespace()));
        }
        self.hosts.clear();
    }
}

impl Host {
    /// The admin port's unix socket.
    pub fn admin_socket(&self) -> PathBuf {
        self.data_dir.join("admin.sock")
    }

    /// The host's network namespace, if it has one.
    pub fn namespace(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = self.base_command(program);
        // Do not pass the caller's `SMARTNODE_*` settings on to the lab's processes, except for these.
        let inherited = ["SMARTNODE_LOG", "SMARTNODE_UNPROTECTED_SYNC_VOLUMES"];
        for (key, _) in std::env::vars_os() {
            if key.as_encoded_bytes().starts_with(b"SMARTNODE_") && !inherited.iter().any(|name| key == *name) {
                command.env_remove(key);
            }
        }
        if !self.has_default_copies {
            command.env("SMARTNODE_DEFAULT_COPIES", "0");
        }
        if let Some(directory) = &self.load_dir {
            command.env("SMARTNODE_TEST_LOAD_DIR", directory);
        }
        command
    }

    fn base_command(&self, program: &Path) -> Command {
        match &self.namespace {
            None => Command::new(program),
            Some(namespace) => {
                // Use nsenter, because `ip netns exec` would also create a mount namespace and hide the daemon's mounts
                // from the test.
                let mut command = Command::new("nsenter");
                command.arg(format!("--net=/run/netns/{namespace}")).arg(program);
                command
            }
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.tear_down();
    }
}
