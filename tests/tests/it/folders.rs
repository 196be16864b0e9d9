//! Application files in service volumes, project folders and host paths.
#![expect(clippy::disallowed_methods, reason = "edits project files")]

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::{Cluster, CommandOutput, poll};

/// An image that declares the volume `/data`.
const DATA_IMAGE: &str = "keeper";

/// A project in a user's directory.
struct ShopProject<'a> {
    cluster: &'a Cluster,
    folder: PathBuf,
    /// A directory in the image, over which the project mounts `./app`.
    app_dir: String,
}

impl ShopProject<'_> {
    fn cli(&self, args: &[&str]) -> CommandOutput {
        let mut command = self.cluster.client(0, args);
        command.current_dir(&self.folder).env("HOME", &self.folder).env_remove("XDG_STATE_HOME").stdin(Stdio::null());
        CommandOutput::from_output(&command.output().expect("the CLI runs"))
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.join(name), text).expect("a file");
    }

    /// Runs `up` with a database that appends `word` at each start. Returns stderr.
    fn up(&self, word: &str, replicas: u32, flags: &[&str]) -> String {
        let service = |script: &str, volumes: &[&str]| {
            let script = format!("{script}{IDLE}");
            json!({ "image": DATA_IMAGE, "command": ["/bin/sh", "-c", script], "volumes": volumes })
        };
        let mut db = service("echo $$WORD >> /data/words; ", &[]);
        db["environment"] = json!({ "WORD": word });
        db["read_only"] = json!(true);
        db["scale"] = json!(replicas);
        let (app, modules) = (format!("./app:{}", self.app_dir), format!("{}/modules", self.app_dir));
        let web = service("", &["./site:/site", &modules, &app]);
        let services = json!({ "db": db, "web": web, "reader": service("", &["./site:/srv:ro"]) });
        // JSON is valid YAML.
        self.write("compose.yaml", &json!({ "name": "shop", "services": services }).to_string());
        self.cli(&[&["up", "--wait", "--stable-for=0s"][..], flags].concat()).ok().stderr
    }

    /// Waits until a machine has this text in a file.
    fn wait_file(&self, machine: &str, path: &str, text: &str) {
        let check = || (self.cluster.exec(0, machine, &["/bin/cat", path]).stdout == text).then_some(());
        poll::until(&format!("{path} of {machine} is {text:?}"), check);
    }
}

/// Imports `DATA_IMAGE`. Returns the path of its app directory, which contains `modules/lib`.
fn import_image(cluster: &Cluster) -> String {
    let path = |name: &str| cluster.path(name).display().to_string();
    let app = path("image/app");
    fs::create_dir_all(format!("{app}/modules")).expect("a folder");
    fs::write(format!("{app}/modules/lib"), "of the image\n").expect("a file");
    let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/bin/ls", "/bin/rm", &app];
    cluster.cli(0, &[&["image", "from-host", "plain"][..], &programs].concat()).ok();
    let (base, image, archive) = (path("base.tar"), format!("{}:1", path("layout")), path("keeper.tar"));
    cluster.cli(0, &["image", "export", "plain", &base]).ok();
    let copy = |from: &str, to: &str| cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", from, to]).ok();
    copy(&format!("oci-archive:{base}"), &format!("oci:{image}"));
    cluster.run_on(0, "umoci", &["config", "--image", &image, "--config.volume=/data"]).ok();
    copy(&format!("oci:{image}"), &format!("docker-archive:{archive}:{DATA_IMAGE}:1"));
    cluster.cli(0, &["image", "import", &archive, "--name", DATA_IMAGE]).ok();
    app
}

