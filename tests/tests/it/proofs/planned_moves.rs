//! Under constant requests, three nodes are drained, balanced and upgraded. A fourth node receives the requests.

use smartnode_tests::machines::pid;
use smartnode_tests::routers::shell;
use smartnode_tests::{Cluster, smartnode};

use crate::drains::{assert_job_ran_once, create_job, create_service, pack_image, under_load};
use crate::ssh::{SshHost, cli_ssh};

#[test]
#[ignore = "needs root and namespaces"]
fn maintenance_loses_no_request_and_the_job_runs_once() {
    let mut cluster = Cluster::with_hosts(4, "planned");
    let [old, new, key] = ["old", "new", "key"].map(|name| cluster.path(name).display().to_string());
    let binary = smartnode().display().to_string();
    shell(&format!("ssh-keygen -q -t ed25519 -N '' -f {key}; strip -o {old} {binary}; cp {old} {new}; echo >> {new}"));
    let servers = [1, 2, 3].map(|at| SshHost::start(&cluster, at));
    servers.iter().for_each(|server| server.fake_apt_get(0));
    cluster.init();
    let add = |n, role| {
        cli_ssh(&cluster, &format!("node add root@10.77.0.{n} --role {role}"), &format!("--binary {old}")).ok();
    };
    // The SSH client on these hosts has no key.
    let run_on = |n: u8, line: &str| {
        let mut ssh = cluster.command_on(0, "ssh");
        ssh.args(["-i", &key, "-o", &format!("UserKnownHostsFile={}", cluster.path("known").display())]);
        let output = ssh.args([format!("root@10.77.0.{n}"), format!("smartnode {line}")]).output().expect("ssh runs");
        assert!(output.status.success(), "{output:?}");
    };
    add(2, "voter");
    pack_image(&cluster);
    cluster.run_ok("node cordon n1");
    create_service(&cluster, "web --replicas 2 --publish 8080:80", 5);
    create_service(&cluster, "solo --publish 8081:80", 5);
    cluster.run_ok("machine create pin --node n2 --image counter --network none --cpu 0.05 --wait -- /bin/sleep 9999");
    create_job(&cluster, "/bin/sleep 40");
    add(3, "voter");
    add(4, "worker");
    cluster.wait_alive(0, 4);
    cluster.wait_tolerance(0);

    under_load(&cluster, || {
        for n in 2..=4 {
            run_on(n, &format!("node drain n{n} --keep-pinned --wait --timeout 3m"));
            cluster.run_ok(&format!("node uncordon n{n}"));
        }
        cluster.run_ok("node balance --wait");
    });
    under_load(&cluster, || {
        run_on(2, &format!("node upgrade n2 --packages --node-timeout 1m --binary {new}"));
        cli_ssh(&cluster, "node upgrade n4 --drain", &format!("--binary {new}")).ok();
    });
    cluster.run_ok("volume create data --size 32m");
    create_service(&cluster, "db -v data:/data", 0);
    let database = || pid(&cluster.inspect(0, "db-1").expect("the database exists"));
    let before = database();
    shell(&format!("echo >> {new}"));
    under_load(&cluster, || {
        let upgrade = |node| cli_ssh(&cluster, &format!("node upgrade {node}"), &format!("--binary {new}")).ok().stderr;
        let output = ["n2", "n3", "n4"].map(upgrade).concat();
        assert!(output.contains("warning: default/db-1 is unreachable") && !output.contains("failed"), "{output}");
        assert!(!upgrade("n2 n3 n4").contains("move"), "current nodes keep their replicas");
    });
    assert_eq!(database(), before);
    assert_job_ran_once(&cluster);
    assert!(!cluster.run_ok("node list").stdout.contains("draining"));
}
