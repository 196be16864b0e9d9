//! The steps of the default demo: bootstrap, failover and migration.
#![expect(clippy::disallowed_methods, reason = "times the steps of real processes")]

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use fabric::Code;
use smartnode_api_types::ops;
use smartnode_api_types::types::*;
use smartnode_lab::external_client::{self, ExternalClient};
use smartnode_lab::{Isolation, counter};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cluster::{DemoCluster, NODES, is_schedulable, lab_error};
use super::report::Report;

pub(crate) const TENANT: &str = "demo";
pub(crate) const MACHINE: &str = "counter";
/// The machine's listening port, which is also its published port on the nodes.
pub(crate) const PORT: u16 = 8080;
/// The file in which the machine stores its request count.
const COUNT_FILE: &str = "/data/count";
const RESPONSE_BYTES_MAX: u64 = 4096;
/// Timeout for a request that a node forwards to the machine.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn elapsed_ms(since: Instant) -> u64 {
    since.elapsed().as_millis() as u64
}

pub(crate) async fn run(cluster: &mut DemoCluster, binary: &Path, skipped: Vec<String>) -> Result<Report> {
    let isolation = match cluster.lab.isolation() {
        Isolation::Namespaces => "namespaces",
        Isolation::Loopback => "loopback",
    };
    let with_machines = skipped.is_empty();
    let mut report = Report { isolation: isolation.into(), nodes: NODES, left_out: skipped, ..Report::default() };
    bootstrap(cluster, &mut report).await?;
    let tenant = CreateTenant { name: TENANT.into(), ..Default::default() };
    cluster.client(1).call(ops::CreateTenant::at().body(&tenant)).await?;
    cluster.progress.print("created tenant demo through n2: any node accepts any request");
    if with_machines {
        start_machine(cluster, binary, &mut report).await?;
        let addresses = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, PORT)).collect();
        let prober = ExternalClient::start(&cluster.lab.switch_namespace(), addresses)?;
        let owner = check_serving(cluster, &prober).await?;
        let new_owner = fail_over(cluster, &prober, owner, &mut report).await?;
        restart_node(cluster, owner, &mut report).await?;
        move_machine(cluster, &prober, new_owner, owner, &mut report).await?;
    } else {
        let status = cluster.client(0).call(ops::GetStatus::at()).await?;
        let leader = status.leader.as_deref().unwrap_or("n1");
        let victim = cluster.node_index(leader)?;
        cluster.progress.print(&format!("killing the leader, {leader}"));
        kill_node(cluster, victim, &mut report).await?;
        restart_node(cluster, victim, &mut report).await?;
    }
    Ok(report)
}

/// Creates the cluster: runs `init`, joins two more nodes, and waits until the cluster tolerates the loss of a node.
pub(crate) async fn bootstrap(cluster: &mut DemoCluster, report: &mut Report) -> Result<()> {
    for _ in 0..NODES {
        cluster.lab.add_host().map_err(|error| lab_error(&error))?;
    }
    let started = Instant::now();
    cluster.start(0, &["init"]).await?;
    report.init_ms = elapsed_ms(started);
    cluster.progress.print(&format!("n1 created the cluster ({} ms)", report.init_ms));
    let token = CreateToken { role: Role::Voter, ttl_ms: 600_000, uses: NODES as u32 - 1 };
    let token = cluster.client(0).call(ops::CreateJoinToken::at().body(&token)).await?;
    let peer = format!("{}:{}", cluster.lab.host(0).address, smartnode_settings::config::FABRIC_PORT);
    let mut joined = Instant::now();
    for index in 1..NODES {
        let started = Instant::now();
        cluster.start(index, &["join", &peer, "--token", &token.token]).await?;
        cluster.wait_for_node(&[0], index, is_schedulable).await?;
        let took = elapsed_ms(started);
        cluster.progress.print(&format!("{} joined ({took} ms)", cluster.node_name(index)));
        report.join_ms = report.join_ms.max(took);
        joined = Instant::now();
    }
    let status = cluster.wait_fault_tolerant(0).await?;
    report.tolerance_ms = elapsed_ms(joined);
    cluster.progress.print(&format!("{} ({} ms)", status.summary, report.tolerance_ms));
    Ok(())
}

