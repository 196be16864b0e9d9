//! Backups and restores of whole projects and apps.
#![expect(clippy::disallowed_methods, reason = "writes project files, and damages the backup target")]

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};
use smartnode_tests::machines::IMAGE;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

const OWN: usize = 0;
const APP: &str = "export default { async fetch(_, env) { return new Response(await env.KV.get('order')); } };";

struct Site {
    cluster: Cluster,
}

impl Site {
    /// Replaces `@NAME` with a path in the test's directory.
    fn expand(&self, line: &str) -> String {
        line.replace('@', &self.cluster.path("").display().to_string())
    }

    fn run(&self, at: usize, line: &str) -> CommandOutput {
        self.cluster.cli(at, &words(&self.expand(line)))
    }

    fn shell(&self, at: usize, machine: &str, script: &str) -> String {
        self.cluster.exec(at, machine, &["/bin/sh", "-c", script]).ok().stdout
    }

    fn create_target(&self, flags: &str) {
        fs::create_dir(self.cluster.path("target")).unwrap();
        self.run(OWN, "volume backups key @key").ok();
        self.run(OWN, &format!("protect target set nightly --to @target --key @key --every 1d {flags}")).ok();
    }

    fn backups(&self, at: usize, unit: &str) -> Vec<String> {
        self.run(at, &format!("protect backups {unit} -o name")).ok().stdout.lines().map(str::to_owned).collect()
    }

    /// Declares the protection, and returns the id of the backup that the leader then creates.
    fn protect(&self, unit: &str) -> String {
        self.run(OWN, &format!("protect set {unit} --backup nightly")).ok();
        poll::until("the first backup completes", || self.backups(OWN, unit).pop()).0
    }

    fn write_project(&self, version: &str, is_public: bool) {
        let idle = json!(["/bin/sh", "-c", "trap exit TERM; sleep 9999 & wait"]);
        let db = json!({ "image": IMAGE, "command": idle, "volumes": ["data:/data", "wal:/wal"] });
        let init = json!({ "image": IMAGE, "command": ["/bin/sh", "-c", "true"], "restart": "no" });
        let mut web = json!({
            "image": IMAGE, "command": idle, "volumes": ["./html:/html"], "secrets": ["word"],
            "environment": { "VERSION": version },
            "depends_on": { "db": { "condition": "service_started" }, "init": { "condition": "service_completed_successfully" } },
        });
        if is_public {
            (web["ports"], web["x-domains"]) = (json!(["7655:80"]), json!(["shop.example.org=80"]));
            // The idle command does not listen.
            web["healthcheck"] = json!({ "disable": true });
        }
        let small = json!({ "x-size": "32MiB" });
        let project = json!({
            "name": "shop", "services": { "db": db, "init": init, "web": web },
            "volumes": { "data": small, "wal": small }, "secrets": { "word": { "file": "word" } },
        });
        fs::create_dir_all(self.cluster.path("html")).unwrap();
        fs::write(self.cluster.path("html/index.html"), "page\n").unwrap();
        fs::write(self.cluster.path("word"), format!("secret-{version}\n")).unwrap();
        fs::write(self.cluster.path("compose.yaml"), project.to_string()).unwrap();
    }

    fn up(&self, at: usize, project: &str, version: &str) {
        self.write_project(version, project == "shop");
        self.run(at, &format!("up --file @compose.yaml -p {project} --wait --stable-for=0s")).ok();
    }

    fn write_rows(&self, rows: &str) {
        self.shell(OWN, "shop-db-1", &format!("echo {rows} >/data/f; echo {rows} >/wal/f"));
    }

    fn service(&self, at: usize, name: &str) -> Value {
        self.run(at, &format!("service inspect {name} -o json")).ok().json()
    }

    /// Compares the volumes, the mounted folder, the secret and the spec.
    fn expect_project(&self, at: usize, project: &str, rows: &str, version: &str) {
        let machine = |key: &str| {
            let service = self.service(at, &format!("{project}-{key}"));
            service["machines"][0]["name"].as_str().unwrap().to_owned()
        };
        assert_eq!(self.shell(at, &machine("db"), "cat /data/f /wal/f"), format!("{rows}\n{rows}\n"));
        let web = self.shell(at, &machine("web"), "cat /html/index.html /run/secrets/word; echo $VERSION");
        assert_eq!(web, format!("page\nsecret-{version}\n{version}\n"));
    }

