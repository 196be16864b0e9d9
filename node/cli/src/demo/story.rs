//! The steps of the demo.
#![expect(clippy::disallowed_methods, reason = "times the steps of real processes")]

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use axum::http::Method;
use serde_json::json;
use smartnode_api::types::*;
use smartnode_lab::outside::{self, Outside};
use smartnode_lab::{Isolation, counter};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::fabric::{Fabric, NODES, lab_failed, schedulable};
use super::report::Report;

/// Name of the demo's tenant.
pub const TENANT: &str = "demo";
/// Name of the machine.
const MACHINE: &str = "counter";
/// Port of the machine, inside it and published.
const PORT: u16 = 8080;
/// The file in which the machine stores its request count.
const COUNT_FILE: &str = "/data/count";
/// Path of the machine in the API.
const MACHINE_PATH: &str = "/v1/tenants/demo/machines/counter";
/// Most bytes of the machine's answer.
const ANSWER_BYTES_MAX: u64 = 4096;
/// Time-out of a connection through the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Milliseconds since a moment.
pub fn millis(since: Instant) -> u64 {
    since.elapsed().as_millis() as u64
}

/// Runs all steps.
///
/// # Errors
/// The error of a step.
pub async fn tell(fabric: &mut Fabric, program: &Path, left_out: Vec<String>) -> Result<Report> {
    let isolation = match fabric.lab.isolation() {
        Isolation::Namespaces => "namespaces",
        Isolation::Loopback => "loopback",
    };
    let with_machines = left_out.is_empty();
    let mut report = Report { isolation: isolation.into(), nodes: NODES, left_out, ..Report::default() };
    assemble(fabric, &mut report).await?;
    let tenant = CreateTenant { name: TENANT.into(), ..Default::default() };
    let _: Tenant = fabric.client(1).send(Method::POST, "/v1/tenants", &tenant).await?;
    fabric.voice.say("created tenant demo through n2: any node accepts any request");
    if with_machines {
        start_machine(fabric, program, &mut report).await?;
        let addresses = fabric.lab.hosts().iter().map(|host| SocketAddr::new(host.address, PORT)).collect();
        let outside = Outside::start(&fabric.lab.switch(), addresses)?;
        let owner = serving(fabric, &outside).await?;
        let now_at = fail_over(fabric, &outside, owner, &mut report).await?;
        bring_back(fabric, owner, &mut report).await?;
        move_machine(fabric, &outside, now_at, owner, &mut report).await?;
    } else {
        let status: Status = fabric.client(0).get("/v1/status").await?;
        let leader = status.leader.as_deref().unwrap_or("n1");
        let victim = fabric.position(leader)?;
        fabric.voice.say(&format!("killing {leader}, which leads the ledger"));
        kill(fabric, victim, &mut report).await?;
        bring_back(fabric, victim, &mut report).await?;
    }
    Ok(report)
}

/// Creates the cluster: `init`, a token, two joins, and the wait until it tolerates the loss of a node.
///
/// # Errors
/// The error of a step.
pub async fn assemble(fabric: &mut Fabric, report: &mut Report) -> Result<()> {
    for _ in 0..NODES {
        fabric.lab.add_host().map_err(|error| lab_failed(&error))?;
    }
    let begun = Instant::now();
    fabric.start(0, &["init"]).await?;
    report.init_ms = millis(begun);
    fabric.voice.say(&format!("n1 created the cluster ({} ms)", report.init_ms));
    let token = CreateToken { role: Role::Voter, ttl_ms: 600_000, uses: NODES as u32 - 1 };
    let token: NewTokenAnswer = fabric.client(0).send(Method::POST, "/v1/tokens", &token).await?;
    let peer = format!("{}:{}", fabric.lab.host(0).address, smartnode_settings::config::FABRIC_PORT);
    let mut joined = Instant::now();
    for at in 1..NODES {
        let begun = Instant::now();
        fabric.start(at, &["join", &peer, "--token", &token.token]).await?;
        fabric.all_say(&[0], at, schedulable).await?;
        let took = millis(begun);
        fabric.voice.say(&format!("{} joined ({took} ms)", fabric.name(at)));
        report.join_ms = report.join_ms.max(took);
        joined = Instant::now();
    }
    let status = fabric.tolerant(0).await?;
    report.tolerance_ms = millis(joined);
    fabric.voice.say(&format!("{} ({} ms)", status.summary, report.tolerance_ms));
    Ok(())
}

