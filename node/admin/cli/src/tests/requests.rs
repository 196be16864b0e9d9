//! What commands send, and how they report the failures that a node returns.

use fabric::model::Desired;
use smartnode_settings::error::Exit;

use super::parse;
use super::script::{ScriptedNode, running_move};
use crate::session::Session;

async fn exit_code_of(node: &ScriptedNode, line: &str) -> Exit {
    match node.run(line).await {
        Ok(_) => Exit::Ok,
        Err(error) => {
            assert!(!error.cause.is_empty());
            error.exit
        }
    }
}

#[tokio::test]
async fn idempotency_key_is_sent_as_given() {
    let node = ScriptedNode::new(0).await;
    for (machine, key) in [("a", "k1"), ("b", "k1"), ("c", "k2")] {
        node.run(&format!("machine create {machine} --image http --idempotency-key {key}")).await.unwrap();
    }
    let keys = node.script.keys.lock().unwrap();
    assert!(keys[0].is_some() && keys[0] == keys[1] && keys[1] != keys[2], "{keys:?}");
}

#[tokio::test]
async fn exit_code_reflects_the_connection() {
    let node = ScriptedNode::new(0).await;
    let tcp = node.server.port.tcp_address().unwrap();
    for (line, code) in [
        ("ui --print", Exit::Ok),
        ("status --admin unix:/nonexistent/admin.sock", Exit::Unreachable),
        (&format!("status --admin http://{tcp} --data-dir /nonexistent"), Exit::Denied),
        ("status --token-file /nonexistent/token", Exit::Usage),
    ] {
        assert_eq!(exit_code_of(&node, line).await, code, "{line}");
    }
}

#[tokio::test]
async fn create_attaches_the_default_network_and_run_passes_the_command() {
    let node = ScriptedNode::new(0).await;
    for (line, code) in [
        ("machine create one --image http", Exit::Ok),
        ("machine create two --image http --pull never --network none", Exit::Ok),
        ("machine create bad --image http --network none --network lan", Exit::Usage),
        ("run --name three -d -e A=b http /bin/http --name x", Exit::Ok),
        ("run http", Exit::Ok),
    ] {
        assert_eq!(exit_code_of(&node, line).await, code, "{line}");
    }
    let specs = ["one", "two", "three"].map(|machine| node.spec_of(machine));
    assert_eq!(specs[2].command, ["/bin/http", "--name", "x"]);
    let networks: Vec<usize> = specs.iter().map(|spec| spec.networks.len()).collect();
    assert_eq!((networks, specs[0].networks[0].network.as_str()), (vec![1, 0, 1], "default"));
    assert_eq!(node.script.machines.lock().unwrap().keys().filter(|name| name.starts_with("http-")).count(), 1);
}

#[tokio::test]
async fn restart_wait_ends_when_the_command_completes_at_once() {
    let node = ScriptedNode::new(0).await;
    node.run("machine create job --image http").await.unwrap();
    assert_eq!(exit_code_of(&node, "machine restart job --wait --timeout 5s").await, Exit::Ok);
}

#[tokio::test]
async fn export_file_appears_only_when_complete() {
    let node = ScriptedNode::new(0).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("image.tar");
    let file_size = || file.metadata().map(|file| file.len()).ok();
    assert_eq!(exit_code_of(&node, &format!("image export broken {}", file.display())).await, Exit::Unreachable);
    assert_eq!(file_size(), None);
    assert_eq!(exit_code_of(&node, &format!("image export http {}", file.display())).await, Exit::Ok);
    assert_eq!(file_size(), Some("an archive's end".len() as u64));
}

#[tokio::test]
async fn create_waits_for_deletion_of_same_named_machine() {
    let node = ScriptedNode::new(0).await;
    let create = "machine create web --image http";
    assert_eq!(exit_code_of(&node, create).await, Exit::Ok);
    assert_eq!(exit_code_of(&node, create).await, Exit::Conflict);
    node.script.machines.lock().unwrap().get_mut("web").unwrap().desired = Desired::Deleted;
    assert_eq!(exit_code_of(&node, create).await, Exit::Ok);
}

#[tokio::test]
async fn wait_reports_a_failed_move() {
    let node = ScriptedNode::new(0).await;
    let mut session = Session::new(parse("--quiet --tenant acme --wait status").unwrap().global).unwrap();
    session.client = node.server.root_client();
    let error = crate::migration::follow_and_print(&mut session, running_move().into()).await.unwrap_err();
    assert_eq!((error.exit, error.cause.as_str()), (Exit::Conflict, "n2 is full"));
}
