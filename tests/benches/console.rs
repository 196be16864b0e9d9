//! Console benchmarks: first page load, the cost of open pages to a node, and scrolling a long list.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use smartnode_tests::browser::Browser;
use smartnode_tests::machines::IMAGE;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, http, poll};

use crate::ProgressLog;
use crate::idle::{pause, process_usage};

const RUNNING_MACHINES: usize = 1_000;
const LISTED_MACHINES: usize = 10_000;
const OPEN_PAGES: usize = 1_000;
const SAMPLE_WINDOW: Duration = Duration::from_secs(30);
/// Requests that an idle overview page sends per minute, besides its event stream.
const POLLED_PATHS: [&str; 4] = ["/v1/status", "/v1/nodes?limit=1000", "/v1/status", "/v1/history?since=1h"];
/// Script that records when the overview has rendered its status and nodes.
const RENDER_TIME_SCRIPT: &str = "new MutationObserver((_, it) => document.querySelector('.zones .node') && \
    (it.disconnect(), setTimeout(() => { window.shown = performance.now() }))).observe(document, { childList: true, subtree: true })";
/// Script that scrolls one screen per frame and returns the frame times.
const SCROLL_SCRIPT: &str = "(async () => { const took = []; for (let last = await new Promise(requestAnimationFrame); took.length < 300;) { \
    document.querySelector('main').scrollTop += 800; const now = await new Promise(requestAnimationFrame); took.push(now - last); last = now } \
    return took })()";

fn create_machines(cluster: &Cluster, numbers: std::ops::Range<usize>, desired: &str) -> Result<()> {
    let spec =
        json!({ "image": IMAGE, "command": ["/bin/sleep", "1000000"], "cpu_millis": 1, "memory_bytes": 4 << 20 });
    for number in numbers {
        let body = json!({ "name": format!("m{number}"), "desired": desired, "spec": spec }).to_string();
        let response =
            http::request(&cluster.lab.host(0).admin_socket(), "POST", "/v1/tenants/default/machines", &[], &body);
        ensure!(response.status == 201, "{}", response.body);
    }
    Ok(())
}

fn measure_first_load(browser: &Browser) -> Result<[Row; 2]> {
    let title = format!(
        "Console load time until status and nodes are shown (empty cache, {RUNNING_MACHINES} running machines)"
    );
    let mut time = Row::new("console-first", &title, "ms", &[Goal::at_most(Statistic::Median, 300.0)]);
    time.add_note("Headless Chromium shares two cores with the three nodes");
    let mut size = Row::new(
        "console-size",
        "Console transfer size on first load, including headers and API responses",
        "kB",
        &[Goal::at_most(Statistic::Max, 150.0)],
    );
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": RENDER_TIME_SCRIPT }));
    for _ in 0..9 {
        browser.eval("window.shown = null");
        browser.call("Page.reload", json!({ "ignoreCache": true }));
        pause("the page loads", Duration::from_secs(2));
        browser.wait_until("window.shown > 0");
        time.ours.push(browser.eval("window.shown").as_f64().context("missing render time")?);
        let bytes = browser.eval("performance.getEntries().reduce((sum, it) => sum + (it.transferSize || 0), 0)");
        size.ours.push(bytes.as_f64().context("missing transfer size")? / 1e3);
    }
    Ok([time, size])
}

