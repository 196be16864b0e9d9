//! A cached image build in the cluster, compared with buildah on the host.

use std::time::Instant;

use anyhow::Result;
use smartnode_tests::Cluster;
use smartnode_tests::builds::write_context;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::tenants::words;

use crate::ProgressLog;
use crate::nodes::ms_since;

const ROUNDS: usize = 5;
/// A change of `source` repeats the last two steps.
const STEPS: &str =
    "RUN dd if=/dev/urandom of=/dependencies bs=1M count=32\nWORKDIR /app\nCOPY source .\nRUN cat source > built\n";

/// Measures a rebuild after a change of one file, until the cluster has the image.
pub(crate) fn bench_cached_build(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut row = Row::new("build", "Time to rebuild an image after a change of one file (40 MiB)", "ms", &[]);
    row.add_note("smartnode: `image build`, which includes the upload, the builder's start and the image's import");
    let title = "Time to rebuild an image, relative to buildah on the host";
    let mut ratio = Row::new("build-ratio", title, "x", &[Goal::at_most(Statistic::Median, 1.2)]);
    ratio.add_note("On the host, the image stays in buildah's storage");
    let cluster = Cluster::new(1, "bbuild");
    cluster.run_ok("tenant update default --allow-builds");
    cluster.run_ok("image create-builder");
    let context = write_context(&cluster, "app", STEPS);
    let [directory, root, run, archive] =
        ["app", "storage", "run", "app.tar"].map(|name| cluster.path(name).display().to_string());
    // A mount namespace of its own keeps buildah's mounts out of the host's.
    let buildah = |line: &str| {
        let line = format!("--mount buildah --root {root} --runroot {run} --storage-driver overlay {line}");
        cluster.run_on(0, "unshare", &words(&line)).ok()
    };
    let (mut built, mut imported) = (Vec::new(), Vec::new());
    // The first round fills the caches.
    for round in 0..=ROUNDS {
        std::fs::write(context.join("source"), round.to_string())?;
        let start = Instant::now();
        cluster.run_ok(&format!("image build -t app {directory}"));
        let (ours, start) = (ms_since(start), Instant::now());
        buildah(&format!("build --isolation chroot --network host --format docker --layers -t app {directory}"));
        let host = ms_since(start);
        buildah(&format!("push app docker-archive:{archive}"));
        cluster.run_ok(&format!("image import {archive} --name from-host"));
        let total = ms_since(start);
        std::fs::remove_file(&archive)?;
        log.info(&format!("built: {ours:.0} ms, buildah {host:.0} ms, with the import {total:.0} ms"));
        if round > 0 {
            row.ours.push(ours);
            ratio.ours.push(ours / host);
            built.push(host);
            imported.push(total);
        }
    }
    row.add_peer("buildah 1.28.2 on the host", Ok(built));
    row.add_peer("the same, then `buildah push` and `image import`", Ok(imported));
    Ok(vec![row, ratio])
}
