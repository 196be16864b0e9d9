//! Tenant access to shared resources: ports, domains, nodes, and the nodes' LAN.
#![expect(clippy::disallowed_methods, reason = "runs mock DNS and web servers")]

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use parking_lot::Mutex;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

/// An external host in the nodes' subnet.
const LAN_HOST: &str = "10.77.0.254";

/// Text that a mock server returns.
type SharedText = Arc<Mutex<String>>;

/// Starts a mock DNS server that resolves every name to `LAN_HOST`. Returns a handle to its TXT record, where empty
/// means no record.
fn start_dns_server(cluster: &Cluster) -> SharedText {
    let (socket, text) =
        (cluster.in_network(None, || UdpSocket::bind((LAN_HOST, 53))).expect("a port"), SharedText::default());
    let (served, mut query) = (text.clone(), [0; 512]);
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut query) {
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).expect("a name") + 5;
            let (kind, text) = (query[end - 3], served.lock().clone());
            let data = match kind {
                1 => vec![10, 77, 0, 254],
                16 if !text.is_empty() => [&[text.len() as u8], text.as_bytes()].concat(),
                _ => vec![],
            };
            let mut response =
                [&query[..2], &[0x81, 0x80, 0, 1, 0, u8::from(!data.is_empty()), 0, 0, 0, 0], &query[12..end]].concat();
            if !data.is_empty() {
                response.extend([&[0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 0, 0, data.len() as u8], &data[..]].concat());
            }
            let _ = socket.send_to(&response, from);
        }
    });
    text
}

/// Starts a mock web server. Returns a handle to the body that it serves on every path.
fn start_web_server(cluster: &Cluster) -> SharedText {
    let (listener, text) =
        (cluster.in_network(None, || TcpListener::bind((LAN_HOST, 80))).expect("a port"), SharedText::default());
    let served = text.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let page = served.lock().clone();
            let _ = stream.read(&mut [0; 2_048]);
            let _ =
                write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{page}", page.len());
        }
    });
    text
}

/// One ingress node whose daemon uses the mock DNS server.
fn cluster_with_mock_dns() -> Cluster {
    let mut cluster = Cluster::with_hosts(1, "owners");
    let (wrapper, resolvers) = (cluster.path("program"), cluster.path("resolv.conf"));
    fs::write(&resolvers, format!("nameserver {LAN_HOST}\n")).expect("a file");
    let run = format!("mount --bind {} /etc/resolv.conf && exec {} \"$@\"", resolvers.display(), smartnode().display());
    let script = format!(
        "#!/bin/sh\nunset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY\nexec unshare --mount sh -c '{run}' - \"$@\"\n"
    );
    fs::write(&wrapper, script)
        .and_then(|()| fs::set_permissions(&wrapper, Permissions::from_mode(0o755)))
        .expect("a file");
    cluster.lab.host_mut(0).binary = wrapper;
    cluster.lab.start_daemon(0, &["init", "--ingress"]).expect("a daemon");
    cluster.lab.host_mut(0).binary = smartnode();
    cluster.wait_ready(0);
    cluster
}

fn wait_event(tenant: &Tenant<'_>, text: &str) {
    poll::until_true(text, || tenant.cli("events").ok().stdout.contains(text));
}

