//! The machines that run under chaos.

use std::net::SocketAddr;

use super::hosts::Hosts;
use crate::tenants::words;

/// Names and published ports of the machines that append to a journal file on a volume. The volume of `single` has no
/// copy, so that machine waits for its host and loses no writes. `copied` fails over to a copy.
pub(crate) const JOURNALS: [(&str, u16); 2] = [("single", 7_001), ("copied", 7_002)];
/// The published port of the service.
pub(crate) const WEB_PORT: u16 = 7_003;
/// Machines that must never have two instances at once.
pub(crate) const EXCLUSIVE: [&str; 3] = ["single", "copied", "alone"];

/// The Perl script that all machines run. Arguments: the machine's name, and the address and port of the monitor (a UDP
/// socket in the test process).
///
/// The script sends the monitor a heartbeat with its name and run id 20 times a second, and reports the sender of each
/// datagram it receives. It appends lines from port 80 to its journal and responds once they are on disk; `all` returns
/// the whole journal. To test tenant isolation, `web` and `spy` also send their name to every address that another
/// machine may have.
const SCRIPT: &str = r#"($name, $ip, $port) = @ARGV; $run = int(rand(1e9)); $SIG{PIPE} = "IGNORE";
sub place { pack("SnC4x8", 2, $_[1], split(/\./, $_[0])) }
socket(U, 2, 2, 0); setsockopt(U, 1, 6, 1); bind(U, place("0.0.0.0", 9));
if (!fork) { while (1) { send(U, "runs $name $run", 0, place($ip, $port)); select(undef, undef, undef, 0.05) } }
if (!fork) { while (1) { send(U, "hears $name $said", 0, place($ip, $port)) if recv(U, $said, 99, 0) } }
if ($name =~ /web|spy/ && !fork) { while (1) { send(U, $name, 64, place($_, 9)) for "255.255.255.255", map { "10.9.0.$_" } 2 .. 12; sleep 1 } }
sysopen(J, "/data/journal", 0x1441) or $name !~ /single|copied/ or die "journal: $!";
socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1); bind(S, place("0.0.0.0", 80)) or die; listen(S, 99);
while (1) { accept(C, S) or next; setsockopt(C, 1, 20, pack("qq", 2, 0)); $line = ""; sysread(C, $line, 99);
    if ($line eq "all\n") { open(A, "/data/journal"); print C <A>, "end\n" }
    elsif ($line =~ /^\d+\n$/) { print C $line if $name eq "web" || syswrite(J, $line) == length $line } close C }"#;

pub(crate) fn create(hosts: &dyn Hosts, monitor: SocketAddr) {
    let (ip, port) = (monitor.ip().to_string(), monitor.port().to_string());
    let run = |line: &str| hosts.cli(0, &words(line)).ok();
    let start = |name: &str, line: &str| {
        let line = format!(
            "{line} --image perl --network lan --cpu 0.05 --stop-timeout 1s --wait --timeout 5m -- /usr/bin/perl -e"
        );
        hosts.cli(0, &[&words(&line)[..], &[SCRIPT, name, &ip, &port]].concat()).ok();
    };
    run(&format!("tenant create other --allow-egress {ip}/32"));
    for tenant in ["default", "other"] {
        run(&format!("--tenant {tenant} image from-host perl /usr/bin/perl"));
        run(&format!("--tenant {tenant} network create lan --subnet 10.9.0.0/24"));
    }
    for ((name, port), copies) in JOURNALS.into_iter().zip(0..) {
        run(&format!("volume create {name} --size 32MiB --copies {copies} --every 1s"));
        start(name, &format!("machine create {name} -v {name}:/data -p {port}:80"));
    }
    start("alone", "machine create alone --exclusive --on-loss restart");
    start("web", &format!("service create web --replicas 2 -p {WEB_PORT}:80"));
    start("spy", "--tenant other service create spy --every-node");
}
