//! Sinks against rsyslog and a mail relay, both with their default limits and a self-signed certificate.
#![expect(clippy::disallowed_methods, reason = "writes the configuration of servers, and reads their output")]

use std::fs;

use smartnode_tests::machines::IDLE;
use smartnode_tests::project::root;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

use super::sinks::{PYTHON, create_working_sink, start_server};
use crate::sink_losses::run_all;

const RSYSLOG_CONFIG: &str = r#"
global(defaultNetstreamDriverCAFile="DIR/cert.pem" defaultNetstreamDriverCertFile="DIR/cert.pem"
       defaultNetstreamDriverKeyFile="DIR/key.pem" net.enableDNS="off")
module(load="imtcp") module(load="imudp")
input(type="imtcp" name="tcp" address="127.0.0.1" port="514")
input(type="imudp" name="udp" address="127.0.0.1" port="514")
input(type="imtcp" name="tls" address="127.0.0.1" port="6514"
      streamDriver.name="gtls" streamDriver.mode="1" streamDriver.authMode="anon")
template(name="t" type="string" string="%inputname% %app-name% %msg%\n")
action(type="omfile" file="DIR/out" template="t")
"#;

fn openssl(cluster: &Cluster, line: &str) -> String {
    let mut command = cluster.command_on(0, "openssl");
    CommandOutput::from_output(&command.args(words(line)).current_dir(cluster.path("")).output().unwrap()).ok().stdout
}

fn fingerprint(cluster: &Cluster) -> String {
    openssl(cluster, "x509 -in cert.pem -noout -fingerprint -sha256").trim().split_once('=').unwrap().1.to_owned()
}

/// Waits until the output of the servers contains `text`, and returns all of it.
fn wait_for_output(cluster: &Cluster, text: &str) -> String {
    let output = || String::from_utf8_lossy(&fs::read(cluster.path("out")).unwrap()).into_owned();
    poll::until_or(|| Some(output()).filter(|all| all.contains(text)), || format!("{text} in {:.2000}", output())).0
}

fn long_lines_arrive_whole_and_forge_no_entry(cluster: &Cluster) {
    cluster.pack_image(0);
    let repeat = r"i=0; while [ $i -lt 1500 ]; do printf '<0>1 - vault sshd - - - é\tforged.'; i=$((i+1)); done";
    cluster.create_machine(0, "long", &[], &format!("{repeat}; echo; echo last; {IDLE}"));
    let tls = format!("syslog+tls://127.0.0.1?fingerprint={}", fingerprint(cluster));
    for (input, address) in [("tcp", "syslog://127.0.0.1"), ("udp", "syslog+udp://127.0.0.1"), ("tls", &tls)] {
        // `sink test` restarts the sender, which may repeat lines, so run it before subscribing to logs.
        create_working_sink(cluster, input, address);
        cluster.cli(0, &["sink", "create", input, address, "--topic", "logs"]).ok();
        let output = wait_for_output(cluster, &format!("{input} long last\n"));
        let entries = output.lines().filter_map(|line| line.strip_prefix(input));
        let text: String = entries
            .filter(|entry| !entry.starts_with(" smartnode "))
            .map(|entry| entry.strip_prefix(" long ").unwrap_or_else(|| panic!("forged entry: {entry:.80}")))
            .collect();
        assert!(text == "<0>1 - vault sshd - - - é#011forged.".repeat(1_500) + "last", "{input}: {} bytes", text.len());
    }
}

fn a_closed_udp_port_fails_the_test(cluster: &Cluster) {
    cluster.cli(0, &words("sink create closed syslog+udp://127.0.0.1:515")).ok();
    cluster.cli(0, &words("sink test closed")).expect(1, &["refused"]);
}

fn test_mail_sink(cluster: &Cluster, options: &str) -> CommandOutput {
    cluster.cli(0, &["sink", "create", "mail", &format!("smtp://10.77.0.1?from=lab@example.org&{options}")]).ok();
    cluster.cli(0, &words("sink test mail"))
}

fn mail_passes_a_self_signed_relay_and_a_deleted_mailbox(cluster: &Cluster) {
    let pin = fingerprint(cluster);
    test_mail_sink(cluster, "to=a@example.org").expect(1, &["trusted CA", &pin.replace(':', "").to_lowercase()]);
    test_mail_sink(cluster, &format!("to=a@example.org&fingerprint={pin}")).ok();
    wait_for_output(cluster, "encrypted mail for a@example.org\n");
    test_mail_sink(cluster, "to=gone@example.org,b@example.org&tls=off")
        .expect(1, &["mail to gone@example.org was refused"]);
    wait_for_output(cluster, "plain mail for b@example.org\n");
}

fn retry_after_delays_the_next_attempt(cluster: &Cluster) {
    cluster.cli(0, &words("sink create hook http://127.0.0.1:8025 --topic events --kind mute-*")).ok();
    cluster.cli(0, &words("alert mute volume")).ok();
    assert!(wait_for_output(cluster, "retried").contains("retried in time"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn rsyslog_and_a_mail_relay_receive_everything() {
    let cluster = Cluster::new(1, "relay");
    openssl(&cluster, "req -x509 -newkey rsa:2048 -nodes -subj /CN=relay -keyout key.pem -out cert.pem");
    let directory = cluster.path("").display().to_string();
    fs::write(cluster.path("rsyslog.conf"), RSYSLOG_CONFIG.replace("DIR", &directory)).unwrap();
    fs::copy(root().join("tests/tests/it/proofs/relay.py"), cluster.path("relay.py")).unwrap();
    let _servers = [
        start_server(
            &cluster,
            "/usr/sbin/rsyslogd",
            &format!("-n -f {directory}/rsyslog.conf -i {directory}/pid"),
            &[],
        ),
        start_server(&cluster, PYTHON, "relay.py", &[]),
    ];
    wait_for_output(&cluster, "relay ready");
    run_all(
        &cluster,
        &[
            long_lines_arrive_whole_and_forge_no_entry,
            a_closed_udp_port_fails_the_test,
            mail_passes_a_self_signed_relay_and_a_deleted_mailbox,
            retry_after_delays_the_next_attempt,
        ],
    );
}
