//! Image transfer benchmarks. Node-to-node transfers are compared with a bare QUIC stream, and registry pulls with
//! skopeo and umoci.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic};

use crate::ProgressLog;
use crate::nodes::{is_schedulable, ms_since, until};
use crate::overlay::measure_bare_stream;
use crate::peers::{Process, run};

/// Size of the image that is sent between nodes.
const IMAGE_MIB: usize = 500;
const ROUNDS: usize = 3;
/// Size of each of the two layers in the registry.
const LAYER_MEBIBYTES: usize = 64;
const PULLS: usize = 4;
/// Reference of the test image in the local registry.
const IMAGE_REF: &str = "127.0.0.1:5000/app:1";

/// Fills a new directory with 1 MiB files that are half random data. The content depends on the seed.
fn write_random_files(directory: &Path, mebibytes: usize, seed: u64) -> Result<()> {
    std::fs::create_dir_all(directory)?;
    let (mut state, mut content) = (0x9e37_79b9_7f4a_7c15 ^ (seed + 1), vec![0u8; 1 << 20]);
    for number in 0..mebibytes {
        let noisy = content.chunks_mut(4096).flat_map(|page| page[..2048].chunks_exact_mut(8));
        for word in noisy {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes());
        }
        std::fs::write(directory.join(number.to_string()), &content)?;
    }
    Ok(())
}

/// Waits until a node has stored an image (`kind` is "manifests") or unpacked it ("rootfs").
fn wait_for_image(cluster: &Cluster, at: usize, kind: &str, digest: &str) {
    let path = cluster.lab.host(at).data_dir.join("images").join(kind).join(digest);
    until(&format!("n{} has {}", at + 1, path.display()), || path.exists().then_some(()));
}

/// A voter and a worker. Workers fetch images only on demand.
fn cluster_with_worker() -> Result<Cluster> {
    let mut cluster = Cluster::with_first_node(2, "bimage");
    let created = cluster.cli(0, &["token", "create", "--role", "worker", "-o", "json"]).ok().json();
    cluster.join(1, created["token"].as_str().context("missing token in the response")?);
    until("the worker is schedulable", || is_schedulable(&cluster, 0, 1).then_some(()));
    Ok(cluster)
}

/// Measures how fast one node fetches an image from another.
pub(crate) fn bench_peer_transfer(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = format!("Image transfer rate between two nodes ({IMAGE_MIB} MiB)");
    let mut fetched = Row::new("image", &title, "MiB/s", &[]);
    let mut ready = Row::new("image-ready", "Image transfer rate between two nodes, including unpacking", "MiB/s", &[]);
    let title = "Image transfer rate, relative to one QUIC stream without disk I/O";
    let mut ratio = Row::new("image-ratio", title, "x", &[Goal::at_least(Statistic::Median, 0.6)]);
    let cluster = cluster_with_worker()?;
    let mut streams = Vec::new();
    for round in 0..ROUNDS {
        let (name, content) = (format!("i{round}"), cluster.path(&format!("content-{round}")));
        write_random_files(&content, IMAGE_MIB, round as u64)?;
        let args =
            ["image", "from-host", &name, content.to_str().context("the path is not valid UTF-8")?, "-o", "json"];
        let created = cluster.cli(0, &args).ok().json();
        std::fs::remove_dir_all(&content)?;
        let digest = created["digest"].as_str().context("missing image digest")?;
        // Wait until the source node has unpacked the image.
        wait_for_image(&cluster, 0, "rootfs", digest);
        let rate = |start: Instant| IMAGE_MIB as f64 * 1e3 / ms_since(start);
        let start = Instant::now();
        let _prefetch =
            Process::start(&mut cluster.lab.client(0, &["image", "prefetch", &name, "--node", "n2", "-q"]))?;
        wait_for_image(&cluster, 1, "manifests", digest);
        fetched.ours.push(rate(start));
        wait_for_image(&cluster, 1, "rootfs", digest);
        ready.ours.push(rate(start));
        streams.push(measure_bare_stream(IMAGE_MIB)?);
        let (image, unpacked, stream) = (fetched.ours[round], ready.ours[round], streams[round]);
        log.info(&format!("image: {image:.0} MiB/s, unpacked {unpacked:.0} MiB/s, stream {stream:.0} MiB/s"));
        ratio.ours.push(image / stream);
    }
    fetched.add_peer("one QUIC stream without disk I/O", Ok(streams));
    fetched
        .add_note("The image has 500 files of 1 MiB; the transfer is complete once it is on the receiving node's disk");
    Ok(vec![fetched, ready, ratio])
}

