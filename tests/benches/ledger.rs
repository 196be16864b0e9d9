//! Compares the ledger with etcd: write rate, leader failover time, and local reads.
//!
//! Both systems have three members in network namespaces, with data directories on the same disk. Both sync before they
//! acknowledge, and receive HTTP requests from the same load generator. Measurement rounds alternate between them, so
//! that other load on the host affects both.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use smartnode_tests::report::{Bound, Goal, Row, Statistic};
use smartnode_tests::{Cluster, external_files, poll, smartnode};

use crate::ProgressLog;
use crate::load::{self, Endpoint, LoadResult, Request};
use crate::peers::etcd::{self, Etcd};

const CLIENT_COUNTS: [usize; 4] = [1, 16, 64, 256];
const ROUNDS: usize = 5;
const ROUND_DURATION: Duration = Duration::from_secs(3);
const KILLS: usize = 10;
pub(crate) const READERS: usize = 16;
/// Length of a label's value.
const VALUE_BYTES: usize = 100;

/// A node's admin port, authenticated with that node's admin token.
pub(crate) fn admin_endpoint(cluster: &Cluster, at: usize) -> Result<Endpoint> {
    let host = cluster.lab.host(at);
    let token = std::fs::read_to_string(host.data_dir.join("admin.token")).context("failed to read admin.token")?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 7421));
    Endpoint::new(host, address, &format!("Authorization: Bearer {}\r\n", token.trim()))
}

/// The admin ports of three nodes. The leader comes first, so that the rate of one client does not depend on an election.
pub(crate) fn leader_first(cluster: &Cluster) -> Result<Vec<Endpoint>> {
    let leader = cluster.leader(0);
    (0..3).map(|at| admin_endpoint(cluster, (leader + at) % 3)).collect()
}

/// etcd's HTTP gateway.
fn etcd_endpoint(etcd: &Etcd, at: usize) -> Result<Endpoint> {
    let host = etcd.lab.host(at);
    Endpoint::new(host, SocketAddr::new(host.address, 2379), "")
}

/// A value that is unique to this client and request number.
fn unique_value(client: usize, number: usize) -> String {
    format!("{:0>VALUE_BYTES$}", format!("{client}-{number}"))
}

/// Changes the label of the client's own machine.
pub(crate) fn label_request(client: usize, number: usize) -> Request {
    let body = json!({ "labels": { "bench": unique_value(client, number) } });
    ("PATCH", format!("/v1/tenants/default/machines/m{client}"), body.to_string())
}

/// Reads the client's own machine.
pub(crate) fn inspect_request(client: usize, _: usize) -> Request {
    ("GET", format!("/v1/tenants/default/machines/m{client}"), String::new())
}

/// Puts a value under the client's own key.
fn put_request(client: usize, number: usize) -> Request {
    let body = json!({ "key": base64(&format!("m{client}")), "value": base64(&unique_value(client, number)) });
    ("POST", "/v3/kv/put".into(), body.to_string())
}

/// Encodes keys and values for etcd's gateway.
fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

/// Three nodes with `machines` stopped machines.
pub(crate) fn cluster_with_machines(machines: usize, tag: &str) -> Result<Cluster> {
    cluster_of_binary(&smartnode(), machines, tag)
}

/// Like [`cluster_with_machines`], for any release.
pub(crate) fn cluster_of_binary(binary: &Path, machines: usize, tag: &str) -> Result<Cluster> {
    let mut cluster = Cluster::with_hosts(3, tag);
    (0..3).for_each(|at| cluster.lab.host_mut(at).binary = binary.to_owned());
    cluster.init();
    let (peer, token) = (format!("{}:7420", cluster.lab.host(0).address), cluster.create_token(2));
    for at in 1..3 {
        cluster.lab.start_daemon(at, &["join", &peer, "--token", &token])?;
    }
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    cluster.pack_image(0);
    let first = admin_endpoint(&cluster, 0)?;
    for number in 0..machines {
        let spec = json!({ "image": smartnode_tests::machines::IMAGE });
        let body = json!({ "name": format!("m{number}"), "desired": "stopped", "spec": spec });
        load::send(&first, &("POST", "/v1/tenants/default/machines".into(), body.to_string()))?;
    }
    // Waits until every node's ledger replica has all machines.
    let last = format!("/v1/tenants/default/machines/m{}?consistency=linearizable", machines - 1);
    for at in 0..3 {
        load::send(&admin_endpoint(&cluster, at)?, &("GET", last.clone(), String::new()))?;
    }
    Ok(cluster)
}

