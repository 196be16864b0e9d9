//! Clusters on links with delay, loss and limited bandwidth. Speed is measured by the benchmarks.
#![expect(clippy::disallowed_methods, reason = "times real transfers")]

use std::io::Read;
use std::time::{Duration, Instant};

use smartnode_tests::slow_link::{Conditions, SlowLink};
use smartnode_tests::{Cluster, poll};

/// The round trip in milliseconds and the loss in percent that `doctor` on n1 reports for n2.
pub(crate) fn reported_link(cluster: &Cluster) -> Option<(f64, f64)> {
    let report = cluster.cli(0, &["doctor"]).stdout;
    let (rtt, rest) = report.split_once("n2: round trip ")?.1.split_once(" ms, ")?;
    Some((rtt.parse().ok()?, rest.split_once("% loss")?.0.parse().ok()?))
}

#[test]
#[ignore = "needs root and namespaces"]
fn transfers_obey_the_rate_limit_and_doctor_reports_the_link() {
    let mut cluster = Cluster::with_hosts(2, "rate");
    let _link = SlowLink::insert(&cluster, 1, Conditions::wan(40, 5.0));
    cluster.run_failing_daemon(0, &["init", "--transfer-rate", "4MB"]).expect(2, &["a rate such as 20Mbit"]);
    cluster.lab.start_daemon(0, &["init", "--transfer-rate", "2Mbit"]).unwrap();
    cluster.wait_ready(0);
    cluster.join_all();

    let (path, mut content) = (cluster.path("random"), vec![0; 1_500_000]);
    std::fs::File::open("/dev/urandom").unwrap().read_exact(&mut content).unwrap();
    std::fs::write(&path, content).unwrap();
    let start = Instant::now();
    cluster.cli(0, &["image", "from-host", "random", path.to_str().unwrap()]).ok();
    cluster.cli(0, &["image", "prefetch", "random", "--node", "n2"]).ok();
    assert!(start.elapsed() > Duration::from_millis(5_900), "12 Mbit took {:?}", start.elapsed());

    poll::until("doctor reports delay and loss", || {
        reported_link(&cluster).filter(|link| link.0 >= 40.0 && link.1 > 0.0)
    });
}
