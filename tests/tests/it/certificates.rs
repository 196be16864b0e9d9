//! Wildcard and international domains get certificates from Pebble, a real ACME server, by DNS-01.
//!
//! Unbound hosts the parent zone with the records that the CLI prints. It also resolves for Pebble and the nodes, so
//! it must follow the CNAME record and the delegation to reach the ingress's DNS server.
#![expect(clippy::disallowed_methods, reason = "writes the configuration of the test servers")]

use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use serde_json::Value;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

const WILDCARD: &str = "*.bücher.example.org";
const WILDCARD_ASCII: &str = "*.xn--bcher-kva.example.org";
/// Has no address record, so only DNS-01 can validate it.
const INTRANET: &str = "intranet.example.org";

const DIRECTORY: &str = "https://10.77.0.254:14000/dir";
const PEBBLE_CONFIG: &str = r#"{"pebble": {
    "listenAddress": "10.77.0.254:14000", "managementListenAddress": "10.77.0.254:15000",
    "certificate": "pebble.pem", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443
}}"#;
/// The zone is the root, so that no query leaves the test network.
const UNBOUND_CONFIG: &str = r#"server:
    interface: 10.77.0.254
    access-control: 10.77.0.0/24 allow
    username: ""
    chroot: ""
    directory: ""
    pidfile: ""
    use-syslog: no
    do-ip6: no
    use-caps-for-id: yes
    module-config: "iterator"
auth-zone:
    name: "."
    zonefile: "root.zone"
    for-downstream: no
    fallback-enabled: no
"#;
const ZONE_HEAD: &str = "$TTL 1\n. SOA root. root. 1 1 1 1000000 1\n. NS root.\nroot. A 10.77.0.254\n";
/// Responds with its argument and the request's host.
pub(crate) const SERVER_SCRIPT: &str = r#"
    socket(S, 2, 1, 0) && bind(S, pack("S n x12", 2, 80)) && listen(S, 9) or die $!;
    while (accept(C, S)) {
        while (<C>) { $host = $1 if /^host: (\S+)/i; last if /^\r?$/ }
        print C "HTTP/1.0 200 OK\r\n\r\n$ARGV[0] $host";
        close(C);
    }
"#;

/// A shell on the network outside the cluster, without the developer's proxy settings.
pub(crate) fn outside(cluster: &Cluster, script: &str) -> Command {
    let mut shell = Command::new("nsenter");
    shell.arg(format!("--net=/run/netns/{}", cluster.lab.switch_namespace())).args(["sh", "-ec", script]);
    shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).current_dir(cluster.path("")).stdin(Stdio::null());
    shell
}

fn start_resolver(cluster: &Cluster, records: &str) -> KillOnDrop {
    fs::write(cluster.path("unbound.conf"), UNBOUND_CONFIG).unwrap();
    fs::write(cluster.path("root.zone"), format!("{ZONE_HEAD}{records}")).unwrap();
    let server = KillOnDrop(outside(cluster, "exec /usr/sbin/unbound -d -c unbound.conf").spawn().unwrap());
    poll::until("Unbound listens (install it with scripts/setup tutorial)", || {
        cluster.in_network(None, || TcpStream::connect("10.77.0.254:53")).ok()
    });
    server
}