fn check_project_files(cluster: &Cluster) {
    let shop = ShopProject { cluster, folder: cluster.path("shop"), app_dir: import_image(cluster) };
    let site = shop.folder.join("site");
    for folder in [&site, &shop.folder.join("app")] {
        fs::create_dir_all(folder).expect("a folder");
    }
    shop.write("app/main", "of the folder\n");
    shop.write("site/index", "1\n");
    shop.write("site/old", "");
    let _socket = UnixListener::bind(site.join("live.sock")).expect("a socket");
    fs::set_permissions(&site, Permissions::from_mode(0o750)).expect("a mode");
    chown(&site, Some(1000), Some(1000)).expect("an owner");

    let stderr = shop.up("one", 1, &[]);
    assert!(stderr.contains("skipped sockets") && stderr.contains(": live.sock"), "{stderr}");
    shop.wait_file("shop-db-1", "/data/words", "one\n");
    let listed = cluster.exec(0, "shop-web-1", &["/bin/ls", "-ldn", "/site"]).ok().stdout;
    assert!(
        listed.starts_with("drwxr-x---") && listed.contains(" 1000 1000 "),
        "mode and owner are preserved: {listed}"
    );
    shop.wait_file("shop-web-1", &format!("{}/main", shop.app_dir), "of the folder\n");
    shop.wait_file("shop-web-1", &format!("{}/modules/lib", shop.app_dir), "of the image\n");
    cluster.exec(0, "shop-web-1", &["/bin/sh", "-c", "echo new > /site/upload"]).ok();
    shop.wait_file("shop-reader-1", "/srv/upload", "new\n");

    // Changing a variable replaces the first database replica, which keeps its volume. The second replica gets a new
    // volume.
    shop.up("two", 2, &[]);
    shop.wait_file("shop-db-1", "/data/words", "one\ntwo\n");
    shop.wait_file("shop-db-2", "/data/words", "two\n");

    shop.write("site/index", "2\n");
    fs::remove_file(site.join("old")).expect("a file");
    assert!(shop.up("two", 2, &[]).contains("(index) to copy"));
    shop.wait_file("shop-reader-1", "/srv/index", "2\n");
    assert!(shop.up("two", 2, &[]).contains("(old) deleted locally"), "every up names the files");
    shop.up("two", 2, &["--sync=delete"]);
    let left = cluster.exec(0, "shop-reader-1", &["/bin/ls", "/srv"]).ok().stdout;
    assert_eq!(left, "index\nupload\n", "files written by the application are preserved");

    shop.cli(&["down", "--volumes", "--yes"]).ok();
    assert_eq!(cluster.cli(0, &["volume", "list", "-o", "name"]).ok().stdout, "");
}

fn check_host_path(cluster: &Cluster) {
    let media = cluster.path("media");
    fs::create_dir(&media).expect("a folder");
    fs::write(media.join("film"), "film\n").expect("a file");
    let path = media.to_str().expect("a text");
    let create =
        |name: &str, path: &str| cluster.cli(0, &["volume", "create", name, "--host-path", path, "--node", "n2"]);
    create("media", path).ok();
    for name in ["one", "two"] {
        assert_eq!(
            owner(&cluster.create_machine(0, name, &["--volume", "media:/media"], IDLE)),
            Some(1),
            "the folder is there"
        );
    }
    cluster.exec(0, "one", &["/bin/sh", "-c", "echo seen > /media/note"]).ok();
    assert_eq!(cluster.exec(0, "two", &["/bin/cat", "/media/note", "/media/film"]).ok().stdout, "seen\nfilm\n");
    assert_eq!(fs::read_to_string(media.join("note")).expect("a file"), "seen\n");

    let data = cluster.lab.host(1).data_dir.display().to_string();
    for bad in ["/", "/etc", "/proc/1", &data] {
        create("bad", bad).expect(1, &["would let machines take over the host"]);
    }
    create("bad", &format!("{path}/none")).expect(3, &["failed to open"]);
    cluster
        .cli(0, &["snapshot", "create", "media", "then"])
        .expect(1, &["cannot be resized, copied, snapshotted, backed up"]);
    cluster.cli(0, &["machine", "delete", "one", "two", "--yes", "--wait"]).ok();
    cluster.cli(0, &["volume", "delete", "media", "--yes"]).ok();
    assert!(media.join("film").exists(), "the host directory is preserved");
}

#[test]
#[ignore = "needs root and namespaces"]
fn project_folders_and_host_paths_keep_their_files() {
    let cluster = &Cluster::with_image(2, "folders");
    check_project_files(cluster);
    check_host_path(cluster);
}
