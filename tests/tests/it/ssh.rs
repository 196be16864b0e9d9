//! Tests `node add` and `node upgrade`, which install smartnode on hosts over SSH.
#![expect(clippy::disallowed_methods, reason = "drives real processes and their files")]

use std::path::PathBuf;
use std::process::Stdio;

use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::routers::shell;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

/// A host with OpenSSH but without smartnode. It has its own processes, `/run`, `/var/lib` and `/usr/local/bin`.
pub(crate) struct SshHost {
    _process: KillOnDrop,
    bin_dir: PathBuf,
}

impl SshHost {
    pub(crate) fn start(cluster: &Cluster, at: usize) -> Self {
        let (host, bin_dir) = (cluster.lab.host(at), cluster.path(&format!("bin{at}")));
        std::fs::create_dir(&bin_dir).expect("a directory");
        let (key, data, bin) = (cluster.path("key").display().to_string(), host.data_dir.display(), bin_dir.display());
        let script = format!(
            "mount -t tmpfs none /run; mount -t tmpfs none /var/lib; mkdir /run/sshd /var/lib/smartnode
            mount --bind {data} /var/lib/smartnode; mount --bind {bin} /usr/local/bin; hostname {}
            exec /usr/sbin/sshd -D -f /dev/null -h {key} -o ListenAddress={} -o AuthorizedKeysFile={key}.pub -o StrictModes=no",
            host.name, host.address
        );
        let mut command = cluster.command_on(at, "unshare");
        command.args(words("--mount --uts --pid --fork --mount-proc --kill-child sh -ec")).arg(script);
        let server =
            SshHost { _process: KillOnDrop(command.stdin(Stdio::null()).spawn().expect("unshare runs")), bin_dir };
        let address = (host.address, 22);
        poll::until("sshd listens", || cluster.in_network(None, || std::net::TcpStream::connect(address).ok()));
        server
    }

    /// Replaces apt-get with a script that logs its calls and exits with `code`.
    pub(crate) fn fake_apt_get(&self, code: u8) {
        let script =
            format!("#!/bin/sh\necho \"$*\" >> /usr/local/bin/calls\necho 'E: the mirror says {code}'\nexit {code}\n");
        std::fs::write(self.bin_dir.join("apt-get"), script).expect("a file");
        shell(&format!("chmod +x {}/apt-get", self.bin_dir.display()));
    }

    fn binary_size(&self) -> u64 {
        self.bin_dir.join("smartnode").metadata().expect("it is installed").len()
    }
}

pub(crate) fn cli_ssh(cluster: &Cluster, line: &str, rest: &str) -> CommandOutput {
    let (key, known_hosts) = (cluster.path("key"), cluster.path("known"));
    let options = format!(
        "IdentityFile={} UserKnownHostsFile={} StrictHostKeyChecking=accept-new BatchMode=yes",
        key.display(),
        known_hosts.display()
    );
    let options: String = options.split(' ').map(|option| format!(" --ssh-option {option}")).collect();
    cluster.cli(0, &words(&format!("{line}{options} {rest}")))
}

#[test]
#[ignore = "needs root and namespaces"]
fn ssh_adds_hosts_and_upgrade_stops_at_first_failure() {
    let mut cluster = Cluster::with_hosts(4, "ssh");
    let (old, new, key) = (cluster.path("old"), cluster.path("new"), cluster.path("key"));
    let (old, new, key, binary) = (old.display(), new.display(), key.display(), smartnode());
    shell(&format!(
        "ssh-keygen -q -t ed25519 -N '' -f {key}; strip -o {old} {}; cp {old} {new}; echo >> {new}",
        binary.display()
    ));
    let servers = [1, 2, 3].map(|at| SshHost::start(&cluster, at));
    cluster.init();
    cli_ssh(&cluster, "node add root@10.77.0.1", "").expect_failure("failed to connect to root@10.77.0.1 over SSH");
    cli_ssh(&cluster, "node add root@10.77.0.2", &format!("--binary {key}.pub"))
        .expect_failure("does not run on this host");
    for (n, role) in [(2, "voter"), (3, "voter"), (4, "worker")] {
        let added = cli_ssh(
            &cluster,
            &format!("node add root@10.77.0.{n} --role {role}"),
            &format!("--binary {old} -- --zone z{n}"),
        );
        assert_eq!(added.ok().stdout, format!("n{n}\n"));
    }
    cli_ssh(&cluster, "node add root@10.77.0.2", "").expect_failure("already a node");
    cluster.wait_alive(0, 4);
    cluster.wait_tolerance(0);
    let kernel = shell("uname -r");
    poll::until_true("all nodes report their kernel", || {
        cluster.run_ok("node list").stdout.matches(kernel.trim()).count() == 4
    });
    cluster.pack_image(0);
    if owner(&cluster.create_machine(0, "web", &[], IDLE)) != Some(1) {
        cluster.run_ok("machine move web --to n2 --wait");
    }
    cluster.exec(0, "web", &["/bin/sh", "-c", "echo kept > /note"]).ok();

    let upgrade = |nodes: &str| {
        cli_ssh(&cluster, &format!("node upgrade {nodes} --packages --node-timeout 90s"), &format!("--binary {new}"))
    };
    upgrade("n2=root@10.77.0.3").expect_failure("does not run node n2");
    let before = servers[0].binary_size();
    [0, 100, 100].into_iter().zip(&servers).for_each(|(code, server)| server.fake_apt_get(code));
    upgrade("n2").ok();
    assert_eq!(cluster.inspect(0, "web").map(|web| owner(&web)), Some(Some(1)), "the machine is moved back");
    let stopped = upgrade("n3 n4");
    stopped.expect_failure("the mirror says 100");
    // The order depends on which node is the leader.
    let (failed, skipped) =
        if servers[1].bin_dir.join("calls").exists() { ("n3", &servers[2]) } else { ("n4", &servers[1]) };
    stopped.expect_failure(&format!("stopped at {failed}"));
    let node = cluster.get(0, &format!("/v1/nodes/{failed}")).expect("a node");
    assert_eq!(node["cordoned"], false, "the update precedes the drain");
    assert_eq!([servers[0].binary_size(), skipped.binary_size()], [before + 1, before]);
    assert!(!skipped.bin_dir.join("calls").exists());

    servers.iter().for_each(|server| server.fake_apt_get(0));
    stopped.expect_failure(&format!("smartnode node uncordon {failed}"));
    cluster.run_ok(&format!("node uncordon {failed}"));
    upgrade("n3 n4").ok();
    for (at, server) in (1..).zip(&servers) {
        assert_eq!(server.binary_size(), before + 1);
        let log = std::fs::read_to_string(cluster.lab.host(at).data_dir.join("smartnode.log")).expect("its log");
        assert_eq!(log.matches("daemon: ready").count(), 2, "{log}");
    }
    assert!(!cluster.run_ok("node list").stdout.contains("draining"));
    assert_eq!(cluster.exec(0, "web", &["/bin/cat", "/note"]).ok().stdout, "kept\n");
}
