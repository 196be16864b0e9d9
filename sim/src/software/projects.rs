//! On every node, a client deploys new versions of one project and occasionally takes it down, while faults hit the
//! nodes that execute the deployments. `invariants::deployments` checks the result.

use std::time::Duration;

use fabric::Digest;
use raft_store::command::Actor;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use smartnode_api_types::backend::Write;
use smartnode_api_types::types::{
    DownProject, ProjectChange, ProjectSource, PruneImages, PullImage, PutProject, UpOptions,
};
use smartnode_daemon::Node;
use smartnode_image_store::images::image::{OriginV1, SourceLayerV1};
use smartnode_image_store::images::service::ImageDetails;
use tokio::time::sleep;

use crate::actor::Boot;
use crate::invariants::deployments::{PROJECT, VERSION_VAR};
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;
use crate::software::service;

/// Delay between a client's requests. Some deployments finish, and some are superseded by the next.
const PAUSE_MS: std::ops::Range<u64> = 2_000..40_000;
/// Probability that a client takes the project down.
const DOWN_CHANCE: f64 = 0.1;
/// Timeout for each wait in a deployment, which must finish within the fault-free phase.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a version is monitored, which must also end within that phase.
const STABLE_MS: u64 = 2_000;

/// The simulated registry's image for a reference. All images share their first layer.
pub fn pulled_image(reference: String) -> ImageDetails {
    let layers = ["base", &reference].map(|id| SourceLayerV1 { digest: id.to_owned(), size: 1, cached: None }).into();
    let digest = Digest::of(reference.as_bytes());
    let origin = Some(OriginV1 { reference, layers, ..OriginV1::default() });
    ImageDetails { digest, size_bytes: 2, entries: 1, config: Default::default(), origin }
}

/// A project with two services, where `web` depends on `db`. Both get `number` as an environment variable.
fn project_version(number: u32) -> ProjectChange {
    let resources = json!({ "reservations": { "cpus": "0.001", "memory": "4m" } });
    let deploy = json!({ "resources": resources, "update_config": { "monitor": "500ms" } });
    let image = format!("registry.test/shop:{number}");
    let db = json!({ "image": image, "environment": { VERSION_VAR: number }, "deploy": deploy });
    let mut web = db.clone();
    web["depends_on"] = json!(["db"]);
    let source = ProjectSource { compose: json!({ "services": { "db": db, "web": web } }), ..Default::default() };
    let options = UpOptions { stable_ms: Some(STABLE_MS), ..UpOptions::default() };
    ProjectChange::Up(Box::new(PutProject { source, options, ..PutProject::default() }))
}

/// Runs on one node until the fault-free phase.
pub async fn run(boot: &Boot, node: &Node, budget: &Budget, roster: &Roster) {
    let ledger = node.cluster().ledger();
    let mut rng = StdRng::seed_from_u64(boot.seed.rotate_left(17));
    loop {
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        if boot.recorder.world_us() >= boot.calm_us || !is_full_replica(ledger) || !budget.try_spend() {
            return;
        }
        while let Some(command) = service::setup_command(ledger) {
            if ledger.write(Actor::system(ledger.node()), None, command).await.is_err() {
                break;
            }
        }
        let change = if rng.random_bool(DOWN_CHANCE) {
            ProjectChange::Down(DownProject::default())
        } else {
            project_version(rng.random())
        };
        let write =
            Write { caller: node.requests().root_caller(), idempotency: None, if_revision: None, dry_run: false };
        let result = node.deployer().change_project(&write, (&service::tenant(), PROJECT), change, WAIT_TIMEOUT).await;
        let outcome = result.map_or_else(|failure| failure.refusal.code.to_string(), |_| "started".to_owned());
        boot.recorder.event(format_args!("client update of project {PROJECT}: {outcome}"));
        // Pull an image that nothing uses, then prune while the deployment runs.
        let unused = PullImage { reference: Some("registry.test/unused".to_owned()), ..PullImage::default() };
        let name = format!("unused-{}", rng.random::<u32>()).parse().expect("a valid name");
        let _ = node.images().pull_image(&write, &service::tenant(), &name, unused).await;
        sleep(Duration::from_millis(rng.random_range(0..1_000))).await;
        let request = PruneImages { all: false, min_age_ms: Some(0) };
        if let Ok(pruned) = node.images().prune(&write, &service::tenant(), request).await {
            boot.recorder.event(format_args!("client pruned {} images", pruned.images.len()));
            if !pruned.images.is_empty() {
                roster.record_coverage("image-pruned");
            }
        }
    }
}