fn send(request: &str, headers: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect("127.0.0.1:7421")?;
    stream
        .write_all(format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n").as_bytes())?;
    Ok(stream)
}

fn fetch(request: &str, headers: &str) -> Result<String> {
    let mut response = String::new();
    send(request, headers)?.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(response)
}

fn sleep_until(due: Instant) {
    std::thread::sleep(due.saturating_duration_since(Instant::now()));
}

/// Measures the daemon's extra CPU usage, in percent of a core, with many console pages open.
fn measure_open_pages(token: &str, daemon: u32) -> Result<Vec<f64>> {
    let percent = |work: &dyn Fn() -> Result<()>| -> Result<f64> {
        let (before, start) = (process_usage(daemon)?.1, Instant::now());
        work()?;
        Ok((process_usage(daemon)?.1 - before) * 100.0 / start.elapsed().as_secs_f64())
    };
    let baseline = percent(&|| {
        pause("no page is open", SAMPLE_WINDOW);
        Ok(())
    })?;
    let mut pages = Vec::new();
    for _ in 0..OPEN_PAGES {
        let start = fetch("POST /v1/session", &format!("Authorization: Bearer {token}\r\n"))?;
        let after = |mark: &str, end: char| {
            start
                .split_once(mark)
                .and_then(|(_, rest)| rest.split(end).next())
                .context("missing session in the response")
        };
        let headers =
            format!("Cookie: {}\r\nSmartnode-Session: {}\r\n", after("set-cookie: ", ';')?, after("\"key\":\"", '"')?);
        let (mut events, mut head) = (send("GET /v1/events?recent=0", &headers)?, [0; 12]);
        events.read_exact(&mut head)?;
        ensure!(&head == b"HTTP/1.1 200", "failed to open the event stream");
        pages.push((headers, events));
    }
    let (count, start) = (OPEN_PAGES * POLLED_PATHS.len() / 2, Instant::now());
    let poll_pages = || {
        (0..count).try_for_each(|index| {
            sleep_until(start + SAMPLE_WINDOW * index as u32 / count as u32);
            fetch(&format!("GET {}", POLLED_PATHS[index % POLLED_PATHS.len()]), &pages[index % OPEN_PAGES].0).map(drop)
        })
    };
    Ok(vec![percent(&poll_pages)? - baseline])
}

/// Measures the console on three nodes.
pub(crate) fn bench_console(log: &ProgressLog) -> Result<Vec<Row>> {
    getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, max)| setrlimit(Resource::RLIMIT_NOFILE, max, max))?;
    let cluster = Cluster::with_image(3, "bpage");
    create_machines(&cluster, 0..RUNNING_MACHINES, "running")?;
    let running = || cluster.cli(0, &["machine", "list", "--state", "running", "-o", "name"]).stdout.lines().count();
    poll::until_every(
        Duration::from_secs(2),
        Duration::from_secs(400),
        || (running() == RUNNING_MACHINES).then_some(()),
        String::new,
    );
    log.info("all machines are running");

    let title = format!("Node CPU overhead of {OPEN_PAGES} idle console overview pages");
    let mut pages = Row::new("console-pages", &title, "% of a core", &[Goal::at_most(Statistic::Median, 10.0)]);
    pages.add_note(
        "Pages are simulated without a browser; each has a session, an event stream and the page's periodic requests",
    );
    let token = cluster.cli(0, &["token", "create", "--api", "--role", "operator", "-o", "json"]).ok().json();
    let (token, daemon) = (
        token["token"].as_str().context("missing token in the response")?,
        cluster.lab.daemon_pid(0).context("the daemon is not running")?,
    );
    pages.ours = cluster.in_network(Some(0), || measure_open_pages(token, daemon))?;
    let browser = cluster.open_console(0);
    let [time, size] = measure_first_load(&browser)?;
    log.info(&format!("{:.1?} %, {:.0?} ms", pages.ours, time.ours));

    browser.open("http://127.0.0.1:7421/healthz");
    create_machines(&cluster, RUNNING_MACHINES..LISTED_MACHINES, "stopped")?;
    browser.open("http://127.0.0.1:7421/#/machines");
    browser.wait_until(&format!("document.querySelector('table').ariaRowCount == {}", LISTED_MACHINES + 1));
    let title =
        format!("Console frame time when scrolling a list of {LISTED_MACHINES} machines by one screen per frame");
    let mut scroll = Row::new("console-scroll", &title, "ms", &[]);
    scroll.ours = browser
        .eval(SCROLL_SCRIPT)
        .as_array()
        .context("missing frame times")?
        .iter()
        .filter_map(Value::as_f64)
        .collect();
    browser.wait_until("document.querySelector('tbody [aria-rowindex]').ariaRowIndex > 6000");
    Ok(vec![time, size, pages, scroll])
}