/// Creates the counter's image on the first node. Returns the spec of a machine that runs it.
pub(crate) async fn pack_counter(cluster: &DemoCluster, binary: &Path) -> Result<MachineSpec> {
    let (binary, port) = (binary.display().to_string(), PORT.to_string());
    let command = match Path::new(counter::INTERPRETER).exists() {
        true => counter::command(&port, COUNT_FILE).to_vec(),
        false => vec![&binary, "counter-server", "--port", &port, "--file", COUNT_FILE],
    };
    let started = Instant::now();
    let image = CreateImage { name: MACHINE.into(), from_host: vec![command[0].to_owned()] };
    let mut client = cluster.client(0);
    client.timeout = cluster.timeout;
    let image = client.call(ops::CreateImage::at(TENANT).body(&image)).await?;
    let size = ::fabric::human::bytes(image.size_bytes);
    cluster.progress.print(&format!("packed image counter from this host: {size} ({} ms)", elapsed_ms(started)));

    let mut spec = MachineSpec::with_image(MACHINE);
    spec.command = command.into_iter().map(str::to_owned).collect();
    spec.publish = vec![Publish::new(PORT, PORT)];
    spec.on_loss = Some(OnLoss::Restart);
    Ok(spec)
}

/// Creates the image and the machine.
async fn start_machine(cluster: &mut DemoCluster, binary: &Path, report: &mut Report) -> Result<()> {
    let started = Instant::now();
    let spec = pack_counter(cluster, binary).await?;
    report.image_ms = Some(elapsed_ms(started));
    let body = CreateMachine { name: MACHINE.into(), spec, desired: Desired::Running };
    let started = Instant::now();
    cluster.client(1).call(ops::CreateMachine::at(TENANT).body(&body)).await?;
    let created: ItemResponse<Machine> =
        cluster.long_poll(1, ops::GetMachine::at(TENANT, MACHINE).wait("running")).await?;
    report.machine_start_ms = Some(elapsed_ms(started));
    let owner = created.item.placement.map(|placement| placement.node).unwrap_or_default();
    cluster.progress.print(&format!("machine counter is running on {owner} ({} ms)", elapsed_ms(started)));
    Ok(())
}

/// The index of the node that owns the machine, according to the node `observer`.
async fn find_owner(cluster: &DemoCluster, observer: usize) -> Result<usize> {
    let response = cluster.client(observer).call(ops::GetMachine::at(TENANT, MACHINE)).await?;
    let placement = response.item.placement;
    let placement = placement.ok_or_else(|| CliError::new(Exit::Failed, "the machine is not scheduled on any node"))?;
    cluster.node_index(&placement.node)
}

/// The index of a node that is not in `excluded`.
fn other_node(excluded: &[usize]) -> usize {
    (0..NODES).find(|index| !excluded.contains(index)).unwrap_or(0)
}

/// Checks that the machine responds to the external client and through a node that does not run it. Returns the index
/// of the node that runs it.
async fn check_serving(cluster: &DemoCluster, prober: &ExternalClient) -> Result<usize> {
    let owner = find_owner(cluster, 0).await?;
    cluster.wait_for("the first response to the external client", async || prober.last_response()).await?;
    let through = other_node(&[owner]);
    let count = read_count_via(cluster, through).await?;
    let (through, owner_name) = (cluster.node_name(through), cluster.node_name(owner));
    cluster
        .progress
        .print(&format!("read the counter via {through}: {count} requests recorded on {owner_name}'s disk"));
    for index in 0..NODES {
        cluster
            .wait_for_node(&[other_node(&[index])], index, |node| {
                node.gossip.as_ref().is_some_and(|gossip| gossip.images > 0)
            })
            .await?;
    }
    cluster.progress.print("every node has a copy of the image");
    Ok(owner)
}

/// Sends a request to the machine through the given node, as `machine forward` does.
async fn read_count_via(cluster: &DemoCluster, index: usize) -> Result<u64> {
    let mut client = cluster.client(index);
    let read = async {
        let mut stream =
            client.call_upgrade(ops::ForwardPort::at(TENANT, MACHINE).with(ops::ForwardPortQuery::PORT, PORT)).await?;
        stream.write_all(external_client::REQUEST).await?;
        let mut text = String::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text).await?;
        external_client::parse_count(&text)
            .ok_or_else(|| CliError::new(Exit::Failed, format!("invalid response from the machine: {text:?}")))
    };
    let timed_out =
        |_| CliError::new(Exit::Timeout, format!("request to the machine via {} timed out", cluster.node_name(index)));
    tokio::time::timeout(READ_TIMEOUT, read).await.map_err(timed_out)?
}

