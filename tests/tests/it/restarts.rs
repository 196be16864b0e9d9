//! Connections to published ports and to the ingress survive restarts and upgrades of the daemon.
#![expect(clippy::disallowed_methods, reason = "drives real processes and sockets")]

mod across_nodes;
mod clients;

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustls::{ClientConfig, RootCertStore};
use smartnode_lab::processes;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, http, poll};

use self::clients::{Clients, Endpoint, Mode};

const PLAIN_HOST: &str = "plain.example.test";
const TLS_HOST: &str = "tls.example.test";
const LOGIN_HOST: &str = "login.example.test";
const REMOTE_HOST: &str = "remote.example.test";
const DNAT_PORT: u16 = 8001;
const PROXIED_PORT: u16 = 8002;
const REMOTE_PORT: u16 = 8003;

/// Echoes datagrams, and responds to HTTP requests with status 204, also within an upgraded connection.
const SERVER_SCRIPT: &str = r#"$SIG{TERM} = sub { exit }; $SIG{CHLD} = "IGNORE"; $any = pack("Sna12", 2, 80, "");
    if (!fork) { socket(U, 2, 2, 0); bind(U, $any); while ($from = recv(U, $_, 99, 0)) { send(U, $_, 0, $from) } exit }
    socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1); bind(S, $any) && listen(S, 99) or die $!; $/ = "\r\n\r\n";
    while (1) { accept(C, S) or next; if (fork) { close C; next } close S;
    syswrite(C, /^upgrade:/im ? "HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket$/" : "HTTP/1.1 204 OK$/")
    while <C>; exit }"#;

fn create_server(cluster: &Cluster, flags: &str) {
    let line = format!("machine create {flags} --image perl --wait -- /usr/bin/perl -e");
    cluster.cli(0, &[&words(&line)[..], &[SERVER_SCRIPT]].concat()).ok();
}

fn endpoint(cluster: &Cluster, at: usize, host: &'static str, port: u16) -> Endpoint {
    Endpoint { address: SocketAddr::new(cluster.lab.host(at).address, port), host, headers: String::new(), tls: None }
}

fn request(cluster: &Cluster, endpoint: &Endpoint) -> io::Result<String> {
    cluster.in_network(None, || endpoint.connect()?.request())
}

fn wait_serving(cluster: &Cluster, endpoint: &Endpoint) {
    poll::until_or(|| request(cluster, endpoint).ok(), || format!("{:?}", request(cluster, endpoint)));
}

fn wait_udp_echo(socket: &UdpSocket, text: &str) {
    poll::until(&format!("the UDP port responds {text}"), || {
        socket.send(text.as_bytes()).unwrap();
        let mut reply = [0; 99];
        std::iter::from_fn(|| socket.recv(&mut reply).ok().map(|n| reply[..n] == *text.as_bytes())).find(|same| *same)
    });
}

fn proxies(cluster: &Cluster, at: usize) -> Vec<i32> {
    processes::proxies_of(&cluster.lab.host(at).data_dir)
}

fn wait_proxies(cluster: &Cluster, at: usize, count: usize) -> Vec<i32> {
    let message = || format!("n{} has {count} proxies, not {:?}", at + 1, proxies(cluster, at));
    poll::until_or(|| Some(proxies(cluster, at)).filter(|pids| pids.len() == count), message).0
}

fn tls_endpoint(cluster: &Cluster) -> Endpoint {
    let generated = rcgen::generate_simple_self_signed([TLS_HOST.to_owned()]).unwrap();
    let (chain, key) = (cluster.path("chain.pem"), cluster.path("key.pem"));
    std::fs::write(&chain, generated.cert.pem()).unwrap();
    std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
    cluster.run_ok(&format!("certificate add {TLS_HOST} --cert {} --key {}", chain.display(), key.display()));
    let mut roots = RootCertStore::empty();
    roots.add(generated.cert.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(fabric::crypto_provider()));
    let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    Endpoint { tls: Some(Arc::new(config.with_no_client_auth())), ..endpoint(cluster, 0, TLS_HOST, 443) }
}

