//! The access log, the plots and the error-rate alert of a route, with the ingress on a voter and on a worker.

use std::net::SocketAddr;

use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, http, poll};

const HOST: &str = "shop.example.test";
const VOTER: usize = 0;
const WORKER: usize = 1;
const HEADERS: &str = "User-Agent: <img src=x onerror=alert(1)>\u{9b}2J\u{202e}\r\n\
    Authorization: Bearer secret\r\nCookie: id=secret\r\nReferer: http://a.test/?secret\r\n";
const LOGGED_AGENT: &str = r"<img src\x3dx onerror\x3dalert(1)>\xc2\x9b2J\xe2\x80\xae";

/// Closes the connection for `/crash`, and responds with 503 to `/busy`.
const SERVER_SCRIPT: &str = r#"exec /usr/bin/perl -e '
    $SIG{PIPE} = "IGNORE";
    socket(S, 2, 1, 0) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (accept(C, S)) {
        if (fork) { close(C); 1 while waitpid(-1, 1) > 0; next }
        sysread(C, $_, 9999);
        $status = m|/busy| ? 503 : 200;
        m|/crash| or syswrite(C, "HTTP/1.1 $status X\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok");
        exit;
    }'"#;

/// Returns the status. The client is on the host `from`, or outside the cluster.
fn send(cluster: &Cluster, from: Option<usize>, to: usize, line: &str) -> Option<u16> {
    let ingress = SocketAddr::new(cluster.lab.host(to).address, 80);
    let request = format!("{line} HTTP/1.1\r\nHost: {HOST}\r\n{HEADERS}Connection: close\r\n\r\n");
    let response = cluster.in_network(from, || http::exchange(ingress, request.as_bytes(), 2, 30)).ok()?;
    response.split(' ').nth(1)?.parse().ok()
}

/// Returns the output of `logs --access` once it contains `expected`.
fn wait_for_line(tenant: &Tenant<'_>, arguments: &str, expected: &str) -> String {
    let search = || tenant.cli(&format!("logs --access {arguments}"));
    let found = || Some(search()).filter(|output| output.code == 0 && output.stdout.contains(expected));
    poll::until_or(found, || format!("no {expected:?} in:\n{}{}", search().stdout, search().stderr)).0.stdout
}

fn check_lines(cluster: &Cluster, acme: &Tenant<'_>) {
    assert_eq!(send(cluster, None, WORKER, "GET /quiet/a"), Some(200));
    assert_eq!(send(cluster, Some(VOTER), WORKER, "GET /inside"), Some(200));
    assert_eq!(send(cluster, None, WORKER, "POST /crash"), Some(502));
    wait_for_line(acme, "web --search status=502", "/crash HTTP/1.1 status=502 cause=connection-lost");
    let all = wait_for_line(acme, HOST, "/first-0 HTTP/1.1 status=200 bytes=2");
    assert!(all.contains(&format!("web  - GET http://{HOST}/inside")) && all.contains(LOGGED_AGENT), "{all}");
    let voter = format!(" {} ", cluster.lab.host(VOTER).address);
    assert!(all.is_ascii() && ["secret", "/quiet", voter.as_str()].iter().all(|text| !all.contains(text)), "{all}");
    assert!(cluster.run_ok("--tenant acme logs --access").stdout.contains(&voter));
    assert_eq!(acme.cli("logs --search status=").ok().stdout, "");

    let rival = Tenant::create(cluster, "rival", "");
    assert_eq!(rival.cli("logs --access").ok().stdout, "");
    rival.cli(&format!("logs --access {HOST}")).expect(3, &["route"]);
    let token_file = cluster.path("rival.token").display().to_string();
    let foreign = cluster.cli(VOTER, &words(&format!("--token-file {token_file} --tenant acme logs --access")));
    assert!(matches!(foreign.code, 3 | 4) && foreign.stdout.is_empty(), "{}", foreign.stderr);
    assert_eq!(cluster.get(VOTER, &format!("/v1/tenants/rival/ingress/history?route={HOST}")), None);
}

fn check_alert_and_console(cluster: &Cluster, acme: &Tenant<'_>) {
    let browser = cluster.open_console(VOTER);
    poll::until_true("the error rate raises an alert", || {
        assert_eq!(send(cluster, None, WORKER, "GET /api/busy"), Some(503));
        acme.cli("alert list -o json").stdout.contains(&format!("route/acme/{HOST}/api:error-rate"))
    });
    browser.navigate("domains?tenant=acme");
    browser.click(&format!("{HOST}/api"));
    for figure in ["Requests", "Server errors", "Median latency", "99th percentile latency"] {
        let plot = format!("document.querySelector('.plot[aria-label^=\"{figure}\"]')");
        browser.wait_until(&format!("parseFloat({plot}.ariaLabel.split('peak ')[1]) > 0"));
        browser.wait_until(&format!("{plot}.querySelector('path.area').getBBox().height > 0"));
    }
    browser.wait_text("/api/busy HTTP/1.1 status=503 cause=machine-response");
    browser.wait_text(LOGGED_AGENT);
    browser.wait_until("!document.querySelector('main img') && !document.body.innerText.includes('/crash')");
    browser.check_layouts("route");
}

#[test]
#[ignore = "needs root and namespaces"]
fn requests_are_logged_plotted_and_alerted_on() {
    let mut cluster = Cluster::with_hosts(2, "access");
    cluster.lab.start_daemon(VOTER, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(VOTER);
    let token = cluster.run_ok("token create --role worker -o json").json();
    let peer = format!("{}:7420", cluster.lab.host(VOTER).address);
    cluster
        .lab
        .start_daemon(WORKER, &["join", &peer, "--token", token["token"].as_str().unwrap(), "--ingress"])
        .unwrap();
    cluster.wait_ready(WORKER);
    let acme = Tenant::create(&cluster, "acme", "");
    cluster.run_ok("--tenant acme domain add example.test");
    let create = format!("--tenant acme machine create web --image base --node n2 --wait --domain {HOST}=80");
    let (api, quiet) = (format!("{HOST}/api=80 compress"), format!("{HOST}/quiet=80 access-log=off"));
    let rest = ["--domain", &api, "--domain", &quiet, "--", "/bin/sh", "-c", SERVER_SCRIPT];
    cluster.cli(VOTER, &[&words(&create)[..], &rest].concat()).ok();
    for node in [VOTER, WORKER] {
        let line = format!("GET /first-{node}?key=secret");
        poll::until_true("the route works", || send(&cluster, None, node, &line) == Some(200));
    }
    assert_eq!(send(&cluster, None, VOTER, "GET /api/busy"), Some(503));
    check_lines(&cluster, &acme);
    check_alert_and_console(&cluster, &acme);

    cluster.kill_daemon(WORKER);
    assert_eq!(send(&cluster, None, WORKER, "GET /without-daemon"), Some(200));
    cluster.start_and_wait(WORKER);
    poll::until_true("the lines from before and during the restart are found", || {
        let lines = cluster.cli(VOTER, &words(&format!("--tenant acme logs --access {HOST}/"))).stdout;
        lines.contains("/first-1") && lines.contains("/without-daemon")
    });
}