fn start_pebble(cluster: &Cluster) -> KillOnDrop {
    let tls = rcgen::generate_simple_self_signed(["10.77.0.254".to_owned()]).unwrap();
    fs::write(cluster.path("pebble.pem"), tls.cert.pem()).unwrap();
    fs::write(cluster.path("pebble.key"), tls.signing_key.serialize_pem()).unwrap();
    fs::write(cluster.path("pebble.json"), PEBBLE_CONFIG).unwrap();
    let mut pebble = outside(cluster, "exec pebble -config pebble.json -dnsserver 10.77.0.254:53 >pebble.log");
    let server = KillOnDrop(pebble.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0").spawn().unwrap());
    let fetch_root = "curl -fs --cacert pebble.pem -o root.pem https://10.77.0.254:15000/roots/0";
    poll::until_true("Pebble responds (install it with scripts/setup tutorial)", || {
        outside(cluster, fetch_root).status().unwrap().success()
    });
    server
}

/// Starts a daemon that trusts Pebble and uses the test's resolver.
fn start_with_pebble(cluster: &mut Cluster, at: usize, arguments: &[&str]) {
    let (wrapper, directory) = (cluster.path("daemon"), cluster.path("").display().to_string());
    fs::write(cluster.path("resolv.conf"), "nameserver 10.77.0.254\n").unwrap();
    let script = format!(
        "#!/bin/sh\nexport no_proxy=10.77.0.254 NO_PROXY=10.77.0.254 SSL_CERT_FILE={directory}/pebble.pem\n\
         exec unshare --mount sh -c 'mount --bind {directory}/resolv.conf /etc/resolv.conf && exec {} \"$@\"' - \"$@\"\n",
        smartnode().display()
    );
    fs::write(&wrapper, script).and_then(|()| fs::set_permissions(&wrapper, Permissions::from_mode(0o755))).unwrap();
    cluster.lab.host_mut(at).binary = wrapper;
    cluster.lab.start_daemon(at, arguments).unwrap();
    cluster.lab.host_mut(at).binary = smartnode();
    cluster.wait_ready(at);
}

/// Starts two ingress nodes: a voter that orders certificates, and a worker.
fn start_nodes(cluster: &mut Cluster) {
    start_with_pebble(cluster, 0, &["init", "--ingress", "--acme-directory", DIRECTORY]);
    let token = cluster.run("token create --role worker -o json").ok().json();
    let token = token["token"].as_str().unwrap();
    cluster.lab.start_daemon(1, &["join", "10.77.0.1:7420", "--token", token, "--ingress"]).unwrap();
    cluster.wait_ready(1);
}

fn create_server(cluster: &Cluster, name: &str, domains: &str) {
    let line = format!("machine create {name} --image perl --node n2 --domain {domains} --wait -- /usr/bin/perl -e");
    cluster.cli(0, &line.split(' ').chain([SERVER_SCRIPT, name]).collect::<Vec<_>>()).ok();
}

fn wait_certificate(cluster: &Cluster, domain: &str, field: &str) {
    let fetch = || cluster.get(0, &format!("/v1/tenants/default/certificates/{domain}"));
    poll::until_or(|| fetch().filter(|it| it[field] != Value::Null), || format!("no {field} in {:?}", fetch()));
}

/// The lines of a command's output that are DNS records.
fn printed_records(cluster: &Cluster, line: &str) -> Vec<String> {
    let is_record = |line: &&str| matches!(line.split(' ').collect::<Vec<_>>()[..], [_, "NS" | "A" | "CNAME", _]);
    cluster.run(line).ok().stdout.lines().filter(is_record).map(|line| format!("{line}\n")).collect()
}

/// Waits until a request that verifies the certificate with `ca` returns the `expected` body or status.
pub(crate) fn wait_https(cluster: &Cluster, host: &str, ca: &str, expected: &str) {
    let curl =
        format!("curl -sS -m 20 -w ' [%{{http_code}}]' --cacert {ca} --resolve {host}:443:10.77.0.1 https://{host}/");
    let fetch = || CommandOutput::from_output(&outside(cluster, &format!("{curl} 2>&1")).output().unwrap()).stdout;
    poll::until_or(|| fetch().contains(expected).then_some(()), || format!("no {expected:?} in {}", fetch()));
}

fn check_overlaps_are_refused(cluster: &Cluster) {
    cluster.run("tenant create other").ok();
    cluster.run("--tenant other image from-host perl /usr/bin/perl").ok();
    for domain in ["x.bücher.example.org", "*.example.org"] {
        let line = format!("--tenant other machine create web --image perl --domain {domain} -- /usr/bin/perl");
        cluster.run(&line).expect(5, &["overlaps", "another tenant"]);
    }
    cluster.run("--tenant other domain add x.bücher.example.org").expect(5, &["overlaps a wildcard"]);
}

/// The worker has no private keys, and must not serve plain HTTP instead.
fn check_worker_is_reported(cluster: &Cluster) {
    cluster.run("ingress list").expect(0, &[INTRANET, "self-signed certificate: n2", "allow-http"]);
    let health = "/.well-known/smartnode-health";
    for (node, path, status) in [(1, health, "200"), (2, health, "503"), (2, "/", "301")] {
        let curl = format!("curl -si -m 20 --noproxy '*' -H Host:{INTRANET} http://10.77.0.{node}{path}");
        let fetch = || CommandOutput::from_output(&outside(cluster, &curl).output().unwrap()).stdout;
        poll::until_or(|| (fetch().split(' ').nth(1) == Some(status)).then_some(()), fetch);
    }
}

/// A name that only the wildcard routes can still have its own certificate and login.
fn check_settings_below_wildcard(cluster: &Cluster) {
    let [admin, public] = ["admin", "public"].map(|label| WILDCARD_ASCII.replace('*', label));
    let own = rcgen::generate_simple_self_signed([admin.clone()]).unwrap();
    let (chain, key) = (cluster.path("own.pem"), cluster.path("own.key"));
    fs::write(&chain, own.cert.pem()).and_then(|()| fs::write(&key, own.signing_key.serialize_pem())).unwrap();
    let files = format!("--cert {} --key {}", chain.display(), key.display());
    cluster.run(&format!("certificate add admin.bücher.example.org {files}")).ok();
    wait_https(cluster, &admin, "own.pem", "[200]");
    cluster.run("ingress update admin.bücher.example.org --login members").ok();
    wait_https(cluster, &admin, "own.pem", "[401]");
    wait_https(cluster, &public, "root.pem", "[200]");
    cluster.run(&format!("ingress update {WILDCARD} --login members")).ok();
    wait_https(cluster, &public, "root.pem", "[401]");
    wait_https(cluster, &WILDCARD_ASCII.replace('*', "shop"), "root.pem", "[401]");
    cluster.run(&format!("ingress update {public} --login none")).expect(5, &[WILDCARD_ASCII]);
}

/// Changes the zone's port and disables it, after finding the records that the CLI printed.
fn check_console(cluster: &Cluster, records: &[String]) {
    let is_open = |port: u16| cluster.in_network(None, || TcpStream::connect(("10.77.0.2", port))).is_ok();
    let browser = cluster.open_console(0);
    browser.navigate("domains?tenant=default");
    for text in records.iter().flat_map(|record| record.split_whitespace()).chain([WILDCARD]) {
        browser.wait_text(text);
    }
    browser.check_layouts("certificates");
    browser.click("Set zone");
    browser.fill("Port", "5353");
    browser.wait_text("Needs the record acme.example.org. NS");
    browser.click("Save");
    poll::until_true("the DNS server changes its port", || is_open(5353) && !is_open(53));
    browser.navigate("do/acme-dns-off");
    browser.click("Disable DNS validation");
    poll::until_true("the DNS server stops", || !is_open(5353));
    cluster.run("machine update exact --domain *.new.example.org").expect(5, &["would become public"]);
    cluster.run(&format!("ingress update {WILDCARD} --login none")).ok();
    cluster.run("machine update exact --domain *.new.example.org").ok();
    browser.navigate("domains?tenant=default");
    browser.wait_text("wildcards need DNS validation");
    browser.wait_text("Disabled.");
}

#[test]
#[ignore = "needs root, namespaces, Pebble, Unbound and Chromium"]
fn wildcard_certificate_is_issued_once_the_printed_records_exist() {
    let mut cluster = Cluster::with_hosts(2, "acmedns");
    let (resolver, _pebble) = (start_resolver(&cluster, ""), start_pebble(&cluster));
    start_nodes(&mut cluster);
    cluster.run("image from-host perl /usr/bin/perl").ok();
    create_server(&cluster, "any", &format!("{WILDCARD} --domain {INTRANET}"));
    assert!(cluster.run("certificate list").ok().stdout.contains("certificate dns --zone"));
    check_overlaps_are_refused(&cluster);

    cluster.run("certificate dns --zone acme.example.org").ok();
    let (mut records, _) = poll::until("both ingress nodes are listed", || {
        Some(printed_records(&cluster, "certificate dns")).filter(|records| records.len() == 3)
    });
    // Only the worker receives queries, so the challenge must travel through the ledger.
    records.retain(|record| !record.ends_with(" 10.77.0.1\n"));
    for domain in [WILDCARD_ASCII, INTRANET] {
        wait_certificate(&cluster, domain, "trouble");
        records.extend(printed_records(&cluster, &format!("certificate inspect {domain}")));
    }
    assert!(cluster.run("certificate list").ok().stdout.contains(&format!("create the record {}", records[2].trim())));
    drop(resolver);
    let _resolver = start_resolver(&cluster, &records.concat());
    for domain in [WILDCARD_ASCII, INTRANET] {
        wait_certificate(&cluster, domain, "until_ms");
    }

    create_server(&cluster, "exact", "shop.bücher.example.org");
    for (label, machine) in [("one", "any"), ("two", "any"), ("shop", "exact")] {
        let host = WILDCARD_ASCII.replace('*', label);
        wait_https(&cluster, &host, "root.pem", &format!("{machine} {host}"));
    }
    wait_https(&cluster, INTRANET, "root.pem", "[200]");
    assert!(cluster.run("ingress list").ok().stdout.contains(WILDCARD));
    check_worker_is_reported(&cluster);
    check_settings_below_wildcard(&cluster);
    check_console(&cluster, &records[..3]);
}

#[test]
#[ignore = "needs root, namespaces, Pebble and Unbound"]
fn joining_node_orders_certificates_from_the_clusters_ca() {
    let mut cluster = Cluster::with_hosts(2, "inherit");
    let _resolver = start_resolver(&cluster, "shop.example.org. A 10.77.0.2\n");
    let _pebble = start_pebble(&cluster);
    // The first node has no ingress, so it orders nothing itself.
    start_with_pebble(&mut cluster, 0, &["init", "--acme-directory", DIRECTORY]);
    let token = cluster.run("token create -o json").ok().json();
    let join = ["join", "10.77.0.1:7420", "--token", token["token"].as_str().unwrap(), "--ingress"];
    start_with_pebble(&mut cluster, 1, &join);
    cluster.run("image from-host perl /usr/bin/perl").ok();
    create_server(&cluster, "shop", "shop.example.org");
    wait_certificate(&cluster, "shop.example.org", "until_ms");
}

#[test]
#[ignore = "needs root and namespaces"]
fn init_asks_about_lets_encrypt_only_on_a_terminal() {
    let cluster = Cluster::with_hosts(1, "askca");
    // The host does not have this address, so the node exits right after the question.
    let init = format!(
        "{} init --ingress --data-dir {} --listen 10.77.0.99:7420",
        smartnode().display(),
        cluster.path("unused").display()
    );
    let output = |script: &str| cluster.run_on(0, "sh", &["-c", script]).stdout;
    let declined = output(&format!("echo n | timeout 60 script -qec '{init}' /dev/null"));
    assert!(declined.contains("Let's Encrypt? [y/N]") && declined.contains("to enable it later"), "{declined}");
    let piped = output(&format!("echo n | timeout 60 {init} 2>&1"));
    assert!(piped.contains("10.77.0.99") && !piped.contains("Encrypt"), "{piped}");
}
