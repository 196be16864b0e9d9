//! The overlay network compared with other tunnels between two hosts. All are set up at once on one link and measured
//! alternately.

mod ours;
pub(crate) mod peers;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use netvirt::netns::Netns;
use serde_json::Value;
use smartnode_tests::report::{Goal, Row, Statistic};

use crate::ProgressLog;
use crate::peers::{Process, run};

pub(crate) use ours::measure_bare_stream;

/// Number of times that each tunnel is measured.
const ROUNDS: usize = 5;
const ECHO_ROUNDS: usize = 9;
/// Ends the title of each row.
const LINK_NAME: &str = ", on veth with no delay or loss";
/// Duration of a TCP stream, in seconds.
const TCP_SECONDS: &str = "4";
const UDP_SECONDS: &str = "2";
/// Duration of a flood, in seconds. Must outlast the concurrent TCP stream.
const FLOOD_SECONDS: &str = "6";
/// Payload of a small packet, in bytes.
const SMALL_BYTES: &str = "64";
/// Number of pings per round-trip measurement.
const PING_COUNT: &str = "500";

/// Two hosts on one link, which is a veth pair.
pub(crate) struct Underlay {
    /// The hosts' names, which are also those of their namespaces.
    pub names: [String; 2],
}

/// The hosts' addresses.
pub(crate) const ADDRESSES: [&str; 2] = ["192.168.217.1", "192.168.217.2"];

fn ip(arguments: &str) -> Result<String> {
    run(Command::new("ip").args(arguments.split_whitespace()))
}

/// Prepares a command that runs in a host's network namespace.
pub(crate) fn command_on(host: &str, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{host}")).args(program.split_whitespace());
    command
}

impl Underlay {
    fn new() -> Result<Self> {
        let underlay = Underlay { names: ["a", "b"].map(|end| format!("snbo-{}-{end}", std::process::id())) };
        let [a, b] = &underlay.names;
        for name in &underlay.names {
            Netns::open_or_create(name)?;
        }
        ip(&format!("-n {a} link add eth0 type veth peer name eth0 netns {b}"))?;
        for (name, address) in underlay.names.iter().zip(ADDRESSES) {
            ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            ip(&format!("-n {name} link set lo up"))?;
        }
        Ok(underlay)
    }
}

impl Drop for Underlay {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = Netns::remove(name);
        }
    }
}

/// The component that forwards a tunnel's packets. Its CPU time is measured.
pub(crate) enum DataPlane {
    /// The kernel alone.
    Kernel,
    /// Separate daemon processes.
    Processes(Vec<Process>),
    /// smartnode's data plane, running inside the benchmark process.
    InProcess {
        /// Keeps the nodes running.
        _nodes: Box<ours::Nodes>,
    },
}

/// A tunnel under test between two network namespaces.
pub(crate) struct Tunnel {
    /// Name shown in the results.
    pub name: &'static str,
    /// Namespace of the client.
    pub client: String,
    /// Namespace of the server.
    pub server: String,
    /// The address at which the client reaches the server.
    pub target: String,
    pub data_plane: DataPlane,
}

