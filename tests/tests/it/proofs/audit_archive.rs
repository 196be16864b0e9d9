//! An audit log that has outgrown the ledger survives the replacement of its only node.
#![expect(clippy::disallowed_methods, reason = "saves an export")]

use std::fs;

use fabric::limits::AUDIT_ENTRIES_MAX;
use smartnode_tests::{Cluster, poll};

use crate::sink_losses::write_entries;
use crate::telemetry_copies::{join, run};

fn has_whole_audit_log(cluster: &Cluster, at: usize) -> bool {
    let path = cluster.path("audit.jsonl");
    fs::write(&path, run(cluster, at, "audit export").ok().stdout).unwrap();
    let chain = run(cluster, at, &format!("audit verify {} -o json", path.display())).ok().json();
    chain["from_start"] == true && chain["entries"].as_u64() > Some(AUDIT_ENTRIES_MAX as u64)
}

#[test]
#[ignore = "needs root and namespaces"]
fn audit_archive_is_handed_over_and_copied_by_new_nodes() {
    let mut cluster = Cluster::with_first_node(3, "archive");
    write_entries(&cluster, AUDIT_ENTRIES_MAX + 1_500);
    join(&mut cluster, 1, 0);
    run(&cluster, 0, "leave --yes").ok();
    assert!(has_whole_audit_log(&cluster, 1));
    join(&mut cluster, 2, 1);
    poll::until_true("the new node has copied the archive", || has_whole_audit_log(&cluster, 2));
}
