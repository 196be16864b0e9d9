//! The environment inside machines, and the errors for machines that do not stay up.

use std::io::Write;
use std::net::SocketAddr;
use std::process::Stdio;

use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, http, poll};

/// Perl server that greets every client on the port and address in its arguments.
const GREETING_SERVER: &str = "socket(S, 2, 1, 0) && bind(S, pack('S n C4 x8', 2, @ARGV)) && listen(S, 5) or die $!; \
     while (accept(C, S)) { syswrite(C, \"hello from $>\\n\"); close(C) }";

/// Perl server that returns the first line it receives.
const ECHO_SERVER: &str = "socket(S, 2, 1, 0) && bind(S, pack('S n x12', 2, 80)) && listen(S, 5) or die $!; \
     while (accept(C, S)) { sysread(C, $_, 99); syswrite(C, $_); close(C) }";

/// Reads the greeting from a published port, as an external client.
fn read_greeting(cluster: &Cluster, port: u16) -> Option<String> {
    let address = SocketAddr::new(cluster.lab.host(0).address, port);
    cluster.in_network(None, || http::exchange(address, b"", 1, 6)).ok().filter(|text| !text.is_empty())
}

#[test]
#[ignore = "needs root and namespaces"]
fn create_reports_crashes_and_supports_container_options() {
    let cluster = Cluster::with_image(1, "inside");

    let head = ["machine", "create", "bad", "--image", IMAGE, "--wait", "--"];
    let bad = cluster.cli(0, &[&head[..], &["/bin/sh", "-c", "echo no luck; exit 3"]].concat());
    bad.expect(1, &["is failing", "no luck"]);
    poll::until("past runs are recorded", || {
        let machine = cluster.inspect(0, "bad")?;
        let first = &machine["status"]["past_runs"][0];
        (first["exit_code"] == 3 && first["last_lines"][0] == "no luck").then_some(())
    });

    let flags = ["--user", "33", "--add-host", "db:10.0.0.5", "--health-cmd", "ls /dev/shm/up"];
    let good = cluster.create_machine(0, "good", &flags, &format!("sleep 1; echo > /dev/shm/up; {IDLE}"));
    assert_eq!(good["status"]["health"], "healthy", "{good}");
    let mut client = cluster.client(0, &["machine", "exec", "good", "--", "/bin/cat", "/dev/stdin", "/etc/hosts"]);
    let mut piped = client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the CLI");
    piped.stdin.take().expect("a pipe").write_all(b"abc\n").expect("write to stdin");
    let output = piped.wait_with_output().expect("the process exits");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && text.starts_with("abc\n") && text.contains("10.0.0.5 db"), "{text}");

    // The server is unprivileged and listens only on its machine's address.
    cluster.cli(0, &["image", "from-host", "perl", "/usr/bin/perl"]).ok();
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    let head = ["machine", "create", "web", "--image", "perl", "--network", "lan:10.9.0.5", "--publish", "8080:80"];
    let rest = ["--user", "33", "--wait", "--", "/usr/bin/perl", "-e", GREETING_SERVER, "80", "10", "9", "0", "5"];
    cluster.cli(0, &[&head[..], &rest].concat()).ok();
    let (text, _) = poll::until("the server responds", || read_greeting(&cluster, 8080));
    assert_eq!(text, "hello from 33\n");
    let head = ["machine", "create", "told", "--image", "perl", "--network", "none", "--publish", "8081:80/proxy"];
    cluster.cli(0, &[&head[..], &["--wait", "--", "/usr/bin/perl", "-e", ECHO_SERVER]].concat()).ok();
    let (text, _) = poll::until("the server echoes the PROXY header", || read_greeting(&cluster, 8081));
    assert!(text.starts_with("PROXY TCP4 10.77.0.254 "), "{text}");
}
