//! Tests the console's site switcher and overview in a real browser, on two linked sites.

use smartnode_tests::Cluster;
use smartnode_tests::browser::Browser;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::poll;
use smartnode_tests::tenants::words;

const FRA: usize = 0;
const AMS: usize = 1;
const TERMINAL_TEXT: &str = "document.querySelector('iframe').contentDocument.querySelector('.xterm-rows').innerText";

/// Two linked one-node sites with machines, a standby and a multi-site service. A slow link would only add time.
fn start_sites() -> Cluster {
    let mut sites = Cluster::with_hosts(2, "pages");
    sites.lab.start_daemon(AMS, &["init"]).unwrap();
    sites.init();
    sites.wait_ready(AMS);
    let run = |at, line: &str| sites.cli(at, &words(line)).ok().stdout;
    let token = run(AMS, "site invite fra --tenant default");
    run(FRA, &format!("site link ams --token {token} --mutual"));
    sites.pack_image(FRA);
    sites.create_machine(FRA, "db", &[], IDLE);
    run(FRA, "standby create db --site ams --every 1s --wait");
    run(FRA, &format!("service create web --image {IMAGE} --network none --sites local,ams -- /bin/sleep 999"));
    sites.create_machine(AMS, "remote", &[], &format!("echo '<b>at ams</b>'; {IDLE}"));
    sites
}

fn select_site(browser: &Browser, site: &str) {
    let select = "document.querySelector('select[aria-label=Site]')";
    browser.wait_until(&format!("((it) => (it.value = '{site}', it.dispatchEvent(new Event('change'))))({select})"));
}

/// Logs, terminals, forms and events all reach the selected site.
fn check_remote_machine(sites: &Cluster, browser: &Browser) {
    browser.navigate("machines");
    select_site(browser, "ams");
    browser.wait_until("location.hash == '#/machines?tenant=default&site=ams'");
    browser.wait_text("remote");
    assert!(!browser.text().contains("Nodes"), "{}", browser.text());
    browser.navigate("machines/remote/log?tenant=default&site=ams");
    browser.wait_text("<b>at ams</b>");
    browser.click("Terminal");
    browser.wait_until(&format!("{TERMINAL_TEXT}.includes('#')"));
    browser.type_text("echo $((6 * 7))");
    browser.press_key("Enter", 13, 0);
    browser.wait_until(&format!("{TERMINAL_TEXT}.includes('42')"));
    browser.click("Stop");
    browser.wait_text("smartnode --site ams machine stop remote");
    browser.click("Stop remote");
    poll::until("ams stops the machine", || (sites.inspect(AMS, "remote")?["desired"] == "stopped").then_some(()));
    browser.click("Events");
    browser.wait_text("created machine remote");
}

#[test]
#[ignore = "needs root and namespaces"]
fn linked_site_is_managed_in_a_browser_until_it_becomes_unreachable() {
    let mut sites = start_sites();
    let browser = sites.open_console(FRA);
    browser.click("Sites");
    browser.wait_until(
        r"/ams\s+connected\s+<?\d+ ms[^]*web\s+service[^]*deployed[^]*db[^]*primary/.test(document.body.innerText)",
    );
    browser.check_layouts("sites");
    browser.screenshot("sites");
    check_remote_machine(&sites, &browser);

    sites.stop(AMS);
    browser.wait_text("Site ams is unreachable");
    browser.check_layouts("site-unreachable");
    browser.click("View all sites");
    browser.wait_text("No data from ams");
}
