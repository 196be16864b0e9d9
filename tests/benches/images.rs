//! Image transfer benchmarks. Node-to-node transfers are compared with a bare QUIC stream, and registry pulls with
//! skopeo and umoci. The cluster's own registry is compared with Debian's.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use smartnode_tests::Cluster;
use smartnode_tests::push::{Client, REGISTRY, enable_registry};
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
        let noisy = content.chunks_mut(4096).flat_map(|page| page[..2048].as_chunks_mut::<8>().0.iter_mut());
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

/// Starts Debian's `docker-registry` on port 5000 of the first host, with the certificate of the cluster's registry.
fn start_tls_registry(cluster: &Cluster, client: &Client) -> Result<Process> {
    let [settings, storage, certificate, key] =
        ["registry.yml", "pushed", "registry.pem", "registry.key"].map(|name| cluster.path(name));
    let text = format!(
        "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {storage:?}}}}}\n\
         http: {{addr: \"10.77.0.1:5000\", tls: {{certificate: {certificate:?}, key: {key:?}}}}}\n"
    );
    std::fs::write(&settings, text)?;
    let (mut command, silent) = (cluster.command_on(0, "docker-registry"), std::process::Stdio::null);
    let registry = Process::start(command.arg("serve").arg(settings).stdout(silent()).stderr(silent()))?;
    until("the registry responds", || (client.request("https://$R:5000/v2/").0 == 200).then_some(()));
    Ok(registry)
}

/// Measures skopeo's pushes to and pulls from the cluster's registry on one node.
pub(crate) fn bench_own_registry(log: &ProgressLog) -> Result<Vec<Row>> {
    let size = format!("{} MiB, two layers", 2 * LAYER_MEBIBYTES);
    let mut rows =
        [("registry-push", "push an image to"), ("registry-pull", "pull an image from")].map(|(id, verb)| {
            Row::new(
                id,
                &format!("Time to {verb} the cluster's registry ({size})"),
                "ms",
                &[Goal::at_most_peer(Statistic::Median)],
            )
        });
    rows[0].add_note("smartnode also checks a token, and unpacks the layers into an image that machines can run");
    let directory = tempfile::tempdir()?;
    let image = write_oci_layout(directory.path())?;
    let mut peer_samples = [Vec::new(), Vec::new()];
    for round in 0..PULLS {
        // Use a new node each round, so that no layer exists yet.
        let cluster = Cluster::with_ingress(1, "bpush");
        enable_registry(&cluster, 1);
        let client = Client::new(&cluster, "--tenant default --role deployer");
        let _peer = start_tls_registry(&cluster, &client)?;
        let copy = |from: &str, to: &str| {
            client.output("sync");
            let start = Instant::now();
            client.output(&format!("skopeo --insecure-policy copy -q {from} {to}"));
            ms_since(start)
        };
        let [ours, peer] = [443, 5000].map(|port| {
            let address = if port == 443 { REGISTRY.to_owned() } else { format!("{REGISTRY}:{port}") };
            let remote = format!("docker://{address}/default/app:1");
            [copy(&image, &remote), copy(&remote, &format!("oci:pulled-{port}:1"))]
        });
        log.info(&format!("round {round}: push and pull {ours:.0?} ms, docker-registry {peer:.0?} ms"));
        for at in 0..2 {
            rows[at].ours.push(ours[at]);
            peer_samples[at].push(peer[at]);
        }
    }
    for (row, samples) in rows.iter_mut().zip(peer_samples) {
        row.add_peer("docker-registry 2.8.2", Ok(samples));
    }
    Ok(rows.into())
}
