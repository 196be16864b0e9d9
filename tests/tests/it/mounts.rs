//! Compose mounts: nested folders, single files, syncing, and volume names that collide.
#![expect(clippy::disallowed_methods, reason = "writes the files of projects")]

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::{Cluster, CommandOutput, external_files, http, poll, smartnode};

fn form_with_image(cluster: &mut Cluster) {
    cluster.form();
    let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/bin/rm", "/bin/ln"];
    cluster.cli(0, &[&["image", "from-host", IMAGE][..], &programs].concat()).ok();
}

fn single_node(tag: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(1, tag);
    form_with_image(&mut cluster);
    cluster
}

fn service(volumes: &[&str]) -> Value {
    json!({ "image": IMAGE, "command": ["/bin/sh", "-c", IDLE], "volumes": volumes, "network_mode": "none" })
}

fn write_file(cluster: &Cluster, path: &str, content: impl ToString) {
    let path = cluster.path(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content.to_string()).unwrap();
}

/// Runs the CLI in a project's directory without local state, like a fresh CI runner.
fn run_in_project(cluster: &Cluster, project: &str, arguments: &[&str]) -> CommandOutput {
    let (mut command, state) = (cluster.client(0, arguments), cluster.path("state"));
    let _ = fs::remove_dir_all(&state);
    command.current_dir(cluster.path(project)).env("XDG_STATE_HOME", state).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().unwrap())
}

/// Runs a script in the machine of a service, and returns its output.
fn exec_in_service(cluster: &Cluster, service: &str, script: &str) -> String {
    let running = || {
        let service = cluster.get(0, &format!("/v1/tenants/default/services/{service}"))?;
        let is_current = |machine: &&Value| machine["state"] == "running" && machine["leaving"] != true;
        service["machines"].as_array()?.iter().find(is_current)?["name"].as_str().map(str::to_owned)
    };
    cluster.exec(0, &poll::until("the service runs", running).0, &["/bin/sh", "-c", script]).ok().stdout
}

fn write_nested_project(cluster: &Cluster) {
    let services = json!({ "a": service(&["./data:/data"]), "b": service(&["./data/uploads:/uploads"]) });
    write_file(cluster, "site/compose.yaml", json!({ "services": services }));
    write_file(cluster, "site/data/seed", "seed\n");
}

fn write_volume_project(cluster: &Cluster, project: &str, key: &str, declaration: &Value) {
    let services = json!({ "a": service(&[&format!("{key}:/data")]) });
    write_file(
        cluster,
        &format!("{project}/compose.yaml"),
        json!({ "services": services, "volumes": { key: declaration } }),
    );
}

#[test]
#[ignore = "needs root and namespaces"]
fn nested_folders_share_data_and_links_stay_inside_the_volume() {
    let cluster = &single_node("nested");
    let reader = service(&["./data/uploads:/uploads:ro"]);
    write_file(cluster, "site/compose.yaml", json!({ "services": { "a": service(&["./data:/data"]), "b": reader } }));
    write_file(cluster, "site/data/seed", "seed\n");
    let plan = run_in_project(cluster, "site", &["up", "--dry-run"]).ok().stdout;
    run_in_project(cluster, "site", &["up"]).ok();
    exec_in_service(cluster, "site-a", "echo new > /data/uploads/f");
    assert_eq!(exec_in_service(cluster, "site-b", "(: > /uploads/f); cat /uploads/f"), "new\n");
    assert!(plan.contains("site-data") && !plan.contains("site-data-uploads"), "{plan}");

    write_file(cluster, "outside/file", "");
    exec_in_service(cluster, "site-a", &format!("ln -s {} /data/link", cluster.path("outside").display()));
    for (name, mount) in [("reader", "site-data:/x:ro:subpath=link"), ("writer", "site-data:/x:subpath=link/new")] {
        cluster.cli(0, &["machine", "create", name, "--image", IMAGE, "--volume", mount, "--", "/bin/sleep", "99"]);
        cluster.wait_machine(0, name, "fails to start", |it| it.to_string().contains("symbolic links are not allowed"));
        cluster.cli(0, &["machine", "delete", name, "--yes", "--wait"]).ok();
    }
    assert!(!cluster.path("outside/new").exists());

    // The inner folder keeps its data when the outer one is no longer mounted.
    write_file(cluster, "site/compose.yaml", json!({ "services": { "b": reader } }));
    write_file(cluster, "site/data/uploads/g", "synced\n");
    run_in_project(cluster, "site", &["up", "--remove-orphans"]).ok();
    assert_eq!(exec_in_service(cluster, "site-b", "cat /uploads/*"), "new\nsynced\n");
}

