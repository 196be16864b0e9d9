//! Certificates from two Pebble servers that require an external account, validated in zones that Knot DNS serves.
#![expect(clippy::disallowed_methods, reason = "writes the configuration of the test servers")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

use crate::certificates::{SERVER_SCRIPT, outside, wait_https};

const STAGING_PORT: u16 = 14000;
/// The node trusts only this server's root.
const PRODUCTION_PORT: u16 = 14002;
const SECRET: &str = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0";
const ZONE: &str = "$TTL 1\n@ SOA ns root 1 1 1 1000000 1\n@ NS ns\nns A 10.77.0.254\n_acme-challenge TXT other\n";
const KNOT_CONFIG: &str = "server:
  listen: 10.77.0.254@53
  rundir: DIRECTORY
database:
  storage: DIRECTORY
key:
  - id: acme
    algorithm: hmac-sha256
    secret: SECRET
acl:
  - id: acme
    key: acme
    action: update
    update-type: TXT
template:
  - id: default
    storage: DIRECTORY
    file: zone
    zonefile-sync: -1
    acl: acme
zone:
  - domain: update.test
  - domain: hook.test
";
const PROVIDERS: &str = "[[dns]]
zones = ['update.test']
propagation_delay = '1s'
rfc2136 = { server = '10.77.0.254:53', key_name = 'ACME', secret_file = 'tsig' }
[[dns]]
zones = ['hook.test']
propagation_delay = '1s'
hook = ['DIRECTORY/hook']
";
const HOOK: &str = r#"#!/bin/sh
echo "$1 $2" >>DIRECTORY/hook.log
if [ "$1" = present ]; then change="add $2 1"; else change="del $2"; fi
printf 'server 10.77.0.254\nzone hook.test.\n%s TXT "%s"\nsend\n' "$change" "$3" | knsupdate -k DIRECTORY/hook.key
"#;

fn write(cluster: &Cluster, name: &str, text: &str) {
    let text = text.replace("DIRECTORY", cluster.path("").to_str().unwrap()).replace("SECRET", SECRET);
    fs::write(cluster.path(name), text).unwrap();
    fs::set_permissions(cluster.path(name), Permissions::from_mode(0o700)).unwrap();
}

fn shell(cluster: &Cluster, script: &str) -> CommandOutput {
    CommandOutput::from_output(&outside(cluster, script).output().unwrap())
}

/// Waits until both zones have only the TXT value that they started with.
fn wait_original_records(cluster: &Cluster) {
    let query = "kdig @10.77.0.254 +tcp +short -t TXT _acme-challenge.update.test _acme-challenge.hook.test";
    poll::until_true("Knot serves the original records (install it with scripts/setup tutorial)", || {
        shell(cluster, query).stdout.split_whitespace().eq(["\"other\""; 2])
    });
}

