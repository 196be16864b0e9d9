//! Writes, searches and deletes access logs in a temporary directory.

use std::sync::Arc;

use fabric::model::Name;
use smartnode_data_io::space::DiskSpace;
use smartnode_http_proxy::access_log::Batch;
use tempfile::TempDir;

use super::*;

struct Node {
    files: AccessLogFiles,
    writer: Writer,
    _directory: TempDir,
}

impl Node {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let files = AccessLogFiles::new(directory.path());
        Node { writer: Writer::new(files.clone()), files, _directory: directory }
    }

    fn write(&mut self, tenant: &str, text: &str) {
        assert_eq!(self.writer.write_within(batch(tenant, text, 0), None), 0);
    }

    fn find(&self, query: &AccessQueryV1) -> Vec<String> {
        self.files.search(query, 0).unwrap().lines.into_iter().map(|(_, text)| text).collect()
    }
}

fn acme() -> Name {
    "acme".parse().unwrap()
}

fn batch(tenant: &str, text: &str, dropped: u64) -> Vec<(Arc<str>, Batch)> {
    vec![(tenant.into(), Batch { text: text.into(), lines: text.lines().count() as u64, dropped })]
}

fn query(text: &str) -> AccessQueryV1 {
    AccessQueryV1 {
        tenant: acme(),
        created_ms: 1,
        visible_from_ms: 0,
        text: text.to_owned(),
        routes: None,
        since_us: 0,
        until_us: u64::MAX,
        limit: 100,
        hidden: Vec::new(),
    }
}

#[test]
fn search_selects_by_tenant_route_and_text() {
    let mut node = Node::new();
    node.write("acme", "1 a.test root\n2 a.test/api Api\n3 b.test other\n4 a.test \u{1b}[2J\n\0\0\n5 a.test torn");
    node.write("rival", "6 c.test foreign\n");
    assert_eq!(node.find(&query("")), ["root", "Api", "other"]);
    assert_eq!(node.find(&query("aPI")), ["Api"]);
    for (route, expected) in [("a.test", "root Api"), ("a.test/", "root"), ("a.test/api", "Api"), ("c.test", "")] {
        assert_eq!(node.find(&AccessQueryV1 { routes: Some(vec![route.into()]), ..query("") }).join(" "), expected);
    }
}

#[test]
fn search_selects_urls_below_a_wildcard_route() {
    let mut node = Node::new();
    node.write("acme", "1 *.a.test 192.0.2.1 GET http://x.a.test/err x\n");
    for (route, count) in [("*.a.test", 1), ("x.a.test", 1), ("x.a.test/err", 1), ("x.a.test/e", 0), ("y.a.test", 0)] {
        assert_eq!(node.find(&AccessQueryV1 { routes: Some(vec![route.into()]), ..query("") }).len(), count, "{route}");
    }
}

#[test]
fn node_addresses_are_neither_shown_nor_matched() {
    let mut node = Node::new();
    node.write("acme", "1 a.test 10.0.0.1 GET http://a.test/ x\n2 a.test 192.0.2.1 GET http://[fd00::1]/ x\n");
    let find = |text| node.find(&AccessQueryV1 { hidden: vec!["10.0.0.1".into(), "fd00::1".into()], ..query(text) });
    assert_eq!(find(""), ["- GET http://a.test/ x", "192.0.2.1 GET http://-/ x"]);
    assert!(find("10.0").is_empty() && find("fd00").is_empty());
}

#[test]
fn pages_from_two_nodes_return_each_line_once() {
    let mut nodes = [Node::new(), Node::new()];
    for (node, step) in nodes.iter_mut().zip([2, 3]) {
        (1..=20).for_each(|number| node.write("acme", &format!("{} a.test {step}\n", number * step)));
    }
    for limit in [1, 2, 7] {
        let (mut cursor, mut found) = (Some(u64::MAX), Vec::new());
        while let Some(until_us) = cursor {
            let (query, mut newest) = (AccessQueryV1 { until_us, limit, ..query("") }, NewestAccessLines::new(limit));
            nodes.iter().for_each(|node| newest.merge(node.files.search(&query, 0).unwrap()));
            let page = newest.into_page();
            cursor = page.more_before_us;
            found.extend(page.lines.into_iter().rev());
        }
        assert!(found.len() == 40 && found.is_sorted_by(|a, b| a > b), "{found:?}");
    }
}

