//! Headless Chromium on a cluster host, driven through the DevTools protocol over two pipes.
#![expect(clippy::disallowed_methods, reason = "writes screenshots and a host setting")]

use std::cell::{Cell, RefCell};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use base64::Engine;
use fabric::testing::deadline;
use serde_json::{Value, json};

use crate::{Cluster, poll};

/// If this variable is set, [`Browser::screenshot`] writes to `docs/screenshots/`.
const SCREENSHOTS_VAR: &str = "SMARTNODE_WRITE_SCREENS";
/// A directory for the screenshots of [`Browser::check_layouts`].
const LAYOUTS_VAR: &str = "SMARTNODE_LAYOUT_SCREENS";
/// A checkout whose console files the browser loads instead of the embedded ones, so that edits need no build.
const CHECKOUT_VAR: &str = "SMARTNODE_CONSOLE_CHECKOUT";
/// Chromium flags. The tests run as root, where Chromium's sandbox is unavailable. DNS resolves only test names (to
/// loopback), and background requests are disabled.
const FLAGS: &str = "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --no-proxy-server \
    --disable-background-networking --disable-component-update --disable-sync --disable-crash-reporter \
    --disable-dev-shm-usage --remote-debugging-pipe \
    --host-resolver-rules='MAP wiki.test 127.0.0.1, MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'";

/// A browser. Its methods act on the current tab.
pub struct Browser {
    process: RefCell<(Child, BufReader<ChildStdout>)>,
    next_id: Cell<u64>,
    session: Option<Value>,
    /// Exceptions, CSP violations, dialogs, failed loads, and requests to other hosts.
    errors: RefCell<Vec<String>>,
}

/// The checkout of the console under test.
pub fn checkout() -> PathBuf {
    std::env::var_os(CHECKOUT_VAR).map_or_else(|| crate::project::root().join(""), PathBuf::from)
}

/// The call that responds to an intercepted request with a file of the checkout.
fn serve_from_checkout(event: &Value) -> Value {
    let name = event["params"]["request"]["url"].as_str().and_then(|url| url.rsplit('/').next()).unwrap_or_default();
    let (mut method, mut params) = ("Fetch.continueRequest", json!({ "requestId": event["params"]["requestId"] }));
    if let Ok(bytes) = std::fs::read(checkout().join("node/admin/console/page").join(name)) {
        let content_type = if name.ends_with(".css") { "text/css" } else { "text/javascript" };
        method = "Fetch.fulfillRequest";
        params["responseCode"] = json!(200);
        params["responseHeaders"] = json!([{ "name": "Content-Type", "value": content_type }]);
        params["body"] = json!(base64::engine::general_purpose::STANDARD.encode(bytes));
    }
    json!({ "id": i32::MAX, "sessionId": event["sessionId"], "method": method, "params": params })
}

fn page_error(event: &Value) -> Option<String> {
    let params = &event["params"];
    let is_error = match event["method"].as_str()? {
        "Runtime.exceptionThrown" | "Page.javascriptDialogOpening" => true,
        "Network.loadingFailed" => {
            params["type"] != "Fetch" && params["canceled"] != true && params["blockedReason"].is_null()
        }
        "Log.entryAdded" => params["entry"]["source"] == "security",
        "Network.requestWillBeSent" => {
            params["request"]["url"].as_str()?.split_once("://").is_some_and(|(scheme, rest)| {
                let host = rest.split('/').next().unwrap_or_default();
                let is_loopback = host.starts_with("127.0.0.1:") || host == "wiki.test" || host.ends_with(".localhost");
                scheme != "file" && !is_loopback
            })
        }
        _ => false,
    };
    is_error.then(|| params.to_string())
}

/// A script for the first field whose label starts with `label`.
fn labelled_field(label: &str) -> String {
    format!("[...document.querySelectorAll('label')].find((it) => it.textContent.startsWith({})).control", json!(label))
}

