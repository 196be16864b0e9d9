//! `smartnode demo --app`: a JavaScript shop on the demo's nodes, which stays available during updates and the loss of
//! a node.
#![expect(clippy::disallowed_methods, reason = "times the steps of real processes, and writes the demo's own files")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use ::fabric::model::{KV_SOCKET, NODE_SOCKETS};
use axum::http::Method;
use serde::Serialize;
use serde_json::{Value, json};
use smartnode_api::types::{Answer, CreateImage, CreateTenant, Image, RolloutState, Service, Tenant};
use smartnode_lab::customers::{Customers, Tally};
use smartnode_platform::program::Program;
use smartnode_settings::error::{CliError, Exit, Result};

use super::fabric::{Fabric, NODES};
use super::report::{Report, time};
use super::story::{TENANT, assemble, millis};

/// The shop's source.
const SOURCE: &str = include_str!("shop.js");
/// Name of its service and of its image.
const NAME: &str = "shop";
/// Path of the service in the API.
const SERVICE: &str = "/v1/tenants/demo/services/shop";
/// Port of the shop, inside the machine and published.
const PORT: u16 = 8080;
/// Number of machines after scaling.
const MACHINES: usize = 3;
/// The indexes of all nodes.
static ALL: [usize; NODES] = [0, 1, 2];

/// The measured results. Customers send requests to every node all the time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ShopReport {
    /// Number of nodes.
    pub nodes: usize,
    /// From packing the image until the shop's first machine is ready.
    pub deploy_ms: u64,
    /// From one ready machine to three.
    pub scale_ms: u64,
    /// Time to update all three machines.
    pub update_ms: u64,
    /// Requests during the update.
    pub update_requests: u64,
    /// Failed requests during the update.
    pub update_failed: u64,
    /// Time until an update to a broken release was rolled back.
    pub rollback_ms: u64,
    /// Requests during the rollback.
    pub rollback_requests: u64,
    /// Failed requests during the rollback.
    pub rollback_failed: u64,
    /// From the kill of a node until three machines are ready on the others.
    pub restore_ms: u64,
    /// Requests to the other nodes meanwhile.
    pub death_requests: u64,
    /// Failed requests to the other nodes meanwhile.
    pub death_failed: u64,
    /// The longest time without a good answer at one of the other nodes.
    pub death_silence_ms: u64,
    /// Confirmed orders. All of them still exist at the end.
    pub orders: usize,
}

impl ShopReport {
    /// Rows of the table that is printed at the end.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let failed = |failed: u64, asked: u64| format!("{failed} of {asked}");
        let rows = [
            ("deploy the shop (packing to ready)", time(self.deploy_ms)),
            ("scale it from one machine to three", time(self.scale_ms)),
            ("update all three to another release", time(self.update_ms)),
            ("requests that failed meanwhile", failed(self.update_failed, self.update_requests)),
            ("take back an update that does not start", time(self.rollback_ms)),
            ("requests that failed meanwhile", failed(self.rollback_failed, self.rollback_requests)),
            ("replace what a dead node had (kill to ready)", time(self.restore_ms)),
            ("requests to the other nodes that failed meanwhile", failed(self.death_failed, self.death_requests)),
            ("longest time without an answer there", time(self.death_silence_ms)),
            ("orders taken, and there at the end", self.orders.to_string()),
        ];
        rows.into_iter().map(|(what, measured)| vec![what.to_owned(), measured]).collect()
    }
}

