//! `smartnode demo --sites`: links two sites, moves a machine with its volume between them, and loses one site.
#![expect(clippy::disallowed_methods, reason = "times the steps of real processes")]

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::*;
use smartnode_lab::external_client::{CounterResponse, ExternalClient};
use smartnode_settings::error::{CliError, Exit, Result};

use super::cluster::{DemoCluster, lab_error};
use super::failover::{MACHINE, PORT, TENANT, elapsed_ms, pack_counter};
use super::report::format_ms;

/// The sites' names, by the index of their only node.
pub(crate) const SITES: [&str; 2] = ["fra", "ams"];
const FRA: usize = 0;
const AMS: usize = 1;
const VOLUME: &str = "data";
const VOLUME_BYTES: u64 = 64 << 20;
const SYNC_INTERVAL_MS: u64 = 1_000;

/// The results of one run. Durations are in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct SitesReport {
    /// From the invitation until both sites report the link as connected.
    pub link_ms: u64,
    /// Duration of `machine move --site`, including the transfer of the image and the volume.
    pub move_ms: u64,
    /// From the external client's last response from one site to its first response from the other.
    pub move_outage_ms: u64,
    /// Acknowledged writes that the move lost. The demo fails unless this is 0.
    pub move_lost_writes: u64,
    /// From `standby create` until the first sync is complete.
    pub standby_ms: u64,
    /// The age that the standby reported before its promotion.
    pub standby_age_ms: u64,
    /// From the forced promotion until the surviving site responds to the external client.
    pub promote_ms: u64,
    /// Acknowledged writes that had not reached the standby.
    pub promote_lost_writes: u64,
}

impl SitesReport {
    /// Rows of the table that is printed at the end.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let rows = [
            ("link two sites (until both are connected)", format_ms(self.link_ms)),
            ("move a machine with its image and volume (total time)", format_ms(self.move_ms)),
            ("downtime during the move (seen by a client)", format_ms(self.move_outage_ms)),
            ("acknowledged writes lost by the move", self.move_lost_writes.to_string()),
            ("create a standby (until the first sync)", format_ms(self.standby_ms)),
            ("age of the standby after the loss of a site", format_ms(self.standby_age_ms)),
            ("force a promotion (until the other site responds)", format_ms(self.promote_ms)),
            ("acknowledged writes lost with the site", self.promote_lost_writes.to_string()),
        ];
        rows.into_iter().map(|(step, value)| vec![step.to_owned(), value]).collect()
    }
}

/// One external client for each site, by site index.
type Clients = [ExternalClient; 2];

pub(crate) async fn run(cluster: &mut DemoCluster, binary: &Path, skipped: Vec<String>) -> Result<SitesReport> {
    if let Some(why) = skipped.first() {
        return Err(CliError::new(Exit::Failed, format!("this host cannot run the demo's machine ({why})"))
            .hint("run the basic demo instead: smartnode demo"));
    }
    let mut report = SitesReport::default();
    start_sites(cluster).await?;
    link_sites(cluster, &mut report).await?;
    start_machine(cluster, binary).await?;
    let start_client = |site| {
        let address = SocketAddr::new(cluster.lab.host(site).address, PORT);
        ExternalClient::start(&cluster.lab.switch_namespace(), vec![address])
    };
    let clients = [start_client(FRA)?, start_client(AMS)?];
    cluster.wait_for("the first response to the external client", async || clients[FRA].last_response()).await?;
    cluster.progress.print("a client sends a request to each site every 10 ms; each response is a write to the volume");
    move_machine(cluster, &clients, &mut report).await?;
    create_standby(cluster, &mut report).await?;
    lose_site(cluster, &clients, &mut report).await?;
    Ok(report)
}

/// Creates two independent clusters, each with the demo's tenant.
async fn start_sites(cluster: &mut DemoCluster) -> Result<()> {
    for (index, site) in SITES.into_iter().enumerate() {
        cluster.lab.add_host().map_err(|error| lab_error(&error))?;
        let started = Instant::now();
        cluster.start(index, &["init"]).await?;
        // Requests from another site have only the tenant's rights, so the tenant needs the port.
        let tenant = CreateTenant { name: TENANT.into(), ports: Some(vec![PORT.to_string()]), ..Default::default() };
        cluster.client(index).call(ops::CreateTenant::at().body(&tenant)).await?;
        let (node, took) = (cluster.node_name(index), elapsed_ms(started));
        cluster.progress.print(&format!("{node} created site {site}, a cluster of its own ({took} ms)"));
    }
    Ok(())
}

async fn link_sites(cluster: &DemoCluster, report: &mut SitesReport) -> Result<()> {
    let started = Instant::now();
    let grant = SiteGrant { tenants: vec![TENANT.into()], volumes: true, ..SiteGrant::default() };
    let invite = InviteSite { grant: Some(grant), ..InviteSite::default() };
    let invitation = cluster.client(AMS).call(ops::InviteSite::at("fra").body(&invite)).await?;
    let link = LinkSite { token: invitation.token, mutual: true, ..LinkSite::default() };
    cluster.client(FRA).call(ops::LinkSite::at("ams").body(&link)).await?;
    for (observer, peer) in [(FRA, AMS), (AMS, FRA)] {
        let mut client = cluster.client(observer);
        let is_connected = async || {
            let site = client.call(ops::GetSite::at(SITES[peer])).await.ok()?.item;
            (site.state == SiteState::Connected && site.remote_grant.volumes).then_some(())
        };
        cluster.wait_for(&format!("{} to connect to {}", SITES[observer], SITES[peer]), is_connected).await?;
    }
    report.link_ms = elapsed_ms(started);
    cluster.progress.print(&format!("linked fra and ams for tenant {TENANT} ({} ms)", report.link_ms));
    Ok(())
}