fn check_port_grants(cluster: &Cluster, a: &Tenant<'_>, b: &Tenant<'_>) {
    poll::until_true("the ledger has the ingress ports", || {
        a.create_machine("door", "--dry-run --publish 443:80", IDLE).stderr.contains("is reserved for the ingress")
    });
    for port in ["80:80", "127.0.0.1:80:80", "10.77.0.1:443:80"] {
        a.create_machine("door", &format!("--publish {port}"), IDLE).expect(4, &["is reserved for the ingress"]);
    }
    let curl_args = ["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "http://10.77.0.1/"];
    poll::until_true("the ingress responds", || cluster.run_on(0, "curl", &curl_args).stdout == "404");
    b.create_machine("web", "--publish 81:80", IDLE).expect(4, &["port 81 is not granted to tenant b", "--ports"]);
    a.create_machine("web", "--publish 81:80 --wait", IDLE).ok();
    cluster.cli(0, &words("tenant update a --ports none")).ok();
    wait_event(a, "port 81");
    cluster.cli(0, &words("tenant update b --ports 81")).expect(5, &["port 81 is published by tenant a"]);
    assert_eq!(a.status("web")["state"], "running");
    check_ingress_takeover(cluster);
}

fn check_ingress_takeover(cluster: &Cluster) {
    let run = |line: &str| cluster.cli(0, &words(&format!("--tenant a {line}")));
    let flags = "--image base --network none --cpu 0.01 --publish 443:3000";
    let file = cluster.path("takeover.yaml");
    fs::write(&file, "name: edge\nservices: {proxy: {image: base, command: sh, ports: ['443:3000']}}").expect("a file");
    for line in [
        format!("machine create proxy {flags} -- /bin/sh"),
        format!("service create proxy {flags} -- /bin/sh"),
        "machine update web --publish 443:3000".to_owned(),
        format!("up -f {} --dry-run", file.display()),
    ] {
        run(&line).expect(4, &["port 443 is reserved for the ingress", "x-domains: [example.org=3000]"]);
    }
    let alert = || {
        let alerts = cluster.get(0, "/v1/alerts").expect("the node responds");
        alerts["items"].as_array()?.iter().find(|alert| alert["code"] == "ingress-closed").cloned()
    };
    run(&format!("machine create proxy {flags} --label replace-ingress=true --wait -- /bin/sleep 999")).ok();
    run("machine update proxy --label replace-ingress=false").ok();
    let closed = poll::until("the closed port raises an alert", alert).0;
    assert!(closed["severity"] == "critical" && closed.to_string().contains("machine a/proxy"), "{closed}");
    run("machine update proxy --label replace-ingress=true").ok();
    poll::until_true("the label ends the alert", || alert().is_none());
    run("machine delete proxy --yes --wait").ok();
}

/// Extracts the domain verification challenge from an error.
fn expect_challenge(refused: &CommandOutput) -> String {
    refused.expect(5, &["is not verified yet", "TXT record _smartnode."]);
    refused.stderr.split_whitespace().find(|word| word.starts_with("smartnode-")).expect("a text").to_owned()
}

fn check_domain_verification(cluster: &Cluster, a: &Tenant<'_>, b: &Tenant<'_>, record: &SharedText) {
    b.create_machine("site", "--domain www.b.example=80", IDLE).expect(5, &["--tenant b domain add www.b.example"]);
    *record.lock() = expect_challenge(&b.cli("domain add b.example"));
    expect_challenge(&a.cli("domain add b.example"));
    b.cli("domain add B.example.").ok();
    b.create_machine("site", "--domain www.b.example=80", IDLE).ok();
    record.lock().clear();
    expect_challenge(&b.cli("domain add b.example"));
    wait_event(b, "ownership can no longer be verified");
    b.cli("machine delete site --yes --wait").ok();
    a.cli("domain add www.b.example").expect(5, &["belongs to another tenant"]);
    assert_eq!(a.create_machine("site", "--domain www.b.example=80", IDLE).code, 5);

    let page = start_web_server(cluster);
    *page.lock() = expect_challenge(&a.cli("domain add a.example")) + "\r\n";
    expect_challenge(&a.cli("domain add a.example"));
    cluster.cli(0, &words(&format!("tenant update a --allow-egress {LAN_HOST}/32"))).ok();
    assert_eq!(a.cli("domain add a.example -o json").ok().json()["proof"], "http");
}

fn check_pull_egress(cluster: &Cluster, a: &Tenant<'_>, b: &Tenant<'_>) {
    let registry = cluster.in_network(None, || TcpListener::bind((LAN_HOST, 5_000))).expect("a port");
    registry.set_nonblocking(true).expect("a socket");
    for host in [
        "127.0.0.1:5000",
        "10.77.0.254:5000",
        "http://10.77.0.254:5000",
        "registry.example:5000",
        "http://registry.example:5000",
    ] {
        b.cli(&format!("image pull {host}/web:1")).expect_failure("is not allowed to access");
    }
    assert_eq!(
        registry.accept().map(drop).map_err(|error| error.kind()),
        Err(ErrorKind::WouldBlock),
        "the registry received no connection"
    );
    let mut pull = a.command(&words("image pull http://registry.example:5000/web:1")).spawn().expect("the CLI runs");
    poll::until("the allowed registry is contacted", || registry.accept().ok());
    pull.kill().and_then(|()| pull.wait()).expect("the process exits");
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenants_use_only_granted_ports_domains_and_registries() {
    let cluster = &cluster_with_mock_dns();
    let record = start_dns_server(cluster);
    let (a, b) = (Tenant::create(cluster, "a", "--ports 1-1000,10.77.0.1:443"), Tenant::create(cluster, "b", ""));
    check_port_grants(cluster, &a, &b);
    check_domain_verification(cluster, &a, &b, &record);
    check_pull_egress(cluster, &a, &b);
}

/// Prints which host kernel features a machine can access.
const KERNEL_PROBE: &str = r#"ls /sys/block; cat /proc/diskstats; ulimit -c 0; perl -e '
    open(L, "/proc/self/limits"); /core file size +(\d+)/ && print "core $1\n" while <L>;
    socket(S, $_, 2, 0) or print "family $_: ", 0 + $!, "\n" for 2, 29, 38;
    $n++ while open($t[$n], "+<", "/dev/ptmx"); print "terminals $n\n"'"#;

#[test]
#[ignore = "needs root and namespaces"]
fn restricted_tenant_on_dedicated_worker_reaches_only_allowed_hosts() {
    let mut cluster = Cluster::with_first_node(2, "reach");
    let created = cluster.cli(0, &words("token create --role worker -o json")).ok().json();
    cluster.join(1, created["token"].as_str().expect("a token"));
    cluster.wait_ready(1);
    cluster.wait_alive(0, 2);
    let (cluster, page) = (&cluster, start_web_server(&cluster));
    *page.lock() = "x".repeat(1 << 20);
    let a = Tenant::create(cluster, "a", "");
    let prefetch = cluster.cli(0, &words("--tenant a image prefetch base --node n2 --wait"));
    prefetch.expect_failure("only for a machine assigned to it");
    cluster.cli(0, &words("node dedicate n2 --tenant a")).ok();
    cluster.pack_image(0);
    for name in ["one", "two"] {
        a.create_machine(name, "--network default --wait", IDLE).ok();
        assert_eq!(
            cluster.get(0, &format!("/v1/tenants/a/machines/{name}")).expect("a machine")["placement"]["node"],
            "n2"
        );
        assert_eq!(cluster.create_machine(0, name, &[], IDLE)["placement"]["node"], "n1");
    }
    assert_eq!(
        a.cli_with_script("exec one", KERNEL_PROBE).ok().stdout,
        "core 1\nfamily 29: 97\nfamily 38: 1\nterminals 64\n"
    );

    // curl exits with 7 if it cannot connect, and with 28 on a timeout.
    let wait_exit_code = |code: i32, what: &str| {
        let fetch = || a.cli(&format!("exec one -- /usr/bin/curl -so /dev/null --max-time 2 http://{LAN_HOST}/")).code;
        poll::until_true(what, || fetch() == code);
    };
    wait_exit_code(7, "the LAN host is blocked");
    cluster.cli(0, &words("tenant update a --allow-egress 10.77.0.0/24")).ok();
    wait_exit_code(0, "the LAN host is allowed");
    cluster.cli(0, &words("tenant update a --limit traffic=16KiB")).ok();
    wait_exit_code(28, "traffic is rate-limited");
    cluster.cli(0, &words("tenant update a --restricted=false --limit traffic=none --allow-egress none")).ok();
    wait_exit_code(0, "an unrestricted tenant reaches the LAN host");
    assert!(cluster.cli(0, &["doctor"]).stdout.contains("smartnode tenant update a --restricted"));
}
