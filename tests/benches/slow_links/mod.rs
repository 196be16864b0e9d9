//! Real daemons with default options, on links with delay, loss and limited bandwidth.

pub(crate) mod deep_queue;
pub(crate) mod overlay;
pub(crate) mod transfers;

use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};
use serde_json::Value;
use smartnode_tests::Cluster;
use smartnode_tests::machines::{IDLE, pid};

use crate::nodes::until;
use crate::peers::{Process, run};

/// A network namespace in which iperf3 runs.
struct Endpoint {
    namespace_path: String,
    address: String,
}

impl Endpoint {
    fn host(cluster: &Cluster, at: usize, address: &str) -> Result<Self> {
        let name = cluster.lab.host(at).namespace().context("the host has no namespace")?;
        Ok(Endpoint { namespace_path: format!("/run/netns/{name}"), address: address.to_owned() })
    }

    /// Creates a machine in the default network on host `at`.
    fn machine(cluster: &Cluster, at: usize, flags: &[&str]) -> Result<Self> {
        let (name, node) = (format!("end{at}"), &cluster.lab.host(at).name);
        cluster.create_machine(at, &name, &[&["--network", "default", "--node", node], flags].concat(), IDLE);
        let pid = until("the machine has a process", || pid(&cluster.inspect(at, &name)?));
        let endpoint = Endpoint { namespace_path: format!("/proc/{pid}/ns/net"), address: String::new() };
        let interfaces: Value = serde_json::from_str(&run(&mut endpoint.command("ip -4 -json address show eth0"))?)?;
        let address = interfaces[0]["addr_info"][0]["local"].as_str().context("the machine has no address")?;
        Ok(Endpoint { address: address.to_owned(), ..endpoint })
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace_path)).args(line.split_whitespace());
        command
    }

    fn wait_reachable(&self, other: &Endpoint) {
        let ping = format!("ping -n -c 1 -W 2 {}", other.address);
        until("the other end responds", || run(&mut self.command(&ping)).ok());
    }

    /// Sends to `server` for `warm_up + seconds`, and returns the Mbit/s that it received after the warm-up.
    fn send_to(&self, server: &Endpoint, options: &str, warm_up: usize, seconds: usize) -> Result<f64> {
        let _server = Process::start(server.command("iperf3 --server --one-off --json").stdout(Stdio::null()))?;
        let listeners = || run(&mut server.command("ss -Hltn sport 5201")).ok();
        until("iperf3 listens", || listeners().filter(|found| !found.is_empty()));
        let (address, time) = (&server.address, warm_up + seconds);
        let client = format!("timeout 60 iperf3 --client {address} --json --get-server-output --time {time} {options}");
        let output: Value = serde_json::from_str(&run(&mut self.command(&client))?)?;
        let intervals = output["server_output_json"]["intervals"].as_array().and_then(|all| all.get(warm_up..time));
        let intervals = intervals.with_context(|| format!("iperf3 reported too few intervals: {}", output["error"]))?;
        let total = |field: &str| intervals.iter().filter_map(|it| it["sum"][field].as_f64()).sum::<f64>();
        Ok(total("bytes") * 8.0 / 1e6 / total("seconds"))
    }
}

/// Creates the machine `name` on n1, with a volume of the same name that holds random data.
fn create_with_volume(cluster: &Cluster, name: &str, mebibytes: usize) {
    cluster.cli(0, &["volume", "create", name, "--size", "512MiB", "--copies", "0"]).ok();
    let script = "trap exit TERM; sleep 1000000 & wait";
    cluster.create_machine(0, name, &["--node", "n1", "--volume", &format!("{name}:/data")], script);
    cluster.cli(0, &["machine", "update", name, "--node", "none"]).ok();
    let count = format!("count={mebibytes}");
    cluster.exec(0, name, &["/bin/dd", "if=/dev/urandom", "of=/data/blob", "bs=1M", &count, "conv=fsync"]).ok();
}

/// Runs a transfer, and returns its rate in Mbit/s.
fn rate_of(mebibytes: usize, transfer: impl FnOnce()) -> f64 {
    let start = Instant::now();
    transfer();
    (mebibytes << 23) as f64 / 1e6 / start.elapsed().as_secs_f64()
}