/// Returns the number of ledger disk syncs summed over all nodes, and the highest applied index.
fn ledger_counters(endpoints: &[Endpoint]) -> Result<(f64, f64)> {
    let (mut syncs, mut applied) = (0.0, 0.0);
    for endpoint in endpoints {
        let text = load::send(endpoint, &("GET", "/metrics".into(), String::new()))?;
        let metric = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.with_context(|| format!("metric {name} not found"))?
                .trim()
                .parse::<f64>()
                .context("invalid metric value")
        };
        syncs += metric("smartnode_ledger_syncs")?;
        applied = metric("smartnode_raft_applied_index")?.max(applied);
    }
    Ok((syncs, applied))
}

fn log_load(log: &ProgressLog, system: &str, clients: usize, load: &LoadResult) {
    let (median, p99) = (load.percentile(50), load.percentile(99));
    log.info(&format!("{system}, {clients} clients: {:.0}/s, median {median:.2} ms, p99 {p99:.2} ms", load.per_second));
}

/// Measures acknowledged writes a second with 1, 16, 64 and 256 clients, spread over the three nodes.
pub(crate) fn bench_writes(log: &ProgressLog) -> Result<Vec<Row>> {
    let max_clients = *CLIENT_COUNTS.last().context("CLIENT_COUNTS is empty")?;
    let cluster = cluster_with_machines(max_clients, "bled")?;
    let endpoints = leader_first(&cluster)?;
    let etcd = Etcd::new(3, "eled").map_err(|error| format!("{error:#}"));
    let mut rows = Vec::new();
    for clients in CLIENT_COUNTS {
        let title =
            format!("Acknowledged ledger write rate (distinct 100-byte labels, 3 nodes, concurrency {clients})");
        let goals = [Goal { statistic: Statistic::Median, bound: Bound::AtLeastPeerTimes(1.5) }];
        let mut row = Row::new(&format!("writes-{clients}"), &title, "1/s", &goals);
        let before = ledger_counters(&endpoints)?;
        let (mut tails, mut peers, mut failed) = (Vec::new(), Vec::new(), None);
        for _ in 0..ROUNDS {
            let ours = load::closed_loop(&endpoints, clients, ROUND_DURATION, label_request)?;
            log_load(log, "smartnode", clients, &ours);
            row.ours.push(ours.per_second);
            tails.push(ours.percentile(99));
            match etcd.as_ref().map_err(|reason| anyhow!("{reason}")).and_then(|etcd| etcd_write_round(etcd, clients)) {
                Ok(load) => {
                    log_load(log, etcd::NAME, clients, &load);
                    peers.push(load.per_second);
                }
                Err(error) => failed = Some(error),
            }
        }
        let after = ledger_counters(&endpoints)?;
        let per_write = (after.0 - before.0) / (after.1 - before.1).max(1.0);
        row.add_peer(etcd::NAME, failed.map_or(Ok(peers), Err));
        row.add_note(
            "Writes update existing, stopped machines. Clients use persistent connections spread across the three \
             nodes (for etcd, its HTTP gateways), starting with the leader. Both systems sync to the same disk before \
             acknowledging, and run in alternating rounds",
        );
        let noun = if clients == 1 { "client" } else { "clients" };
        row.add_note(format!(
            "{clients} {noun}: {per_write:.2} disk syncs per write across all three nodes; p99 of the worst round: \
             {:.1} ms",
            tails.into_iter().fold(0.0, f64::max)
        ));
        rows.push(row);
    }
    Ok(rows)
}

fn etcd_write_round(etcd: &Etcd, clients: usize) -> Result<LoadResult> {
    let leader = poll::until("etcd has a leader", || etcd_leader_index(etcd)).0;
    let endpoints = (0..3).map(|at| etcd_endpoint(etcd, (leader + at) % 3)).collect::<Result<Vec<_>>>()?;
    load::closed_loop(&endpoints, clients, ROUND_DURATION, put_request)
}

/// Measures the time from killing the leader until a surviving node acknowledges a new write.
pub(crate) fn bench_leader_failure(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most(Statistic::Median, 800.0), Goal::at_most_peer(Statistic::Median)];
    let title = "Leader failover time, from SIGKILL to the next acknowledged write";
    let mut row = Row::new("leader", title, "ms", &goals);
    row.add_note(
        "The client sends a write to a surviving node immediately and then every 50 ms, without cancelling earlier \
         requests",
    );
    let mut cluster = cluster_with_machines(1, "bkill")?;
    for kill in 0..KILLS {
        let leader = cluster.leader(kill % 3);
        let other = cluster.other_than(&[leader]);
        let endpoint = admin_endpoint(&cluster, other)?;
        load::send(&endpoint, &label_request(0, 2 * kill))?;
        cluster.kill_daemon(leader);
        row.ours.push(load::poll_until_ok(&endpoint, &label_request(0, 2 * kill + 1), Instant::now())?);
        cluster.start(leader);
        cluster.wait_members(3);
        cluster.cli(other, &["status", "--wait-tolerance", "1", "--timeout", "60s"]).ok();
    }
    drop(cluster);
    log.info(&format!("{:.0?} ms", row.ours));
    row.add_peer(etcd::NAME, measure_etcd_failover(log));
    Ok(vec![row])
}