/// Starts the counter at `fra`, with its count on a volume.
async fn start_machine(cluster: &DemoCluster, binary: &Path) -> Result<()> {
    let mut spec = pack_counter(cluster, binary).await?;
    spec.volumes = vec![format!("{VOLUME}:/data")];
    let (started, mut client) = (Instant::now(), cluster.client(FRA));
    let volume = json!({ "name": VOLUME, "size_bytes": VOLUME_BYTES });
    client.call(ops::CreateVolume::at(TENANT).partial_body(&volume)).await?;
    let machine = CreateMachine { name: MACHINE.into(), spec, desired: Desired::Running };
    client.call(ops::CreateMachine::at(TENANT).body(&machine)).await?;
    let _: ItemResponse<Machine> = cluster.long_poll(FRA, ops::GetMachine::at(TENANT, MACHINE).wait("running")).await?;
    cluster.progress.print(&format!("machine counter is running at fra with a volume ({} ms)", elapsed_ms(started)));
    Ok(())
}

/// Waits until the site `to` responds. Returns the other site's last response, and that first one.
async fn wait_for_handover(
    cluster: &DemoCluster,
    clients: &Clients,
    (from, to): (usize, usize),
    since: Instant,
) -> Result<(CounterResponse, CounterResponse)> {
    let responses = async || {
        let first = clients[to].first_response_after(since)?;
        Some((clients[from].last_response()?, first))
    };
    cluster.wait_for(&format!("the machine to respond at {}", SITES[to]), responses).await
}

/// The acknowledged increments that are missing from the first count after a handover.
fn lost_writes(last: CounterResponse, first: CounterResponse) -> u64 {
    (last.count + 1).saturating_sub(first.count)
}

async fn move_machine(cluster: &DemoCluster, clients: &Clients, report: &mut SitesReport) -> Result<()> {
    cluster.progress.print("moving the machine from fra to ams");
    let started = Instant::now();
    let request = MoveMachine { site: Some(SITES[AMS].into()), ..MoveMachine::default() };
    let operation = cluster.client(FRA).call(ops::MoveMachine::at(TENANT, MACHINE).body(&request)).await?;
    cluster.wait_for_operation(FRA, &operation).await?;
    report.move_ms = elapsed_ms(started);
    let (last, first) = wait_for_handover(cluster, clients, (FRA, AMS), started).await?;
    report.move_outage_ms = first.received_at.saturating_duration_since(last.received_at).as_millis() as u64;
    report.move_lost_writes = lost_writes(last, first);
    if report.move_lost_writes > 0 {
        let message = format!("the move lost data: the counter went from {} to {}", last.count, first.count);
        return Err(CliError::new(Exit::Failed, message));
    }
    cluster.progress.print(&format!(
        "the machine is serving at ams after {} ms of downtime; the counter continued from {} to {}",
        report.move_outage_ms, last.count, first.count
    ));
    Ok(())
}

async fn create_standby(cluster: &DemoCluster, report: &mut SitesReport) -> Result<()> {
    let (started, mut client) = (Instant::now(), cluster.client(AMS));
    let request = PutStandby { site: SITES[FRA].into(), every_ms: Some(SYNC_INTERVAL_MS), ..PutStandby::default() };
    let operation = client.call(ops::PutStandby::at(TENANT, MACHINE).body(&request)).await?;
    cluster.wait_for_operation(AMS, &operation).await?;
    report.standby_ms = elapsed_ms(started);
    cluster.progress.print(&format!("fra has a standby that is synced every second ({} ms)", report.standby_ms));
    Ok(())
}

/// Kills the site that runs the machine, and promotes the standby at the other one.
async fn lose_site(cluster: &mut DemoCluster, clients: &Clients, report: &mut SitesReport) -> Result<()> {
    // A kill right after the first sync would understate the usual loss.
    tokio::time::sleep(Duration::from_millis(SYNC_INTERVAL_MS * 3 / 2)).await;
    cluster.progress.print("killing site ams: its daemon, supervisor and machine");
    cluster.lab.kill_host(AMS);
    let mut client = cluster.client(FRA);
    let age = async || client.call(ops::GetStandby::at(TENANT, MACHINE)).await.ok()?.item.age_ms;
    report.standby_age_ms = cluster.wait_for("fra to report the age of its standby", age).await?;
    cluster.progress.print(&format!("the standby at fra is at most {} ms old", report.standby_age_ms));
    cluster.progress.print("forcing a promotion: fra cannot distinguish a lost site from a partition");
    let started = Instant::now();
    let request = PromoteStandby { force: true, ..PromoteStandby::default() };
    let operation = client.call(ops::PromoteStandby::at(TENANT, MACHINE).body(&request)).await?;
    cluster.wait_for_operation(FRA, &operation).await?;
    let (last, first) = wait_for_handover(cluster, clients, (AMS, FRA), started).await?;
    report.promote_ms = (first.received_at - started).as_millis() as u64;
    report.promote_lost_writes = lost_writes(last, first);
    cluster.progress.print(&format!(
        "the machine is serving at fra ({} ms); the counter went from {} to {}: {} writes were not yet synced",
        report.promote_ms, last.count, first.count, report.promote_lost_writes
    ));
    Ok(())
}
