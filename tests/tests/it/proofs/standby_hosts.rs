//! The host of a standby is drained and replaced without losing its checkpoint.

use smartnode_tests::sites::{AMS, FRA, TwoSites};

use crate::sites::{create_server, pack_image, write_word};

const WORKER: usize = AMS + 1;

fn write(sites: &TwoSites, at: usize, word: &str) {
    ["/data/word", "/wal/word"].into_iter().for_each(|path| write_word(sites, at, "db", path, word));
}

fn check_words(sites: &TwoSites, at: usize, word: &str) {
    for path in ["/data/word", "/wal/word"] {
        assert_eq!(sites.exec(at, "db", &["/bin/cat", path]).ok().stdout.trim(), word);
    }
}

fn check_node(sites: &TwoSites, node: &str) {
    for volume in ["data", "wal"] {
        assert_eq!(sites.get(AMS, &format!("/v1/tenants/default/volumes/{volume}")).unwrap()["node"], node);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_standby_moves_off_a_departing_node() {
    let mut sites = TwoSites::linked(3, "sbhost");
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    sites.run_ok("volume create wal --size 16MiB");
    create_server(&sites, "machine create db --volume data:/data --volume wal:/wal --wait");
    sites.run(AMS, "node cordon n3").ok();
    sites.run_ok("standby create db --site ams --every 1s --wait");
    check_node(&sites, "n2");
    sites.run(AMS, "node drain n2 --wait").expect_failure("no other node can store the volume");

    // Syncs continue at the new node.
    sites.run(AMS, "node uncordon n3").ok();
    sites.run(AMS, "node drain n2 --wait").ok();
    check_node(&sites, "n3");
    sites.run(AMS, "node uncordon n2").ok();
    write(&sites, FRA, "first");
    sites.run_ok("standby promote db --yes --wait");
    check_words(&sites, AMS, "first");

    // Failbacks leave stopped machines on the worker, which then departs without the primary's site.
    create_server(&sites, "machine create web --on-loss restart --wait");
    sites.run(AMS, "node cordon n2").ok();
    for from in [FRA, AMS] {
        sites.move_machine(from, "web").ok();
    }
    sites.run(AMS, "node uncordon n2").ok();
    write(&sites, AMS, "second");
    sites.run_ok("standby promote db --yes --wait");
    sites.kill_host(FRA);
    sites.run(WORKER, "leave --purge --yes").ok();
    check_node(&sites, "n2");
    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    check_words(&sites, AMS, "second");
    sites.run(AMS, "standby promote web --force --yes --wait").ok();
}