fn measure_etcd_failover(log: &ProgressLog) -> Result<Vec<f64>> {
    let mut etcd = Etcd::new(3, "ekill")?;
    let mut samples = Vec::new();
    for kill in 0..KILLS {
        let leader = poll::until("etcd has a leader", || etcd_leader_index(&etcd)).0;
        let endpoint = etcd_endpoint(&etcd, (leader + 1) % 3)?;
        load::send(&endpoint, &put_request(0, 2 * kill))?;
        etcd.kill(leader);
        samples.push(load::poll_until_ok(&endpoint, &put_request(0, 2 * kill + 1), Instant::now())?);
        etcd.start(leader)?;
        etcd.wait_healthy(leader);
    }
    log.info(&format!("{}: {samples:.0?} ms", etcd::NAME));
    Ok(samples)
}

/// Index of the leader among the members, or `None` until all agree on it.
fn etcd_leader_index(etcd: &Etcd) -> Option<usize> {
    let status = |at: usize| -> Option<Value> {
        let text =
            load::send(&etcd_endpoint(etcd, at).ok()?, &("POST", "/v3/maintenance/status".into(), "{}".into())).ok()?;
        serde_json::from_str(&text).ok()
    };
    let all = (0..3).map(status).collect::<Option<Vec<_>>>()?;
    let leader = &all[0]["leader"];
    let agreed = all.iter().all(|status| status["leader"] == *leader);
    all.iter().position(|status| agreed && status["header"]["member_id"] == *leader)
}

/// Measures read requests to one node's admin API from clients on the same host.
pub(crate) fn bench_reads(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Admin API read rate (machine inspect, one node, 16 local clients)";
    let mut rate = Row::new(
        "reads",
        title,
        "1/s",
        &[Goal::at_least(Statistic::Median, 10_000.0), Goal::at_least_peer(Statistic::Median)],
    );
    let mut tail = Row::new(
        "reads-p99",
        "Admin API read p99 latency (machine inspect, one node, 16 local clients)",
        "ms",
        &[Goal::at_most(Statistic::Max, 5.0)],
    );
    rate.add_note(
        "smartnode reads stopped machines from the node's local ledger; etcd serves serializable single-key range \
         requests",
    );
    let cluster = cluster_with_machines(READERS, "bread")?;
    let endpoint = [admin_endpoint(&cluster, 1)?];
    let binary = cluster.path("smartnode-0.3");
    external_files::unpack_release("f84ac8b", &binary);
    let released = cluster_of_binary(&binary, READERS, "brdo")?;
    let (released_endpoint, mut released_rates) = ([admin_endpoint(&released, 1)?], Vec::new());
    let etcd = Etcd::new(3, "eread").map_err(|error| format!("{error:#}"));
    let (mut rates, mut tails, mut failed) = (Vec::new(), Vec::new(), None);
    for _ in 0..ROUNDS {
        let load = load::closed_loop(&endpoint, READERS, ROUND_DURATION, inspect_request)?;
        log_load(log, "smartnode", READERS, &load);
        rate.ours.push(load.per_second);
        tail.ours.push(load.percentile(99));
        released_rates
            .push(load::closed_loop(&released_endpoint, READERS, ROUND_DURATION, inspect_request)?.per_second);
        match etcd.as_ref().map_err(|reason| anyhow!("{reason}")).and_then(etcd_read_round) {
            Ok(load) => {
                log_load(log, etcd::NAME, READERS, &load);
                rates.push(load.per_second);
                tails.push(load.percentile(99));
            }
            Err(error) => failed = Some(format!("{error:#}")),
        }
    }
    let peer = |samples| failed.clone().map_or(Ok(samples), |reason| Err(anyhow::Error::msg(reason)));
    rate.add_peer("smartnode 0.3", Ok(released_rates));
    rate.add_peer(etcd::NAME, peer(rates));
    tail.add_peer(etcd::NAME, peer(tails));
    Ok(vec![rate, tail])
}

fn etcd_read_round(etcd: &Etcd) -> Result<LoadResult> {
    let endpoint = etcd_endpoint(etcd, 1)?;
    for client in 0..READERS {
        load::send(&endpoint, &put_request(client, 0))?;
    }
    let range = |client: usize, _| {
        let body = json!({ "key": base64(&format!("m{client}")), "serializable": true });
        ("POST", "/v3/kv/range".into(), body.to_string())
    };
    load::closed_loop(&[endpoint], READERS, ROUND_DURATION, range)
}
