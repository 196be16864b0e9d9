//! Long transfers show their bytes, rate and time left, and copies show the age of their scrub.

use std::thread;

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

const VOLUME: &str = "/v1/tenants/default/volumes/data";

/// Writes 20 MiB, which take seven seconds on the limited link.
fn write_file(cluster: &Cluster) {
    cluster.exec(0, "db", &words("/bin/dd if=/dev/urandom of=/data/file bs=1M count=20 conv=fsync")).ok();
}

/// Runs a command through n1, and returns its stderr and the first item of `list` at `path` that has a time left.
fn observe(cluster: &Cluster, command: &str, (path, list): (&str, &str)) -> (String, Value) {
    let mut client = cluster.client(0, &words(command));
    let (output, item) = thread::scope(|scope| {
        let output = scope.spawn(move || client.output().unwrap());
        let find = || {
            let response = cluster.get(0, path)?;
            response[list].as_array()?.iter().find(|item| item["progress"]["left_ms"].is_u64()).cloned()
        };
        let (item, _) = poll::until("the progress is reported", find);
        (output.join().unwrap(), item)
    });
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}");
    let [done, total, rate] =
        ["done_bytes", "total_bytes", "bytes_per_sec"].map(|field| item["progress"][field].as_u64().unwrap());
    assert!(done < total && total >= 16 << 20 && rate > 0, "{item}");
    (stderr, item)
}

#[test]
#[ignore = "needs root and namespaces"]
fn slow_move_and_first_copy_show_their_progress_and_the_copy_its_scrub() {
    let cluster = Cluster::with_image(2, "progress");
    cluster.run_ok("node cordon n1");
    cluster.run_ok("volume create data --size 64MiB --every 1s");
    cluster.create_machine(0, "db", &["--volume", "data:/data"], IDLE);
    cluster.run_ok("node uncordon n1");
    for host in 0..2 {
        cluster.run_on(host, "tc", &words("qdisc add dev eth0 root tbf rate 3000000bps burst 64kb latency 50ms")).ok();
    }

    // The move runs on n2, so n1 has only the progress that is relayed.
    write_file(&cluster);
    let (stderr, _) = observe(&cluster, "machine move db --to n1 --wait", ("/v1/operations", "items"));
    assert!(stderr.lines().any(|line| line.starts_with("move db: sync, ") && line.contains("B/s, ")), "{stderr}");

    write_file(&cluster);
    let (stderr, task) = observe(&cluster, "volume copies data 1 --wait", (VOLUME, "tasks"));
    assert!(task["kind"] == "copy" && task["node"] == "n2", "{task}");
    assert!(stderr.contains("0/1 copies complete; copying to n2: "), "{stderr}");

    let scrubbed = || cluster.get(0, VOLUME)?["copies"][0]["scrubbed_ms"].as_u64().filter(|at_ms| *at_ms > 0);
    poll::until("the copy has been scrubbed", scrubbed);
    let details = cluster.run_ok("volume inspect data").stdout;
    assert!(details.contains("scrubbed: 2"), "{details}");
}