/// Creates the image and the machine.
async fn start_machine(fabric: &mut Fabric, program: &Path, report: &mut Report) -> Result<()> {
    let (program, port) = (program.display().to_string(), PORT.to_string());
    let command = match Path::new(counter::INTERPRETER).exists() {
        true => counter::command(&port, COUNT_FILE).to_vec(),
        false => vec![&program, "counter-server", "--port", &port, "--file", COUNT_FILE],
    };
    let begun = Instant::now();
    let image = CreateImage { name: MACHINE.into(), from_host: vec![command[0].to_owned()] };
    let path = format!("/v1/tenants/{TENANT}/images");
    let mut client = fabric.client(0);
    client.timeout = fabric.patience;
    let image: Image = client.send(Method::POST, &path, &image).await?;
    report.image_ms = Some(millis(begun));
    let size = ::fabric::human::bytes(image.size_bytes);
    fabric.voice.say(&format!("packed image counter from this host: {size} ({} ms)", millis(begun)));

    let mut spec = MachineSpec::with_image(MACHINE);
    spec.command = command.into_iter().map(str::to_owned).collect();
    spec.publish = vec![Publish::new(PORT, PORT)];
    let body = CreateMachine { name: MACHINE.into(), spec, desired: Desired::Running };
    let begun = Instant::now();
    let path = format!("/v1/tenants/{TENANT}/machines");
    let _: Machine = fabric.client(1).send(Method::POST, &path, &body).await?;
    let made: Answer<Machine> = fabric.wait_at(1, &format!("{MACHINE_PATH}?wait=running")).await?;
    report.machine_start_ms = Some(millis(begun));
    let owner = made.item.placement.map(|placement| placement.node).unwrap_or_default();
    fabric.voice.say(&format!("machine counter is running on {owner} ({} ms)", millis(begun)));
    Ok(())
}

/// The index of the node that owns the machine, according to the node `asked`.
async fn owner(fabric: &Fabric, asked: usize) -> Result<usize> {
    let answer: Answer<Machine> = fabric.client(asked).get(MACHINE_PATH).await?;
    let placement = answer.item.placement;
    let placement = placement.ok_or_else(|| CliError::new(Exit::Failed, "the machine has no place"))?;
    fabric.position(&placement.node)
}

/// The index of a node that is not in `taken`.
fn other_than(taken: &[usize]) -> usize {
    (0..NODES).find(|at| !taken.contains(at)).unwrap_or(0)
}

/// Requests the machine from outside, and through a node that does not own it. Returns the owner.
async fn serving(fabric: &Fabric, outside: &Outside) -> Result<usize> {
    let owner = owner(fabric, 0).await?;
    fabric.until("the first answer outside", async || outside.last()).await?;
    let through = other_than(&[owner]);
    let count = read_through(fabric, through).await?;
    let (through, owner_name) = (fabric.name(through), fabric.name(owner));
    fabric.voice.say(&format!("read through {through}: {count} requests counted on {owner_name}'s disk"));
    for at in 0..NODES {
        fabric
            .all_say(&[other_than(&[at])], at, |node| node.gossip.as_ref().is_some_and(|told| told.images > 0))
            .await?;
    }
    fabric.voice.say("every node has a copy of the image");
    Ok(owner)
}

/// Requests the machine as `machine forward` does, through a given node.
async fn read_through(fabric: &Fabric, at: usize) -> Result<u64> {
    let mut client = fabric.client(at);
    let read = async {
        let mut stream = client.upgrade(&format!("{MACHINE_PATH}/forward?port={PORT}"), &json!({})).await?;
        stream.write_all(outside::REQUEST).await?;
        let mut text = String::new();
        stream.take(ANSWER_BYTES_MAX).read_to_string(&mut text).await?;
        outside::count(&text)
            .ok_or_else(|| CliError::new(Exit::Failed, format!("the machine's answer is none: {text:?}")))
    };
    let late = |_| CliError::new(Exit::Timeout, format!("no answer of the machine through {}", fabric.name(at)));
    tokio::time::timeout(READ_TIMEOUT, read).await.map_err(late)?
}