fn logged_in_endpoint(cluster: &Cluster) -> Endpoint {
    cluster.cli(0, &["machine", "update", "members", "--domain", &format!("{LOGIN_HOST} allow-http")]).ok();
    cluster.run_ok(&format!("ingress update {LOGIN_HOST} --login members"));
    cluster.run_ok("member add ben --role viewer");
    let created = cluster.run_ok("token create --api --member ben -o json").json();
    let token = created["token"].as_str().unwrap();
    let login = format!("-si --noproxy * -H Host:{LOGIN_HOST} -d token={token} http://127.0.0.1/.smartnode/login");
    let (cookie, _) = poll::until("the login succeeds", || {
        let response = cluster.run_on(0, "curl", &words(&login)).stdout;
        response.split([' ', ';']).find(|word| word.starts_with("smartnode-pass=")).map(str::to_owned)
    });
    let anonymous = endpoint(cluster, 0, LOGIN_HOST, 80);
    assert!(request(cluster, &anonymous).unwrap_err().to_string().starts_with("HTTP/1.1 401"));
    Endpoint { headers: format!("Cookie: {cookie}\r\n"), ..anonymous }
}

fn start_clients(cluster: &Cluster, endpoints: &[Endpoint]) -> Clients {
    let mut clients = Clients::default();
    for endpoint in endpoints {
        wait_serving(cluster, endpoint);
        for mode in [Mode::Reconnect, Mode::KeepAlive, Mode::WebSocket] {
            clients.add(cluster, endpoint, mode);
        }
    }
    clients.expect_progress("at the start");
    clients
}

fn restart(cluster: &mut Cluster, at: usize, signal: Signal, clients: &Clients) {
    cluster.lab.signal_daemon(at, signal);
    cluster.wait_exit(at);
    clients.expect_progress(&format!("after {signal}"));
    cluster.start_and_wait(at);
    poll::until("the ledger is current", || cluster.get(at, "/v1/tenants"));
    clients.expect_progress("after a restart");
}