/// Runs all steps.
///
/// # Errors
/// The error of a step.
pub async fn tell(fabric: &mut Fabric, program: &Path, left_out: Vec<String>) -> Result<ShopReport> {
    if let Some(why) = left_out.first() {
        return Err(CliError::new(Exit::Failed, format!("the shop runs in machines, and there are none here: {why}"))
            .hint("smartnode demo shows what can be shown without them"));
    }
    assemble(fabric, &mut Report::default()).await?;
    let tenant = CreateTenant { name: TENANT.into(), ..Default::default() };
    let _: Tenant = fabric.client(0).send(Method::POST, "/v1/tenants", &tenant).await?;
    let mut report = ShopReport { nodes: NODES, ..ShopReport::default() };
    deploy(fabric, program, &mut report).await?;
    let nodes = fabric.lab.hosts().iter().map(|host| SocketAddr::new(host.address, PORT)).collect();
    let customers = Customers::start(fabric.lab.switch(), nodes)?;
    told(fabric, &customers, "release 1").await?;
    fabric.voice.say("customers ask for it at every node, all the time, and order");
    report.scale_ms = change(fabric, &json!({ "replicas": MACHINES })).await?;
    fabric.voice.say(&format!("it has {MACHINES} machines ({} ms)", report.scale_ms));
    update(fabric, &customers, &mut report).await?;
    take_back(fabric, program, &customers, &mut report).await?;
    lose_a_node(fabric, &customers, &mut report).await?;
    count_orders(fabric, &customers, &mut report).await?;
    Ok(report)
}

/// Packs the shop and this program, which runs it, into an image, and starts one machine.
async fn deploy(fabric: &Fabric, program: &Path, report: &mut ShopReport) -> Result<()> {
    let modules = [("main.js".to_owned(), SOURCE.to_owned())].into();
    let packed = Program { main: "main.js".to_owned(), modules, map: None }.packed();
    let file = fabric.lab.host(0).data_dir.with_file_name("shop.json");
    std::fs::write(&file, packed)?;
    let begun = Instant::now();
    let (program, file) = (program.display().to_string(), file.display().to_string());
    let image = CreateImage { name: NAME.into(), from_host: vec![program.clone(), file.clone()] };
    let mut client = fabric.client(0);
    client.timeout = fabric.patience;
    let _: Image = client.send(Method::POST, &format!("/v1/tenants/{TENANT}/images"), &image).await?;
    let machine = json!({
        "image": NAME,
        "command": command(&program, &file),
        "env": { "APP_VAR_RELEASE": "1" },
        "kv": NAME,
        "publish": [{ "host_port": PORT, "machine_port": PORT }],
        "health": { "test": ["HTTP", PORT.to_string(), "/"], "interval_ms": 1_000, "retries": 3 },
    });
    let update = json!({ "monitor_ms": 1_000, "drain_ms": 2_000 });
    let body = json!({ "name": NAME, "spec": { "machine": machine, "replicas": 1, "update": update } });
    let _: Service = fabric.client(1).send(Method::POST, &format!("/v1/tenants/{TENANT}/services"), &body).await?;
    let _: Value = fabric.wait_at(1, &format!("{SERVICE}?wait=ready")).await?;
    report.deploy_ms = millis(begun);
    fabric.voice.say(&format!("a shop is deployed ({} ms)", report.deploy_ms));
    Ok(())
}

fn command(program: &str, file: &str) -> Value {
    let (listen, kv) = (format!("0.0.0.0:{PORT}"), format!("{NODE_SOCKETS}/{KV_SOCKET}"));
    json!([program, "app-server", "--packed", file, "--listen", listen, "--kv", kv])
}

/// Waits until the customers at all nodes have got this answer.
async fn told(fabric: &Fabric, customers: &Customers, words: &str) -> Result<()> {
    fabric.until(&format!("{words} at every node"), async || customers.are_told(&ALL, words).then_some(())).await
}

/// Changes the service, waits until all machines are ready, and returns the duration in milliseconds.
async fn change(fabric: &Fabric, spec: &Value) -> Result<u64> {
    let begun = Instant::now();
    let _: Value = fabric.client(0).send(Method::PATCH, SERVICE, &json!({ "spec": spec })).await?;
    let _: Value = fabric.wait_at(0, &format!("{SERVICE}?wait=ready")).await?;
    Ok(millis(begun))
}

