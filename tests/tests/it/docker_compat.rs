//! Docker compatibility: host names, dotted aliases, the resolver address, and one-off commands.
#![expect(clippy::disallowed_methods, reason = "writes a compose file")]

use std::fs;
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, CommandOutput, poll};

/// Queries 127.0.0.11 for a name's IPv4 address, as nginx does with `resolver 127.0.0.11`.
const DNS_QUERY: &str = r#"
    my $server;
    socket($server, 2, 2, 0) && connect($server, pack("S n C4 x8", 2, 53, 127, 0, 0, 11)) or die $!;
    my $name = join "", map { chr(length) . $_ } split /\./, shift;
    syswrite($server, pack("n6", 7, 256, 1, 0, 0, 0) . $name . pack("C n n", 0, 1, 1)) or die $!;
    alarm 3;
    sysread($server, my $answer, 512) or die $!;
    print join(".", unpack("C4", substr($answer, -4))), "\n";
"#;

#[test]
#[ignore = "needs root and namespaces"]
fn names_and_one_off_commands_match_docker() {
    let cluster = &Cluster::new(1, "habits");
    let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/usr/bin/perl"];
    cluster.cli(0, &[&["image", "from-host", "tools"][..], &programs].concat()).ok();
    let folder = cluster.path("meet");
    fs::create_dir(&folder).expect("a folder");
    let service = json!({ "image": "tools", "command": ["/bin/sh", "-c", IDLE] });
    let (mut prosody, mut web) = (service.clone(), service);
    prosody["hostname"] = json!("mail.example.org");
    prosody["networks"] = json!({ "default": { "aliases": ["xmpp.meet.jitsi"] } });
    web["stop_grace_period"] = json!("1s");
    web["environment"] = json!({ "WORD": "hello" });
    let file = json!({ "services": { "prosody": prosody, "web": web } });
    fs::write(folder.join("compose.yaml"), file.to_string()).expect("a compose file");
    let cli = |args: &[&str]| {
        let mut command = cluster.client(0, args);
        command.current_dir(&folder).env("HOME", &folder).stdin(Stdio::null());
        CommandOutput::from_output(&command.output().expect("the CLI runs"))
    };
    let refused = r#"{"services": {"web": {"image": "tools", "volumes": ["/var/run/docker.sock:/run/docker.sock"]}}}"#;
    fs::write(folder.join("refused.yaml"), refused).expect("a compose file");
    cli(&["up", "--dry-run", "--file", "refused.yaml"])
        .expect(2, &["the Docker socket is not available", "nothing was changed"]);
    cli(&["up", "--wait"]).ok();

    let read = |path: &str| cluster.exec(0, "meet-prosody-1", &["/bin/cat", path]).ok().stdout;
    assert_eq!(read("/proc/sys/kernel/hostname"), "mail.example.org\n");
    let machine = cluster.inspect(0, "meet-prosody-1").expect("it runs");
    let address = machine["interfaces"][0]["addresses"][0].as_str().expect("an address");
    let hosts = read("/etc/hosts");
    assert!(hosts.contains(&format!("\n{address} mail.example.org mail\n")), "{hosts}");
    let service = cluster.get(0, "/v1/tenants/default/services/meet-prosody").expect("the resource exists");
    let address = service["addresses"][0]["addresses"][0].as_str().expect("the service has an address");
    for name in ["prosody", "xmpp.meet.jitsi", "prosody.default.internal"] {
        let resolve = || cluster.exec(0, "meet-web-1", &["/usr/bin/perl", "-e", DNS_QUERY, name]).stdout;
        poll::until_true(&format!("{name} is found"), || resolve() == format!("{address}\n"));
    }

    let once = cli(&["run", "--like", "web", "--", "/bin/sh", "-c", "echo $WORD; echo trouble >&2; exit 7"]);
    once.expect(7, &["trouble\n"]);
    assert_eq!(once.stdout, "hello\n");
    let machines = || cluster.cli(0, &["machine", "list", "-o", "name"]).ok().stdout;
    let is_gone = || (machines() == "meet-prosody-1\nmeet-web-1\n").then_some(());
    poll::until("the one-off machine is deleted", is_gone);

    let inside = |line: &str| cli(&line.split(' ').collect::<Vec<_>>());
    short_names_resolve(cluster, &inside);
    unknown_names_are_reported(&inside);
    script_forms_are_accepted(&inside);
}

/// `inside` runs a command line in the project's directory.
fn short_names_resolve(cluster: &Cluster, inside: &dyn Fn(&str) -> CommandOutput) {
    for (line, name) in [
        ("service inspect web", "meet-web"),
        ("service update web --burst-memory 512m --dry-run", "meet-web"),
        ("inspect web", "meet-web-1"),
        ("top web --once", "meet-web-1"),
        ("top web --since 1h", "meet-web"),
        ("-f compose.yaml ps web", "meet-web-1"),
    ] {
        assert_eq!(inside(&format!("{line} -o name")).ok().stdout.trim(), name, "{line}");
    }
    assert_eq!(cluster.run_ok("ps web -o name").stdout, "meet-web-1\n");
    inside("logs web --search absent").ok();
    inside("machine logs web").ok();
    inside("cp compose.yaml web:/copied").ok();
    assert!(inside("cp web:/copied -").ok().stdout.contains("prosody"));
    assert!(cluster.run_ok("-p meet exec web /bin/cat /copied").stdout.contains("prosody"));
    inside("rm -f web").expect(3, &["service delete meet-web"]);
    inside("-p other inspect web").expect(3, &[]);
    inside("service delete web --dry-run").ok();
    cluster.run("service delete web --dry-run").expect(3, &[]);
}

fn unknown_names_are_reported(inside: &dyn Fn(&str) -> CommandOutput) {
    for line in [
        "ps typo",
        "ps web typo",
        "ps -p typo",
        "logs web typo",
        "logs --project-name typo",
        "logs typo --search x",
        "top typo --once -l a=b",
        "top typo --since 1h",
        "export -p typo",
        "app kv list typo",
        "events --tenant typo",
        "disk list --tenant typo",
        "alert list --tenant typo",
        "usage --tenant typo",
    ] {
        inside(line).expect(3, &["typo"]);
    }
}

fn script_forms_are_accepted(inside: &dyn Fn(&str) -> CommandOutput) {
    inside("exec -T web /bin/cat /etc/hosts").ok();
    inside("stop --dry-run").expect(0, &["projects stop"]);
    inside("stop").expect(2, &["projects stop", "--yes"]);
    inside("run --pull never web /bin/cat").expect(2, &["run --like web", "--yes"]);
    inside("run --yes --pull never web /bin/cat").expect(3, &["run --like web"]);
    assert!(inside("ps -q").ok().stdout.starts_with("NAME"));
    inside("logs -p meet --tail all").ok();
    inside("-p meet run --dry-run web /bin/cat").ok();
    inside("-p meet stop --dry-run").expect(0, &["meet-web would be stopped"]);
    assert!(inside("events --since 1h").ok().stdout.contains("meet-web"));
    assert_eq!(inside("events --since 2099-01-01T00:00:00Z").ok().stdout, "");
    inside("down web typo --yes").expect(3, &["typo"]);
    inside("down web --yes").expect(0, &["service meet-web deleted"]);
    assert_eq!(inside("service list -o name").ok().stdout, "meet-prosody\n");
    inside("ps web").expect(0, &["has no machines for web"]);
}
