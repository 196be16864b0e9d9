//! Single sign-on against a mock that imitates the differences between providers. The `provider` e2e test uses a real
//! one.

use std::cell::RefCell;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::web::{WebRequest, WebServer};
use smartnode_tests::{Cluster, http, poll};

pub(crate) const DOMAIN: &str = "wiki.test";
/// An HTTP server that echoes the request line and headers.
pub(crate) const ECHO_SERVER: &str = r#"socket(S,2,1,0); bind(S, pack("S n x12",2,80)); listen(S,9);
    while (accept(C,S)) { $h = ""; while (<C>) { last if /^\r/; $h .= $_ } print C "HTTP/1.0 200 OK\r\n\r\n$h"; close C }"#;

fn signing_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
}

pub(crate) fn jwks() -> Value {
    json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(signing_key().public_key()) }] })
}

/// A signed ID token for the client `lab`. A null in `overrides` removes the claim.
pub(crate) fn id_token(issuer: &str, overrides: &Value) -> String {
    let mut claims = json!({ "iss": issuer, "aud": "lab", "exp": 1u64 << 40, "iat": 1, "sub": "7" });
    let fields = claims.as_object_mut().unwrap();
    fields.extend(overrides.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    let message = [json!({ "alg": "EdDSA" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signing_key().sign(message.as_bytes())))
}

fn parameter<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split(['?', '&', '\r', ' ']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Handles a request to the mock provider. To stay stateless, the mock uses the nonce as the authorization code, and
/// the PKCE challenge as the device code.
fn respond(scenario: &Value, request: &WebRequest) -> (u16, Value) {
    let issuer = format!("http://{}", request.headers["host"]);
    let (field, quirk) = (|name| parameter(&request.body, name), scenario["quirk"].as_str().unwrap_or_default());
    let error = |code: &str| (400, json!({ "error": code, "error_description": format!("because of\n{quirk}") }));
    let has_basic = request.headers.contains_key("authorization");
    let is_authenticated = match quirk {
        "basic" => has_basic && field("client_id").is_none(),
        "basic-and-id" => has_basic && field("client_id").is_some(),
        "form" => !has_basic && field("client_secret") == Some("secret"),
        _ => true,
    };
    let challenge = field("code_verifier").map(|verifier| URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes())));
    match request.path.split('?').next().unwrap() {
        "/device" | "/token" if !is_authenticated => error("invalid_client"),
        "/auth" if quirk == "no-loopback" => error("invalid_request"),
        "/device" if quirk == "no-device" => error("unauthorized_client"),
        "/device" => {
            let code = field("code_challenge").unwrap_or("none");
            (200, json!({ "device_code": code, "user_code": "ABCD", "verification_uri": issuer, "interval": 1 }))
        }
        "/token" if quirk == "pkce" && challenge.as_deref() != field("device_code") => error("invalid_grant"),
        "/token" if quirk == "late-refusal" && field("code").is_none() => error("invalid_client"),
        "/token" => {
            let mut claims = scenario.get("claims").cloned().unwrap_or(json!({ "groups": ["devs"] }));
            claims["nonce"] = json!(field("code"));
            (200, json!({ "id_token": id_token(&issuer, &claims), "access_token": "a" }))
        }
        "/keys" => (200, if quirk == "unknown-key" { json!({ "keys": [] }) } else { jwks() }),
        "/userinfo" if quirk == "no-userinfo" => (401, Value::Null),
        "/userinfo" => (200, scenario.get("userinfo").cloned().unwrap_or(json!({}))),
        _ => {
            let url = |path: &str| format!("{issuer}/{path}");
            let discovery = json!({ "issuer": issuer, "authorization_endpoint": url("auth"), "token_endpoint": url("token"),
                "device_authorization_endpoint": url("device"), "userinfo_endpoint": url("userinfo"), "jwks_uri": url("keys") });
            (200, discovery)
        }
    }
}

fn curl(cluster: &Cluster, arguments: &[&str]) -> String {
    let common = format!("-sik --noproxy * --max-time 60 --resolve {DOMAIN}:443:127.0.0.1");
    cluster.run_on(0, "curl", &[&words(&common)[..], &["-H", "Accept: text/html"], arguments].concat()).stdout
}

/// Serves [`DOMAIN`] over HTTPS behind a login.
#[expect(clippy::disallowed_methods, reason = "writes a certificate")]
pub(crate) fn serve_domain(cluster: &Cluster) {
    let certified = rcgen::generate_simple_self_signed([DOMAIN.to_owned()]).unwrap();
    let [chain, key] = ["chain.pem", "key.pem"].map(|name| cluster.path(name).display().to_string());
    std::fs::write(&chain, certified.cert.pem()).unwrap();
    std::fs::write(&key, certified.signing_key.serialize_pem()).unwrap();
    cluster.cli(0, &words("image from-host perl /usr/bin/perl")).ok();
    let create = format!("machine create wiki --image perl --domain {DOMAIN}=80 --wait -- /usr/bin/perl -e");
    cluster.cli(0, &[&words(&create)[..], &[ECHO_SERVER]].concat()).ok();
    cluster.cli(0, &["ingress", "update", DOMAIN, "--login", "members"]).ok();
    cluster.cli(0, &["certificate", "add", DOMAIN, "--cert", &chain, "--key", &key]).ok();
    let url = format!("https://{DOMAIN}/");
    poll::until_true("the domain requires a login", || curl(cluster, &[&url]).contains("/.smartnode/login"));
}

/// A cluster with the mock provider. Collects mismatches instead of panicking, so that one run reports all failing
/// cases.
struct Fixture {
    cluster: Cluster,
    scenario: Arc<Mutex<Value>>,
    mismatches: RefCell<Vec<String>>,
}

impl Fixture {
    fn start() -> Self {
        let (cluster, scenario) = (Cluster::with_ingress(1, "idp"), Arc::new(Mutex::new(Value::Null)));
        let shared = scenario.clone();
        let provider = WebServer::start(&cluster, Some(0), move |request| {
            let (status, body) = respond(&shared.lock(), request);
            (status, body.to_string())
        });
        serve_domain(&cluster);
        let grant = |group: &str, role: &str| json!({ "group": group, "role": role, "tenant": "default" });
        let sso = json!({ "issuer": provider.url(""), "client_id": "lab", "client_secret": "secret", "grants": [
            { "group": "ops", "role": "operator" }, grant("devs", "deployer"), grant("email:boss@a.test", "admin")] });
        let fixture = Fixture { cluster, scenario, mismatches: RefCell::default() };
        assert_eq!(fixture.send("PUT", "/v1/sso", &sso).status, 204);
        fixture
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> http::Response {
        let socket = self.cluster.lab.host(0).admin_socket();
        http::request(&socket, method, path, &["Content-Type: application/json"], &body.to_string())
    }

    fn set_scenario(&self, scenario: Value) {
        *self.scenario.lock() = scenario;
    }

    fn expect(&self, actual: &str, expected: &str) {
        if !actual.contains(expected) {
            let scenario = self.scenario.lock();
            self.mismatches.borrow_mut().push(format!("{scenario}: expected {expected:.80} in {actual:.600}"));
        }
    }

    /// Runs the device flow, and checks the identity or the error.
    fn log_in(&self, scenario: Value, expected: &str) {
        self.set_scenario(scenario);
        let mut result = self.send("POST", "/v1/login/begin", &json!({})).json();
        if let Some(verifier) = result.get("verifier") {
            result =
                self.send("POST", "/v1/login/finish", &json!({ "verifier": verifier, "tenant": "default" })).json();
        }
        let Some(token) = result["token"].as_str() else {
            return self.expect(result["detail"].as_str().unwrap(), expected);
        };
        let (socket, header) = (self.cluster.lab.host(0).admin_socket(), format!("Authorization: Bearer {token}"));
        self.expect(&http::request(&socket, "GET", "/v1/whoami", &[&header], "").json()["role"].to_string(), expected);
    }

    fn check_protocol(&self) {
        for quirk in ["basic", "basic-and-id", "form", "pkce"] {
            self.log_in(json!({ "quirk": quirk }), "deployer");
        }
        self.log_in(json!({ "quirk": "no-device" }), "unauthorized_client: because of no-device");
        self.log_in(json!({ "quirk": "unknown-key" }), "signature");
    }

    fn check_claims(&self) {
        for (claims, expected) in [
            (json!({ "groups": "devs", "aud": ["lab", "other"] }), "\"azp\" is missing"),
            (json!({ "groups": "devs", "iat": null }), "\"iat\" is missing"),
            (json!({ "groups": "devs", "nbf": 1u64 << 39 }), "\"nbf\""),
            // A login covers all grants, so the highest role applies.
            (json!({ "groups": ["ops", "devs"] }), "operator"),
            (json!({ "groups": ["ops"] }), "operator"),
            (json!({ "groups": { "devs": {} } }), "deployer"),
            (json!({}), "claim \"groups\" is missing"),
            (json!({ "email": "boss@a.test", "email_verified": false }), "boss@a.test is unverified"),
            (json!({ "email": "boss@a.test", "email_verified": "true" }), "admin"),
            (json!({ "email": "boss@a.test", "xms_edov": true }), "admin"),
        ] {
            self.log_in(json!({ "claims": claims }), expected);
        }
        let verified = |email: &str| json!({ "email": email, "email_verified": true });
        let userinfo = json!({ "sub": "7", "email": "boss@a.test" });
        self.log_in(json!({ "claims": verified("eve@a.test"), "userinfo": userinfo }), "no grant matches");
        self.log_in(json!({ "claims": verified("boss@a.test"), "quirk": "no-userinfo" }), "admin");
        self.log_in(json!({ "claims": {}, "quirk": "no-userinfo" }), "userinfo request failed: HTTP 401");
        self.expect(&self.cluster.log(0), "boss@a.test is unverified");

        for number in 0..12 {
            let claims = json!({ "groups": "devs", "preferred_username": format!("alias{number}") });
            self.log_in(json!({ "claims": claims }), "deployer");
        }
        let tokens = self.cluster.cli(0, &words("token list --api")).ok().stdout;
        self.expect(&format!("{} tokens", tokens.lines().filter(|line| line.contains("alias")).count()), "10 tokens");
    }

    /// Runs a CLI login against a provider with `quirk`. Sends the browser callback when the CLI prints a line that
    /// starts with `cue`. Returns the CLI's stderr.
    fn check_cli(&self, quirk: &str, cue: &str) -> String {
        self.set_scenario(json!({ "quirk": quirk }));
        let mut command = self.cluster.client(0, &words("context login http://127.0.0.1:7421 --sso"));
        command.env("XDG_CONFIG_HOME", self.cluster.path("home")).env("BROWSER", "true").stderr(Stdio::piped());
        let (mut child, mut output) = (command.spawn().unwrap(), String::new());
        for line in BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap) {
            output += &format!("{line}\n");
            if line.starts_with(cue) {
                let error = if quirk == "device-only" { "&error=unauthorized_client" } else { "" };
                curl(&self.cluster, &[&format!("http://127.0.0.1:7423/{}{error}", callback_path(&output))]);
            }
        }
        child.wait().unwrap();
        self.expect(&output, "deployer in tenant default");
        output
    }

    fn check_domain(&self) {
        let jar = self.cluster.path("jar").display().to_string();
        let get = |path: &str| curl(&self.cluster, &["-b", &jar, "-c", &jar, &format!("https://{DOMAIN}{path}")]);
        let begin =
            |back: &str| format!("/.smartnode/{}", callback_path(&get(&format!("/.smartnode/login?back={back}"))));
        self.set_scenario(json!({ "claims": { "groups": ["<b>"] } }));
        self.expect(&get(&begin("/")), "claim \"groups\" is [\"&lt;b>\"]");
        self.set_scenario(json!({}));
        let cancel = |callback: &str| get(&callback.replace("code=", "error=access_denied&x="));
        self.expect(&cancel(&begin("/")), "access_denied");
        self.expect(&get(&format!("/{}", "x".repeat(3_000))), "3001 bytes, limit 2048");

        let long = format!("/{}", "x".repeat(2_047));
        let [first, second, third] = ["/first", &long, "/third"].map(begin);
        self.expect(&get(&first), "location: /first\r");
        let response = get(&second);
        self.expect(&response, &format!("location: {long}\r"));
        self.expect(&response, "set-cookie: __Host-smartnode-pass=");
        self.expect(&cancel(&third), "location: /third\r");
        let stale = format!("https://{DOMAIN}{first}");
        self.expect(&curl(&self.cluster, &["-L", "-b", &jar, &stale]), "sso:7");
        self.expect(&curl(&self.cluster, &["-L", "-b", "/dev/null", &stale]), "/auth?");
        self.expect(&curl(&self.cluster, &["-L", &stale]), "Allow cookies");

        let session = parameter(&response, "__Host-smartnode-pass").unwrap_or_default();
        for value in [session, session.trim_start_matches("v2.")] {
            let (cookie, url) = (format!("smartnode-pass={value}"), format!("https://{DOMAIN}/"));
            self.expect(&curl(&self.cluster, &["-b", &cookie, &url]), "location: /.smartnode/login");
        }
        get("/.smartnode/logout");
        self.expect(&get("/"), "location: /.smartnode/login");
    }
}

/// The redirect that the mock would return for the authorization URL in `text`.
fn callback_path(text: &str) -> String {
    format!("callback?state={}&code={}", parameter(text, "state").expect(text), parameter(text, "nonce").expect(text))
}

#[test]
#[ignore = "needs root and namespaces"]
fn logins_tolerate_provider_differences_and_explain_refusals() {
    let fixture = Fixture::start();
    fixture.check_protocol();
    fixture.check_claims();
    fixture.check_cli("no-device", "opened");
    fixture.check_cli("device-only", "opened");
    fixture.check_cli("late-refusal", "the device login failed");
    assert!(!fixture.check_cli("no-loopback", "opened").contains("opened"));
    fixture.check_domain();
    let mismatches = fixture.mismatches.take();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n\n"));
}
