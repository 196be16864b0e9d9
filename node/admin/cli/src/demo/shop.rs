//! `smartnode demo --app`: a JavaScript shop on the demo's nodes, which stays available during updates and the loss of
//! a node.
#![expect(clippy::disallowed_methods, reason = "times the steps of real processes, and writes the demo's own files")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use fabric::model::{KV_SOCKET, NODE_SOCKETS_DIR};
use serde::Serialize;
use serde_json::{Value, json};
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateImage, CreateTenant, RolloutState};
use smartnode_js_engine::program::Program;
use smartnode_lab::customers::{Customers, RequestStats};
use smartnode_settings::error::{CliError, Exit, Result};

use super::cluster::{DemoCluster, NODES};
use super::failover::{TENANT, bootstrap, elapsed_ms};
use super::report::{Report, format_ms};

const SOURCE: &str = include_str!("shop.js");
/// Name of the shop's service and image.
const NAME: &str = "shop";
/// The shop's listening port, which is also its published port on the nodes.
const PORT: u16 = 8080;
/// Number of machines after scaling.
const MACHINES: usize = 3;
/// The indexes of all nodes.
static ALL_NODES: [usize; NODES] = [0, 1, 2];

/// Results of the shop demo, measured while simulated customers continuously send requests to every node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ShopReport {
    pub nodes: usize,
    /// From packing the image until the shop's first machine is ready.
    pub deploy_ms: u64,
    /// Time to scale from one ready machine to three.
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
    /// Requests to the surviving nodes during the recovery.
    pub death_requests: u64,
    /// Failed requests to the surviving nodes during the recovery.
    pub death_failed: u64,
    /// The longest time without a successful response on any surviving node.
    pub death_silence_ms: u64,
    /// Number of orders that the shop confirmed. The demo verifies at the end that none was lost.
    pub orders: usize,
}

impl ShopReport {
    /// Rows of the table that is printed at the end.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let failed = |failed: u64, requests: u64| format!("{failed} of {requests}");
        let rows = [
            ("deploy the shop (from building the image until ready)", format_ms(self.deploy_ms)),
            ("scale it from one machine to three", format_ms(self.scale_ms)),
            ("update all three to a new release", format_ms(self.update_ms)),
            ("failed requests during the update", failed(self.update_failed, self.update_requests)),
            ("roll back a broken release", format_ms(self.rollback_ms)),
            ("failed requests during the rollback", failed(self.rollback_failed, self.rollback_requests)),
            ("replace a dead node's machines (until ready)", format_ms(self.restore_ms)),
            ("failed requests to the surviving nodes", failed(self.death_failed, self.death_requests)),
            ("longest response gap on the surviving nodes", format_ms(self.death_silence_ms)),
            ("orders confirmed and verified", self.orders.to_string()),
        ];
        rows.into_iter().map(|(what, measured)| vec![what.to_owned(), measured]).collect()
    }
}

pub(crate) async fn run(cluster: &mut DemoCluster, binary: &Path, skipped: Vec<String>) -> Result<ShopReport> {
    if let Some(why) = skipped.first() {
        return Err(CliError::new(Exit::Failed, format!("this host cannot run the shop's machines ({why})"))
            .hint("run the basic demo instead: smartnode demo"));
    }
    bootstrap(cluster, &mut Report::default()).await?;
    let tenant = CreateTenant { name: TENANT.into(), ..Default::default() };
    cluster.client(0).call(ops::CreateTenant::at().body(&tenant)).await?;
    let mut report = ShopReport { nodes: NODES, ..ShopReport::default() };
    deploy(cluster, binary, &mut report).await?;
    let nodes = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, PORT)).collect();
    let customers = Customers::start(cluster.lab.switch_namespace(), nodes)?;
    wait_for_response(cluster, &customers, "release 1").await?;
    cluster.progress.print("simulated customers are browsing and ordering through every node");
    report.scale_ms = patch_service(cluster, &json!({ "replicas": MACHINES })).await?;
    cluster.progress.print(&format!("scaled the shop to {MACHINES} machines ({} ms)", report.scale_ms));
    rolling_update(cluster, &customers, &mut report).await?;
    roll_back(cluster, binary, &customers, &mut report).await?;
    kill_node(cluster, &customers, &mut report).await?;
    verify_orders(cluster, &customers, &mut report).await?;
    Ok(report)
}

/// Packs the shop and the smartnode binary into an image, and starts one machine.
async fn deploy(cluster: &DemoCluster, binary: &Path, report: &mut ShopReport) -> Result<()> {
    let modules = [("main.js".to_owned(), SOURCE.to_owned())].into();
    let packed = Program { main: "main.js".to_owned(), modules, map: None }.pack();
    let file = cluster.lab.host(0).data_dir.with_file_name("shop.json");
    std::fs::write(&file, packed)?;
    let started = Instant::now();
    let (binary, file) = (binary.display().to_string(), file.display().to_string());
    let image = CreateImage { name: NAME.into(), from_host: vec![binary.clone(), file.clone()] };
    let mut client = cluster.client(0);
    client.timeout = cluster.timeout;
    client.call(ops::CreateImage::at(TENANT).body(&image)).await?;
    let machine = json!({
        "image": NAME,
        "command": server_command(&binary, &file),
        "env": { "APP_VAR_RELEASE": "1" },
        "kv": NAME,
        "publish": [{ "host_port": PORT, "machine_port": PORT }],
        "health": { "test": ["HTTP", PORT.to_string(), "/"], "interval_ms": 1_000, "retries": 3 },
    });
    let update = json!({ "monitor_ms": 1_000, "drain_ms": 2_000 });
    let body = json!({ "name": NAME, "spec": { "machine": machine, "replicas": 1, "update": update } });
    cluster.client(1).call(ops::CreateService::at(TENANT).partial_body(&body)).await?;
    let _: Value = cluster.long_poll(1, ops::GetService::at(TENANT, NAME).wait("ready")).await?;
    report.deploy_ms = elapsed_ms(started);
    cluster.progress.print(&format!("deployed the shop ({} ms)", report.deploy_ms));
    Ok(())
}