/// Kills a node, and measures when the survivors notice it and can write again. Returns when the kill began and when
/// all processes were dead.
async fn kill(fabric: &mut Fabric, victim: usize, report: &mut Report) -> Result<(Instant, Instant)> {
    let survivors: Vec<usize> = (0..NODES).filter(|at| *at != victim).collect();
    let killed = Instant::now();
    fabric.lab.kill_host(victim);
    let dead = Instant::now();
    let detected = async {
        fabric.all_say(&survivors, victim, |node| node.liveness == Liveness::Down).await?;
        Ok::<_, CliError>(millis(killed))
    };
    let written = async {
        let tenant = CreateTenant { name: "after".into(), ..Default::default() };
        let mut client = fabric.client(survivors[0]);
        // If the answer to a write was lost, the write may have been done. A conflict at the next attempt shows that.
        let write = async || match client.send::<_, Tenant>(Method::POST, "/v1/tenants", &tenant).await {
            Ok(_) => Some(()),
            Err(failure) => (failure.class == smartnode_api::failure::Class::Conflict).then_some(()),
        };
        fabric.until("a write of the survivors", write).await?;
        Ok::<_, CliError>(millis(killed))
    };
    let (detected, written) = tokio::join!(detected, written);
    (report.detect_ms, report.write_failover_ms) = (detected?, written?);
    let name = fabric.name(victim);
    fabric.voice.say(&format!("both survivors report {name} as down ({} ms after the kill)", report.detect_ms));
    fabric.voice.say(&format!("the ledger accepts writes again ({} ms)", report.write_failover_ms));
    Ok((killed, dead))
}

/// Kills the owner, and waits until the machine answers on another node. Returns that node.
async fn fail_over(fabric: &mut Fabric, outside: &Outside, owner: usize, report: &mut Report) -> Result<usize> {
    let name = fabric.name(owner);
    let before = outside.last().map_or(0, |answer| answer.count);
    fabric.voice.say(&format!("killing all of {name}: daemon, supervisor and machine (the counter is at {before})"));
    let (killed, dead) = kill(fabric, owner, report).await?;
    let first = fabric.until("the machine serves elsewhere", async || outside.first(dead)).await?;
    let took = (first.at - killed).as_millis() as u64;
    report.failover_ms = Some(took);
    let successor = self::owner(fabric, other_than(&[owner])).await?;
    let now_at = fabric.name(successor);
    fabric.voice.say(&format!("the machine serves on {now_at} ({took} ms after the kill)"));
    fabric.voice.say(&format!(
        "the counter restarted at {}: the machine has no volume, so its data stayed on {name}",
        first.count
    ));
    Ok(successor)
}

/// Restarts the dead node.
async fn bring_back(fabric: &mut Fabric, at: usize, report: &mut Report) -> Result<()> {
    let begun = Instant::now();
    let others: Vec<usize> = (0..NODES).filter(|other| *other != at).collect();
    fabric.start(at, &["start"]).await?;
    fabric.all_say(&others, at, |node| node.liveness == Liveness::Alive).await?;
    report.return_ms = millis(begun);
    fabric.voice.say(&format!("{} is back ({} ms)", fabric.name(at), report.return_ms));
    fabric.all_say(&others, at, schedulable).await?;
    fabric.tolerant(others[0]).await.map(drop)
}

/// Moves the machine, and measures its outage for the client outside.
async fn move_machine(fabric: &Fabric, outside: &Outside, from: usize, to: usize, report: &mut Report) -> Result<()> {
    let (from_name, to_name) = (fabric.name(from), fabric.name(to));
    fabric.voice.say(&format!("moving the machine from {from_name} to {to_name}"));
    let begun = Instant::now();
    let request = MoveMachine { to: Some(to_name.clone()), ..MoveMachine::default() };
    let operation: Operation =
        fabric.client(from).send(Method::POST, &format!("{MACHINE_PATH}/move"), &request).await?;
    fabric.follow(from, &operation).await?;
    report.move_ms = Some(millis(begun));
    let moved = Instant::now();
    fabric.until("the machine serves where it was moved to", async || outside.first(moved)).await?;
    let silence = outside.silence(begun);
    let (last, first) = silence.ok_or_else(|| CliError::new(Exit::Failed, "no answer was seen before the move"))?;
    let outage = (first.at - last.at).as_millis() as u64;
    report.move_outage_ms = Some(outage);
    if first.count <= last.count {
        let words = format!("the move lost data: the counter was at {} and is at {}", last.count, first.count);
        return Err(CliError::new(Exit::Failed, words));
    }
    fabric.voice.say(&format!(
        "the machine serves on {to_name} after an outage of {outage} ms; the counter continued from {} to {}",
        last.count, first.count
    ));
    Ok(())
}
