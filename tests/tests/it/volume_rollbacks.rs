//! A move is not rolled back once the machine has written at its destination.
#![expect(clippy::disallowed_methods, reason = "watches a volume's file from the host")]

use std::fs;

use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::slow_link::{Conditions, SlowLink};
use smartnode_tests::{Cluster, CommandOutput, poll};

#[test]
#[ignore = "needs root and namespaces"]
fn a_machine_waits_for_a_destination_that_is_cut_off_after_the_start() {
    let cluster = Cluster::with_image(3, "cut-move");
    cluster.wait_tolerance(0);
    let source = cluster.leader(0);
    let destination = cluster.other_than(&[source]);
    let [from, to] = [source, destination].map(|at| format!("n{}", at + 1));
    cluster.run_ok("volume create data --size 16MiB");
    // Only the first start after the file `armed` appears writes the marker, so a rollback leaves a different one.
    let write = "read id < /proc/sys/kernel/random/uuid; echo moved-$id | dd of=/data/marker conv=fsync";
    let script = format!("trap exit TERM; if [ -e /data/armed -a ! -e /data/marker ]; then {write}; fi; {IDLE}");
    cluster.create_machine(source, "db", &["--node", &from, "-v", "data:/data"], &script);
    cluster.run_ok("machine update db --node none");
    cluster.exec(source, "db", &["/bin/sh", "-c", ": > /data/armed"]).ok();
    let volume = cluster.get(source, "/v1/tenants/default/volumes/data").unwrap();
    let volumes = cluster.lab.host(destination).data_dir.join("volumes");
    let image = volumes.join(volume["id"].as_str().unwrap()).join("image");

    // The delay keeps the destination's confirmation in flight until the cut.
    let _link = SlowLink::insert(&cluster, destination, Conditions::wan(400, 0.0));
    // The sudden delay can make the destination miss a ping.
    let start_move = || cluster.cli(source, &["machine", "move", "db", "--to", &to]);
    let is_answered = |output: &CommandOutput| !output.stderr.contains("is unreachable");
    poll::until("the destination is reachable", || Some(start_move()).filter(is_answered)).0.ok();
    let (marker, _) = poll::until("the machine has written at its destination", || {
        let bytes = fs::read(&image).ok()?;
        let block = bytes.chunks(4096).find(|block| block.starts_with(b"moved-"))?;
        Some(String::from_utf8_lossy(block).trim_end_matches('\0').to_owned())
    });
    cluster.lab.drop_packets(destination, source).unwrap();
    cluster.isolate(destination);
    let (machine, _) = cluster.wait_machine(source, "db", "waits or returns", |machine| {
        owner(machine) == Some(source) || machine.to_string().contains("volume data")
    });
    assert_eq!(owner(&machine), Some(destination), "{machine}");

    cluster.heal();
    let read =
        || Some(cluster.exec(destination, "db", &["/bin/cat", "/data/marker"]).stdout).filter(|it| !it.is_empty());
    assert_eq!(poll::until("the machine runs again", read).0, marker);
}
