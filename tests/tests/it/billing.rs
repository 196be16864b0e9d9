//! Usage records and logs outlive their machines and nodes.

use serde_json::Value;
use smartnode_tests::machines::{IDLE, is_running};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, poll};

/// The quantity of one meter for one subject in a usage report.
fn quantity(report: &Value, name: &str, meter: &str) -> f64 {
    let mut lines = report["lines"].as_array().into_iter().flatten();
    lines
        .find(|line| line["name"] == name && line["meter"] == meter)
        .and_then(|line| line["quantity"].as_f64())
        .unwrap_or(0.0)
}

#[test]
#[ignore = "needs root and namespaces"]
fn moved_machine_is_billed_once_and_stopped_by_budget() {
    let cluster = Cluster::with_ingress(2, "bills");
    let (acme, web) =
        (Tenant::create(&cluster, "acme", ""), WebServer::start(&cluster, None, |_| (200, String::new())));
    cluster.cli(0, &["sink", "create", "books", &web.url("/"), "--topic", "usage,alerts"]).ok();
    cluster.cli(0, &words("price set machine=3600EUR cpu-reserved=1USD")).expect(2, &["the same currency"]);
    cluster.cli(0, &words("price set machine=3600EUR")).ok();
    cluster.cli(0, &words("--tenant acme domain add shop.example.org")).ok();
    let start = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
    acme.create_machine("web", "--cpu 0.5 --wait", IDLE).ok();
    acme.create_machine(
        "shop",
        "--domain shop.example.org=80 --wait",
        "exec perl -e 'socket(S,2,1,0); bind(S, pack(\"S n x12\",2,80)); listen(S,9); \
        while (accept(C,S)) { while (<C>) { last if /^\\r/ } print C \"HTTP/1.0 200 OK\\r\\n\\r\\nhi\"; close C }'",
    )
    .ok();
    acme.cli("volume create data --size 64m").ok();
    let is_served = || {
        cluster
            .run_on(1, "curl", &["-sf", "--noproxy", "*", "-H", "Host: shop.example.org", "http://10.77.0.1/"])
            .stdout
            == "hi"
    };
    poll::until_true("the shop responds", is_served);
    let report = || acme.cli("usage -o json").ok().json();
    poll::until_true("usage is recorded", || quantity(&report(), "web", "machine") * 3_600.0 > 5.0);
    cluster.cli(0, &words("--tenant acme machine move web --wait")).ok();
    let record = || {
        web.accepted()
            .iter()
            .map(|it| it.json())
            .find(|it| it["type"] == "smartnode.usage.machine" && it["subject"] == "web")
    };
    let first = poll::until("the move has closed a record", record).0["data"]["machine"].as_f64().unwrap();
    let (total, _) = poll::until("the new node records usage", || {
        Some(report()).filter(|it| it["partial"] != true && quantity(it, "web", "machine") > first)
    });
    let (hours, elapsed) =
        (quantity(&total, "web", "machine"), std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap() - start);
    assert!(
        hours * 3_600.0 <= elapsed.as_secs_f64()
            && (quantity(&total, "web", "cpu-reserved") - hours / 2.0).abs() < 1e-9,
        "{total}"
    );
    let is_metered =
        |it: &Value| quantity(it, "web", "cpu-used") > 0.0 && quantity(it, "shop.example.org", "requests") >= 1e-6;
    poll::until_or(|| Some(report()).filter(is_metered), || format!("CPU time and requests in {}", report()));
    assert!(acme.cli("usage --month -o csv").ok().stdout.contains(",acme,machine,web,machine,"));
    assert!(acme.cli("usage -o focus").ok().stdout.contains(",acme,acme,EUR,"));
    assert!(
        acme.cli("usage").ok().stdout.contains("Subtotal for acme")
            && !cluster.cli(1, &words("usage --tenant default")).stdout.contains("web")
    );

    // At 3600 EUR per hour, each machine costs one euro per second, so this budget is already exceeded.
    cluster.cli(0, &words("--tenant acme budget set 2 --stop")).ok();
    poll::until_true("the tenant's machines stop", || acme.status("web")["reason"].to_string().contains("budget"));
    poll::until_true("the budget alert is delivered", || {
        web.accepted().iter().any(|it| it.body.contains("budget of 2.00 EUR; machines are stopped"))
    });
    acme.cli("machine start web").expect(0, &["web stays stopped", "budget is exhausted"]);
    acme.cli("machine start web --wait").expect(1, &["budget is exhausted"]);
    acme.cli("budget set 1000000").expect(4, &[]);
    cluster.cli(0, &words("--tenant acme budget set 1000000 --stop")).ok();
    poll::until("the machines restart", || cluster.get(0, "/v1/tenants/acme/machines/web").filter(is_running));
}

#[test]
#[ignore = "needs root and namespaces"]
fn logs_are_searchable_after_machine_and_node_are_gone() {
    let mut cluster = Cluster::new(3, "lines");
    let (acme, web) =
        (Tenant::create(&cluster, "acme", ""), WebServer::start(&cluster, None, |_| (200, String::new())));
    cluster.cli(0, &["--tenant", "acme", "sink", "create", "out", &web.url("/v1/logs"), "--topic", "logs"]).ok();
    cluster.pack_image(0);
    cluster.create_machine(0, "foreign", &["--node", "n3"], &format!("echo Needle of another; {IDLE}"));
    acme.create_machine("brief", "--wait", "trap 'echo last NEEDLE >&2; exit' TERM; echo same needle; echo same needle; echo hay; while :; do sleep 0.1; done").ok();
    poll::until_true("the machine has logged", || acme.cli("machine logs brief").stdout.contains("hay"));
    acme.cli("machine delete brief --yes --wait").ok();
    let search = |cluster: &Cluster, tenant: &str| {
        let search = cluster.get(0, &format!("/v1/tenants/{tenant}/logs?search=needle&since=3d")).unwrap_or_default();
        search["lines"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|line| line["text"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    let all = ["same needle", "same needle", "last NEEDLE"];
    poll::until_true("all lines are retained", || {
        search(&cluster, "acme") == all && search(&cluster, "default").len() == 1
    });
    let printed = acme.cli("logs brief --search last --since 1h").ok().stdout;
    assert!(printed.ends_with("  brief  last NEEDLE\n") && printed.lines().count() == 1, "{printed}");
    let sent = || web.accepted().iter().map(|it| it.body.clone()).collect::<String>();
    poll::until_true("the sink has the logs", || sent().contains("last NEEDLE"));
    assert!(sent().contains(r#""stringValue":"brief""#) && !sent().contains("another"), "{}", sent());

    let copies = |tenant: &str| (0..3).filter(|at| has_logs(&cluster, *at, tenant)).count();
    poll::until_true("two nodes have the logs", || copies("default") >= 2);
    cluster.kill_host(2);
    poll::until_true("the logs survive a node failure", || search(&cluster, "default") == ["Needle of another"]);
    poll::until_true("the ledger accepts a write", || cluster.cli(0, &words("log-retention --size 0")).code == 0);
    poll::until_true("the logs are deleted", || !has_logs(&cluster, 0, "default") && !has_logs(&cluster, 1, "default"));
}

fn has_logs(cluster: &Cluster, at: usize, tenant: &str) -> bool {
    let directory = cluster.lab.host(at).data_dir.join("logs");
    cluster.run_on(at, "ls", &[&directory.display().to_string()]).stdout.lines().any(|name| name.starts_with(tenant))
}
