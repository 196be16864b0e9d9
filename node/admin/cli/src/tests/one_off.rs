//! `run --like` against a fake node.

use fabric::Digest;
use fabric::model::{self, MachineState, SERVICE_LABEL, ServiceRecord, ServiceSpec};
use serde_json::json;
use smartnode_api::fake::{TestServer, name};
use smartnode_api_types::client::Address;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_settings::error::{Exit, Result};

use crate::session::Session;
use crate::{dispatch, parse};

/// Runs a command line against a fake node with the service `web`.
async fn run_line(server: &TestServer, line: &str) -> Result<u8> {
    let args = ["smartnode", "--quiet", "--tenant", "acme"].into_iter().chain(line.split(' '));
    let mut cli = parse(args.map(Into::into)).unwrap();
    cli.global.admin = Some(Address::Unix(server.socket()));
    let mut session = Session::new(cli.global)?;
    session.client = server.root_client();
    dispatch::run_client(session, cli.command).await
}

async fn server_with_service() -> TestServer {
    let server = TestServer::new().await;
    let pairs = |pairs: [(&str, &str); 2]| pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let machine = model::MachineSpec {
        command: vec!["/bin/http".into()],
        env: pairs([("A", "1"), ("B", "1")]).into(),
        publish: vec![model::Publish { ip: None, host_port: 8080, machine_port: 80 }],
        labels: pairs([(SERVICE_LABEL, "web"), ("team", "a")]).into(),
        ..model::MachineSpec::new(name("http"))
    };
    let key = (name("acme"), name("web"));
    let record = ServiceRecord::new(key, ServiceSpec::new(machine), Digest::of(b"image"), 1);
    server.fake.update_state(|state| drop(state.services.insert(name("web"), record)));
    server
}

#[tokio::test]
async fn one_off_machine_inherits_service_spec_with_overrides() {
    let server = server_with_service().await;
    assert_eq!(run_line(&server, "run --like none -- true").await.unwrap_err().exit, Exit::NotFound);
    assert_eq!(run_line(&server, "run -it --like web -- sh").await.unwrap_err().exit, Exit::Usage);
    assert_eq!(run_line(&server, "run -d --like web --name one -e B=2 -- /bin/migrate --all").await, Ok(0));
    let spec = server.fake.state.lock().unwrap().machines[&name("one")].spec.clone();
    assert_eq!(spec.command, ["/bin/migrate", "--all"]);
    let env: Vec<String> = spec.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
    assert_eq!(env, ["A=1", "B=2"]);
    assert_eq!((spec.publish, spec.restart), (vec![], model::Restart::Never));
    assert_eq!(spec.labels.into_keys().collect::<Vec<_>>(), ["team"], "it gets none of the service's requests");
}

#[tokio::test]
async fn rm_is_refused_for_an_image() {
    let error = run_line(&server_with_service().await, "run --rm nginx:1").await.unwrap_err();
    assert!(error.exit == Exit::Usage && error.hint.unwrap().contains("smartnode machine delete"));
}

#[tokio::test]
async fn deployer_creates_and_deletes_only_one_off_machines() {
    let server = server_with_service().await;
    assert_eq!(run_line(&server, "run -d --like web --name db -- true").await, Ok(0));
    let mut client = server.tcp_client(Some("deployer-token"));
    let own = "one-off-0123456789ab";
    for (service, machine, restart, refusal) in [
        ("none", own, "never", Some(Class::NotFound)),
        ("web", "other", "never", Some(Class::Invalid)),
        ("web", own, "always", Some(Class::Denied)),
        ("web", own, "never", None),
    ] {
        let body = json!({ "name": machine, "spec": { "image": "http", "restart": restart } });
        let result = client.call_only(ops::CreateOneOff::at("acme", service).partial_body(&body)).await;
        assert_eq!(result.err().map(|failure| failure.class), refusal, "{service}: {body}");
    }
    assert!(client.call_only(ops::DeleteOneOff::at("acme", "db")).await.is_err());
    assert!(client.call_only(ops::DeleteOneOff::at("acme", own)).await.is_ok());
}

/// Runs a command that exits with `exit_code`. The fake node cuts off every followed log.
async fn run_until_exit(exit_code: i32) -> Result<u8> {
    let served = server_with_service().await;
    let exists = || served.fake.state.lock().unwrap().machines.contains_key(&name("one"));
    let exit = async {
        while !exists() {
            tokio::task::yield_now().await;
        }
        served.fake.set_status("one", MachineState::Exited, Some(exit_code));
    };
    let (code, ()) = tokio::join!(run_line(&served, "run --like web --name one -- /bin/migrate"), exit);
    assert!(!exists());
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