/// Deploys through the API with the files inline, as the console does. Returns the operation's notes.
fn deploy_inline(cluster: &Cluster, source: &Value, options: &Value) -> String {
    let (socket, body) = (cluster.lab.host(0).admin_socket(), json!({ "source": source, "options": options }));
    let path = "/v1/tenants/default/projects/site";
    let accepted = http::request(&socket, "PUT", path, &["Content-Type: application/json"], &body.to_string());
    assert_eq!(accepted.status, 202, "{}", accepted.body);
    let path = format!("/v1/operations/{}", accepted.json()["id"].as_str().unwrap());
    let (operation, _) =
        poll::until("the operation ends", || cluster.get(0, &path).filter(|it| it["state"] != "running"));
    assert_eq!(operation["state"], "done", "{operation}");
    operation["notes"].to_string()
}

#[test]
#[ignore = "needs root and namespaces"]
fn changed_files_are_copied_by_every_client() {
    let cluster = &single_node("sync");
    let compose = json!({ "services": { "web": service(&["./html:/www"]) } });
    write_file(cluster, "site/compose.yaml", &compose);
    ["db", "index", "old"].iter().for_each(|name| write_file(cluster, &format!("site/html/{name}"), "1"));
    run_in_project(cluster, "site", &["up"]).ok();
    exec_in_service(cluster, "site-web", "echo written > /www/db");
    let content = || exec_in_service(cluster, "site-web", "cat /www/*");

    run_in_project(cluster, "site", &["down"]).ok();
    write_file(cluster, "site/html/db", "1");
    write_file(cluster, "site/html/index", "2");
    for arguments in [&["up", "--dry-run"][..], &["up"]] {
        run_in_project(cluster, "site", arguments).expect(0, &["1 file (index) to copy"]);
    }
    assert_eq!(content(), "written\n21");

    let source =
        json!({ "compose": compose, "files": { "html/db": { "content": "1" }, "html/index": { "content": "3" } } });
    let notes = deploy_inline(cluster, &source, &json!({}));
    assert!(notes.contains("1 file (index) to copy") && notes.contains("(old) deleted"), "{notes}");
    assert_eq!(content(), "written\n31");
    let notes = deploy_inline(cluster, &source, &json!({ "sync": true, "sync_delete": true }));
    assert!(notes.contains("smartnode service restart site-web"), "{notes}");
    assert_eq!(content(), "written\n3");
    assert!(!deploy_inline(cluster, &source, &json!({})).contains("--sync"));

    let browser = cluster.open_console(0);
    browser.navigate("projects");
    browser.drop_file(&cluster.path("site"));
    browser.wait_text("2 files (index, old) to copy");
    browser.wait_text("Update volume site-html");
    browser.click("Apply ");
    browser.wait_text("Done.");
    assert_eq!(content(), "written\n21");
}

