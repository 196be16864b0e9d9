//! Commands change only what they name: not omitted settings, parts of their input, or resources of another kind.
#![expect(clippy::disallowed_methods, reason = "writes the input files")]

use std::fs::{self, File};
use std::io::{Read, Write};
use std::process::Stdio;

use nix::pty::openpty;
use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

const IDLE: &str = "trap exit TERM; sleep 9999 & wait";

/// Runs commands that are separated by semicolons, and returns these fields of the last one's output.
fn fields(cluster: &Cluster, lines: &str, pointers: &str) -> Value {
    let outputs: Vec<_> = lines.split(';').map(|line| cluster.run(&format!("{line} -o json")).ok()).collect();
    let last = outputs.last().unwrap().json();
    pointers.split(' ').map(|pointer| last.pointer(pointer).cloned().unwrap_or_default()).collect()
}

fn create_service(cluster: &Cluster, flags: &str) {
    let line = format!("service create --image base --network none {flags} -- /bin/sh -c");
    cluster.cli(0, &[words(&line), vec![IDLE]].concat()).ok();
}

fn updates_keep_omitted_settings(cluster: &Cluster) {
    let check = |lines: &str, pointers: &str, expected: Value| {
        assert_eq!(fields(cluster, lines, pointers), expected, "{lines}")
    };
    let scaling = "/spec/scaling/cpu_percent /spec/scaling/requests_per_second /spec/scaling/metric/path";
    check("service scale web=1..2", scaling, json!([60, null, null]));
    cluster.run_ok("service scale web=1..2 --cpu 80 --requests 9 --metric queue=5 --metric-path /m --metric-port 81");
    check("service scale web=1..3; service update web --scale 1..4 --metric queue=6", scaling, json!([80, 9, "/m"]));
    check("service scale web=1..2 --requests none --metric none", scaling, json!([80, null, null]));

    let (sink, filters) = ("sink create out http://127.0.0.1:2/", "/format /topics/0 /kinds/0");
    cluster.run_ok("sink create out http://127.0.0.1:1/ --format ntfy --topic events --kind node-*");
    check(sink, filters, json!(["ntfy", "events", "node-*"]));
    check(&format!("{sink} --kind all"), filters, json!(["ntfy", "events", null]));
    check(&format!("{sink} --replace"), filters, json!(["cloudevents", "alarms", null]));
    check("alert mute all --reason work; alert mute all --for 3h; alert list", "/mutes/0/why", json!(["work"]));

    check("price set disk=1EUR; price set machine=2EUR", "/price_micros/disk", json!([1_000_000]));
    cluster.run("price set machine=2USD").expect(2, &["--replace"]);
    check("price set machine=2EUR --replace", "/price_micros/disk", json!([null]));
    check("budget set 50 --stop; budget set 60; budget list", "/items/0/stop", json!([true]));
    check("budget set 60 --stop=false; budget list", "/items/0/stop", json!([false]));

    cluster.run_ok("certificate dns --zone a.example.org --port 5353 --nameserver ns.example.org");
    check("certificate dns --zone b.example.org", "/port /nameserver", json!([5353, "ns.example.org"]));
    let address = fields(cluster, "network create back; network float vip db --network back", "/addresses");
    check("network float vip db other", "/addresses", address);
    cluster.run_ok("site invite far --tenant default --role viewer");
    check("site invite far --tenant default --bandwidth 8Mbit; site inspect far", "/grant/role", json!(["viewer"]));

    cluster.run("machine update db -v dtaa:/data --dry-run").expect(0, &["dtaa does not exist; would create"]);
    cluster.run("service update web -v own-#:/data --dry-run").expect(0, &["own-# does not exist"]);
    cluster.run("machine update db -v dtaa:/data").expect(0, &["dtaa does not exist; creating an empty one for /data"]);
}

