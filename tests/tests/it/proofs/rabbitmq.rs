//! AMQP sinks against a real RabbitMQ on loopback.

use serde_json::Value;
use smartnode_tests::project::root;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

use super::sinks::{PYTHON, start_server};
use crate::sink_losses::{run_all, wait_for_sink};

fn environment(cluster: &Cluster) -> [(&'static str, String); 5] {
    let path = |name: &str| cluster.path(name).display().to_string();
    [
        ("HOME", path("")),
        ("RABBITMQ_NODENAME", "rabbit@localhost".to_owned()),
        ("RABBITMQ_MNESIA_BASE", path("mnesia")),
        ("RABBITMQ_LOG_BASE", path("log")),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", path("plugins")),
    ]
}

fn rabbitmqctl(cluster: &Cluster, line: &str) {
    let mut command = cluster.command_on(0, "/usr/lib/rabbitmq/bin/rabbitmqctl");
    CommandOutput::from_output(&command.args(words(line)).envs(environment(cluster)).output().unwrap()).ok();
}

fn run_python(cluster: &Cluster, name: &str, line: &str) -> CommandOutput {
    let path = root().join("tests/tests/it/proofs").join(name).display().to_string();
    cluster.run_on(0, PYTHON, &[vec![path.as_str()], words(line)].concat())
}

fn queue_command(cluster: &Cluster, line: &str) -> CommandOutput {
    run_python(cluster, "queues.py", line)
}

fn create_and_test(cluster: &Cluster, name: &str, arguments: &str) -> CommandOutput {
    cluster.cli(0, &words(&format!("sink create {name} {arguments}"))).ok();
    cluster.cli(0, &["sink", "test", name])
}

/// Writes 40 ledger entries and returns their subjects, one per line.
fn create_backlog(cluster: &Cluster) -> String {
    let mute = |number| {
        cluster.cli(0, &words(&format!("alert mute e{number}"))).ok();
        format!("e{number}\n")
    };
    (0..40).map(mute).collect()
}

fn assert_receives(cluster: &Cluster, queue: &str, expected: &str) {
    let mut received = String::new();
    poll::until_true("the backlog arrives", || {
        received += &queue_command(cluster, &format!("drain {queue}")).ok().stdout;
        received.len() >= expected.len()
    });
    assert_eq!(received, expected);
}

fn commands_get_replies(cluster: &Cluster) {
    create_and_test(cluster, "bus", "amqp://guest:guest@127.0.0.1 --topic events --commands").ok();
    let token = cluster.cli(0, &words("token create --api --role operator -o json")).ok().json();
    let printed = run_python(cluster, "bus.py", token["token"].as_str().unwrap()).ok().stdout;
    let replies: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(replies[0].to_string().contains("5000000 bytes exceed"), "{printed}");
    assert_eq!(
        [&replies[1]["problem"]["code"], &replies[2]["problem"]["code"]],
        ["invalid", "unauthenticated"],
        "{printed}"
    );
    assert!(replies[3]["ok"] == true && replies[4]["ok"] == true, "a repeated command runs once: {printed}");
    assert_eq!([&replies[5]["type"], &replies[5]["subject"]], ["smartnode.event.create-tenant", "by-bus"]);
}

fn audit_records_wait_for_a_binding(cluster: &Cluster) {
    create_and_test(cluster, "audit", "amqp://127.0.0.1?exchange=audit --topic audit --kind mute-*")
        .expect(1, &["no queue is bound", "event.test-sink"]);
    let expected = create_backlog(cluster);
    wait_for_sink(cluster, "audit", |sink| sink["trouble"].to_string().contains("audit.mute-alarm"));
    queue_command(cluster, "bind audit audit.#").ok();
    assert_receives(cluster, "audit", &expected);
    wait_for_sink(cluster, "audit", |sink| sink["trouble"].is_null() && sink["dropped"]["count"] == 1);
}

fn a_full_queue_gets_each_message_once_and_in_order(cluster: &Cluster) {
    queue_command(cluster, "bind full # 10").ok();
    cluster.cli(0, &words("sink create full amqp://127.0.0.1?exchange=full --topic events --kind mute-*")).ok();
    let expected = create_backlog(cluster);
    wait_for_sink(cluster, "full", |sink| sink["trouble"].is_string());
    assert_receives(cluster, "full", &expected);
}

fn write_permission_is_enough_for_an_existing_exchange(cluster: &Cluster) {
    rabbitmqctl(cluster, "add_user writer secret");
    rabbitmqctl(cluster, "set_permissions writer ^$ .* ^$");
    queue_command(cluster, "bind amq.fanout #").ok();
    create_and_test(cluster, "writer", "amqp://writer:secret@127.0.0.1?exchange=amq.fanout").ok();
    create_and_test(cluster, "writer", "amqp://writer:secret@127.0.0.1?exchange=missing")
        .expect(1, &["ACCESS_REFUSED"]);
}

fn a_refused_login_is_explained(cluster: &Cluster) {
    let refused = create_and_test(cluster, "wrong", "amqp://guest:hidden@127.0.0.1");
    refused.expect(1, &["failed to log in", "ACCESS_REFUSED"]);
    assert!(!refused.stderr.contains("hidden"), "{refused:?}");
    create_and_test(cluster, "wrong", "amqp://127.0.0.1/missing").expect(1, &["vhost missing not found"]);
}

fn a_memory_alarm_is_explained(cluster: &Cluster) {
    rabbitmqctl(cluster, "set_vm_memory_high_watermark 0");
    create_and_test(cluster, "blocked", "amqp://127.0.0.1").expect(1, &["blocking publishers: low on memory"]);
    rabbitmqctl(cluster, "set_vm_memory_high_watermark 0.4");
    wait_for_sink(cluster, "blocked", |sink| sink["trouble"].is_null());
}

#[test]
#[ignore = "needs root and namespaces"]
fn rabbitmq_loses_no_record_and_its_refusals_are_explained() {
    let cluster = Cluster::new(1, "amqp");
    // Start epmd explicitly. Otherwise the broker starts its own, which would outlive the test.
    let _epmd = start_server(&cluster, "epmd", "", &[]);
    let _broker = start_server(&cluster, "/usr/lib/rabbitmq/bin/rabbitmq-server", "", &environment(&cluster));
    poll::until_true("the broker starts", || queue_command(&cluster, "bind smartnode #").code == 0);
    run_all(
        &cluster,
        &[
            commands_get_replies,
            audit_records_wait_for_a_binding,
            a_full_queue_gets_each_message_once_and_in_order,
            write_permission_is_enough_for_an_existing_exchange,
            a_refused_login_is_explained,
            a_memory_alarm_is_explained,
        ],
    );
}