impl Tunnel {
    /// CPU time used by the tunnel's data plane, in seconds.
    fn cpu_seconds(&self) -> Result<f64> {
        match &self.data_plane {
            DataPlane::Kernel => Ok(0.0),
            DataPlane::InProcess { .. } => {
                let used = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_SELF)?;
                let seconds = |time: nix::sys::time::TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
                Ok(seconds(used.user_time()) + seconds(used.system_time()))
            }
            DataPlane::Processes(daemons) => daemons.iter().map(|daemon| process_cpu_seconds(daemon.id())).sum(),
        }
    }

    fn start_iperf_server(&self) -> Result<std::process::Child> {
        let mut server =
            command_on(&self.server, "iperf3 --server --one-off --forceflush").stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(server.stdout.take().context("stdout is not piped")?).lines();
        lines
            .find(|line| line.as_ref().is_ok_and(|line| line.contains("Server listening")))
            .context("iperf3 exited before listening")??;
        std::thread::spawn(move || lines.for_each(drop));
        Ok(server)
    }

    fn iperf(&self, arguments: &str) -> Result<Value> {
        let mut server = self.start_iperf_server()?;
        let output = run(&mut command_on(&self.client, &format!("iperf3 --client {} --json {arguments}", self.target)));
        if output.is_err() {
            let _ = server.kill();
        }
        server.wait()?;
        Ok(serde_json::from_str(&output?)?)
    }

    /// Gbit/s of one TCP stream, and CPU seconds of the daemons for each Gbit.
    fn measure_tcp(&self) -> Result<(f64, f64)> {
        let before = self.cpu_seconds()?;
        let output = self.iperf(&format!("--time {TCP_SECONDS}"))?;
        let used = self.cpu_seconds()? - before;
        let received = &output["end"]["sum_received"];
        let gbits = received["bytes"].as_f64().context("missing byte count in iperf3 output")? * 8.0 / 1e9;
        Ok((received["bits_per_second"].as_f64().context("missing rate in iperf3 output")? / 1e9, used / gbits))
    }

    /// Gbit/s of one TCP stream through this tunnel while small packets flood the tunnel `flooded`.
    fn tcp_during_flood(&self, flooded: &Tunnel) -> Result<f64> {
        let mut server = flooded.start_iperf_server()?;
        let target = &flooded.target;
        let flood = format!("iperf3 --client {target} --udp --bitrate 0 --length {SMALL_BYTES} --time {FLOOD_SECONDS}");
        let mut client = command_on(&flooded.client, &flood).stdout(Stdio::null()).spawn()?;
        let rate = self.measure_tcp().map(|(rate, _)| rate);
        client.wait()?;
        server.wait()?;
        rate
    }

    /// Small packets received, in thousands per second.
    fn small_packet_rate(&self) -> Result<f64> {
        let output = self.iperf(&format!("--udp --bitrate 0 --length {SMALL_BYTES} --time {UDP_SECONDS}"))?;
        let sum = &output["end"]["sum"];
        let number = |name: &str| sum[name].as_f64().with_context(|| format!("missing {name} in iperf3 output"));
        Ok((number("packets")? - number("lost_packets")?) / number("seconds")? / 1e3)
    }

    /// Median ping round-trip time, in microseconds.
    fn median_rtt_us(&self) -> Result<f64> {
        let output =
            run(&mut command_on(&self.client, &format!("ping -n -i 0.002 -c {PING_COUNT} -W 1 {}", self.target)))?;
        let times =
            output.split("time=").skip(1).filter_map(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
        let mut times: Vec<f64> = times.collect();
        times.sort_by(f64::total_cmp);
        times.get(times.len() / 2).map(|ms| ms * 1e3).context("missing round-trip times in ping output")
    }
}

fn process_cpu_seconds(pid: u32) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name = text.rsplit_once(')').context("missing process name in /proc/PID/stat")?.1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks: f64 = fields
        .get(11..13)
        .context("missing CPU times in /proc/PID/stat")?
        .iter()
        .filter_map(|it| it.parse::<f64>().ok())
        .sum();
    Ok(ticks / 100.0)
}

/// The samples of one tunnel, one per round.
#[derive(Default)]
struct Samples {
    tcp_gbps: Vec<f64>,
    cpu_s_per_gbit: Vec<f64>,
    rtt_us: Vec<f64>,
    small_packet_rate: Vec<f64>,
}

fn measure(tunnel: &Tunnel, samples: &mut Samples, log: &ProgressLog) -> Result<()> {
    let (tcp, cpu) = tunnel.measure_tcp()?;
    let (echo, small) = (tunnel.median_rtt_us()?, tunnel.small_packet_rate()?);
    log.info(&format!("{}: {tcp:.2} Gbit/s, {cpu:.2} CPU-s/Gbit, {echo:.0} us, {small:.0} kpps", tunnel.name));
    samples.tcp_gbps.push(tcp);
    samples.cpu_s_per_gbit.push(cpu);
    samples.rtt_us.push(echo);
    samples.small_packet_rate.push(small);
    Ok(())
}

/// Sets up all tunnels. A failure affects only that tunnel's entry.
fn set_up_tunnels(underlay: &Underlay) -> Vec<(&'static str, Result<Tunnel>)> {
    let mut tunnels = vec![("smartnode", ours::set_up_tunnels(underlay).map(|(tunnel, _)| tunnel))];
    tunnels.extend(peers::set_up_tunnels(underlay));
    tunnels
}

