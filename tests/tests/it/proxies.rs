//! The CLI behind nginx and Tinyproxy, and contexts with fallback addresses.
#![expect(clippy::disallowed_methods, reason = "writes the configuration of real proxies")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

const PROXY_ENV: &str = "HTTPS_PROXY=http://ann:secret@127.0.0.1:3128";
const LOGIN_COMMAND: &str = "context login --name lab --token-file acme.token";

fn start_server(cluster: &Cluster, program: &str, flags: &str, configuration: &str, port: u16) -> KillOnDrop {
    let file = cluster.path(&format!("{port}.conf"));
    fs::write(&file, configuration).unwrap();
    let mut command = cluster.command_on(0, program);
    let process = KillOnDrop(command.args(words(flags)).arg(file).stdout(Stdio::null()).spawn().unwrap());
    poll::until(program, || cluster.in_network(Some(0), || TcpStream::connect(("127.0.0.1", port)).ok()));
    process
}

fn start_tinyproxy(cluster: &Cluster) -> KillOnDrop {
    let configuration = "Port 3128\nListen 127.0.0.1\nTimeout 600\nBasicAuth ann secret\n";
    start_server(cluster, "tinyproxy", "-d -c", configuration, 3128)
}

/// Starts nginx with the configuration from docs/guides/cli.md at `/lab` and `/`, and with an unreachable upstream
/// at `/dead`.
fn start_nginx(cluster: &Cluster) -> KillOnDrop {
    let issued = rcgen::generate_simple_self_signed(["10.77.0.1".to_owned()]).unwrap();
    fs::write(cluster.path("cert.pem"), issued.cert.pem()).unwrap();
    fs::write(cluster.path("key.pem"), issued.signing_key.serialize_pem()).unwrap();
    let page = fs::read_to_string(smartnode_tests::project::root().join("docs/guides/cli.md")).unwrap();
    let lab = page.split("```").find_map(|block| block.strip_prefix("nginx")).unwrap();
    let (root, dead) = (lab.replace("/lab/", "/"), lab.replace("/lab/", "/dead/").replace("7421", "7429"));
    let configuration = format!(
        "daemon off; master_process off; pid {}; error_log stderr crit; events {{}}
         http {{ access_log off; server {{
           listen 443 ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem; {lab} {root} {dead}
         }} }}",
        cluster.path("nginx.pid").display()
    );
    start_server(cluster, "/usr/sbin/nginx", "-e stderr -c", &configuration, 443)
}

/// Prepares a command with the context `lab`, in the first host's network.
fn command(cluster: &Cluster, variables: &str, line: &str) -> Command {
    let mut command = cluster.command_on(0, "env");
    command.args(words("-i SMARTNODE_CONTEXT=lab SSL_CERT_FILE=cert.pem")).args(words(variables));
    command.arg(format!("HOME={}", cluster.path("home").display())).arg(smartnode()).args(words(line));
    command.current_dir(cluster.path("")).stdin(Stdio::null());
    command
}

fn run(cluster: &Cluster, variables: &str, line: &str) -> CommandOutput {
    CommandOutput::from_output(&command(cluster, variables, line).output().unwrap())
}

#[test]
#[ignore = "needs root and namespaces"]
fn exec_logs_and_uploads_pass_through_both_proxies() {
    let mut cluster = Cluster::with_hosts(1, "nginx");
    cluster.lab.start_daemon(0, &words("init --admin-name 10.77.0.1")).unwrap();
    cluster.wait_ready(0);
    let tenant = Tenant::create(&cluster, "acme", "");
    let _proxies = (start_nginx(&cluster), start_tinyproxy(&cluster));
    let cli = |line: &str| run(&cluster, PROXY_ENV, line);

    cli(&format!("{LOGIN_COMMAND} https://10.77.0.1")).ok();
    assert_eq!(cli("context list -o json").ok().json()["items"][0]["admin"], "https://10.77.0.1:443");
    run(&cluster, "", "whoami --admin https://10.77.0.1 --ca system").expect(7, &["https://10.77.0.1:443"]);
    cli(&format!("{LOGIN_COMMAND} https://10.77.0.1/dead https://10.77.0.1/lab/")).expect(0, &["warning", "502"]);

    tenant.create_machine("web", "", &format!("echo started; {IDLE}")).ok();
    let mut logs =
        KillOnDrop(command(&cluster, PROXY_ENV, "machine logs web --follow").stdout(Stdio::piped()).spawn().unwrap());
    assert_eq!(BufReader::new(logs.0.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "started");
    let content = "0123456789abcdef".repeat(200_000);
    fs::write(cluster.path("large"), &content).unwrap();
    cli("machine cp large web:/large").ok();
    assert!(cli("machine exec web -- /bin/cat /large").ok().stdout == content);
    cli("image export base base.tar").ok();
    cli("image import base.tar --name copy").ok();
    assert!(cli("ui --print").ok().stdout.starts_with("https://10.77.0.1:443/lab/#/"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_pinned_context_uses_the_forward_proxy_and_fails_over() {
    let mut cluster = Cluster::with_hosts(3, "fallback");
    cluster.lab.start_daemon(0, &words("init --admin-listen 10.77.0.1:7421")).unwrap();
    cluster.wait_ready(0);
    let join = format!("join 10.77.0.1:7420 --token {} --admin-listen 0.0.0.0:7421", cluster.create_token(2));
    for at in [1, 2] {
        cluster.lab.start_daemon(at, &words(&join)).unwrap();
    }
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    Tenant::create(&cluster, "acme", "");
    let token = cluster.run_ok("token create --api --tenant acme --role viewer -o json").json();
    let fingerprint = token["login"].as_str().unwrap().split_once("--fingerprint").unwrap().1;
    let login = format!("{LOGIN_COMMAND} --fingerprint {fingerprint}");
    let _proxy = start_tinyproxy(&cluster);

    let (anonymous, single) = ("https_proxy=127.0.0.1:3128", format!("{login} https://10.77.0.1:7421"));
    run(&cluster, anonymous, &single).expect(7, &["through proxy", "407", "USER:PASSWORD"]);
    run(&cluster, &format!("{anonymous} NO_PROXY=10.77.0.0/24"), &single).ok();
    cluster.get(2, "/v1/tenants/acme").expect("the token has reached n3");
    run(&cluster, PROXY_ENV, &format!("{login} https://10.77.0.3 https://10.77.0.1")).ok();
    run(&cluster, PROXY_ENV, "stop").expect(2, &["several addresses"]);

    cluster.kill_daemon(2);
    run(&cluster, PROXY_ENV, "network create proxied").ok();
    cluster.isolate(2);
    run(&cluster, "", "network create direct").ok();
    run(&cluster, "", "whoami --admin https://10.77.0.1").ok();
}
