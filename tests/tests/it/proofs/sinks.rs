//! Sinks with real servers behind them: RabbitMQ, rsyslog, and a mail server.
#![expect(clippy::disallowed_methods, reason = "writes the configuration of servers, and reads what they have got")]

use std::fs::{self, File};

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::project::root;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use super::server::Server;

/// Debian's own, which has its libraries.
const PYTHON: &str = "/usr/bin/python3";

/// Starts a server on the host. Its output goes to the file `out`.
fn serve(cluster: &Cluster, program: &str, line: &str, variables: &[(&str, String)]) -> Server {
    let out = File::options().append(true).create(true).open(cluster.path("out")).unwrap();
    let mut command = cluster.command_on(0, program);
    command.args(words(line)).envs(variables.iter().cloned()).current_dir(cluster.path(""));
    Server::start(command.stderr(out.try_clone().unwrap()).stdout(out))
}

fn create(cluster: &Cluster, name: &str, rest: &str) {
    cluster.cli(0, &words(&format!("sink create {name} {rest}"))).ok();
    let out = || fs::read_to_string(cluster.path("out")).unwrap() + &cluster.cli(0, &["sink", "list"]).stdout;
    poll::until_or(|| (cluster.cli(0, &["sink", "test", name]).code == 0).then_some(()), out);
}

#[test]
#[ignore = "needs root and namespaces"]
fn another_system_follows_and_steers_the_cluster_through_rabbitmq() {
    let cluster = Cluster::of(1, "amqp");
    let own = |name: &str| cluster.path(name).display().to_string();
    let variables = [
        ("HOME", own("")),
        ("RABBITMQ_NODENAME", "rabbit@localhost".to_owned()),
        ("RABBITMQ_MNESIA_BASE", own("mnesia")),
        ("RABBITMQ_LOG_BASE", own("log")),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", own("plugins")),
    ];
    // The broker would start one that outlives it.
    let _names = serve(&cluster, "epmd", "", &[]);
    let _broker = serve(&cluster, "/usr/lib/rabbitmq/bin/rabbitmq-server", "", &variables);
    create(&cluster, "bus", "amqp://guest:guest@127.0.0.1 --topic events --commands");
    let token = cluster.cli(0, &words("token create --api --role operator -o json")).ok().json();
    let script = root().join("tests/tests/it/proofs/bus.py").display().to_string();
    let printed = cluster.run_on(0, PYTHON, &[&script, token["token"].as_str().unwrap()]).ok().stdout;
    let got: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!([&got[0]["problem"]["code"], &got[1]["problem"]["code"]], ["invalid", "unauthenticated"], "{printed}");
    assert!(got[2]["ok"] == true && got[3]["ok"] == true, "a repeated command is carried out once: {printed}");
    assert_eq!([&got[4]["type"], &got[4]["subject"]], ["smartnode.event.create-tenant", "by-bus"]);
    cluster.cli(0, &words("sink create wrong amqp://guest:hidden@127.0.0.1")).ok();
    let refused = cluster.cli(0, &words("sink test wrong"));
    assert!(refused.code == 1 && !refused.stderr.contains("hidden"), "{refused:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn alarms_come_by_mail_and_logs_reach_rsyslog() {
    let cluster = Cluster::of(1, "mail");
    let own = |name: &str| cluster.path(name).display().to_string();
    let configuration = format!(
        r#"module(load="imtcp") input(type="imtcp" port="514") module(load="imudp") input(type="imudp" port="514")
           template(name="t" type="string" string="%inputname% %syslogseverity-text% %app-name% %msgid% %msg%\n")
           action(type="omfile" file="{}" template="t")"#,
        own("out")
    );
    fs::write(own("rsyslog.conf"), configuration).unwrap();
    let _servers = [
        serve(&cluster, "/usr/sbin/rsyslogd", &format!("-n -f {} -i {}", own("rsyslog.conf"), own("pid")), &[]),
        serve(&cluster, PYTHON, "-u -m aiosmtpd -n -l 127.0.0.1:25", &[]),
    ];
    create(&cluster, "mail", "smtp://127.0.0.1?from=lab@example.org&to=anna+lab@example.org");
    create(&cluster, "tcp", "syslog://127.0.0.1 --topic logs");
    create(&cluster, "udp", "syslog+udp://127.0.0.1");
    cluster.pack(0);
    cluster.create(0, "talks", &[], &format!("echo 'Größe ]\"'; {IDLE}"));
    cluster.cli(0, &words("machine create bad --image base --restart always -- /bin/ls /nowhere")).ok();
    let out = || fs::read_to_string(own("out")).unwrap();
    for line in [
        "To: anna+lab@example.org",
        "Subject: [smartnode] default: not well: machine bad",
        "imtcp info talks stdout Größe ]\"\n",
        "imudp err smartnode unwell not well: machine bad",
    ] {
        poll::until_or(|| out().contains(line).then_some(()), || format!("{line} is in {}", out()));
    }
}