fn server_command(binary: &str, file: &str) -> Value {
    let (listen, kv) = (format!("0.0.0.0:{PORT}"), format!("{NODE_SOCKETS_DIR}/{KV_SOCKET}"));
    json!([binary, "app-server", "--packed", file, "--listen", listen, "--kv", kv])
}

/// Waits until customers have received the `expected` response through every node.
async fn wait_for_response(cluster: &DemoCluster, customers: &Customers, expected: &str) -> Result<()> {
    cluster
        .wait_for(&format!("{expected} on every node"), async || {
            customers.all_responded(&ALL_NODES, expected).then_some(())
        })
        .await
}

/// Changes the service, waits until all machines are ready, and returns the duration in milliseconds.
async fn patch_service(cluster: &DemoCluster, spec: &Value) -> Result<u64> {
    let started = Instant::now();
    let _: Value =
        cluster.client(0).call_as(ops::UpdateService::at(TENANT, NAME).partial_body(&json!({ "spec": spec }))).await?;
    let _: Value = cluster.long_poll(0, ops::GetService::at(TENANT, NAME).wait("ready")).await?;
    Ok(elapsed_ms(started))
}

/// Updates the shop while customers use it.
async fn rolling_update(cluster: &DemoCluster, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let started = Instant::now();
    report.update_ms = patch_service(cluster, &json!({ "machine": { "env": { "APP_VAR_RELEASE": "2" } } })).await?;
    wait_for_response(cluster, customers, "release 2").await?;
    let RequestStats { total: requests, failed, .. } = customers.stats(started, &ALL_NODES);
    (report.update_requests, report.update_failed) = (requests, failed);
    cluster
        .progress
        .print(&format!("rolling update finished ({} ms): {failed} of {requests} requests failed", report.update_ms));
    Ok(())
}

/// Updates the shop to a release that does not start. The service must roll back by itself.
async fn roll_back(cluster: &DemoCluster, binary: &Path, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let started = Instant::now();
    let missing = server_command(&binary.display().to_string(), "/none.json");
    let result = patch_service(cluster, &json!({ "machine": { "command": missing } })).await;
    report.rollback_ms = elapsed_ms(started);
    let Err(error) = result else {
        return Err(CliError::new(Exit::Failed, "a broken release was reported as healthy"));
    };
    let service = cluster.client(0).call(ops::GetService::at(TENANT, NAME)).await?;
    if service.item.rollout.state != RolloutState::RolledBack {
        return Err(error);
    }
    let ended = Instant::now();
    let all_responded = async || ALL_NODES.iter().all(|node| customers.stats(ended, &[*node]).total > 0).then_some(());
    cluster.wait_for("the requests in flight", all_responded).await?;
    let RequestStats { total: requests, failed, .. } = customers.stats(started, &ALL_NODES);
    (report.rollback_requests, report.rollback_failed) = (requests, failed);
    cluster.progress.print(&format!(
        "rolled back a broken release ({} ms): {failed} of {requests} requests failed",
        report.rollback_ms
    ));
    Ok(())
}

/// Kills a node, and waits until the other nodes run all machines.
async fn kill_node(cluster: &mut DemoCluster, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let (victim, survivors) = (NODES - 1, &ALL_NODES[..NODES - 1]);
    let name = cluster.node_name(victim);
    cluster.progress.print(&format!("killing all processes on {name}"));
    customers.expect_outage();
    let killed = Instant::now();
    cluster.lab.kill_host(victim);
    let mut client = cluster.client(0);
    let restored = async || {
        let service = client.call(ops::GetService::at(TENANT, NAME)).await.ok()?;
        let elsewhere = |node: Option<&str>| node.is_some_and(|node| node != name);
        let ready = service.item.machines.iter().filter(|machine| machine.ready && elsewhere(machine.node.as_deref()));
        (ready.count() >= MACHINES).then_some(())
    };
    cluster.wait_for("three machines on the other nodes", restored).await?;
    report.restore_ms = elapsed_ms(killed);
    let RequestStats { total: requests, failed, longest_gap: silence } = customers.stats(killed, survivors);
    (report.death_requests, report.death_failed) = (requests, failed);
    report.death_silence_ms = silence.as_millis() as u64;
    cluster.progress.print(&format!(
        "{MACHINES} machines are ready on the surviving nodes ({} ms): {failed} of {requests} requests failed; \
         longest response gap {} ms",
        report.restore_ms, report.death_silence_ms
    ));
    Ok(())
}

/// Checks that every confirmed order exists, including those that the dead node has confirmed.
async fn verify_orders(cluster: &DemoCluster, customers: &Customers, report: &mut ShopReport) -> Result<()> {
    let confirmed = customers.orders();
    let all_stored = async || {
        let response = customers.get(0, "/orders").ok()?;
        let stored: BTreeSet<&str> = response.lines().collect();
        confirmed.iter().all(|order| stored.contains(order.as_str())).then_some(())
    };
    cluster.wait_for("all confirmed orders to be readable", all_stored).await?;
    report.orders = confirmed.len();
    cluster.progress.print(&format!("verified all {} confirmed orders", report.orders));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_rows_contain_the_measurements() {
        let report = ShopReport { update_requests: 900, orders: 70, ..ShopReport::default() };
        let rows = report.rows();
        assert!(rows.iter().any(|row| row[1] == "0 of 900") && rows.last().is_some_and(|row| row[1] == "70"));
    }
}
