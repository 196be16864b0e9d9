//! Creates projects in Chromium: from repositories with previews and builds, and from the catalog.
#![expect(clippy::disallowed_methods, reason = "builds images and reads downloads")]

use std::fs;

use serde_json::json;
use smartnode_tests::browser::Browser;
use smartnode_tests::builds::write_context;
use smartnode_tests::git::{self, Repository};
use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, CommandOutput, poll, project};

use crate::console_projects::{MARKUP, deploy_shop, log_in_as_member, visit_link};

const PREVIEW_BRANCH: &str = "try/<b>$(x)";
const STEPS: &str = "COPY server.pl version /\nCMD [\"perl\", \"/server.pl\"]\nRUN echo compiling $((6 * 7))\n";

#[test]
#[ignore = "needs root and namespaces"]
fn commits_and_previews_are_followed_in_a_browser() {
    let cluster = Cluster::with_ingress(1, "newpush");
    let (browser, repository) = deploy_shop(&cluster);
    let first = repository.git(&["rev-parse", "HEAD"]);
    repository.push(PREVIEW_BRANCH, "Try something");
    let second = repository.push_version("main", "second version");
    browser.click("Poll now");
    git::wait_page(&cluster, "wiki.test", "second version");
    let row = "document.querySelector('[aria-label=Previews] tbody tr')";
    browser.wait_until(&format!("/released/.test({row}.innerText) && {row}.cells[0].innerText == '{PREVIEW_BRANCH}'"));
    browser.wait_text("The commit is released");
    browser.check_layouts("source");
    browser.screenshot("source");
    visit_link(&browser, "previews.localhost", "hello preview");
    browser.navigate("projects/shop");
    browser.wait_text(&format!("{} Serve second version", &second[..7]));
    browser.wait_text(&format!("{} {MARKUP}", &first[..7]));
    browser.check_layouts("source-project");

    browser.navigate("projects/shop/source");
    browser.click("Stop following");
    browser.fill("Type shop", "shop");
    browser.wait_text("Validation passed");
    browser.click("Stop following");
    browser.wait_text("Request accepted");
    poll::until_true("only the project remains", || cluster.run_ok("service list -o name").stdout == "shop-web\n");
    assert_eq!(git::page(&cluster, "wiki.test").unwrap(), "second version");
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn a_build_is_allowed_retried_and_watched_in_a_browser() {
    let cluster = Cluster::with_ingress(1, "newbuild");
    cluster.run_ok("image create-builder");
    let repository = Repository::serve(&cluster, "shop");
    write_context(&cluster, "shop.work/web", STEPS);
    repository.write("web/server.pl", git::WEB_SERVER);
    repository.write("web/version", "built in the cluster");
    repository.write("web/compose.yaml", json!({ "services": { "web": { "build": ".", "expose": ["8000"] } } }));
    repository.push("main", "Add a Dockerfile");

    let browser = cluster.open_console(0);
    browser.navigate("do/project-git?tenant=default");
    browser.fill("Repository URL", &repository.url);
    browser.fill("Path", "web");
    browser.fill("Domain", "http://wiki.test/");
    browser.select("Access", "token");
    browser.fill("Token", " unused-token ");
    browser.click("Add domain wiki.test");
    browser.wait_text("Store the token as secret git-web-credential");
    browser.check_layouts("new-project-operator");
    assert_eq!(cluster.run_ok("secret list -o name").stdout, "", "a preview stores nothing");
    browser.click("Deploy web");

    browser.wait_text("builds in the cluster are not allowed");
    browser.check_layouts("builds-denied");
    browser.click("Allow builds");
    browser.wait_until("(document.querySelector('#field-allowed').click(), true)");
    browser.wait_text("--allow-builds=true");
    browser.click("Save");
    browser.wait_text("Request accepted");
    browser.navigate("projects/web/source?tenant=default");
    browser.click("Retry");
    browser.click("Retry web");
    browser.wait_text("compiling 42");
    browser.check_layouts("building");
    browser.wait_text("The commit is released");
    browser.wait_text("secret git-web-credential");
    visit_link(&browser, "wiki.test", "built in the cluster");
}

/// Serves images of Debian's programs under the official names.
fn serve_images(cluster: &Cluster) -> Registry {
    let registry = Registry::start(cluster, 5000, "");
    for (entry, name) in [("postgres", "library/postgres:18"), ("static-site", "library/nginx:stable")] {
        let (directory, mut build) = (cluster.path(entry), cluster.command_on(0, "bash"));
        fs::create_dir(&directory).unwrap();
        build.arg(project::root().join("tests/tests/it/proofs/catalog/build.sh")).args([entry, ""]);
        CommandOutput::from_output(&build.current_dir(&directory).output().unwrap()).ok();
        registry.push(cluster, &directory.join("layout:image").display().to_string(), name);
    }
    cluster.run_ok("image mirror set docker.io http://127.0.0.1:5000 --no-fallback");
    registry
}

fn choose_entry(browser: &Browser, entry: &str) {
    browser.navigate("projects");
    browser.click("New project");
    browser.click("Catalog");
    browser.select("Application", entry);
}

fn check_database(cluster: &Cluster, browser: &Browser) {
    choose_entry(browser, "postgres");
    browser.wait_text("Create secret postgres-password");
    browser.click("Deploy postgres");
    browser.wait_text("they are shown only once");
    let password = browser.eval("document.querySelector('code.secret').innerText");
    let query = || {
        let url = format!("postgres://app:{}@db/app", password.as_str().unwrap());
        cluster.exec(0, "postgres-db-1", &["psql", &url, "-wAtc", "SELECT 6 * 7"]).ok().stdout
    };
    browser.wait_text("Done.");
    browser.check_layouts("catalog-done");
    assert_eq!(query(), "42\n");

    // The downloaded file updates the project, and keeps its password.
    let downloads = cluster.path("downloads");
    browser.call("Browser.setDownloadBehavior", json!({ "behavior": "allow", "downloadPath": downloads }));
    browser.click("View");
    browser.wait_text("Compose project with");
    browser.click("Compose file");
    browser.click("Download compose.yaml");
    let file = downloads.join("compose.yaml");
    poll::until_true("the download", || fs::read_to_string(&file).is_ok_and(|text| text.contains("# Publishes")));
    browser.check_layouts("catalog-file");
    cluster.run_ok(&format!("up -f {} --wait --stable-for 1s", file.display()));
    assert_eq!(query(), "42\n");

    choose_entry(browser, "postgres");
    browser.wait_text("A project named postgres already exists");
    cluster.run_ok("down --project-name postgres --purge --yes");
    browser.wait_text("volume postgres-data already exists");
}

/// A repeated request must not return passwords that were never stored.
fn check_repeated_request(cluster: &Cluster, browser: &Browser) {
    let send = |key: &str| {
        let options = json!({ "body": { "entry": "postgres" }, "headers": { "Idempotency-Key": key } });
        let ask = format!("api.ask('POST', 'v1/tenants/default/projects/second/from-catalog', {options})");
        browser.eval(&format!("import('/console/api.js').then((api) => {ask}).catch((problem) => problem)"))
    };
    let (first, repeated) = (send("first"), send("first"));
    assert!(first["passwords"]["password"].is_string(), "{first}");
    assert_eq!((&repeated["operation"]["id"], &repeated["passwords"]), (&first["operation"]["id"], &json!({})));
    assert_eq!(send("other")["code"], "exists");
    let stored = || cluster.exec(0, "second-db-1", &["cat", "/run/secrets/password"]).stdout;
    poll::until_true("the first password is in use", || stored() == first["passwords"]["password"]);
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn catalog_entries_are_deployed_in_a_browser() {
    let cluster = Cluster::with_ingress(1, "newentry");
    let _registry = serve_images(&cluster);
    let browser = cluster.open_console(0);
    log_in_as_member(&cluster, &browser);

    choose_entry(&browser, "static-site");
    browser.fill("SITE_PORT", "8123");
    browser.wait_text("--env SITE_PORT=8123");
    browser.fill("Domain", "wiki.test");
    browser.wait_no_text("SITE_PORT");
    browser.wait_text("Add domain wiki.test");
    cluster.run_ok("domain add wiki.test");
    browser.wait_text("Create service static-site-web");
    browser.check_layouts("catalog");
    browser.click("Deploy static-site");
    browser.wait_text("Done.");
    visit_link(&browser, "wiki.test", "Your site is running");

    check_database(&cluster, &browser);
    check_repeated_request(&cluster, &browser);
}
