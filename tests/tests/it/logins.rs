//! Single sign-on from the CLI and on an ingress domain, with a mock provider. The `provider` e2e test uses a real
//! provider and a browser.

use std::process::Stdio;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::web::{WebRequest, WebServer};
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

use crate::sso::{ECHO_SERVER, id_token, jwks};

const HOST: &str = "wiki.example.org";

/// The claims that the mock provider returns for the next login. Null simulates an outage.
pub(crate) type NextClaims = Arc<Mutex<Value>>;

pub(crate) fn mock_provider(next: &NextClaims, request: &WebRequest) -> (u16, String) {
    let (claims, issuer) = (next.lock().clone(), format!("http://{}", request.headers["host"]));
    let response = match request.path.as_str() {
        _ if claims.is_null() => return (502, "<html>down</html>".into()),
        "/device" => json!({ "device_code": "d", "user_code": "ABCD", "verification_uri": issuer, "interval": 1 }),
        "/token" => json!({ "id_token": id_token(&issuer, &claims) }),
        "/keys" => jwks(),
        _ => {
            let [auth, token, device, keys] =
                ["auth", "token", "device", "keys"].map(|path| format!("{issuer}/{path}"));
            json!({ "issuer": issuer, "authorization_endpoint": auth, "token_endpoint": token,
                "device_authorization_endpoint": device, "jwks_uri": keys })
        }
    };
    (200, response.to_string())
}

fn start_provider(cluster: &Cluster, groups: &[&str]) -> NextClaims {
    let next = NextClaims::new(Mutex::new(json!({ "preferred_username": "Anna B", "groups": groups })));
    let claims = next.clone();
    let web = WebServer::start(cluster, Some(0), move |request| mock_provider(&claims, request));
    cluster
        .cli(0, &words(&format!("sso set --issuer {} --client-id lab --grant cn=devs=deployer@default", web.url(""))))
        .ok();
    next
}