/// Kills a node and measures how long the survivors take to detect the failure and accept writes again. Returns two
/// timestamps: when the kill started, and when all of the node's processes had exited.
async fn kill_node(cluster: &mut DemoCluster, victim: usize, report: &mut Report) -> Result<(Instant, Instant)> {
    let survivors: Vec<usize> = (0..NODES).filter(|index| *index != victim).collect();
    let killed = Instant::now();
    cluster.lab.kill_host(victim);
    let dead = Instant::now();
    let detected = async {
        cluster.wait_for_node(&survivors, victim, |node| node.liveness == Liveness::Down).await?;
        Ok::<_, CliError>(elapsed_ms(killed))
    };
    let written = async {
        let tenant = CreateTenant { name: "after".into(), ..Default::default() };
        let mut client = cluster.client(survivors[0]);
        // A write may have succeeded even though its response was lost. The retry then gets a conflict.
        let write = async || match client.call(ops::CreateTenant::at().body(&tenant)).await {
            Ok(_) => Some(()),
            Err(failure) => (failure.class == smartnode_api_types::failure::Class::Conflict).then_some(()),
        };
        cluster.wait_for("the surviving nodes to accept a write", write).await?;
        Ok::<_, CliError>(elapsed_ms(killed))
    };
    let (detected, written) = tokio::join!(detected, written);
    (report.detect_ms, report.write_failover_ms) = (detected?, written?);
    let name = cluster.node_name(victim);
    cluster.progress.print(&format!("both survivors report {name} as down ({} ms after the kill)", report.detect_ms));
    cluster.progress.print(&format!("the ledger accepts writes again ({} ms)", report.write_failover_ms));
    Ok((killed, dead))
}

/// Kills the node that runs the machine and waits until the machine responds from another node. Returns the new node's
/// index.
async fn fail_over(
    cluster: &mut DemoCluster,
    prober: &ExternalClient,
    owner: usize,
    report: &mut Report,
) -> Result<usize> {
    let name = cluster.node_name(owner);
    let before = prober.last_response().map_or(0, |response| response.count);
    cluster
        .progress
        .print(&format!("killing the daemon, supervisor and machine on {name} (the counter is at {before})"));
    let (killed, dead) = kill_node(cluster, owner, report).await?;
    let first = cluster
        .wait_for("the machine to respond from another node", async || prober.first_response_after(dead))
        .await?;
    let took = (first.received_at - killed).as_millis() as u64;
    report.failover_ms = Some(took);
    let successor = self::find_owner(cluster, other_node(&[owner])).await?;
    let successor_name = cluster.node_name(successor);
    cluster.progress.print(&format!("the machine is serving on {successor_name} ({took} ms after the kill)"));
    cluster.progress.print(&format!(
        "the counter restarted at {}: the machine has no volume, so its data stayed on {name}",
        first.count
    ));
    Ok(successor)
}

/// Restarts the dead node.
async fn restart_node(cluster: &mut DemoCluster, index: usize, report: &mut Report) -> Result<()> {
    let started = Instant::now();
    let others: Vec<usize> = (0..NODES).filter(|other| *other != index).collect();
    cluster.start(index, &["start"]).await?;
    cluster.wait_for_node(&others, index, |node| node.liveness == Liveness::Alive).await?;
    report.return_ms = elapsed_ms(started);
    cluster.progress.print(&format!("{} is back ({} ms)", cluster.node_name(index), report.return_ms));
    cluster.wait_for_node(&others, index, is_schedulable).await?;
    cluster.wait_fault_tolerant(others[0]).await.map(drop)
}

/// Moves the machine and measures the outage for the external client.
async fn move_machine(
    cluster: &DemoCluster,
    prober: &ExternalClient,
    from: usize,
    to: usize,
    report: &mut Report,
) -> Result<()> {
    let (from_name, to_name) = (cluster.node_name(from), cluster.node_name(to));
    cluster.progress.print(&format!("moving the machine from {from_name} to {to_name}"));
    let request = MoveMachine { to: Some(to_name.clone()), ..MoveMachine::default() };
    let start_move = async || {
        let started = Instant::now();
        match cluster.client(from).call(ops::MoveMachine::at(TENANT, MACHINE).body(&request)).await {
            // A node that has just returned can be suspected again for a moment.
            Err(failure) if failure.refusal.code == Code::NoNode => None,
            result => Some(result.map(|operation| (started, operation))),
        }
    };
    let (started, operation) = cluster.wait_for(&format!("{to_name} to accept the machine"), start_move).await??;
    cluster.wait_for_operation(from, &operation).await?;
    report.move_ms = Some(elapsed_ms(started));
    let moved = Instant::now();
    cluster.wait_for("the machine to respond after the move", async || prober.first_response_after(moved)).await?;
    let gap = prober.longest_gap(started);
    let (last, first) = gap.ok_or_else(|| {
        CliError::new(
            Exit::Failed,
            "cannot measure the downtime: the machine did not answer any request before the move",
        )
    })?;
    let outage = (first.received_at - last.received_at).as_millis() as u64;
    report.move_outage_ms = Some(outage);
    if first.count <= last.count {
        let message = format!("the move lost data: the counter went from {} to {}", last.count, first.count);
        return Err(CliError::new(Exit::Failed, message));
    }
    cluster.progress.print(&format!(
        "the machine is serving on {to_name} after {outage} ms of downtime; the counter continued from {} to {}",
        last.count, first.count
    ));
    Ok(())
}
