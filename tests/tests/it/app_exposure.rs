//! Only what was requested is public, and an app reaches only public addresses and what its configuration names.
#![expect(clippy::disallowed_methods, reason = "writes the projects")]

use std::fs;
use std::path::{Path, PathBuf};

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::tenants::words;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, CommandOutput, wrangler};

const PLAIN: &str = "export default { fetch: () => new Response('plain') };";
/// Responds with the first word of the page at the URL in its query.
const FETCHER: &str = "export default { async fetch(request) {
  const url = new URL(request.url).searchParams.get('url');
  const page = fetch(url, { signal: AbortSignal.timeout(1000) }).then((response) => response.text());
  return new Response(await page.then((text) => text.split(' ')[0], () => 'blocked'));
} };";

fn write_project(cluster: &Cluster, name: &str, toml: &str, main: &str) -> PathBuf {
    let project = cluster.path(name);
    fs::create_dir_all(&project).unwrap();
    let toml = format!("name = '{name}'\nmain = 'main.js'\ncompatibility_date = '2025-06-01'\n{toml}");
    fs::write(project.join("wrangler.toml"), toml).unwrap();
    fs::write(project.join("main.js"), main).unwrap();
    project
}

fn deploy(cluster: &Cluster, project: &Path, flags: &str) -> CommandOutput {
    let period = if flags.contains("--preview") { "" } else { "--stable-for 0s" };
    wrangler::deploy(cluster, project, &words(&format!("{period} {flags}")))
}

/// The body of a response at a published port. Empty if the port is closed.
fn get(cluster: &Cluster, port: u16, path: &str) -> String {
    cluster.fetch_on(0, &format!("http://{}:{port}{path}", cluster.lab.host(0).address))
}

fn domain_closes_the_automatic_ports(cluster: &Cluster) {
    let project = write_project(cluster, "wiki", "", PLAIN);
    deploy(cluster, &project, "--engine quickjs").ok();
    deploy(cluster, &project, "--preview").ok();
    for port in [8080, 8081] {
        wait_eq("plain", || get(cluster, port, "/"));
    }
    cluster.run_ok("service update wiki --domain wiki.test=8080 --wait");
    for port in [8080, 8081] {
        wait_eq("", || get(cluster, port, "/"));
    }
    cluster.run_ok("ingress update wiki.test --login members");
    deploy(cluster, &project, "--port 8080").expect(5, &["would bypass the login of wiki.test"]);
    deploy(cluster, &project, "--preview").expect(0, &["has no port"]);
    cluster.run("service update wiki --domain other.test=8080").expect(5, &["would become public", "--login members"]);
    cluster.run_ok("ingress update wiki.test --login none");
    deploy(cluster, &project, "--port 8080").ok();
    wait_eq("plain", || get(cluster, 8080, "/"));
    cluster.run("ingress update wiki.test --login members").expect(5, &["--port none"]);
}

fn workers_dev_decides_about_the_automatic_port(cluster: &Cluster) {
    let private = "workers_dev = false\nroute = 'api.test/v1/*'";
    let port_of = |app: &str| cluster.run_ok(&format!("app inspect {app} -o json")).json()["port"].as_u64();
    deploy(cluster, &write_project(cluster, "api", private, PLAIN), "--engine quickjs")
        .expect(0, &["the app is not published", "--domain 'api.test/v1'"]);
    assert_eq!(port_of("api"), None);

    deploy(cluster, &write_project(cluster, "later", "", PLAIN), "--engine quickjs").ok();
    assert!(port_of("later").is_some());
    deploy(cluster, &write_project(cluster, "later", private, PLAIN), "").expect(0, &["closing port"]);
    assert_eq!(port_of("later"), None);
}

fn project_root_is_published_only_on_request_and_without_secrets(cluster: &Cluster) {
    let toml = "assets.directory = '.'\nkv_namespaces = [{ binding = 'KV', id = 'site' }]";
    let project = write_project(cluster, "site", toml, PLAIN);
    for (name, text) in [("page.txt", "page"), ("secrets.env", "KEY=hunter2")] {
        fs::write(project.join(name), text).unwrap();
    }
    let flags = "--engine quickjs --port 8090 --secrets-file secrets.env";
    deploy(cluster, &project, flags).expect(2, &["contains the whole project", "--yes"]);
    deploy(cluster, &project, &format!("{flags} --yes")).ok();
    wait_eq("page", || get(cluster, 8090, "/page.txt"));
    cluster.run_ok("app kv put site key hunter2");
    cluster.run_ok(&format!("app kv export site --to {}", project.join("keys.json").display()));
    deploy(cluster, &project, &format!("{flags} --yes")).expect(0, &["skipped the asset keys.json"]);
    for path in ["/secrets.env", "/keys.json"] {
        wait_eq("plain", || get(cluster, 8090, path));
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn only_requested_ports_and_files_are_public() {
    let cluster = &Cluster::with_ingress(1, "expose");
    domain_closes_the_automatic_ports(cluster);
    workers_dev_decides_about_the_automatic_port(cluster);
    project_root_is_published_only_on_request_and_without_secrets(cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn automatic_rollback_keeps_the_domain_that_closed_the_port() {
    let cluster = &Cluster::with_ingress(1, "reclose");
    deploy(cluster, &write_project(cluster, "shop", "", PLAIN), "--engine quickjs").ok();
    wait_eq("plain", || get(cluster, 8080, "/"));
    let broken =
        write_project(cluster, "shop", "", "export default { fetch: () => new Response('broken', { status: 500 }) };");
    wrangler::deploy(cluster, &broken, &words("--domain shop.test --stable-for 1h")).ok();
    let visit = || cluster.run_on(0, "curl", &words("-s -m 5 --noproxy * -H Host:shop.test http://127.0.0.1/")).stdout;
    wait_eq("broken", visit);
    wait_eq("plain", visit);
    assert_eq!(get(cluster, 8080, "/"), "");
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_reaches_private_addresses_only_when_they_are_named() {
    let cluster = &Cluster::new(1, "egress");
    let lan = WebServer::start(cluster, None, |_| (200, "lan".to_owned()));
    cluster.pack_tools("default");
    cluster.create_http_server("db", "machine create");
    wrangler::install_engine(cluster);
    let project = write_project(cluster, "fetcher", "", FETCHER);
    deploy(cluster, &project, "--port 8090").ok();
    let fetch = |url: &str| get(cluster, 8090, &format!("/?url={url}"));
    wait_eq("blocked", || fetch(&lan.url("/")));
    wait_eq("blocked", || fetch("http://db/"));
    assert_eq!(lan.count(), 0);
    assert_eq!(cluster.fetch("db", &lan.url("/")), "lan", "a container keeps its access");

    deploy(cluster, &project, "--network default").ok();
    wait_eq("db", || fetch("http://db/"));
    wait_eq("blocked", || fetch(&lan.url("/")));
    assert_eq!(lan.count(), 1);
    cluster.run_ok("tenant update default --allow-egress 10.77.0.254/32");
    wait_eq("lan", || fetch(&lan.url("/")));
}