/// Updates the shop while customers use it.
async fn update(fabric: &Fabric, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let begun = Instant::now();
    report.update_ms = change(fabric, &json!({ "machine": { "env": { "APP_VAR_RELEASE": "2" } } })).await?;
    told(fabric, customers, "release 2").await?;
    let Tally { asked, failed, .. } = customers.tally(begun, &ALL);
    (report.update_requests, report.update_failed) = (asked, failed);
    fabric.voice.say(&format!(
        "another release has replaced it, machine by machine ({} ms): {failed} of {asked} requests have failed",
        report.update_ms
    ));
    Ok(())
}

/// Updates the shop to a release that does not start. The service must roll back by itself.
async fn take_back(fabric: &Fabric, program: &Path, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let begun = Instant::now();
    let missing = command(&program.display().to_string(), "/none.json");
    let changed = change(fabric, &json!({ "machine": { "command": missing } })).await;
    report.rollback_ms = millis(begun);
    let Err(error) = changed else {
        return Err(CliError::new(Exit::Failed, "a release that does not start was taken for a good one"));
    };
    let service: Answer<Service> = fabric.client(0).get(SERVICE).await?;
    if service.item.rollout.state != RolloutState::RolledBack {
        return Err(error);
    }
    let ended = Instant::now();
    let answered = async || ALL.iter().all(|node| customers.tally(ended, &[*node]).asked > 0).then_some(());
    fabric.until("the requests in flight", answered).await?;
    let Tally { asked, failed, .. } = customers.tally(begun, &ALL);
    (report.rollback_requests, report.rollback_failed) = (asked, failed);
    fabric.voice.say(&format!(
        "a release that does not start was taken back ({} ms): {failed} of {asked} requests have failed",
        report.rollback_ms
    ));
    Ok(())
}

/// Kills a node, and waits until the other nodes run all machines.
async fn lose_a_node(fabric: &mut Fabric, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let (victim, others) = (NODES - 1, &ALL[..NODES - 1]);
    let name = fabric.name(victim);
    fabric.voice.say(&format!("killing all of {name}"));
    customers.expect_outage();
    let killed = Instant::now();
    fabric.lab.kill_host(victim);
    let mut client = fabric.client(0);
    let restored = async || {
        let service: Answer<Service> = client.get(SERVICE).await.ok()?;
        let elsewhere = |node: &Option<String>| node.as_ref().is_some_and(|node| *node != name);
        let ready = service.item.machines.iter().filter(|machine| machine.ready && elsewhere(&machine.node));
        (ready.count() >= MACHINES).then_some(())
    };
    fabric.until("three machines on the other nodes", restored).await?;
    report.restore_ms = millis(killed);
    let Tally { asked, failed, silence } = customers.tally(killed, others);
    (report.death_requests, report.death_failed) = (asked, failed);
    report.death_silence_ms = silence.as_millis() as u64;
    fabric.voice.say(&format!(
        "the others have {MACHINES} machines again ({} ms): {failed} of {asked} requests to them have failed, and none \
         was without an answer for longer than {} ms",
        report.restore_ms, report.death_silence_ms
    ));
    Ok(())
}

/// Checks that every confirmed order exists, including those that the dead node has confirmed.
async fn count_orders(fabric: &Fabric, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let taken = customers.orders();
    let are_there = async || {
        let answer = customers.read(0, "/orders").ok()?;
        let there: BTreeSet<&str> = answer.lines().collect();
        taken.iter().all(|order| there.contains(order.as_str())).then_some(())
    };
    fabric.until("every order that was taken", are_there).await?;
    report.orders = taken.len();
    fabric.voice.say(&format!("all {} orders that customers were promised are there", report.orders));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_figure_has_its_row() {
        let report = ShopReport { update_requests: 900, orders: 70, ..ShopReport::default() };
        let rows = report.rows();
        assert!(rows.iter().any(|row| row[1] == "0 of 900") && rows.last().is_some_and(|row| row[1] == "70"));
    }
}