/// Each tunnel's name, with its samples or the error that prevented them.
type AllSamples = Vec<(&'static str, Result<Samples>)>;
/// Selects one metric from the samples.
type Metric = fn(&Samples) -> &Vec<f64>;

/// Measures each tunnel once per round. The first result is smartnode's.
fn measure_all(underlay: &Underlay, log: &ProgressLog) -> AllSamples {
    let ready = set_up_tunnels(underlay)
        .into_iter()
        .map(|(name, tunnel)| (name, tunnel.map(|tunnel| (tunnel, Samples::default()))));
    let mut all: Vec<_> = ready.collect();
    for _ in 0..ROUNDS {
        for (_, tunnel) in &mut all {
            let Ok((ready, samples)) = tunnel else { continue };
            if let Err(error) = measure(ready, samples, log) {
                *tunnel = Err(error);
            }
        }
    }
    all.into_iter().map(|(name, tunnel)| (name, tunnel.map(|(_, samples)| samples))).collect()
}

/// Result rows that compare smartnode with the other tunnels, one per metric.
fn metric_rows(own: &Samples, others: &AllSamples) -> Vec<Row> {
    let figures: [(&str, &str, &str, Metric); 4] = [
        ("overlay-tcp", "Overlay TCP throughput between machines on two hosts (one stream)", "Gbit/s", |it| {
            &it.tcp_gbps
        }),
        ("overlay-cpu", "Overlay CPU time per Gbit of TCP traffic (both daemons)", "s", |it| &it.cpu_s_per_gbit),
        (
            "overlay-echo",
            "Overlay round-trip time between machines on two hosts (each sample is one run's median)",
            "us",
            |it| &it.rtt_us,
        ),
        ("overlay-small", "Overlay packet rate between machines on two hosts (64-byte packets)", "k/s", |it| {
            &it.small_packet_rate
        }),
    ];
    let row = |(id, title, unit, figure): (&str, &str, &str, Metric)| {
        let mut row = Row::new(id, title, unit, &[]);
        row.ours = figure(own).clone();
        for (name, samples) in others {
            let samples = samples.as_ref().map(|samples| figure(samples).clone());
            row.add_peer(name, samples.map_err(|error| anyhow::anyhow!("{error:#}")));
        }
        row
    };
    figures.into_iter().map(row).collect()
}

/// Result rows that have goals: ratios to the best other encrypted tunnel, and the latency added to the bare veth.
fn ratio_rows(own: &Samples, others: &AllSamples) -> Vec<Row> {
    let samples = |names: &[&str]| -> Vec<&Samples> {
        others.iter().filter(|(name, _)| names.contains(name)).filter_map(|(_, it)| it.as_ref().ok()).collect()
    };
    let by_round =
        |ours: &[f64], theirs: &[&Samples], figure: Metric, best: fn(f64, f64) -> f64, combine: fn(f64, f64) -> f64| {
            let best = |round| theirs.iter().filter_map(|it| figure(it).get(round).copied()).reduce(best);
            ours.iter().enumerate().filter_map(|(round, ours)| Some(combine(*ours, best(round)?))).collect::<Vec<f64>>()
        };
    let (encrypted, raw, copier) =
        (samples(&peers::ENCRYPTED_PEERS), samples(&[peers::BARE_LINK]), samples(&[peers::SOCAT]));
    let (median, ratio, difference) = (Statistic::Median, |a, b| a / b, |a, b| a - b);
    let row = |id: &str, title: &str, unit: &str, goal: Goal, ours: Vec<f64>| Row {
        ours,
        ..Row::new(id, title, unit, &[goal])
    };
    let tcp_ratios = by_round(&own.tcp_gbps, &encrypted, |it| &it.tcp_gbps, f64::max, ratio);
    let cpu_ratios = by_round(&own.cpu_s_per_gbit, &encrypted, |it| &it.cpu_s_per_gbit, f64::min, ratio);
    let small =
        by_round(&own.small_packet_rate, &samples(&[peers::NEBULA]), |it| &it.small_packet_rate, f64::max, ratio);
    let added = |of: &Samples| by_round(&of.rtt_us, &raw, |it| &it.rtt_us, f64::min, difference);
    let echo = "Round-trip time that the overlay adds to the bare veth";
    let mut rows = vec![
        row(
            "overlay-tcp-ratio",
            "Overlay TCP throughput, relative to the fastest encrypted alternative",
            "x",
            Goal::at_least(median, 2.0),
            tcp_ratios,
        ),
        row(
            "overlay-cpu-ratio",
            "Overlay CPU time per Gbit, relative to the most efficient encrypted alternative",
            "x",
            Goal::at_most(median, 0.5),
            cpu_ratios,
        ),
        row(
            "overlay-small-ratio",
            "Overlay 64-byte packet rate, relative to nebula",
            "x",
            Goal::at_least(median, 1.0),
            small,
        ),
        row("overlay-added", echo, "us", Goal::at_most(median, 60.0), added(own)),
    ];
    copier.iter().for_each(|copier| rows[3].add_peer(peers::SOCAT, Ok(added(copier))));
    rows
}

/// Measures fairness between tenants: TCP throughput while another tenant floods the overlay with small packets,
/// divided by a baseline. In the baseline, the flood uses as much CPU but bypasses the overlay. 0.5 means an equal
/// share of the remaining CPU.
fn flood_ratios(underlay: &Underlay, log: &ProgressLog) -> Result<Vec<f64>> {
    let (tunnel, other) = ours::set_up_tunnels(underlay)?;
    let [client, server] = underlay.names.clone();
    let bypass =
        Tunnel { name: "overlay bypass", client, server, target: ADDRESSES[1].into(), data_plane: DataPlane::Kernel };
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let [through, bypass] = [&other, &bypass].map(|flood| tunnel.tcp_during_flood(flood));
        let (through, bypass) = (through?, bypass?);
        log.info(&format!("{through:.2} Gbit/s during an overlay flood, {bypass:.2} Gbit/s during an underlay flood"));
        ratios.push(through / bypass);
    }
    Ok(ratios)
}

