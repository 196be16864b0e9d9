//! Tests the web console in a real browser, on one node. Node failures and partitions are covered by a separate
//! end-to-end test.
#![expect(clippy::disallowed_methods, reason = "writes the files of a project")]

use std::fs;

use smartnode_tests::Cluster;
use smartnode_tests::browser::Browser;
use smartnode_tests::machines::{IDLE, IMAGE};

/// A log line with HTML markup, a terminal escape and a bidi override.
const HOSTILE_LOG_LINE: &str = "<img src=x onerror=alert(1)>\u{1b}[2J\u{202e}end";
const TERMINAL_DOCUMENT: &str = "document.querySelector('iframe').contentDocument";

/// Starts a browser and logs in through `smartnode ui`.
pub(crate) fn open_console(cluster: &Cluster) -> Browser {
    let mut ui = cluster.client(0, &["ui"]);
    assert!(ui.env("BROWSER", "true").env("XDG_RUNTIME_DIR", cluster.path("")).output().unwrap().status.success());
    let mut files = fs::read_dir(cluster.path("")).unwrap().map(|entry| entry.unwrap().path());
    let opened = files.find(|path| path.extension().is_some_and(|it| it == "html")).expect("a page for the browser");
    let browser = Browser::start(cluster, 0);
    browser.open(&format!("file://{}", opened.display()));
    browser.wait_text("Log out");
    browser
}

fn check_folder_drop(cluster: &Cluster, browser: &Browser) {
    let folder = cluster.path("Shop");
    fs::create_dir_all(&folder).unwrap();
    let file = format!(
        "services:\r\n  web:\r\n    image: {IMAGE}\r\n    command: [/bin/sh, -c, 'cat /word; echo $$TURN; {IDLE}']\r\n    \
         environment: ['TURN=${{TURN}}']\r\n    volumes: ['./word:/word']\r\n"
    );
    // UTF-16 with a BOM, as Notepad saves it.
    let utf16 = format!("\u{feff}{file}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    fs::write(folder.join("Compose.yaml"), utf16).unwrap();
    fs::write(folder.join(".env"), "\u{feff}# a comment\r\nexport TURN='first turn'\r\n").unwrap();
    fs::write(folder.join("word"), format!("{HOSTILE_LOG_LINE}\n")).unwrap();
    browser.drop_file(&folder);
    browser.wait_text("Create service shop-web");
    assert_eq!(cluster.cli(0, &["service", "list", "-o", "name"]).ok().stdout, "", "a preview changes nothing");
    browser.click("Apply ");
    browser.wait_text("Done.");
    browser.click("View");
    browser.wait_text("1/1 service ready");
    browser.navigate("services/shop-web/log");
    browser.wait_text("first turn");
    browser.wait_text("<img src=x onerror=alert(1)>\u{fffd}[2J\u{fffd}end");
    browser.fill("Search logs", "IMG");
    browser.wait_no_text("first turn");
}

fn check_terminal(browser: &Browser) {
    browser.press_key("k", 75, 2);
    browser.wait_until("document.activeElement.role == 'combobox'");
    browser.type_text("web-1");
    browser.wait_text("shop-web-1\nmachine");
    browser.press_key("Enter", 13, 0);
    browser.click("Terminal");
    browser.wait_until(&format!("{TERMINAL_DOCUMENT}.querySelector('.xterm-rows').innerText.includes('#')"));
    browser.type_text("echo $((6 * 7)) $TERM; exit 3");
    browser.press_key("Enter", 13, 0);
    browser.wait_until(&format!("/42.xterm-256color[^]*exited.with.code.3/.test({TERMINAL_DOCUMENT}.body.innerText)"));
    browser.navigate("machines/shop-web-1");
    browser.wait_until("/Memory\\s+[0-9.]+ [KM]iB[^]*guaranteed[^]*Disk/.test(document.body.innerText)");
}

fn check_form_survives_logout_and_conflict(cluster: &Cluster, browser: &Browser) {
    let token = |role| {
        cluster.cli(0, &["token", "create", "--api", "--tenant", "default", "--role", role, "-o", "json"]).ok().json()
    };
    let log_in = |token: &serde_json::Value| {
        browser.fill("Token", token["token"].as_str().unwrap());
        browser.click("Log in");
        browser.wait_text("Log out");
    };
    let (viewer, deployer) = (token("viewer"), token("deployer"));
    browser.click("Log out");
    log_in(&viewer);
    browser.navigate("do/service-change/shop-web");
    browser.wait_text("requires the deployer role; your role is viewer");
    browser.navigate("machines");
    browser.wait_text("shop-web-1");
    assert!(!browser.text().contains("n1") && !browser.text().contains("Nodes"), "{}", browser.text());
    let stored = browser.eval("JSON.stringify([localStorage, sessionStorage, document.cookie])");
    assert!(!stored.to_string().contains("snapi") && !stored.to_string().contains("smartnode-"), "{stored}");
    cluster.cli(0, &["token", "revoke", viewer["id"].as_str().unwrap(), "--yes"]).ok();
    browser.wait_text("revoked");

    log_in(&deployer);
    browser.navigate("do/service-change/shop-web");
    browser.fill("Variables", "TURN=second turn");
    browser.wait_text("smartnode service update shop-web --env 'TURN=second turn'");
    browser.call("Network.clearBrowserCookies", serde_json::json!({}));
    browser.wait_text("Your unsaved changes will be restored");
    log_in(&deployer);
    cluster.cli(0, &["service", "scale", "shop-web=2"]).ok();
    browser.wait_text("This resource changed while you were editing");
    cluster.cli(0, &["service", "scale", "shop-web=2", "--wait"]).ok();
    browser.click("Continue with these changes");
    browser.wait_text("Replace 2 machines");
    // If the service changed since the page last read it, the click does nothing and must be repeated.
    browser.wait_until("(document.querySelector('.preview button.main:not([aria-disabled])')?.click(), /Request accepted/.test(document.body.innerText))");
    browser.navigate("services/shop-web/log");
    browser.wait_text("second turn");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_project_is_deployed_watched_and_changed_in_a_browser() {
    let cluster = Cluster::with_image(1, "page");
    let browser = open_console(&cluster);
    browser.wait_text("active alert");
    assert_eq!(browser.eval("location.hash"), "#/", "the code is gone from the address");
    check_folder_drop(&cluster, &browser);
    check_terminal(&browser);
    check_form_survives_logout_and_conflict(&cluster, &browser);
    browser.call("Emulation.setScriptExecutionDisabled", serde_json::json!({ "value": true }));
    browser.call("Page.reload", serde_json::json!({}));
    browser.wait_text("The console requires JavaScript");
}
