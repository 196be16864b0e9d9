//! PostgreSQL moves between two sites over a slow link.

use smartnode_tests::sites::{AMS, FRA, SITE_NAMES, TwoSites, other_site};

use super::postgres::Postgres;
use super::{Database, LastWrites, db_node, expect_writes, start_clients};

const MOVES: u32 = 10;
const WORKER: usize = 2;
/// A rate whose changed blocks fit through the link.
const DATABASE: Postgres = Postgres { flags: &[], transactions_per_second: 100 };

#[test]
#[ignore = "needs root, namespaces and PostgreSQL"]
fn postgresql_moves_between_sites_and_keeps_every_acknowledged_write() {
    let sites = TwoSites::linked(3, "sitepg");
    // The voter of ams has the link, so it must forward all data to and from its worker.
    sites.run(AMS, "node cordon n2").ok();
    sites.run(FRA, "volume create data --size 1GiB").ok();
    DATABASE.create(&sites);
    let (mut stored, mut from) = (LastWrites::new(), FRA);
    for run in 1..=MOVES {
        let (clients, to) = (start_clients(&sites, &DATABASE, from, run), other_site(from));
        sites.move_machine(from, "db").ok();
        let acks = clients.join().expect("clients exit when their connections close");
        assert!(!acks.is_empty(), "pgbench logged no commit");
        stored = expect_writes(&sites, &DATABASE, to, stored, &acks, u64::MAX);

        assert_eq!(db_node(&sites, to), if to == AMS { WORKER } else { FRA });
        let left = sites.inspect(from, "db").expect("the source keeps a standby");
        assert_eq!(sites.supervisor_hosts(left["id"].as_str().expect("an id")), [0; 0], "{left}");
        eprintln!("moved to {}: {} writes, all there", SITE_NAMES[to], acks.len());
        from = to;
    }
}
