//! The commands for members, tokens and permissions.

use smartnode_api::fake::TestServer;
use smartnode_settings::error::{Exit, Result};

use crate::commands::Command;
use crate::dispatch;
use crate::session::Session;

#[test]
fn access_commands_parse() {
    let fingerprint = "ab".repeat(32);
    for line in [
        "token create --api --role deployer --service web --ttl 90d --from 10.0.0.0/8 --name ci --tenant acme",
        "token create --api --member anna",
        "token list --api -o json",
        "member add anna --tenant acme --role deployer",
        "member ls",
        "member rm anna --yes",
        "member remove anna --revoke-created --all-tenants",
        "whoami -o json",
        "can-i exec machine/web",
        &format!("context login https://cluster.example.org --fingerprint {fingerprint} --name lab"),
        "context ls",
        "context use lab",
        "context logout lab",
        "start --admin-listen 0.0.0.0:7421 --admin-tls tls.crt,tls.key",
    ] {
        let args = std::iter::once("smartnode").chain(line.split(' ')).map(Into::into);
        crate::parse(args).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

/// Runs a command line against a fake node, using `token`.
async fn run(server: &TestServer, token: &str, line: &str) -> Result<u8> {
    let args = std::iter::once("smartnode").chain(line.split(' ')).map(Into::into);
    let cli = crate::parse(args).unwrap();
    assert!(!matches!(cli.command, Command::Context(_)), "that needs a home");
    let mut session = Session::new(cli.global)?;
    session.client = server.tcp_client(Some(token));
    dispatch::run_client(session, cli.command).await
}

#[tokio::test]
async fn exit_code_reflects_permissions() {
    let server = TestServer::new().await;
    for (token, line, code) in [
        ("viewer-token", "can-i list machines", 0),
        ("viewer-token", "can-i exec machine/web", Exit::Denied as u8),
        ("admin-token", "member add anna --role deployer --tenant acme", 0),
        ("admin-token", "member list --tenant acme", 0),
        ("admin-token", "token create --api --member anna --tenant acme -o json", 0),
        ("admin-token", "token list", 0),
        ("admin-token", "token revoke 0707070707070707", 0),
        ("admin-token", "member remove anna --yes --revoke-created=false --tenant acme", 0),
        ("acme-token", "whoami", 0),
    ] {
        assert_eq!(run(&server, token, line).await, Ok(code), "{token}: {line}");
    }
    let refused = run(&server, "viewer-token", "member add eve --role admin --tenant acme").await.unwrap_err();
    assert!(refused.exit == Exit::Denied && refused.hint.unwrap().contains("admin"), "{}", refused.cause);
    let missing = run(&server, "admin-token", "token revoke 0707070707070707").await.unwrap_err();
    assert_eq!(missing.exit, Exit::NotFound);
}