fn start_pebble(cluster: &Cluster, port: u16) -> KillOnDrop {
    let management = format!("10.77.0.254:{}", port + 1);
    let config = json!({ "pebble": {
        "listenAddress": format!("10.77.0.254:{port}"), "managementListenAddress": management,
        "certificate": "pebble.pem", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443,
        "externalAccountBindingRequired": true, "externalAccountMACKeys": { "customer": SECRET },
    }});
    write(cluster, &format!("{port}.json"), &config.to_string());
    let mut pebble =
        outside(cluster, &format!("exec pebble -config {port}.json -dnsserver 10.77.0.254:53 >{port}.log"));
    let server = KillOnDrop(pebble.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0").spawn().unwrap());
    let fetch_root = format!("curl -fs --cacert pebble.pem -o {port}.pem https://{management}/roots/0");
    poll::until_true("Pebble responds", || outside(cluster, &fetch_root).status().unwrap().success());
    server
}

fn start_servers(cluster: &Cluster) -> [KillOnDrop; 3] {
    let tls = rcgen::generate_simple_self_signed(["10.77.0.254".to_owned()]).unwrap();
    fs::write(cluster.path("pebble.pem"), tls.cert.pem()).unwrap();
    fs::write(cluster.path("pebble.key"), tls.signing_key.serialize_pem()).unwrap();
    write(cluster, "zone", ZONE);
    write(cluster, "knot.conf", KNOT_CONFIG);
    let knot = KillOnDrop(outside(cluster, "exec /usr/sbin/knotd -c knot.conf -s knot.sock").spawn().unwrap());
    let servers = [knot, start_pebble(cluster, STAGING_PORT), start_pebble(cluster, PRODUCTION_PORT)];
    shell(cluster, &format!("cat pebble.pem {PRODUCTION_PORT}.pem >trusted.pem")).ok();
    wait_original_records(cluster);
    servers
}

fn start_node(cluster: &mut Cluster, arguments: &[&str], port: u16) {
    let directory = format!("https://10.77.0.254:{port}/dir");
    cluster.lab.host_mut(0).binary = cluster.path("daemon");
    cluster.lab.start_daemon(0, &[arguments, &["--acme-directory", directory.as_str()]].concat()).unwrap();
    cluster.lab.host_mut(0).binary = smartnode();
    cluster.wait_ready(0);
}

fn wait_status(cluster: &Cluster, domain: &str, expected: &str) {
    let status = || cluster.run(&format!("certificate inspect {domain}")).stdout;
    poll::until_or(|| status().contains(expected).then_some(()), || format!("no {expected:?} in {}", status()));
}

fn wait_config_alert(cluster: &Cluster, is_expected: bool) {
    let alerts = || cluster.run("alert list").stdout;
    poll::until_or(|| (alerts().contains("--acme-config") == is_expected).then_some(()), alerts);
}

fn wait_issued(cluster: &Cluster, port: u16) {
    for host in ["www.update.test", "hook.test"] {
        wait_https(cluster, host, &format!("{port}.pem"), "[200]");
    }
    wait_original_records(cluster);
}

fn check_uploads(cluster: &Cluster) {
    let (chain, key) = (cluster.path("own.pem"), cluster.path("own.key"));
    let add = format!("certificate add hook.test --cert {} --key {}", chain.display(), key.display());
    let generate = |names: &str, from_year| {
        let mut params =
            rcgen::CertificateParams::new(names.split(' ').map(str::to_owned).collect::<Vec<_>>()).unwrap();
        params.not_before = rcgen::date_time_ymd(from_year, 1, 1);
        let pair = rcgen::KeyPair::generate().unwrap();
        fs::write(&chain, params.self_signed(&pair).unwrap().pem()).unwrap();
        fs::write(&key, pair.serialize_pem()).unwrap();
    };
    let p521 = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -subj /CN=hook.test";
    shell(cluster, &format!("{p521} -out own.pem -keyout own.key")).ok();
    cluster.run(&add).expect(1, &["unsupported private key", "P-384"]);
    generate("hook.test", 3000);
    cluster.run(&format!("{add} --force")).expect(1, &["not valid yet"]);
    generate("hook.test second.update.test", 2000);
    cluster.run(&add).expect(1, &["is trusted", "--force"]);
    wait_issued(cluster, PRODUCTION_PORT);

    generate("hook.test second.localhost", 2000);
    cluster.run(&format!("{add} --force")).expect(0, &["routes of hook.test, second.localhost"]);
    wait_https(cluster, "second.localhost", "own.pem", "[200]");
    wait_status(cluster, "second.localhost", "uploaded");
    generate("hook.test", 2000);
    cluster.run(&add).expect(1, &["does not cover second.localhost"]);
}

#[test]
#[ignore = "needs root, namespaces, Pebble and Knot DNS"]
fn owners_get_certificates_through_dns_providers_and_keep_working_ones() {
    let mut cluster = Cluster::with_hosts(1, "acmeprov");
    let _servers = start_servers(&cluster);
    let environment = "no_proxy=10.77.0.254 NO_PROXY=10.77.0.254 SSL_CERT_FILE=DIRECTORY/trusted.pem";
    write(&cluster, "daemon", &format!("#!/bin/sh\nexport {environment}\nexec {} \"$@\"\n", smartnode().display()));
    for (name, text) in [("tsig", "d3Jvbmch"), ("eab", SECRET), ("hook", HOOK), ("hook.key", "hmac-sha256:acme:SECRET")]
    {
        write(&cluster, name, text);
    }
    let config = cluster.path("acme.toml");
    start_node(&mut cluster, &["init", "--ingress", "--acme-config", config.to_str().unwrap()], STAGING_PORT);
    wait_config_alert(&cluster, true);
    write(&cluster, "acme.toml", PROVIDERS);
    cluster.run("image from-host perl /usr/bin/perl").ok();
    cluster.run("domain add update.test").ok();
    let line = "machine create web --image perl --domain *.update.test --domain hook.test --domain second.localhost \
                --wait -- /usr/bin/perl -e";
    cluster.cli(0, &line.split(' ').chain([SERVER_SCRIPT]).collect::<Vec<_>>()).ok();
    wait_status(&cluster, "hook.test", "externalAccountRequired");
    wait_config_alert(&cluster, false);

    write(&cluster, "acme.toml", &format!("{PROVIDERS}[external_account]\nkey_id = 'customer'\nsecret_file = 'eab'\n"));
    wait_status(&cluster, "*.update.test", "BADSIG");
    wait_status(&cluster, "hook.test", "smartnode domain add hook.test");
    assert!(!cluster.path("hook.log").exists(), "the hook ran for a name that the tenant does not own");
    cluster.run("domain add hook.test").ok();
    write(&cluster, "tsig", "\u{feff}SECRET\r\n");
    wait_issued(&cluster, STAGING_PORT);
    let calls = fs::read_to_string(cluster.path("hook.log")).unwrap();
    assert_eq!(calls, "present _acme-challenge.hook.test.\ncleanup _acme-challenge.hook.test.\n");
    wait_status(&cluster, "hook.test", "CN=Pebble Intermediate CA");

    cluster.kill_daemon(0);
    start_node(&mut cluster, &["start"], PRODUCTION_PORT);
    wait_issued(&cluster, PRODUCTION_PORT);
    cluster.kill_daemon(0);
    start_node(&mut cluster, &["start"], STAGING_PORT);
    wait_status(&cluster, "*.update.test", "kept the working certificate");
    check_uploads(&cluster);
}
