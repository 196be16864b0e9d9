//! The zero-data-loss example in docs/guides/volumes.md: PostgreSQL with its own replication.
#![expect(clippy::disallowed_methods, reason = "reads a page, and writes a compose file")]

use std::path::Path;

use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, poll};

use super::programs;

/// Extracts the example compose file from docs/guides/volumes.md.
fn example_compose_file() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/volumes.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let (_, section) = page.split_once("## Zero data loss").expect("its section");
    let (_, file) = section.split_once("```yaml\n").expect("its example");
    file.split_once("```").expect("the example's end").0.to_owned()
}

fn sql(cluster: &Cluster, at: usize, port: u16, statement: &str) -> Option<String> {
    let url = format!("postgresql://postgres:change-me@127.0.0.1:{port}/postgres");
    let reply = cluster.run_on(at, "timeout", &["5", "psql", "-XqAt", "-d", &url, "-c", statement]);
    (reply.code == 0).then(|| reply.stdout.trim().to_owned())
}

#[test]
#[ignore = "needs root, namespaces and PostgreSQL"]
fn replicated_database_loses_no_write_on_node_death() {
    let mut cluster = Cluster::new(3, "pair");
    let registry = Registry::start(&cluster, 5000, "");
    programs::push_images(&cluster, &registry);
    let file = cluster.path("compose.yaml");
    let text = example_compose_file();
    assert!(text.contains("postgres:17"), "{text}");
    std::fs::write(&file, text.replace("postgres:17", "http://127.0.0.1:5000/postgres:1")).expect("a file");
    cluster.cli(0, &["up", "--file", file.to_str().expect("a text"), "--wait", "--timeout", "10m"]).ok();
    drop(registry);
    poll::until("a write is on both", || sql(&cluster, 2, 5432, "CREATE TABLE IF NOT EXISTS written (n int)"));
    let mut written = 0;
    while written < 200 {
        written += 1;
        sql(&cluster, 2, 5432, &format!("INSERT INTO written VALUES ({written})")).expect("it is acknowledged");
    }
    cluster.kill_host(0);
    poll::until("the standby takes over", || sql(&cluster, 2, 5433, "SELECT pg_promote()"));
    let count = || sql(&cluster, 2, 5433, "SELECT count(*) FROM written WHERE NOT pg_is_in_recovery()");
    let (rows, _) = poll::until("the server responds", || count().filter(|count| count != "0"));
    assert_eq!(rows, written.to_string());
}