/// Measures TCP throughput, CPU cost, latency, small-packet rate, and the memory of an idle tunnel.
pub(crate) fn bench_overlay(log: &ProgressLog) -> Result<Vec<Row>> {
    // Measure this first: reuse of memory freed by other measurements would hide the growth.
    let idle_kib = ours::idle_memory_kib()?;
    let underlay = Underlay::new()?;
    let mut all = measure_all(&underlay, log);
    let own = all.remove(0).1.context("smartnode")?;
    let mut rows = metric_rows(&own, &all);
    rows.extend(ratio_rows(&own, &all));
    let idle = "Memory per idle overlay tunnel endpoint";
    let mut idle = Row::new("overlay-idle", idle, "KiB", &[Goal::at_most(Statistic::Median, 64.0)]);
    idle.ours = vec![idle_kib];
    rows.push(idle);
    let flooded = "Overlay TCP throughput during another tenant's packet flood, relative to the throughput when \
             the flood bypasses the overlay";
    let mut flooded = Row::new("overlay-flooded", flooded, "x", &[Goal::at_least(Statistic::Median, 0.4)]);
    flooded.ours = flood_ratios(&underlay, log)?;
    rows.push(flooded);
    rows.iter_mut().filter(|row| row.id != "overlay-idle").for_each(|row| row.what += LINK_NAME);
    Ok(rows)
}

/// Compares the round-trip time with nebula's.
pub(crate) fn bench_echo(log: &ProgressLog) -> Result<Vec<Row>> {
    let underlay = Underlay::new()?;
    let (tunnel, _) = ours::set_up_tunnels(&underlay)?;
    let nebula = peers::start_nebula(&underlay, peers::NEBULA)?;
    let title = format!("Overlay round-trip time, relative to nebula{LINK_NAME}");
    let mut row = Row::new("overlay-echo-ratio", &title, "x", &[Goal::at_most(Statistic::Median, 1.25)]);
    for _ in 0..ECHO_ROUNDS {
        let (ours, theirs) = (tunnel.median_rtt_us()?, nebula.median_rtt_us()?);
        log.info(&format!("{ours:.0} us, nebula {theirs:.0} us"));
        row.ours.push(ours / theirs);
    }
    row.add_note("smartnode connects two machines through their bridges and firewalls, and nebula the two hosts");
    Ok(vec![row])
}