#[test]
fn lines_dropped_on_a_full_disk_are_reported() {
    let mut node = Node::new();
    let full = DiskSpace { total_bytes: 100 << 30, free_bytes: 1 << 20 };
    assert_eq!(node.writer.write_within(batch("acme", "1 a.test lost\n", 4), Some(full)), 5);
    node.write("acme", "2 a.test next\n");
    assert_eq!(node.find(&query("")), ["[smartnode] access log lines lost: dropped=5", "next"]);
}

#[test]
fn flood_stays_within_the_disk_budget_and_spares_other_tenants() {
    let mut node = Node::new();
    node.write("acme", "1 a.test quiet\n");
    for number in 2..22 {
        let text = format!("{number} b.test {}\n", "x".repeat(100)).repeat(5_000);
        let disk = DiskSpace { total_bytes: 200 << 20, free_bytes: 200 << 20 };
        assert_eq!(node.writer.write_within(batch("busy", &text, 0), Some(disk)), 0);
    }
    let segments = node.files.segments(&"busy".parse().unwrap());
    assert!(segments.iter().map(|segment| segment.bytes).sum::<u64>() <= 4 << 20);
    assert_eq!(segments[0].first_us, 20);
    assert_eq!(node.find(&query("")), ["quiet"]);
}

#[test]
fn retention_deletes_lines_and_a_new_tenant_inherits_none() {
    let mut node = Node::new();
    let retention = TenantRetentionV1 { created_ms: 1, root: acme(), bytes: 4 << 20, for_ms: 60_000 };
    let cases = [
        (Some(TenantRetentionV1 { created_ms: 2, ..retention.clone() }), 0),
        (Some(TenantRetentionV1 { bytes: 0, ..retention.clone() }), 0),
        (Some(retention.clone()), u64::MAX),
        (None, 0),
    ];
    for (next, now_ms) in cases {
        node.write("acme", "1000 a.test line\n");
        node.files.apply_retention(&acme(), Some(&retention), 0);
        assert_eq!(node.find(&query("")), ["line"]);
        assert!(node.find(&AccessQueryV1 { created_ms: 2, ..query("") }).is_empty());
        assert!(node.find(&AccessQueryV1 { visible_from_ms: 2, ..query("") }).is_empty());
        node.files.apply_retention(&acme(), next.as_ref(), now_ms);
        assert!(node.find(&query("")).is_empty());
    }
}

#[test]
fn manual_lists_every_cause() {
    let manual = include_str!("../../../../../docs/operations/access-log.md");
    for cause in smartnode_http_proxy::access_log::Cause::ALL {
        assert!(manual.contains(&format!("`{}`", cause.as_str())), "{cause:?}");
    }
}

fn transfer(from: &Node, to: &Node) {
    for segment in from.files.segment_files().unwrap() {
        for part in segment.read_parts().unwrap() {
            to.files.store_part(fabric::NodeId([1; 32]), &part, u64::MAX).unwrap();
        }
    }
}

#[test]
fn repeated_transfer_adds_only_new_lines() {
    let mut old = Node::new();
    let mut new = Node::new();
    new.write("acme", "2 a.test own\n");
    old.write("acme", "1 a.test first\n");
    old.write("rival", "1 b.test foreign\n");
    transfer(&old, &new);
    old.write("acme", "3 a.test second\n4 a.test torn");
    transfer(&old, &new);
    assert_eq!(new.find(&query("")), ["first", "own", "second"]);
    assert_eq!(new.files.segment_files().unwrap().len(), 3);
}

#[test]
fn large_segment_is_transferred_in_parts_and_keeps_its_age() {
    let mut old = Node::new();
    let new = Node::new();
    let text: String = (1..=3_000).map(|at_us| format!("{at_us} a.test {}\n", "x".repeat(500))).collect();
    old.write("acme", &text);
    transfer(&old, &new);
    assert_eq!(new.files.segment_files().unwrap().len(), 2);
    assert_eq!(new.find(&AccessQueryV1 { limit: 10_000, ..query("") }).len(), 3_000);
    let retention = TenantRetentionV1 { created_ms: 1, root: acme(), bytes: u64::MAX, for_ms: 1_000 };
    new.files.apply_retention(&acme(), Some(&retention), 60_000);
    assert_eq!(new.files.segment_files().unwrap(), []);
}
