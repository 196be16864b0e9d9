//! Creates a project from a git repository in Chromium. Builds, previews and the catalog are in
//! `proofs::console_projects`.

use smartnode_tests::Cluster;
use smartnode_tests::browser::Browser;
use smartnode_tests::git::{self, Repository};

pub(crate) const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Replaces the operator's session with that of a member of the tenant `default`.
pub(crate) fn log_in_as_member(cluster: &Cluster, browser: &Browser) {
    let token = cluster.cli(0, &["token", "create", "--api", "--tenant", "default", "--role", "member", "-o", "json"]);
    browser.click("Log out");
    browser.fill("Token", token.ok().json()["token"].as_str().unwrap());
    browser.click("Log in");
    browser.wait_text("Log out");
}

/// Opens the page's first link to `host`, waits for `text` there, and returns to the console.
pub(crate) fn visit_link(browser: &Browser, host: &str, text: &str) {
    let link = format!("[...document.querySelectorAll('a.external')].find((it) => it.host.endsWith('{host}')).href");
    browser.wait_until(&format!("!!{link}"));
    let (console, url) = (browser.eval("location.href"), browser.eval(&link));
    browser.open(url.as_str().unwrap());
    browser.wait_until(&format!("location.href == {url}"));
    browser.wait_text(text);
    browser.open(console.as_str().unwrap());
    browser.wait_text("Log out");
}

fn create_project(cluster: &Cluster, browser: &Browser, repository: &Repository) {
    browser.navigate("projects");
    browser.click("New project");
    browser.fill("Repository URL", &repository.url);
    browser.fill("Branch", "mian");
    browser.fill("Variables", "GREETING=hello from git");
    browser.fill("Domain", "wiki.test");
    browser.wait_text("smartnode tenant update default --allow-builds");
    browser.wait_text("domain wiki.test is not verified");
    browser.wait_text("Add domain wiki.test");
    browser.check_layouts("new-project-unverified");
    cluster.run_ok("domain add wiki.test");
    browser.wait_text("Deploy the newest commit of mian as shop");
    browser.check_layouts("new-project");
    browser.click("Deploy shop");

    browser.wait_text("Check the URL, branch and access");
    browser.check_layouts("source-failed");
    browser.navigate("projects");
    browser.wait_text("Not deployed yet");
    browser.click("shop");
    browser.click("Edit source");
    browser.fill("Branch", "main");
    browser.fill("Branches with previews", "try/*");
    browser.fill("Preview domain", "previews.localhost");
    browser.click("Save and deploy");
}

/// Deploys the project `shop` as a member, who first makes a new user's mistakes. Ends on its Source tab.
pub(crate) fn deploy_shop(cluster: &Cluster) -> (Browser, Repository) {
    git::pack_images(cluster, "default");
    cluster.run_ok("domain add previews.localhost");
    let repository = Repository::serve(cluster, "shop");
    repository.write("compose.yaml", git::web_project("${GREETING:-hello preview}"));
    let first = repository.push("main", MARKUP);
    let browser = cluster.open_console(0);
    log_in_as_member(cluster, &browser);

    create_project(cluster, &browser, &repository);
    browser.wait_text("The commit is released");
    browser.wait_text(&format!("{} {MARKUP}", &first[..7]));
    browser.wait_until(&format!("document.querySelector('.log').innerText.includes('{}')", &first[..7]));
    visit_link(&browser, "wiki.test", "hello from git");
    (browser, repository)
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_repository_is_deployed_in_a_browser() {
    let cluster = Cluster::with_ingress(1, "newgit");
    let (browser, repository) = deploy_shop(&cluster);
    browser.navigate("do/project-git");
    browser.fill("Repository URL", &repository.url);
    browser.wait_text("A project named shop already exists. Choose another name.");
}
