//! Moves, volume copies, images and proxied connections on the worst link that must run at full speed.

use std::fs::File;
use std::io::{self, Read};

use anyhow::Result;
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::slow_link::{Conditions, SlowLink};

use super::{Endpoint, create_with_volume, rate_of};
use crate::ProgressLog;
use crate::nodes::{is_schedulable, until};
use crate::volumes::until_copied;

const LINK: Conditions = Conditions::wan(160, 1.0);
const MEBIBYTES: usize = 192;
/// The image is made of small files, which need the most requests.
const FILE_KIB: usize = 32;

fn create_image(cluster: &Cluster) -> Result<()> {
    let (directory, random) = (cluster.path("content"), File::open("/dev/urandom")?);
    std::fs::create_dir(&directory)?;
    for number in 0..MEBIBYTES * 1_024 / FILE_KIB {
        io::copy(&mut (&random).take(FILE_KIB as u64 * 1_024), &mut File::create(directory.join(number.to_string()))?)?;
    }
    cluster.cli(0, &["image", "from-host", "large", &directory.display().to_string()]).ok();
    Ok(())
}

pub(crate) fn bench(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut cluster = Cluster::with_hosts(2, "bxfer");
    let _link = SlowLink::insert(&cluster, 1, LINK);
    cluster.form();
    cluster.pack_image(0);
    ["moved", "copied"].iter().for_each(|name| create_with_volume(&cluster, name, MEBIBYTES));
    until("n2 is schedulable", || is_schedulable(&cluster, 0, 1).then_some(()));
    let server = Endpoint::machine(&cluster, 1, &["--publish", "5201:5201"])?;

    let mut rows = Vec::new();
    let mut record = |id: &str, title: &str, mbit: f64| {
        log.info(&format!("{id}: {mbit:.1} Mbit/s"));
        let goal = Goal::at_least(Statistic::Median, 0.7 * f64::from(LINK.mbit));
        let row = Row::new(&format!("wan-{id}"), &format!("{title} ({LINK})"), "Mbit/s", &[goal]);
        rows.push(Row { ours: vec![mbit], ..row });
    };
    let cli = |line: &str| drop(cluster.cli(0, &line.split(' ').collect::<Vec<_>>()).ok());
    let client = Endpoint::host(&cluster, 0, &cluster.lab.host(0).address.to_string())?;
    let proxied = client.send_to(&Endpoint { address: client.address.clone(), ..server }, "", 2, 5)?;
    record("proxy", "Throughput of a published port to a machine on another node, after slow start", proxied);
    // n2 starts to fetch the image as soon as it exists, and `prefetch` waits for that transfer.
    create_image(&cluster)?;
    let image = rate_of(MEBIBYTES, || cli("image prefetch large --node n2"));
    record("image", &format!("Rate of `image prefetch`, {MEBIBYTES} MiB in files of {FILE_KIB} KiB"), image);
    let moved = rate_of(MEBIBYTES, || cli("machine move moved --to n2 --wait"));
    record("move", &format!("Rate of `machine move --wait` with {MEBIBYTES} MiB in a volume"), moved);
    let copied = rate_of(MEBIBYTES, || {
        cli("volume copies copied 1");
        until_copied(&cluster, 0, "copied", 0);
    });
    record("copy", &format!("Rate of the first copy of a volume with {MEBIBYTES} MiB"), copied);
    Ok(rows)
}
