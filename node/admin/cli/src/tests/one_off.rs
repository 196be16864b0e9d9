//! `run --like`.

use fabric::model;
use smartnode_settings::error::{Exit, Result};

use super::script::ScriptedNode;

#[tokio::test]
async fn one_off_machine_inherits_service_spec_with_overrides() {
    let node = ScriptedNode::new(0).await;
    assert_eq!(node.run("run --like none -- true").await.unwrap_err().exit, Exit::NotFound);
    assert_eq!(node.run("run -it --like web -- sh").await.unwrap_err().exit, Exit::Usage);
    assert_eq!(node.run("run -d --like web --name one -e B=2 -- /bin/migrate --all").await, Ok(0));
    let spec = node.spec_of("one");
    assert_eq!(spec.command, ["/bin/migrate", "--all"]);
    let env: Vec<String> = spec.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
    assert_eq!(env, ["A=1", "B=2"]);
    assert_eq!((spec.publish, spec.restart), (vec![], model::Restart::Never));
    assert_eq!(spec.labels.into_keys().collect::<Vec<_>>(), ["team"], "it gets none of the service's requests");
}

#[tokio::test]
async fn rm_is_refused_for_an_image() {
    let error = ScriptedNode::new(0).await.run("run --rm nginx:1").await.unwrap_err();
    assert!(error.exit == Exit::Usage && error.hint.unwrap().contains("smartnode machine delete"));
}

/// Runs a command that exits with `exit_code`, and whose log is cut off.
async fn run_until_exit(exit_code: i32) -> Result<u8> {
    let node = ScriptedNode::new(exit_code).await;
    let code = node.run("run --like web --name one -- /bin/migrate").await;
    assert!(node.script.machines.lock().unwrap().is_empty());
    code
}

#[tokio::test]
async fn returns_the_exit_code_and_deletes_the_machine() {
    assert_eq!(run_until_exit(3).await, Ok(3));
}

#[tokio::test]
async fn cut_output_fails_a_successful_command() {
    assert_eq!(run_until_exit(0).await.unwrap_err().exit, Exit::Failed);
}
