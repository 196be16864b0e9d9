//! People log in through a provider: at the command line, and at a domain. `tests/tests/it/proofs/provider.rs` has a real provider and a
//! browser.

use std::process::Stdio;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::web::{Asked, Web};
use smartnode_tests::{Cluster, Reply, poll, smartnode};

use crate::sso::{ECHO, id_token, jwks};

const HOST: &str = "wiki.example.org";

/// The claims that the provider gives the next login; null while it is down.
type Next = Arc<Mutex<Value>>;

fn provide(next: &Next, asked: &Asked) -> (u16, String) {
    let (claims, issuer) = (next.lock().unwrap().clone(), format!("http://{}", asked.headers["host"]));
    let answer = match asked.path.as_str() {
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
    (200, answer.to_string())
}

fn with_provider(cluster: &Cluster, groups: &[&str]) -> Next {
    let next = Next::new(Mutex::new(json!({ "preferred_username": "Anna B", "groups": groups })));
    let claims = next.clone();
    let web = Web::start(cluster, Some(0), move |asked| provide(&claims, asked));
    cluster
        .cli(0, &words(&format!("sso set --issuer {} --client-id lab --grant cn=devs=deployer@default", web.url(""))))
        .ok();
    next
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_person_gets_the_role_of_a_group_and_stays_in_while_the_provider_is_down() {
    let mut cluster = Cluster::hosts(2, "sso");
    cluster.lab.start_daemon(0, &["init", "--admin-listen", "10.77.0.1:7421"]).expect("a daemon");
    cluster.wait_ready(0);
    let made = cluster.cli(0, &words("token create --api --role auditor -o json")).ok().json();
    let login = format!(
        "{} --sso --sso-flow device --name far",
        made["login"].as_str().unwrap().strip_prefix("smartnode ").unwrap()
    );
    let laptop = |line: &str| {
        let mut command = cluster.command_on(1, &smartnode().display().to_string());
        command.env("XDG_CONFIG_HOME", cluster.path("home")).env("SMARTNODE_CONTEXT", "far").args(words(line));
        Reply::of(&command.stdin(Stdio::null()).output().expect("the CLI runs"))
    };
    laptop(&login).expect(3, &["no provider"]);
    let next = with_provider(&cluster, &["guests"]);
    laptop(&login).expect(4, &["ABCD", "no grant matches", "guests"]);
    next.lock().unwrap()["groups"] = json!(["guests", "cn=devs"]);
    laptop(&login).expect(0, &["(anna-b): deployer in tenant default"]);

    *next.lock().unwrap() = Value::Null;
    laptop(&login).expect(7, &["502"]);
    laptop("machine list").ok();
    laptop("sso show").expect(4, &[]);
    assert!(cluster.cli(0, &words("token list --api")).ok().stdout.contains("anna-b"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_domain_behind_a_login_lets_members_in_and_tells_programs_who_they_are() {
    // The front door is a worker, which has no keys.
    let mut cluster = Cluster::hosts(2, "wiki");
    cluster.init();
    let token = cluster.cli(0, &words("token create --role worker -o json")).ok().json();
    cluster
        .lab
        .start_daemon(1, &["join", "10.77.0.1:7420", "--token", token["token"].as_str().unwrap(), "--front-door"])
        .expect("a daemon");
    cluster.wait_alive(0, 2);
    cluster.cli(0, &["door", "update", HOST, "--login", "members"]).ok();
    cluster.cli(0, &words("image from-host perl /usr/bin/perl")).ok();
    cluster
        .cli(
            0,
            &[
                &words(&format!("machine create wiki --image perl --domain {HOST}=80 --wait -- /usr/bin/perl -e"))[..],
                &[ECHO],
            ]
            .concat(),
        )
        .ok();
    let jar = cluster.path("jar").display().to_string();
    let ask = |path: &str, more: &[&str]| {
        let head = format!(
            "-si --noproxy * --max-time 20 --resolve {HOST}:80:10.77.0.2 -b {jar} -c {jar} http://{HOST}{path}"
        );
        cluster.run_on(0, "curl", &[&words(&head)[..], more].concat()).stdout
    };
    poll::until("the door is open", || {
        ask("/", &["-H", "X-Forwarded-User: root"]).starts_with("HTTP/1.1 401").then_some(())
    });
    assert!(ask("/a?b", &["-H", "Accept: text/html", "-L"]).contains("action='/.smartnode/login?back=%2Fa%3Fb'"));

    cluster.cli(0, &words("member add ben --role viewer")).ok();
    let log_in = |flags: &str| {
        let made = cluster.cli(0, &words(&format!("token create --api {flags} -o json"))).ok().json();
        ask("/.smartnode/login?back=/a", &["--data-urlencode", &format!("token={}", made["token"].as_str().unwrap())])
    };
    assert!(log_in("--role operator").starts_with("HTTP/1.1 403") && log_in("--member ben").contains("location: /a\r"));
    let seen = ask("/", &["-H", "X-Forwarded-Groups: admins"]).to_lowercase();
    assert!(
        seen.contains("x-forwarded-user: ben\r") && !seen.contains("admins") && !seen.contains("smartnode-pass"),
        "{seen}"
    );
    cluster.cli(0, &words("member remove ben --yes")).ok();
    poll::until("a removed member is out", || ask("/", &[]).starts_with("HTTP/1.1 401").then_some(()));

    let next = with_provider(&cluster, &["cn=devs", "Büro"]);
    let begun = ask("/.smartnode/login?back=/b", &[]);
    let value =
        |key: &str| begun.split(['&', '?', '\r']).find_map(|pair| pair.strip_prefix(key)).expect(&begun).to_owned();
    next.lock().unwrap()["nonce"] = json!(value("nonce="));
    assert!(ask("/.smartnode/callback?code=c&state=other", &[]).contains("location: /.smartnode/restart"));
    assert!(ask(&format!("/.smartnode/callback?code=c&state={}", value("state=")), &[]).contains("location: /b\r"));
    *next.lock().unwrap() = Value::Null;
    let seen = ask("/", &[]).to_lowercase();
    assert!(
        seen.contains("x-forwarded-user: anna b\r") && seen.contains("x-forwarded-groups: cn=devs,b%c3%bcro\r"),
        "{seen}"
    );
    ask("/.smartnode/logout", &[]);
    assert!(ask("/", &[]).starts_with("HTTP/1.1 401"));
    cluster.cli(0, &["door", "update", HOST, "--login", "none"]).ok();
    poll::until("everybody gets through", || ask("/", &[]).contains(" 200 ").then_some(()));
}