/// Writes an image of two layers as an OCI layout.
fn write_oci_layout(directory: &Path) -> Result<String> {
    let layout = directory.join("layout");
    let image = format!("{}:1", layout.display());
    let umoci = || std::process::Command::new("umoci");
    run(umoci().args(["init", "--layout"]).arg(&layout)).context("umoci is not installed")?;
    run(umoci().args(["new", "--image", &image]))?;
    for layer in 0..2 {
        let content = directory.join("content");
        write_random_files(&content, LAYER_MEBIBYTES, 1000 + layer)?;
        run(umoci().args(["insert", "--image", &image]).arg(&content).arg(format!("/app/{layer}")))?;
        std::fs::remove_dir_all(&content)?;
    }
    Ok(format!("oci:{image}"))
}

/// Starts Debian's `docker-registry` on the first host's loopback address, storing images in `storage_dir`.
fn start_registry(cluster: &Cluster, storage_dir: &Path) -> Result<Process> {
    let settings = cluster.path("registry.yml");
    let text = format!(
        "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {storage_dir:?}}}}}\n\
         http: {{addr: \"127.0.0.1:5000\"}}\n"
    );
    std::fs::write(&settings, text)?;
    let mut command = cluster.command_on(0, "docker-registry");
    let silent = || std::process::Stdio::null();
    let registry = Process::start(command.arg("serve").arg(settings).stdout(silent()).stderr(silent()))?;
    let args = ["-s", "-o", "/dev/null", "http://127.0.0.1:5000/v2/"];
    until("the registry responds", || (cluster.run_on(0, "curl", &args).code == 0).then_some(()));
    Ok(registry)
}

/// Milliseconds that `skopeo copy` and `umoci unpack` take.
fn pull_with_skopeo(cluster: &Cluster) -> f64 {
    let (layout, bundle) = (cluster.path("copy"), cluster.path("bundle").display().to_string());
    let (image, start) = (format!("{}:1", layout.display()), Instant::now());
    let from = format!("docker://{IMAGE_REF}");
    let args = ["--insecure-policy", "copy", "--src-tls-verify=false", &from, &format!("oci:{image}")];
    cluster.run_on(0, "skopeo", &args).ok();
    cluster.run_on(0, "umoci", &["unpack", "--image", &image, &bundle]).ok();
    ms_since(start)
}

/// Measures pulling an image from a registry, until machines can start from it.
pub(crate) fn bench_registry_pull(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = format!("Time to pull and unpack an image from a registry ({} MiB, two layers)", 2 * LAYER_MEBIBYTES);
    let mut row = Row::new("pull", &title, "ms", &[Goal::at_most_peer(Statistic::Median)]);
    row.add_note("smartnode: `image pull` and `image prefetch`, which unpacks the image");
    row.add_note("skopeo and umoci leave their writes in the page cache; smartnode syncs them to disk");
    let directory = tempfile::tempdir()?;
    let (image, storage_dir) = (write_oci_layout(directory.path())?, directory.path().join("pushed"));
    let mut peer_samples = Vec::new();
    for round in 0..PULLS {
        // Use a new node each round, so that nothing is cached.
        let cluster = Cluster::new(1, "bpull");
        let _registry = start_registry(&cluster, &storage_dir)?;
        if round == 0 {
            let to = format!("docker://{IMAGE_REF}");
            let args = ["--insecure-policy", "copy", "--dest-tls-verify=false", &image, &to];
            cluster.run_on(0, "skopeo", &args).ok();
        }
        let start = Instant::now();
        cluster.cli(0, &["image", "pull", &format!("http://{IMAGE_REF}"), "--name", "app", "-q"]).ok();
        // A node unpacks a registry image only on demand.
        cluster.run_ok("image prefetch app --node n1 -q");
        let unpacked = cluster.lab.host(0).data_dir.join("images/rootfs");
        until("the image is unpacked", || std::fs::read_dir(&unpacked).ok()?.next().map(drop));
        row.ours.push(ms_since(start));
        peer_samples.push(pull_with_skopeo(&cluster));
        log.info(&format!("pulled: {:.0} ms, skopeo and umoci {:.0} ms", row.ours[round], peer_samples[round]));
    }
    row.add_peer("skopeo 1.9.3 and umoci 0.4.7", Ok(peer_samples));
    Ok(vec![row])
}