fn counted_requests(cluster: &Cluster) -> u64 {
    let metrics = http::get(&cluster.lab.host(0).admin_socket(), "/metrics").expect("metrics");
    let series = format!("smartnode_ingress_requests_total{{domain=\"{PLAIN_HOST}\",status=\"2xx\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).expect("the domain has metrics")
}

/// Waits until the port responds while the proxy is paused, which shows that the kernel forwards it.
fn wait_dnat(cluster: &Cluster, proxy: i32, port: &Endpoint) {
    let line = format!("-sf --noproxy * --max-time 1 http://{}/", port.address);
    poll::until_true("the kernel forwards the port", || {
        kill(Pid::from_raw(proxy), Signal::SIGSTOP).unwrap();
        let status = cluster.in_network(None, || std::process::Command::new("curl").args(words(&line)).status());
        kill(Pid::from_raw(proxy), Signal::SIGCONT).unwrap();
        status.unwrap().success()
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn ten_restarts_and_an_upgrade_fail_no_request() {
    let mut cluster = Cluster::with_hosts(1, "rstart");
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    cluster.run_ok("image from-host perl /usr/bin/perl");
    create_server(&cluster, &format!("direct --publish {DNAT_PORT}:80 --domain {PLAIN_HOST} --domain {TLS_HOST}"));
    let ports = format!("--publish {PROXIED_PORT}:80 --publish {PROXIED_PORT}:80/udp");
    create_server(&cluster, &format!("proxied --network none {ports}"));
    create_server(&cluster, &format!("members --network none --domain {LOGIN_HOST}"));
    let [dnat, proxied, plain] = [DNAT_PORT, PROXIED_PORT, 80].map(|port| endpoint(&cluster, 0, PLAIN_HOST, port));
    let udp = cluster.in_network(None, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    udp.connect(proxied.address).and_then(|()| udp.set_read_timeout(Some(Duration::from_millis(200)))).unwrap();
    let endpoints = [dnat.clone(), proxied, plain, tls_endpoint(&cluster), logged_in_endpoint(&cluster)];
    let original = wait_proxies(&cluster, 0, 1);
    wait_dnat(&cluster, original[0], &dnat);
    wait_udp_echo(&udp, "at the start");

    let clients = start_clients(&cluster, &endpoints);
    for signal in [Signal::SIGTERM, Signal::SIGKILL].repeat(5) {
        let counted = counted_requests(&cluster);
        restart(&mut cluster, 0, signal, &clients);
        assert!(counted_requests(&cluster) > counted);
    }
    assert_eq!((proxies(&cluster, 0), clients.closed_by_server()), (original.clone(), 0));

    let upgraded = cluster.path("smartnode-next");
    std::fs::copy(smartnode_tests::smartnode(), &upgraded).unwrap();
    cluster.lab.host_mut(0).binary = upgraded.clone();
    restart(&mut cluster, 0, Signal::SIGTERM, &clients);
    poll::until_true("keep-alive clients move to the new proxy", || clients.closed_by_server() >= 3);
    // The new proxy needs the daemon to verify the session once.
    clients.expect_progress("after the handover");
    // The draining proxy keeps its connections through the next restart too.
    restart(&mut cluster, 0, Signal::SIGKILL, &clients);
    assert!(wait_proxies(&cluster, 0, 2).contains(&original[0]));
    eprintln!("{} requests succeeded", clients.finish());
    let current = wait_proxies(&cluster, 0, 1)[0];
    assert_eq!(std::fs::read_link(format!("/proc/{current}/exe")).unwrap(), upgraded);

    cluster.kill_daemon(0);
    wait_udp_echo(&udp, "without a daemon");
    wait_dnat(&cluster, current, &dnat);
    // Removing the package deletes this file.
    std::fs::remove_file(cluster.lab.host(0).data_dir.join("proxy.sock")).unwrap();
    wait_proxies(&cluster, 0, 0);
}

#[test]
#[ignore = "needs root and namespaces"]
fn proxy_of_a_worker_survives_outages_and_ends_with_its_membership() {
    let mut cluster = Cluster::with_hosts(2, "proxy");
    cluster.form_with_workers();
    cluster.run_ok("image from-host perl /usr/bin/perl");
    assert!(proxies(&cluster, 0).is_empty(), "a node without listeners needs no proxy");
    cluster.stop(1);
    cluster.lab.start_daemon(1, &["start", "--ingress"]).unwrap();
    cluster.wait_ready(1);
    create_server(&cluster, &format!("far --node n1 --network none --publish {REMOTE_PORT}:80 --domain {REMOTE_HOST}"));
    create_server(
        &cluster,
        &format!("near --node n2 --network none --publish {PROXIED_PORT}:80 --domain {PLAIN_HOST}"),
    );
    let local = [PROXIED_PORT, 80].map(|port| endpoint(&cluster, 1, PLAIN_HOST, port));
    let remote = [REMOTE_PORT, 80].map(|port| endpoint(&cluster, 1, REMOTE_HOST, port));
    local.iter().chain(&remote).for_each(|endpoint| wait_serving(&cluster, endpoint));

    // The daemon holds the listeners while it replaces a crashed proxy, so no client is refused.
    let crashed = wait_proxies(&cluster, 1, 1)[0];
    processes::kill(crashed);
    poll::until_true("the proxy exits", || !proxies(&cluster, 1).contains(&crashed));
    for endpoint in local.iter().chain(&remote) {
        request(&cluster, endpoint).expect("the next proxy responds");
    }

    // A worker that restarts without a voter knows no routes, and must leave the proxy's table alone.
    let clients = start_clients(&cluster, &local);
    cluster.kill_daemon(0);
    cluster.kill_daemon(1);
    cluster.start(1);
    let unserved = endpoint(&cluster, 0, PLAIN_HOST, PROXIED_PORT);
    poll::until("a proxy without a daemon closes the ports of remote machines", || {
        cluster.in_network(None, || unserved.connect().err()).filter(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    });
    request(&cluster, &endpoint(&cluster, 0, REMOTE_HOST, REMOTE_PORT)).expect("the local machine stays reachable");
    cluster.start(0);
    remote.iter().chain([&unserved]).for_each(|endpoint| wait_serving(&cluster, endpoint));
    clients.expect_progress("after the outage");
    clients.finish();

    for machine in ["far", "near"] {
        cluster.run_ok(&format!("machine delete {machine} --yes --wait"));
    }
    wait_proxies(&cluster, 0, 0);
    cluster.cli_stale(1, &["leave", "--purge", "--yes"]).ok();
    cluster.wait_exit(1);
    wait_proxies(&cluster, 1, 0);
    assert!(!cluster.lab.host(1).data_dir.exists());
}
