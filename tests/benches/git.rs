//! The time from a push to Gitea to the new response.

use std::time::Instant;

use anyhow::{Context, Result};
use serde_json::json;
use smartnode_tests::Cluster;
use smartnode_tests::builds::write_context;
use smartnode_tests::git::{Source, WEB_SERVER, add_domains, wait_page};
use smartnode_tests::gitea::{Gitea, HOOK_HOST};
use smartnode_tests::report::{Goal, Row, Statistic};

use crate::ProgressLog;
use crate::nodes::ms_since;

const ROUNDS: usize = 5;
const STEPS: &str = "COPY server.pl /\nCOPY version /\nCMD [\"perl\", \"/server.pl\"]\n";

/// The same change without git: `image build`, then a service update until its new machine is healthy and responds.
fn build_and_update(cluster: &Cluster, version: &str, is_first: bool) -> Result<f64> {
    std::fs::write(cluster.path("plain/version"), version)?;
    let start = Instant::now();
    cluster.run_ok(&format!("image build -t plain {}", cluster.path("plain").display()));
    cluster.run_ok(match is_first {
        true => "service create plain --image plain --domain plain.test=8000 --update-monitor 1s",
        false => "service update plain --pull",
    });
    wait_page(cluster, "plain.test", version);
    let elapsed = ms_since(start);
    cluster.get(0, "/v1/tenants/default/services/plain?wait=ready").context("the update did not finish")?;
    Ok(elapsed)
}

pub(crate) fn bench_push(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut row = Row::new("git", "Time from `git push` to the new response", "ms", &[]);
    row.add_note("Includes the push to Gitea, its hook, the fetch, a cached build and the new machine's start");
    let title = "Time from `git push` to the new response, beyond the build and the new machine's start";
    let mut overhead = Row::new("git-overhead", title, "ms", &[Goal::at_most(Statistic::Median, 5_000.0)]);
    let cluster = &Cluster::with_ingress(1, "bgit");
    cluster.run_ok("tenant update default --allow-builds");
    cluster.run_ok("image create-builder");
    add_domains(cluster, "default");
    let (gitea, source) = (Gitea::start(cluster), Source::new(cluster, "shop"));
    let repository = gitea.work_tree(cluster);
    for directory in ["shop.work", "plain"] {
        std::fs::write(write_context(cluster, directory, STEPS).join("server.pl"), WEB_SERVER)?;
    }
    let web = json!({ "build": ".", "expose": ["8000"], "deploy": { "update_config": { "monitor": "1s" } } });
    repository.write("compose.yaml", json!({ "services": { "web": web } }));
    repository.write("version", "first");
    repository.push("main", "Add the project");
    repository.write("../token", &gitea.token);
    let flags = format!("--domain {HOOK_HOST} --hook {HOOK_HOST}/.hook --interval 1d --stable-for 1s");
    let token = cluster.path("token");
    let output = cluster.run_ok(&format!("up --git {} {flags} --credential-file {}", repository.url, token.display()));
    gitea.add_hook(output.stdout.lines().find_map(|line| line.strip_prefix("hook secret: ")).context("no secret")?);
    build_and_update(cluster, "first", true)?;

    let mut baseline = Vec::new();
    for version in (0..ROUNDS).map(|round| format!("v{round}")) {
        repository.write("version", &version);
        let start = Instant::now();
        let commit = repository.push("main", &version);
        wait_page(cluster, HOOK_HOST, &version);
        let ours = ms_since(start);
        source.expect("main", &commit, "released");
        let plain = build_and_update(cluster, &version, false)?;
        log.info(&format!("pushed: {ours:.0} ms, without git {plain:.0} ms"));
        row.ours.push(ours);
        overhead.ours.push(ours - plain);
        baseline.push(plain);
    }
    row.add_peer("`image build` and `service update` of the same change", Ok(baseline));
    Ok(vec![row, overhead])
}