fn secrets_are_stored_whole(cluster: &Cluster) {
    let set = || cluster.client(0, &words("app secrets set shop KEY"));
    let pipe = |input: &str| {
        fs::write(cluster.path("input"), input).unwrap();
        CommandOutput::from_output(&set().stdin(File::open(cluster.path("input")).unwrap()).output().unwrap())
    };
    let key = format!("-----BEGIN-----\n{}\n-----END-----\n", "k".repeat(5_000));
    pipe(&key).ok();
    pipe(&"k".repeat(70_000)).expect(2, &["64 KiB"]);
    pipe("\n").expect(2, &["empty"]);
    for pasted in ["first\nsecond\n".to_owned(), "k".repeat(5_000) + "\n"] {
        let terminal = openpty(None, None).unwrap();
        let mut child = set().stdin(terminal.slave).stderr(Stdio::piped()).spawn().unwrap();
        child.stderr.as_mut().unwrap().read_exact(&mut [0; "Value of KEY: ".len()]).unwrap();
        let mut keyboard = File::from(terminal.master);
        keyboard.write_all(pasted.as_bytes()).unwrap();
        CommandOutput::from_output(&child.wait_with_output().unwrap()).expect(2, &["through a pipe"]);
    }
    let url = format!("http://{}:8080/", cluster.lab.host(0).address);
    let response = || cluster.run_on(0, "curl", &["-s", "--noproxy", "*", &url]).stdout;
    poll::until_true("the app has the whole key", || response() == key);
    cluster.run("machine update db --secret a=- --secret b=-").expect(2, &["only one secret"]);
}

fn deletions_ignore_other_kinds(cluster: &Cluster) {
    let names = || {
        ["service", "volume", "snapshot", "network", "image"]
            .map(|kind| cluster.run_ok(&format!("{kind} list -o name")).stdout)
    };
    let before = names();
    for (command, others) in [
        ("snapshot delete", "data db"),
        ("snapshot delete --group", "data"),
        ("snapshot restore", "data"),
        ("volume delete", "before db"),
        ("machine delete", "web nightly shop data"),
        ("service delete", "db shop"),
        ("app delete", "web nightly db"),
        ("app rollback", "web"),
        ("down --volumes -p", "web shop db"),
        ("projects stop", "web shop"),
        ("standby delete", "web db"),
        ("vpn delete", "vip"),
        ("network unfloat", "back db"),
        ("network delete", "vip"),
        ("image delete", "shop"),
        ("secret delete", "shop out"),
    ] {
        for name in others.split(' ') {
            let output = cluster.run(&format!("{command} {name} --yes"));
            assert_eq!(output.code, 3, "{command} {name}: {output:?}");
        }
    }
    assert_eq!(names(), before);
    cluster.run_ok("app delete shop --yes");
    assert_eq!(cluster.run_ok("service list -o name").stdout, "nightly\nweb\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn commands_change_only_what_they_name() {
    let cluster = Cluster::with_image(1, "kept");
    cluster.run_ok("volume create data --size 64MiB");
    cluster.create_machine(0, "db", &["-v", "data:/data"], IDLE);
    cluster.run_ok("snapshot create data before");
    create_service(&cluster, "web --label app=web --label project=web --no-healthcheck --domain web.example.org=80");
    create_service(&cluster, "nightly --schedule @yearly --label app=shop --label project=shop");
    updates_keep_omitted_settings(&cluster);

    let app = cluster.path("shop");
    fs::create_dir(&app).unwrap();
    let source = "export default { fetch: (request, env) => new Response(env.KEY), scheduled() {} };";
    fs::write(app.join("main.js"), source).unwrap();
    let deploy = |flags: &str| {
        let pointers = "/limits/subrequests /limits/run_ms /variables /schedules /port";
        fields(&cluster, &format!("app deploy {} {flags}", app.display()), pointers)
    };
    deploy("--port 8080 --subrequests 7 -e A=1 -e B=2 --cron @yearly");
    secrets_are_stored_whole(&cluster);
    assert_eq!(deploy("--run-time 9s --remove-env A"), json!([7, 9_000, ["B"], ["@yearly"], 8080]));
    assert_eq!(deploy("--cron none --port none --domain none --network none"), json!([7, 9_000, ["B"], null, null]));
    deletions_ignore_other_kinds(&cluster);
}