    fn stored_keys(&self, at: usize, app: &str) -> String {
        let keys = self.run(at, &format!("app kv list {app} -o name")).ok().stdout;
        let value =
            |key: &str| format!("{key}={}", self.run(at, &format!("app kv get {app} {key}")).ok().stdout.trim());
        keys.lines().map(value).collect::<Vec<_>>().join(" ")
    }

    /// Kills the daemon once the restore has created a volume.
    fn interrupt(&mut self, at: usize, line: &str) {
        let mut command = self.cluster.client(at, &words(&self.expand(line)));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        poll::until_true("a volume is restored", || !self.run(at, "volume list -o name").ok().stdout.is_empty());
        self.cluster.kill_daemon(at);
        child.kill().unwrap();
        child.wait().unwrap();
        self.cluster.start_and_wait(at);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_project_is_restored_in_place_under_a_new_name_and_after_its_deletion() {
    let site = Site { cluster: Cluster::with_image(2, "unitbk") };
    site.create_target("--keep 2");
    site.up(OWN, "shop", "v1");
    site.write_rows("first");
    let first = site.protect("shop");
    site.up(OWN, "shop", "v2");
    site.write_rows("second");
    site.run(1, "protect backup shop --wait").ok();
    site.run(OWN, "volume backup shop-data --to @target --key @key --keep 1").ok();

    site.run(OWN, "volume backups key @other").ok();
    site.run(OWN, "protect restore shop --key @other --dry-run").expect(1, &["different key"]);
    site.run(OWN, "protect restore shop --key @key --at 2d --yes").expect(3, &["no backup from that time"]);
    site.run(OWN, "volume create taken-wal --size 32MiB").ok();
    site.run(OWN, "protect restore shop --key @key --to taken").expect(5, &["volume taken-wal already exists"]);
    site.run(OWN, "tenant create small --machines 1").ok();
    site.run(OWN, "protect restore shop --key @key --tenant small --dry-run").expect(3, &["no backup"]);
    site.run(OWN, "protect restore shop --key @key --tenant small --from-tenant default --to mine")
        .expect_failure("quota");
    assert_eq!(site.run(OWN, "volume list --tenant small -o name").ok().stdout, "");

    site.run(OWN, &format!("protect restore shop --key @key --backup {first} --yes")).ok();
    site.expect_project(OWN, "shop", "first", "v1");
    let secret = site.run(OWN, "secret inspect shop-word -o json").ok().json();
    let mounted = &site.service(OWN, "shop-web")["spec"]["machine"]["secrets"];
    assert!(mounted.to_string().contains(&format!("shop-word@{}", secret["version"])), "a restart keeps the value");
    assert!(site.run(OWN, "volume retained list").ok().stdout.contains("shop-wal"));

    site.run(1, "protect restore shop --key @key --to copy").ok();
    site.expect_project(OWN, "copy", "second", "v2");
    let machine = &site.service(OWN, "copy-web")["spec"]["machine"];
    assert!(machine["publish"] == json!([]) && machine["domains"].is_null(), "{machine}");
    site.run(OWN, "protect restore shop --key @key --to copy").expect(5, &["project copy already exists"]);
    site.up(OWN, "copy", "v3");
    site.expect_project(OWN, "copy", "second", "v3");

    site.run(OWN, "protect backup shop --wait").ok();
    assert!(!site.backups(OWN, "shop").contains(&first), "the oldest of three backups has expired");
    site.run(OWN, "down --file @compose.yaml --volumes --yes").ok();
    site.run(OWN, "volume backups prune --from @target --key @key --keep 1").ok();
    site.run(OWN, "volume backups verify --from @target --key @key").ok();
    site.run(OWN, "protect restore shop --key @key --yes").ok();
    site.expect_project(OWN, "shop", "first", "v1");

    site.run(OWN, "protect backup shop --wait").ok();
    fs::create_dir(site.cluster.path("second")).unwrap();
    site.run(OWN, "protect target set nightly --to @second --key @key").ok();
    poll::until_true("the target's new place has a backup", || !site.backups(OWN, "shop").is_empty());
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_project_and_an_app_are_restored_in_an_empty_cluster() {
    const EMPTY: usize = 1;
    let mut site = Site { cluster: Cluster::with_hosts(2, "unitmv") };
    site.cluster.lab.start_daemon(EMPTY, &["init"]).unwrap();
    site.cluster.init();
    site.cluster.wait_ready(EMPTY);
    site.run(OWN, &format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat")).ok();
    site.create_target("");
    site.up(OWN, "shop", "v0");
    let first_image = site.service(OWN, "shop-web")["image_digest"].clone();
    site.run(OWN, &format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat /bin/true")).ok();
    site.up(OWN, "shop", "v1");
    site.write_rows("first");
    fs::write(site.cluster.path("app.js"), APP).unwrap();
    site.run(OWN, "app deploy @app.js --name blog --port 8283").ok();
    site.run(OWN, "app kv put blog order apples").ok();
    let (shop, _) = (site.protect("shop"), site.protect("blog"));

    site.run(OWN, "app kv put blog order pears").ok();
    site.run(OWN, "app kv put blog extra plums").ok();
    let restored = site.run(OWN, "protect restore blog --key @key --yes").ok().stderr;
    assert_eq!(site.stored_keys(OWN, "blog"), "order=apples");
    let retained = restored.split_whitespace().find(|word| word.starts_with("blog-replaced-")).unwrap();
    assert_eq!(site.stored_keys(OWN, retained), "extra=plums order=pears");
    site.run(OWN, "protect restore shop --key @key --to blog").expect(5, &["app blog already exists"]);

    site.run(EMPTY, "protect restore shop --key @key --yes").expect(3, &["no backup target"]);
    site.run(EMPTY, "protect target set nightly --to @target --key @key --every 1d").ok();
    let list = site.run(EMPTY, "volume backups list --from @target --key @key --volume shop-wal -o json").ok().json();
    let packs = site.cluster.path(&format!("target/{}/packs", list["items"][0]["volume_id"].as_str().unwrap()));
    fs::rename(&packs, site.cluster.path("packs")).unwrap();
    site.run(EMPTY, "protect restore shop --key @key --yes").expect_failure(&format!("backup {shop} is incomplete"));
    assert_eq!(site.run(EMPTY, "image list -o name").ok().stdout, "");
    fs::rename(site.cluster.path("packs"), &packs).unwrap();
    site.run(EMPTY, "tenant update default --limit image_bytes=4KiB").ok();
    site.run(EMPTY, "protect restore shop --key @key --dry-run").expect_failure("image_bytes");
    site.run(EMPTY, "tenant update default --limit image_bytes=1GiB").ok();

    site.interrupt(EMPTY, "protect restore shop --key @key --yes");
    site.run(EMPTY, "protect restore shop --key @key --yes")
        .expect(0, &["the backup is from tenant default of cluster"]);
    site.expect_project(EMPTY, "shop", "first", "v1");
    assert_eq!(site.service(EMPTY, "shop-web")["spec"]["machine"]["domains"], json!(["shop.example.org=80"]));
    site.run(EMPTY, "protect backup shop --wait").ok();
    let project = site.run(EMPTY, "projects shop -o json").ok().json();
    assert_eq!(project["versions"].as_array().map(Vec::len), Some(2), "{project}");
    site.run(EMPTY, "up -p shop --rollback --restore-secrets --wait --stable-for=0s").ok();
    site.expect_project(EMPTY, "shop", "first", "v0");
    assert_eq!(site.service(EMPTY, "shop-web")["image_digest"], first_image);
    site.up(EMPTY, "shop", "v2");
    site.expect_project(EMPTY, "shop", "first", "v2");

    site.run(EMPTY, "protect restore blog --key @key --to news").ok();
    assert_eq!(site.stored_keys(EMPTY, "news"), "order=apples");
    site.run(EMPTY, "app deploy @app.js --name news --port 8284").ok();
    site.run(EMPTY, "app rollback news").ok();

    for unit in ["shop", "news"] {
        site.run(EMPTY, &format!("protect set {unit} --backup none")).ok();
    }
    site.run(EMPTY, "protect target delete nightly --yes").ok();
    site.run(EMPTY, "protect target set other --to @target --key @key --every 1d").ok();
    site.run(EMPTY, "protect restore blog --key @key --to late").expect(3, &["has no backups", "--backup TARGET"]);
    assert_eq!(site.stored_keys(EMPTY, "late"), "order=apples");
}
