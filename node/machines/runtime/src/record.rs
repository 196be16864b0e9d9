//! The files in a machine's directory, and the framed record of its launch.
//!
//! ```text
//! <data>/machines/<id>/launch            framed LaunchRecord, replaced whole before a start that changes it
//!                      start             the same for its supervisor, with the fields for this start only
//!                      upper/ work/      writable layer of the overlay
//!                      lower/ merged/    mount points, used in the supervisor's mount namespace only
//!                      devices/          the same, for devices of the host
//!                      volumes/          the same, for its volumes
//!                      node/             sockets of the node that the machine sees
//!                      log log.1         captured output
//!                      runs              how its last runs ended, a JSON list
//!                      supervisor.sock   control socket, 0600
//!                      sync.sock         receives the seccomp listeners for `sync`
//!                      supervisor.pid    "pid start-time" of the supervisor
//!                      supervisor.err    standard error of the supervisor
//!                      ended             last status line, written when the supervisor ends as it should
//!                      unused            while no program has written to its disk: the supervisor.pid of that time
//! <data>/quarantine/<id>-<epoch>-<host clock>-<ledger clock>/
//! ```
//!
//! The record has the epoch of the writable layer. So it is rewritten before every start, and is durable before the
//! layer has content: without a valid record, the age of a layer is unknown, and its machine is neither started nor
//! taken for a new one.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use fabric::model::{
    GATEWAY_PORT, INTERNAL_DOMAIN, Init, MachineOptions, MachineSpec, Name, VolumeMount, signal_number,
};
use fabric::{Digest, MachineId, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::Launch;
use super::limits::{UID_BASE_FIRST, UID_RANGES, UIDS_PER_MACHINE};

/// File of the launch record.
pub(crate) const LAUNCH_FILE: &str = "launch";
/// The launch record for the supervisor. It need not survive a power failure.
pub(crate) const START_FILE: &str = "start";
/// Directory of the writable layer.
pub(crate) const UPPER: &str = "upper";
/// Overlayfs's work directory.
pub(crate) const WORK: &str = "work";
/// Mount point of the image.
pub(crate) const LOWER: &str = "lower";
/// Mount point of the engine image, which contains the node binary.
pub(crate) const ENGINE: &str = "engine";
/// Mount point of the whole root.
pub(crate) const MERGED: &str = "merged";
/// Mount point of the host's devices that the machine may use.
pub(crate) const DEVICES: &str = "devices";
/// Mount point of the root disk volume.
pub(crate) const DISK: &str = "disk";
/// Mount point of the other volumes.
pub(crate) const VOLUMES: &str = "volumes";
/// Directory with sockets of the node, which the machine sees.
pub(crate) const SOCKETS: &str = "node";
/// History of recent runs.
pub(crate) const RUNS_FILE: &str = "runs";
/// Current log file.
pub(crate) const LOG: &str = "log";
/// Previous log file.
pub(crate) const LOG_OLD: &str = "log.1";
/// The end of the last log file that rotation discarded, as `FILE OFFSET`.
pub(crate) const LOG_DISCARDED: &str = "log.discarded";
/// Control socket.
pub(crate) const SOCKET: &str = "supervisor.sock";
/// Datagram socket on which the supervisor receives seccomp listeners.
pub(crate) const SYNC_SOCKET: &str = "sync.sock";
/// Pid and start time of the supervisor.
pub(crate) const PID_FILE: &str = "supervisor.pid";
/// Standard error of the supervisor.
pub(crate) const STDERR_FILE: &str = "supervisor.err";
/// File with the last status line, written when the supervisor exits normally.
pub(crate) const FINAL_STATUS: &str = "ended";
/// See [`is_unused`].
pub(crate) const UNUSED_MARKER: &str = "unused";

/// Atomically and durably replaces a file in a machine's directory.
pub(crate) fn replace_file(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.tmp"));
    let mut file = fs::File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    fs::File::open(dir)?.sync_all()
}

/// Whether the machine's disk is untouched because no process has ever started on it.
///
/// Older supervisors run machines without removing [`UNUSED_MARKER`]. The marker therefore holds a copy of the pid
/// file, and is valid only while the two match.
pub(crate) fn is_unused(dir: &Path) -> bool {
    let Ok(pid_file) = fabric::if_found(fs::read(dir.join(PID_FILE))) else { return false };
    fs::read(dir.join(UNUSED_MARKER)).is_ok_and(|writer| writer == pid_file.unwrap_or_default())
}

/// Flushes the launch record of a new disk, which is written without waiting for the disk. The caller flushes `dir`.
pub(crate) fn flush_if_new(dir: &Path) -> io::Result<()> {
    let launch = fs::metadata(dir.join(UNUSED_MARKER)).and_then(|_| fs::File::open(dir.join(LAUNCH_FILE)));
    fabric::if_found(launch)?.map_or(Ok(()), |file| file.sync_all())
}

/// Flushes the launch record and durably removes [`UNUSED_MARKER`]. Must be called before the first write to the disk.
pub(crate) fn mark_used(dir: &Path) -> io::Result<()> {
    flush_if_new(dir)?;
    match fs::remove_file(dir.join(UNUSED_MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => fs::File::open(dir)?.sync_all(),
    }
}

/// A launch as stored in the machine's directory.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LaunchRecordV1 {
    /// Prefix of everything this node creates on the host: `smartnode-<NodeId, short>`.
    pub prefix: String,
    pub id: MachineId,
    /// The placement's epoch.
    pub epoch: u64,
    /// Number of requested restarts at the launch.
    pub requested_restarts: u64,
    pub tenant: Name,
    pub name: Name,
    pub spec: MachineSpec,
    pub image: Digest,
    /// Directory of the unpacked image.
    pub rootfs: String,
    pub command: Vec<String>,
    /// Whole environment.
    pub env: Vec<(String, String)>,
    pub workdir: String,
    /// Name servers of its networks.
    pub resolvers: Vec<IpAddr>,
    /// Lease deadline in nanoseconds on `CLOCK_BOOTTIME`, for an exclusive machine.
    pub lease_deadline_ns: Option<u64>,
}
pub(crate) type LaunchRecord = LaunchRecordV1;

fabric::extensible!(LaunchRecordV1, spec.options: MachineOptions);

records!(LaunchRecordV1 = (300, 1));

/// Maximum number of search domains inherited from the host. With the tenant's domain that makes six, the limit of
/// older resolvers.
const SEARCH_DOMAINS_MAX: usize = 5;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl LaunchRecord {
    /// The name of the machine's control group below the prefix.
    pub fn group_name(&self) -> String {
        crate::cgroup::group_name(self.id, self.spec.options.share_of.as_ref())
    }

    /// Returns `None` if the image path is not UTF-8.
    pub fn from_launch(launch: &Launch, prefix: &str) -> Option<Self> {
        let options = launch.config.resolve_options(&launch.spec);
        let host = host_name(&options, &launch.name).to_owned();
        let mut env = vec![("PATH".to_owned(), DEFAULT_PATH.to_owned()), ("HOSTNAME".to_owned(), host)];
        if options.init == Init::Systemd {
            // These tell systemd that it runs in a container, and the machine's id (systemd.io/CONTAINER_INTERFACE).
            env.push(("container".to_owned(), "smartnode".to_owned()));
            env.push(("container_uuid".to_owned(), launch.id.to_string()));
        }
        if options.tty {
            env.push(("TERM".to_owned(), "xterm".to_owned()));
        }
        if let (true, Some(service), Some(gateway)) = (options.api, launch.spec.service(), launch.resolvers.first()) {
            let address = SocketAddr::new(*gateway, GATEWAY_PORT);
            let url = format!("http://{address}/v1/tenants/{}/services/{service}", launch.tenant);
            env.push(("SMARTNODE_SERVICE".to_owned(), url));
        }
        let image_env = launch.config.env.iter().filter(|(key, _)| !options.unset_env.contains(key));
        for (key, value) in image_env.chain(&launch.spec.env) {
            match env.iter_mut().find(|(existing, _)| existing == key) {
                Some(entry) => entry.1.clone_from(value),
                None => env.push((key.clone(), value.clone())),
            }
        }
        let workdir = if options.workdir.is_empty() { "/".to_owned() } else { options.workdir.clone() };
        Some(LaunchRecord {
            prefix: prefix.to_owned(),
            id: launch.id,
            epoch: launch.epoch,
            requested_restarts: launch.requested_restarts,
            tenant: launch.tenant.clone(),
            name: launch.name.clone(),
            spec: MachineSpec { options, ..launch.spec.clone() },
            image: launch.image,
            rootfs: launch.rootfs.to_str()?.to_owned(),
            command: launch.command(),
            env,
            workdir,
            resolvers: launch.resolvers.clone(),
            lease_deadline_ns: launch.lease_deadline.map(nanos),
        })
    }

    /// The record without fields that are for a single start: the lease deadline, and the devices of volumes on this host.
    pub fn to_persistent(&self) -> Self {
        let mut record = LaunchRecord { lease_deadline_ns: None, ..self.clone() };
        let mounts = self.spec.options.mounts().map(|mount| VolumeMount { source: String::new(), ..mount }.to_string());
        record.spec.options.volumes = mounts.collect();
        record
    }

    /// The host name inside the machine.
    pub fn host_name(&self) -> &str {
        host_name(&self.spec.options, &self.name)
    }

    /// The machine's `resolv.conf(5)`. It searches the tenant's domain first, then the host's search domains. `None`
    /// keeps the image's file.
    pub fn resolv_conf(&self) -> Option<String> {
        let host_conf =
            fs::read_to_string("/etc/resolv.conf").ok().filter(|_| !self.spec.options.guarded).unwrap_or_default();
        (!self.resolvers.is_empty()).then(|| self.merge_resolv_conf(&host_conf))
    }

    fn merge_resolv_conf(&self, host_conf: &str) -> String {
        let tenant_domain = format!("{}.{INTERNAL_DOMAIN}", self.tenant);
        let servers: String = self.resolvers.iter().map(|ip| format!("nameserver {ip}\n")).collect();
        format!("search {}\n{servers}", [vec![tenant_domain.as_str()], search_domains(host_conf)].concat().join(" "))
    }

    pub fn stop_signal(&self) -> i32 {
        let default = if self.spec.options.init == Init::Systemd { "SIGRTMIN+3" } else { "SIGTERM" };
        let number = signal_number(&self.spec.options.stop_signal).or_else(|| signal_number(default));
        number.unwrap_or(libc::SIGTERM)
    }

    /// Host UID of the machine's root user, and the start of its UID range.
    pub fn uid_base(&self) -> u32 {
        uid_base(self.id)
    }
}

/// The first host UID of a machine's UID range. It depends only on the machine id, so that files in the writable layer
/// keep their owners across moves.
pub(crate) fn uid_base(id: MachineId) -> u32 {
    let hash = blake3::hash(&id.0);
    let word = u32::from_le_bytes([hash.as_bytes()[0], hash.as_bytes()[1], hash.as_bytes()[2], hash.as_bytes()[3]]);
    UID_BASE_FIRST + (word % UID_RANGES) * UIDS_PER_MACHINE
}

fn host_name<'a>(options: &'a MachineOptions, machine: &'a Name) -> &'a str {
    if options.hostname.is_empty() { machine.as_str() } else { &options.hostname }
}

/// The search domains of a `resolv.conf(5)`: those of its last `search` or `domain`.
fn search_domains(text: &str) -> Vec<&str> {
    let mut lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let last = lines.rfind(|words| matches!(words.first(), Some(&"search" | &"domain"))).unwrap_or_default();
    let is_domain = |word: &&str| {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        *word != "." && word.bytes().all(plain)
    };
    last.into_iter().skip(1).take_while(is_domain).take(SEARCH_DOMAINS_MAX).collect()
}

/// Converts a `CLOCK_BOOTTIME` time to nanoseconds for the launch record and the control protocol.
pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub(crate) fn sample() -> LaunchRecord {
    use fabric::model::ImageConfig;
    LaunchRecord::from_launch(
        &Launch {
            id: MachineId([7; 16]),
            epoch: 3,
            requested_restarts: 1,
            tenant: "default".parse().unwrap(),
            name: "web".parse().unwrap(),
            spec: MachineSpec {
                command: vec!["/bin/sh".into()],
                env: vec![("A".into(), "spec".into()), ("HOME".into(), "/data".into())],
                ..MachineSpec::new("shell".parse().unwrap())
            },
            image: Digest([1; 32]),
            rootfs: "/images/one".into(),
            config: ImageConfig {
                command: vec!["/bin/true".into()],
                env: vec![("A".into(), "image".into())],
                ..ImageConfig::default()
            },
            resolvers: vec![],
            lease_deadline: None,
            secrets: crate::SecretFiles::default(),
        },
        "smartnode-0101010101",
    )
    .unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn launch_record_round_trips() {
        let record = sample();
        let bytes = fabric::wire::encode(&record);
        assert_eq!(fabric::wire::decode::<LaunchRecord>(&bytes), Ok(record));
        assert!(fabric::wire::decode::<LaunchRecord>(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn disk_is_unused_until_another_supervisor_starts() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(!is_unused(dir), "nothing is known of it");
        fs::write(dir.join(UNUSED_MARKER), "").unwrap();
        assert!(is_unused(dir), "it has been made");
        fs::create_dir(dir.join(PID_FILE)).unwrap();
        assert!(!is_unused(dir), "the pid file is unreadable");
        fs::remove_dir(dir.join(PID_FILE)).unwrap();
        fs::write(dir.join(PID_FILE), "7 100").unwrap();
        assert!(!is_unused(dir), "a supervisor was killed, or does not know the note");
        fs::copy(dir.join(PID_FILE), dir.join(UNUSED_MARKER)).unwrap();
        assert!(is_unused(dir));
        mark_used(dir).unwrap();
        mark_used(dir).unwrap();
        assert!(!is_unused(dir));
    }

    #[test]
    fn spec_overrides_image_env_and_command() {
        let record = sample();
        let value = |key: &str| record.env.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str());
        assert_eq!(value("A"), Some("spec"));
        assert_eq!(value("HOME"), Some("/data"));
        assert_eq!(value("HOSTNAME"), Some("web"));
        assert_eq!(record.command, ["/bin/sh"]);
        assert_eq!(record.workdir, "/");
        assert_eq!(
            record.spec.options,
            MachineOptions::default(),
            "earlier programs read the record of a plain machine"
        );
    }

    /// The environment of a machine whose image has the variables `A` and `TZ`.
    fn env_with(change: impl FnOnce(&mut MachineSpec)) -> Vec<(String, String)> {
        let LaunchRecord { id, tenant, name, mut spec, image, .. } = sample();
        change(&mut spec);
        let image_env = ["A", "TZ"].map(|name| (name.to_owned(), "image".to_owned()));
        let launch = Launch {
            id,
            epoch: 1,
            requested_restarts: 0,
            tenant,
            name,
            spec,
            image,
            rootfs: "/images/one".into(),
            config: fabric::model::ImageConfig { env: image_env.into(), ..Default::default() },
            resolvers: vec!["fd00::1".parse().unwrap()],
            lease_deadline: None,
            secrets: crate::SecretFiles::default(),
        };
        LaunchRecord::from_launch(&launch, "smartnode-0101010101").unwrap().env
    }

    #[test]
    fn spec_sets_hostname_and_unsets_image_variables() {
        let env = env_with(|spec| {
            spec.options.hostname = "mail.example.org".into();
            spec.options.unset_env = vec!["A".into(), "TZ".into(), "OTHER".into()];
        });
        let value = |key: &str| env.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str());
        assert_eq!(value("HOSTNAME"), Some("mail.example.org"));
        assert_eq!((value("A"), value("TZ")), (Some("spec"), None), "the spec's own value stays");
    }

    #[test]
    fn api_option_sets_service_url_variable() {
        let env = env_with(|spec| {
            spec.options.api = true;
            spec.labels.insert("service".into(), "web".into());
        });
        let url = "http://[fd00::1]:7421/v1/tenants/default/services/web";
        assert!(env.contains(&("SMARTNODE_SERVICE".to_owned(), url.to_owned())), "{env:?}");
    }

    #[test]
    fn stop_signal_depends_on_init_and_spec() {
        let mut record = sample();
        assert_eq!(record.stop_signal(), libc::SIGTERM);
        record.spec.options.init = Init::Systemd;
        assert_eq!(record.stop_signal(), 37);
        record.spec.options.stop_signal = "SIGQUIT".into();
        assert_eq!(record.stop_signal(), libc::SIGQUIT);
    }

    #[test]
    fn search_list_has_tenant_domain_then_host_domains() {
        let record = LaunchRecord { resolvers: vec!["10.0.0.1".parse().unwrap()], ..sample() };
        let text = |host_conf: &str| record.merge_resolv_conf(host_conf);
        let own = "search default.internal\nnameserver 10.0.0.1\n";
        for host_conf in ["", "nameserver 192.0.2.1\n; search a\n#domain b\n", "search .\n", "search # none\n"] {
            assert_eq!(text(host_conf), own, "{host_conf}");
        }
        let host_conf = "domain old.example\nsearch corp.example.com  lab.example # ours\noptions ndots:2\n";
        assert_eq!(text(host_conf), "search default.internal corp.example.com lab.example\nnameserver 10.0.0.1\n");
        assert_eq!(sample().resolv_conf(), None, "a machine without networks");
    }

    #[test]
    fn uid_bases_are_spread_and_in_range() {
        let mut record = sample();
        let mut bases = std::collections::BTreeSet::new();
        for n in 0..=255 {
            record.id = MachineId([n; 16]);
            let base = record.uid_base();
            assert!(
                (UID_BASE_FIRST..0x8000_0000 - UIDS_PER_MACHINE).contains(&base)
                    && base.is_multiple_of(UIDS_PER_MACHINE)
            );
            bases.insert(base);
        }
        assert!(bases.len() > 250, "{}", bases.len());
    }
}