#[test]
#[ignore = "needs root and namespaces"]
fn up_refuses_to_replace_files_that_the_service_has_changed() {
    let cluster = &single_node("clash");
    write_file(cluster, "site/compose.yaml", json!({ "services": { "web": service(&["./:/app"]) } }));
    write_file(cluster, "site/src/code", "1");
    write_file(cluster, "site/src/db", "1");
    let up = |flags: &[&str]| run_in_project(cluster, "site", &[&["up"], flags].concat());
    let content = || exec_in_service(cluster, "site-web", "cat /app/src/*");
    up(&[]).ok();
    exec_in_service(cluster, "site-web", "echo written > /app/src/db; echo uploaded > /app/src/new");

    ["code", "db", "new"].iter().for_each(|name| write_file(cluster, &format!("site/src/{name}"), "2"));
    up(&[]).expect(5, &["2 files: src/db in volume site-project, src/new in volume site-project", "--overwrite"]);
    fs::remove_file(cluster.path("site/src/db")).unwrap();
    write_file(cluster, "site/src/new", "uploaded\n");
    up(&["--sync=delete"]).expect(5, &["1 file: src/db in volume"]);
    assert_eq!(content(), "1written\nuploaded\n", "a refused deployment copies nothing");

    write_file(cluster, "site/added", "");
    up(&[]).ok();
    assert_eq!(content(), "2written\nuploaded\n");

    // These files are too many to be read one by one, and no machine is left to read them through.
    run_in_project(cluster, "site", &["down"]).ok();
    (0..20).for_each(|number| write_file(cluster, &format!("site/{number}"), ""));
    write_file(cluster, "site/src/db", "3");
    up(&[]).expect(5, &["1 file: src/db in volume"]);
    up(&["--overwrite"]).ok();
    assert_eq!(content(), "23uploaded\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_single_file_keeps_its_writes_and_follows_local_edits() {
    let cluster = &single_node("onefile");
    let web = service(&["./state.json:/state.json", "./web.conf:/etc/web.conf"]);
    write_file(cluster, "site/compose.yaml", json!({ "services": { "web": web } }));
    write_file(cluster, "site/state.json", "old ");
    write_file(cluster, "site/web.conf", "one");
    let run = |line: &str| run_in_project(cluster, "site", &Vec::from_iter(line.split(' ')));
    let up = |flags: &str| run(&format!("up --wait --stable-for=0s{flags}"));
    let content = || exec_in_service(cluster, "site-web", "cat /state.json /etc/web.conf");
    up("").expect(0, &["gets a volume for its writes to /etc/web.conf, /state.json"]);
    exec_in_service(cluster, "site-web", "echo written >> /state.json");
    run("restart site-web --wait").ok();
    assert_eq!(content(), "old written\none");
    up("").expect(0, &["site-web unchanged"]);

    write_file(cluster, "site/web.conf", "two");
    up("").ok();
    assert_eq!(content(), "old written\ntwo");

    write_file(cluster, "site/state.json", "new ");
    let conflict = "/state.json in volume site-web-at--mounted-files-1";
    up("").expect(5, &[conflict]);
    run("down").ok();
    up("").expect(5, &[conflict]);
    up(" --overwrite").ok();
    assert_eq!(content(), "new two");
    up(" --rollback=1").ok();
    assert_eq!(content(), "old written\none");

    // The service writes again after its file was downloaded and deployed.
    write_file(cluster, "site/state.json", "old written\n");
    up("").ok();
    exec_in_service(cluster, "site-web", "echo later >> /state.json");
    up(" --rollback=1").ok();
    assert_eq!(content(), "old written\nlater\none");
    write_file(cluster, "site/state.json", "reset ");
    up("").expect(5, &[conflict]);
    up(" --overwrite").ok();
    assert_eq!(content(), "reset two");

    run("down --volumes --yes").ok();
    assert_eq!(run("volume list -o name").ok().stdout, "");
}

#[test]
#[ignore = "needs root and namespaces"]
fn replicas_with_a_writable_file_spread_and_fail_over_with_their_writes() {
    let mut cluster = Cluster::with_hosts(3, "filefo");
    form_with_image(&mut cluster);
    let mut web = service(&["./state.json:/state.json", "./web.conf:/etc/web.conf"]);
    web["scale"] = json!(2);
    web["x-copies"] = json!(1);
    write_file(&cluster, "site/compose.yaml", json!({ "services": { "web": web } }));
    write_file(&cluster, "site/state.json", "");
    let replicas = ["site-web-1", "site-web-2"];
    let read = |cluster: &Cluster, at: usize, replica: &str| {
        cluster.exec(at, replica, &["/bin/cat", "/state.json", "/etc/web.conf"]).stdout
    };
    for version in ["one", "two"] {
        write_file(&cluster, "site/web.conf", version);
        run_in_project(&cluster, "site", &["up", "--wait", "--stable-for=0s"]).ok();
        assert_eq!(replicas.map(|replica| read(&cluster, 0, replica)), [version; 2]);
    }
    let [first, second] = replicas.map(|replica| owner(&cluster.inspect(0, replica).unwrap()).unwrap());
    assert_ne!(first, second, "the file ties the replicas to one node");

    cluster.exec(0, replicas[0], &["/bin/sh", "-c", "echo written > /state.json"]).ok();
    cluster.cli(0, &["volume", "copies", "site-web-at--mounted-files-1", "1", "--every", "1s"]).ok();
    cluster.wait_synced(0, "site-web-at--mounted-files-1");
    cluster.wait_tolerance(0);
    cluster.kill_host(first);
    cluster.wait_elsewhere(second, replicas[0], first);
    assert_eq!(read(&cluster, second, replicas[0]), "written\ntwo");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_changed_file_or_a_sync_runs_a_completed_service_again() {
    let cluster = &single_node("rerun");
    let (mut job, mut web) = (service(&["./src:/src"]), service(&["./src:/src"]));
    job["command"][2] = json!("cat /src/schema >> /src/applied");
    web["depends_on"] = json!({ "job": { "condition": "service_completed_successfully" } });
    write_file(cluster, "site/compose.yaml", json!({ "services": { "job": job, "web": web } }));
    for (schema, arguments, applied) in
        [("1", &["up"][..], "1"), ("1", &["up"], "1"), ("2", &["up"], "12"), ("2", &["up", "--sync"], "122")]
    {
        write_file(cluster, "site/src/schema", schema);
        run_in_project(cluster, "site", arguments).ok();
        assert_eq!(exec_in_service(cluster, "site-web", "cat /src/applied"), applied);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_project_neither_uses_nor_deletes_the_volume_of_another() {
    let cluster = &single_node("collide");
    write_volume_project(cluster, "shop", "db_data", &json!({}));
    write_volume_project(cluster, "shop-db", "data", &json!({}));
    run_in_project(cluster, "shop", &["up"]).ok();
    run_in_project(cluster, "shop", &["down"]).ok();
    run_in_project(cluster, "shop-db", &["up"]).expect(5, &["both map to volume shop-db-data"]);
    run_in_project(cluster, "shop-db", &["down", "--volumes", "--yes"]).expect(0, &["holds data of project shop"]);
    run_in_project(cluster, "shop", &["down", "--volumes", "--yes"]).expect(0, &["volume shop-db-data deleted"]);
    run_in_project(cluster, "shop-db", &["up", "--dry-run"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn projects_of_release_0_4_can_merge_and_separate_their_volumes() {
    let mut cluster = Cluster::with_hosts(1, "split");
    let old = cluster.path("smartnode-0.4");
    external_files::unpack_release("0673b402", &old);
    cluster.lab.host_mut(0).binary = old;
    form_with_image(&mut cluster);
    write_nested_project(&cluster);
    write_volume_project(&cluster, "shop", "db_data", &json!({}));
    write_volume_project(&cluster, "shop-db", "data", &json!({}));
    for project in ["site", "shop", "shop-db"] {
        run_in_project(&cluster, project, &["up"]).ok();
    }
    exec_in_service(&cluster, "site-b", "echo upload > /uploads/f");
    exec_in_service(&cluster, "shop-a", "echo row > /data/f");
    cluster.stop(0);
    cluster.lab.host_mut(0).binary = smartnode();
    cluster.start_and_wait(0);
    let cluster = &cluster;
    crate::releases::confirm_upgrade(cluster, &["service default/shop-a"]);

    let up = run_in_project(cluster, "site", &["up"]);
    up.expect(0, &["site-b unchanged", "is split across volumes site-data and site-data-uploads"]);
    for command in up.stderr.split('`').filter_map(|part| part.strip_prefix("smartnode ")) {
        // The next step needs a running machine, and a restart returns before that.
        let flag = if command.starts_with("service restart ") { "--wait" } else { "--yes" };
        run_in_project(cluster, "site", &command.split(' ').chain([flag]).collect::<Vec<_>>()).ok();
    }
    exec_in_service(cluster, "site-a", "cat /data/seed >> /data/uploads/f");
    assert_eq!(exec_in_service(cluster, "site-b", "cat /uploads/f"), "upload\nseed\n");

    run_in_project(cluster, "shop-db", &["up"]).expect(0, &[" unchanged\n", "smartnode volume clone shop-db-data NEW"]);
    run_in_project(cluster, "shop", &["down"]).ok();
    run_in_project(cluster, "shop-db", &["down", "--volumes", "--yes"]).expect(0, &["holds data of project shop"]);
    cluster.cli(0, &["volume", "clone", "shop-db-data", "own"]).ok();
    write_volume_project(cluster, "shop-db", "data", &json!({ "name": "own" }));
    for project in ["shop-db", "shop"] {
        assert!(!run_in_project(cluster, project, &["up"]).ok().stderr.contains("both map"));
        assert_eq!(exec_in_service(cluster, &format!("{project}-a"), "cat /data/f; rm /data/f"), "row\n");
    }
}
