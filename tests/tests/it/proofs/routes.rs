//! Route options with Python's gRPC and HTTPS servers, its gRPC client, and Chromium.
#![expect(clippy::disallowed_methods, reason = "writes the files of an image and a project")]

use smartnode_tests::browser::Browser;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use super::sinks::PYTHON;

const PROJECT: &str = r#"
name: shop
services:
  web:
    image: python
    command: [/usr/bin/python3, SCRIPT, serve]
    deploy: {replicas: 2}
    x-domains:
      - www.shop.localhost redirect=shop.localhost
      - {domain: shop.localhost=8443, protocol: https, sticky: true, compress: true}
      - domain: wiki.localhost/api=8443
        protocol: https
        strip_prefix: true
        bearer: true
        allow_http: true
        preflight: true
        open: [/api/hooks]
        headers: {Access-Control-Allow-Origin: "http://shop.localhost", X-Version: 1.10}
"#;

/// Packs the servers' image, and returns the path of their script.
fn pack_image(cluster: &Cluster) -> String {
    let generated = rcgen::generate_simple_self_signed(["secure.localhost".to_owned()]).unwrap();
    let [script, chain, key] = [
        ("routes.py", include_str!("routes.py").to_owned()),
        ("chain.pem", generated.cert.pem()),
        ("key.pem", generated.signing_key.serialize_pem()),
    ]
    .map(|(name, content)| {
        std::fs::write(cluster.path(name), content).unwrap();
        cluster.path(name).display().to_string()
    });
    let libraries = "import grpc, os, six; print(os.path.dirname(os.__file__), *grpc.__path__, six.__file__)";
    let libraries = cluster.run_on(0, PYTHON, &["-c", libraries]).ok().stdout;
    let pack = format!("image from-host python {PYTHON} {script} {chain} {key} {}", libraries.trim());
    cluster.cli(0, &words(&pack)).ok();
    cluster.cli(0, &["certificate", "add", "secure.localhost", "--cert", &chain, "--key", &key]).ok();
    script
}

/// Waits until the response contains `expected`.
fn wait_response(cluster: &Cluster, url: &str, expected: &str) {
    poll::until_true(&format!("{url} returns {expected:?}"), || {
        let response = cluster.run_on(0, "curl", &["-si", "--noproxy", "*", "--max-time", "20", url]).stdout;
        response.contains(expected)
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn grpc_calls_and_streams_reach_a_machine_on_another_node() {
    let cluster = Cluster::with_ingress(2, "grpc");
    let script = pack_image(&cluster);
    let create = |name: &str, routes: &[&str]| {
        let mut line =
            vec!["machine", "create", name, "--image", "python", "--node", "n2", "--memory", "256m", "--wait"];
        line.extend(routes.iter().flat_map(|route| ["--domain", route]));
        cluster.cli(0, &[&line[..], &["--", PYTHON, &script, "serve"]].concat())
    };
    let routes = [
        "plain.localhost=50051 protocol=grpc",
        "secure.localhost=50052 protocol=grpcs",
        "hasty.localhost=50051 protocol=h2c timeout=1s",
        "web.localhost=8443 protocol=https",
    ];
    create("echo", &routes).ok();
    create("rival", &["plain.localhost"]).expect_failure("already used by echo with different options");
    wait_response(&cluster, "http://web.localhost/", "echo served /");
    cluster.run_on(0, PYTHON, &[&script, "call"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn browser_keeps_its_machine_logs_in_and_edits_a_route() {
    let cluster = Cluster::with_ingress(1, "sticky");
    let (script, file) = (pack_image(&cluster), cluster.path("compose.yaml").display().to_string());
    std::fs::write(&file, PROJECT.replace("SCRIPT", &script)).unwrap();
    cluster.cli(0, &words("ingress update wiki.localhost --login members")).ok();
    cluster.cli(0, &["up", "-f", &file]).ok();
    let repeated = cluster.cli(0, &["up", "-f", &file, "--dry-run"]).ok();
    assert!(!format!("{repeated:?}").contains("modified manually"), "{repeated:?}");
    wait_response(&cluster, "http://wiki.localhost/api/hooks", "x-version: 1.10");
    for machine in ["shop-web-1", "shop-web-2"] {
        wait_response(&cluster, "http://shop.localhost/", machine);
    }
    let browser = cluster.open_console(0);
    browser.navigate("domains");
    browser.wait_text("redirect=shop.localhost");
    browser.check_layouts("routes");
    browser.navigate("do/route-change/service/shop-web/wiki.localhost%2Fapi");
    browser.fill("Open paths", "/api/status");
    browser.fill("Allowed addresses", "10.0.0.1/8");
    browser.wait_text("without host bits");
    browser.fill("Allowed addresses", "127.0.0.1\n::1");
    browser.fill("Request headers", "X-Edited: in the console");
    browser.wait_text("Validation passed");
    browser.check_layouts("route-options");
    browser.click("Start rolling update");
    wait_response(&cluster, "http://wiki.localhost/api/status", "served /status");
    wait_response(&cluster, "http://wiki.localhost/api/status", "in the console");
    browser.navigate("domains");
    browser.wait_text("allow=127.0.0.1/32 allow=::1/128");
    wait_response(&cluster, "http://wiki.localhost/api/hooks", "401");
    cluster.cli(0, &words("service scale shop-web=2 --wait")).ok();

    browser.open("http://www.shop.localhost/cart?item=1");
    browser.wait_text("served /cart?item=1");
    assert_eq!(browser.eval("location.host"), "shop.localhost");
    let machines = |credentials: &str| {
        format!(
            "Promise.all([...Array(20).keys()].map((n) => fetch('/' + n, {{credentials: '{credentials}'}})
                .then((it) => it.text()))).then((all) => new Set(all.map((it) => it.split(' ')[0])).size)"
        )
    };
    poll::until_true("requests without the cookie are balanced", || browser.eval(&machines("omit")) == 2);
    assert_eq!(browser.eval(&machines("include")), 1);
    assert_eq!(browser.eval("fetch('/').then((it) => it.headers.get('content-encoding'))"), "gzip");
    check_login(&cluster, &browser);
}

/// Calls the protected domain from the current page, which has another origin, and then logs in to it.
fn check_login(cluster: &Cluster, browser: &Browser) {
    let token = |line: &str| cluster.cli(0, &words(line)).ok().json()["token"].as_str().unwrap().to_owned();
    cluster.cli(0, &words("member add anna --role viewer")).ok();
    let member = token("token create --api --member anna -o json");
    let fetch = |token: &str| {
        let call = format!("fetch('http://wiki.localhost/api/page', {{headers: {{authorization: 'Bearer {token}'}}}})");
        browser.eval(&format!("{call}.then((it) => it.text())")).to_string()
    };
    let page = fetch(&member);
    assert!(page.contains("x-forwarded-user: anna") && !page.contains(&member), "{page}");
    for other in ["invalid", &token("token create --api --role operator -o json")] {
        assert!(fetch(other).contains("401 Unauthorized"));
    }
    browser.open("http://wiki.localhost/api/page");
    browser.fill("Member token", &member);
    browser.click("Log in");
    browser.wait_text("x-forwarded-user: anna");
    browser.open("http://shop.localhost/back");
    browser.wait_text("served /back");
    cluster.cli(0, &words("member remove anna --yes")).ok();
    poll::until_true("the removed member's token is rejected", || fetch(&member).contains("401 Unauthorized"));
}