impl Browser {
    /// Starts a browser on the host with index `at`. Panics if Chromium is not installed.
    pub fn start(cluster: &Cluster, at: usize) -> Self {
        // Disable IPv6: a new host gets an IPv6 address after a few seconds, and Chromium aborts all requests on an
        // address change.
        cluster.in_network(Some(at), || drop(std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1")));
        let (mut shell, home) = (cluster.command_on(at, "/bin/sh"), cluster.path(&format!("browser-{at}")));
        let script =
            format!("exec chromium {FLAGS} --user-data-dir=\"$HOME/profile\" 3<&0 4>&1 >/dev/null 2>&1 </dev/null");
        shell.args(["-c", &script]).env("HOME", home).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().expect("a shell");
        let responses = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut browser = Browser {
            process: (child, responses).into(),
            next_id: 0.into(),
            session: None,
            errors: RefCell::default(),
        };
        browser.new_tab();
        browser
    }

    /// Opens a tab, makes it the current one, and returns its handle.
    pub fn new_tab(&mut self) -> Value {
        self.session = None;
        let page = self.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attached = self.call("Target.attachToTarget", json!({ "targetId": page["targetId"], "flatten": true }));
        self.session = Some(attached["sessionId"].clone());
        for domain in ["Runtime", "Log", "Page", "Network"] {
            self.call(&format!("{domain}.enable"), json!({}));
        }
        if std::env::var_os(CHECKOUT_VAR).is_some() {
            let patterns = json!([{ "urlPattern": "*/console/*.js" }, { "urlPattern": "*/console/*.css" }]);
            self.call("Fetch.enable", json!({ "patterns": patterns }));
        }
        self.resize(1_280, 800);
        attached["sessionId"].clone()
    }

    /// Makes a tab the current one.
    pub fn switch_to(&mut self, tab: &Value) {
        self.session = Some(tab.clone());
        self.call("Page.bringToFront", json!({}));
    }

    /// Calls a DevTools method. Returns null on failure, such as during navigation. Panics if the browser has exited.
    pub fn call(&self, method: &str, params: Value) -> Value {
        const NO_RESPONSE: &str = "Chromium is not responding; install it with: scripts/setup browser";
        let (id, (child, responses)) = (self.next_id.replace(self.next_id.get() + 1), &mut *self.process.borrow_mut());
        let mut call = json!({ "id": id, "method": method, "params": params });
        if let Some(session) = &self.session {
            call["sessionId"] = session.clone();
        }
        child.stdin.as_mut().expect("a pipe").write_all(format!("{call}\0").as_bytes()).expect(NO_RESPONSE);
        loop {
            let mut bytes = Vec::new();
            assert!(responses.read_until(0, &mut bytes).expect(NO_RESPONSE) > 0, "{NO_RESPONSE}");
            let mut message: Value = serde_json::from_slice(&bytes[..bytes.len() - 1]).unwrap_or_default();
            if message["id"] == id {
                return message["result"].take();
            }
            if message["method"] == "Fetch.requestPaused" {
                let response = format!("{}\0", serve_from_checkout(&message));
                child.stdin.as_mut().expect("a pipe").write_all(response.as_bytes()).expect(NO_RESPONSE);
            }
            self.errors.borrow_mut().extend(page_error(&message));
        }
    }

    /// Evaluates a script in the page. Returns null if it throws.
    pub fn eval(&self, script: &str) -> Value {
        let params = json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    pub fn text(&self) -> String {
        self.eval("document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// Polls a script until it returns true. Panics with the page's text on timeout, and on any page error.
    pub fn wait_until(&self, script: &str) {
        let holds = || (self.eval(script) == true || !self.errors.borrow().is_empty()).then_some(());
        poll::until_every(Duration::from_millis(50), deadline(), holds, || format!("{script}, in:\n{}", self.text()));
        assert!(self.errors.borrow().is_empty(), "{:#?}", self.errors.borrow());
    }

    /// Waits until the page contains `text`.
    pub fn wait_text(&self, text: &str) {
        self.wait_until(&format!("document.body.innerText.includes({})", json!(text)));
    }

    /// Waits until the page no longer contains `text`.
    pub fn wait_no_text(&self, text: &str) {
        self.wait_until(&format!("!document.body.innerText.includes({})", json!(text)));
    }

    pub fn open(&self, url: &str) {
        self.call("Page.navigate", json!({ "url": url.trim() }));
    }

    /// Opens a page that has a self-signed certificate, and clicks through the browser's warning.
    pub fn open_after_warning(&self, url: &str) {
        const ERROR: &str = "ERR_CERT_AUTHORITY_INVALID";
        self.open(url);
        poll::until_true("the certificate warning", || self.text().contains(ERROR));
        // The link works only after the warning page has run its scripts.
        poll::until_true("the page behind the warning", || {
            self.eval("document.querySelector('#proceed-link').click()");
            self.eval("location.protocol") == "https:"
        });
        self.errors.borrow_mut().retain(|error| !error.contains(ERROR));
    }

    /// Goes to a page of the console, such as `machines/web`, and waits until it is drawn.
    pub fn navigate(&self, path: &str) {
        let script = format!(
            "location.hash == {0} ? done() : (onhashchange = done, location.hash = {0})",
            json!(format!("#/{path}"))
        );
        self.eval(&format!("new Promise((done) => {script}).then(() => new Promise(requestAnimationFrame))"));
    }

    /// Clicks the button or link whose text starts with `label`, as soon as it is enabled.
    pub fn click(&self, label: &str) {
        let all = "[...document.querySelectorAll(':is(button, a):not([aria-disabled])')].reverse()";
        self.wait_until(&format!("!{all}.find((it) => it.innerText.startsWith({})).click()", json!(label)));
    }

    /// Replaces the text in the field with this label.
    pub fn fill(&self, label: &str, text: &str) {
        let field = labelled_field(label);
        self.wait_until(&format!("((it) => (it.focus(), it.select(), true))({field})"));
        self.type_text(text);
    }

    /// Chooses the option with this value in the list with this label.
    pub fn select(&self, label: &str, value: &str) {
        let choose = format!("it.value = {0}, it.dispatchEvent(new Event('input', {{ bubbles: true }}))", json!(value));
        self.wait_until(&format!("((it) => ({choose}, it.value == {}))({})", json!(value), labelled_field(label)));
    }

    /// Types into the focused element.
    pub fn type_text(&self, text: &str) {
        self.call("Input.insertText", json!({ "text": text }));
    }

    /// Presses a key, given by name and key code. `modifiers` is a bit mask in which Ctrl is 2.
    pub fn press_key(&self, key: &str, code: u32, modifiers: u32) {
        for kind in ["rawKeyDown", "keyUp"] {
            let event = json!({ "type": kind, "key": key, "windowsVirtualKeyCode": code, "modifiers": modifiers });
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Drops a file or a folder on the page.
    pub fn drop_file(&self, path: &Path) {
        // The target must be painted and must stay in the document, so drop on the margin of the menu.
        self.eval("new Promise(requestAnimationFrame).then(() => new Promise(requestAnimationFrame))");
        for kind in ["dragEnter", "dragOver", "drop"] {
            let data = json!({ "items": [], "files": [path], "dragOperationsMask": 1 });
            self.call("Input.dispatchDragEvent", json!({ "type": kind, "x": 5, "y": 5, "data": data }));
        }
    }

    pub fn resize(&self, width: u32, height: u32) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Checks that the page fits the width of a phone and a desktop, and writes screenshots if enabled.
    pub fn check_layouts(&self, name: &str) {
        for (layout, scheme, width, height) in
            [("phone", "light", 390, 1_600), ("dark", "dark", 1_280, 800), ("light", "light", 1_280, 800)]
        {
            let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
            self.call("Emulation.setEmulatedMedia", json!({ "features": features }));
            self.resize(width, height);
            self.eval("new Promise(requestAnimationFrame).then(() => new Promise(requestAnimationFrame))");
            if let Some(directory) = std::env::var_os(LAYOUTS_VAR) {
                let capture = self.call("Page.captureScreenshot", json!({}));
                let bytes = base64::engine::general_purpose::STANDARD.decode(capture["data"].as_str().expect("a PNG"));
                let path = Path::new(&directory).join(format!("{name}-{layout}.png"));
                std::fs::write(path, bytes.expect("base64")).expect("a file");
            }
            self.wait_until("((it) => it.scrollWidth <= it.clientWidth)(document.querySelector('main'))");
        }
    }

    /// Writes a screenshot for docs/guides/console.md, if enabled.
    pub fn screenshot(&self, name: &str) {
        if std::env::var_os(SCREENSHOTS_VAR).is_some() {
            let capture = self.call("Page.captureScreenshot", json!({ "format": "webp", "quality": 80 }));
            let bytes = base64::engine::general_purpose::STANDARD.decode(capture["data"].as_str().expect("a picture"));
            let path = crate::project::root().join(format!("docs/screenshots/{name}.webp"));
            std::fs::write(path, bytes.expect("base64")).expect("a file");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium exits when its pipe closes.
        let (child, responses) = self.process.get_mut();
        drop(child.stdin.take());
        let _ = std::io::copy(responses, &mut std::io::sink());
        let _ = child.wait();
    }
}

impl Cluster {
    /// Starts a browser on a host, logged in through `smartnode ui`.
    pub fn open_console(&self, at: usize) -> Browser {
        let browser = Browser::start(self, at);
        browser.open(&self.cli(at, &["ui", "--print"]).ok().stdout);
        browser.wait_text("active alert");
        browser
    }
}