#[test]
#[ignore = "needs root and namespaces"]
fn sso_grants_group_role_and_session_survives_provider_outage() {
    let mut cluster = Cluster::with_hosts(2, "sso");
    cluster.lab.start_daemon(0, &["init", "--admin-listen", "10.77.0.1:7421"]).expect("a daemon");
    cluster.wait_ready(0);
    let created = cluster.cli(0, &words("token create --api --role auditor -o json")).ok().json();
    let login = format!(
        "{} --sso --sso-flow device --name far",
        created["login"].as_str().unwrap().strip_prefix("smartnode ").unwrap()
    );
    let laptop = |line: &str| {
        let mut command = cluster.command_on(1, &smartnode().display().to_string());
        command.env("XDG_CONFIG_HOME", cluster.path("home")).env("SMARTNODE_CONTEXT", "far").args(words(line));
        CommandOutput::from_output(&command.stdin(Stdio::null()).output().expect("the CLI runs"))
    };
    laptop(&login).expect(3, &["SSO is not configured"]);
    let next = start_provider(&cluster, &["guests"]);
    laptop(&login).expect(4, &["ABCD", "no grant matches", "guests"]);
    next.lock()["groups"] = json!(["guests", "cn=devs"]);
    laptop(&login).expect(0, &["(anna-b): deployer in tenant default"]);

    *next.lock() = Value::Null;
    laptop(&login).expect(7, &["502"]);
    laptop("machine list").ok();
    laptop("sso show").expect(4, &[]);
    assert!(cluster.cli(0, &words("token list --api")).ok().stdout.contains("anna-b"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn protected_domain_admits_members_and_forwards_their_identity() {
    // Run the ingress on a worker, which does not have the cluster's keys.
    let mut cluster = Cluster::with_hosts(2, "wiki");
    cluster.init();
    let token = cluster.cli(0, &words("token create --role worker -o json")).ok().json();
    cluster
        .lab
        .start_daemon(1, &["join", "10.77.0.1:7420", "--token", token["token"].as_str().unwrap(), "--ingress"])
        .expect("a daemon");
    cluster.wait_alive(0, 2);
    cluster.cli(0, &["ingress", "update", HOST, "--login", "members"]).ok();
    cluster.cli(0, &words("image from-host perl /usr/bin/perl")).ok();
    let create = format!("machine create wiki --image perl --domain {HOST}=80 --wait -- /usr/bin/perl -e");
    cluster.cli(0, &[&words(&create)[..], &[ECHO_SERVER]].concat()).ok();
    let jar = cluster.path("jar").display().to_string();
    let curl = |path: &str, extra: &[&str]| {
        let head = format!(
            "-si --noproxy * --max-time 20 --resolve {HOST}:80:10.77.0.2 -b {jar} -c {jar} http://{HOST}{path}"
        );
        cluster.run_on(0, "curl", &[&words(&head)[..], extra].concat()).stdout
    };
    poll::until_true("the form requires HTTPS", || curl("/.smartnode/login?token", &[]).contains("location: https://"));
    cluster.cli(0, &["machine", "update", "wiki", "--domain", &format!("{HOST}=80 allow-http")]).ok();
    poll::until_true("the ingress requires a login", || {
        curl("/", &["-H", "X-Forwarded-User: root"]).starts_with("HTTP/1.1 401")
    });
    assert!(curl("/a?b", &["-H", "Accept: text/html", "-L"]).contains("action='/.smartnode/login?back=%2Fa%3Fb'"));

    cluster.cli(0, &words("member add ben --role viewer")).ok();
    check_bearer_tokens(&cluster, &curl);
    let log_in = |flags: &str| {
        let created = cluster.cli(0, &words(&format!("token create --api {flags} -o json"))).ok().json();
        curl(
            "/.smartnode/login?back=/a",
            &["--data-urlencode", &format!("token={}", created["token"].as_str().unwrap())],
        )
    };
    assert!(log_in("--role operator").starts_with("HTTP/1.1 403") && log_in("--member ben").contains("location: /a\r"));
    let echoed = curl("/", &["-H", "X-Forwarded-Groups: admins"]).to_lowercase();
    assert!(
        echoed.contains("x-forwarded-user: ben\r") && !echoed.contains("admins") && !echoed.contains("smartnode-pass"),
        "{echoed}"
    );
    cluster.cli(0, &words("member remove ben --yes")).ok();
    poll::until_true("a removed member is denied", || curl("/", &[]).starts_with("HTTP/1.1 401"));

    let next = start_provider(&cluster, &["cn=devs", "Büro"]);
    let redirect = curl("/.smartnode/login?back=/b", &[]);
    let value = |key: &str| {
        redirect.split(['&', '?', '\r']).find_map(|pair| pair.strip_prefix(key)).expect(&redirect).to_owned()
    };
    next.lock()["nonce"] = json!(value("nonce="));
    assert!(curl("/.smartnode/callback?code=c&state=other", &[]).contains("location: /.smartnode/restart"));
    assert!(curl(&format!("/.smartnode/callback?code=c&state={}", value("state=")), &[]).contains("location: /b\r"));
    *next.lock() = Value::Null;
    let echoed = curl("/", &[]).to_lowercase();
    assert!(
        echoed.contains("x-forwarded-user: anna b\r") && echoed.contains("x-forwarded-groups: cn=devs,b%c3%bcro\r"),
        "{echoed}"
    );
    curl("/.smartnode/logout", &[]);
    assert!(curl("/", &[]).starts_with("HTTP/1.1 401"));
    cluster.cli(0, &["ingress", "update", HOST, "--login", "none"]).ok();
    poll::until_true("no login is required", || curl("/", &[]).contains(" 200 "));
}

fn check_bearer_tokens(cluster: &Cluster, curl: &dyn Fn(&str, &[&str]) -> String) {
    let [member, operator] = ["--member ben", "--role operator"].map(|flags| {
        let created = cluster.cli(0, &words(&format!("token create --api {flags} -o json"))).ok().json();
        format!("Authorization: Bearer {}", created["token"].as_str().unwrap())
    });
    let get = |header: &str| curl("/", &["-H", header]).to_lowercase();
    assert!(get(&member).starts_with("http/1.1 401"));
    cluster.cli(0, &["machine", "update", "wiki", "--domain", &format!("{HOST}=80 bearer allow-http")]).ok();
    poll::until_true("the route accepts tokens", || get(&member).contains("x-forwarded-user: ben\r"));
    assert!(!get(&member).contains("authorization") && get(&operator).contains("www-authenticate: bearer"));
}
