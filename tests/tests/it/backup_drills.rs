//! Backup schedules across updates, and repositories with several writers: a restored cluster, or a new primary.
#![expect(clippy::disallowed_methods, reason = "creates the backup directory")]

use std::fs::{self, File};
use std::io::Write;

use nix::pty::openpty;
use serde_json::{Value, json};
use smartnode_tests::machines::owner;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

const IDLE: &str = "trap exit TERM; sleep 9999 & wait";
const ORIGINAL: usize = 0;
const DRILL: usize = 1;

struct Drill {
    cluster: Cluster,
    /// The repository's path and the `--key` flag.
    repository: String,
}

impl Drill {
    fn run(&self, at: usize, line: &str) -> CommandOutput {
        self.cluster.cli(at, &words(&line.replace("REPOSITORY", &self.repository)))
    }

    fn schedule(&self, at: usize, command: &str) -> Value {
        self.run(at, &format!("{command} --schedule -o json")).ok().json()
    }

    /// The lineage of each backup of the volume, oldest first.
    fn lineages(&self) -> Vec<String> {
        let list = self.run(ORIGINAL, "volume backups list --from REPOSITORY --volume data -o json").ok().json();
        list["items"].as_array().unwrap().iter().map(|backup| backup["lineage"].as_str().unwrap().to_owned()).collect()
    }

    fn write(&self, at: usize, word: &str) {
        self.cluster.exec(at, "db", &["/bin/sh", "-c", &format!("echo {word} | dd of=/data/word conv=fsync")]).ok();
    }

    fn schedules_keep_omitted_settings(&self) {
        let settings = || {
            let schedule = self.run(ORIGINAL, "volume inspect data -o json").ok().json()["backups"].take();
            json!([schedule["keep"], schedule["group"], schedule["before"][2], schedule["after"][2]])
        };
        let flags = "--keep 30 --group --before ls --after env";
        self.run(ORIGINAL, &format!("volume backup data --to REPOSITORY --every 1d {flags} --wait")).ok();
        for flags in ["--to REPOSITORY --every 12h", "--every 6h", "--schedule --keep 2 --dry-run"] {
            self.run(ORIGINAL, &format!("volume backup data {flags}")).ok();
            assert_eq!(settings(), json!([30, true, "ls", "env"]), "{flags}");
        }
        self.run(ORIGINAL, "volume backup data --schedule --before none --group=false").expect(0, &["every 6h"]);
        assert_eq!(settings(), json!([30, null, null, "env"]));
        self.run(ORIGINAL, "volume backup data --to REPOSITORY --every 1d --keep 1 --group --replace").ok();
        assert_eq!(settings(), json!([1, true, null, null]));

        self.run(ORIGINAL, "backup --to REPOSITORY --every 1d --keep 1 --wait").ok();
        self.run(ORIGINAL, "backup --schedule --images").ok();
        let schedule = self.schedule(ORIGINAL, "backup --every 12h");
        assert_eq!(json!([schedule["keep"], schedule["images"]]), json!([1, true]));
    }

    fn restore_beside_the_original(&mut self) {
        let host = self.cluster.lab.host(DRILL);
        let node = format!("--data-dir {} --name n1 --listen {}:7420", host.data_dir.display(), host.address);
        self.cluster.isolate(DRILL);
        self.run(DRILL, &format!("restore --from REPOSITORY --force {node}")).expect(0, &["pauses 2 backup schedules"]);
        let name = std::mem::replace(&mut self.cluster.lab.host_mut(DRILL).name, "n1".to_owned());
        self.cluster.start(DRILL);
        self.cluster.lab.host_mut(DRILL).name = name;
        self.cluster.wait_ready(DRILL);
        self.run(DRILL, "volume restore data --from REPOSITORY").ok();
        poll::until("the pin moves to the new node", || {
            let output = self.run(DRILL, "machine update pinned --node n1");
            (output.code == 0).then(|| output.expect(0, &["node (in place)"]))
        });
        self.cluster.pack_image(DRILL);
        for name in ["db", "pinned"] {
            poll::until_true("the machine runs", || self.cluster.exec(DRILL, name, &["/bin/ls"]).code == 0);
        }
    }

    fn pruning_asks_on_a_terminal(&self, lineage: &str) {
        self.run(ORIGINAL, "backup --to REPOSITORY").ok();
        self.run(DRILL, "volume backups prune --from REPOSITORY --keep 1").expect(0, &["other lineages: original"]);
        let terminal = openpty(None, None).unwrap();
        let mut keyboard = File::from(terminal.master);
        keyboard.write_all(b"n\n").unwrap();
        let line = format!("volume backups prune --from {} --keep 1", self.repository);
        let output = self.cluster.client(ORIGINAL, &words(&line)).stdin(terminal.slave).output().unwrap();
        CommandOutput::from_output(&output).expect(1, &["(cluster): 1 old backup would be removed", "cancelled"]);
        self.run(ORIGINAL, &line).expect(0, &["(cluster): 1 old backup removed"]);
        assert_eq!(self.lineages(), ["original", lineage]);
        self.run(ORIGINAL, &format!("volume backups prune --from REPOSITORY --lineage {lineage} --keep 0 --yes")).ok();
        assert_eq!(self.lineages(), ["original"]);
        self.run(ORIGINAL, "restore --from REPOSITORY --check").ok();
        self.run(ORIGINAL, "volume backups verify --from REPOSITORY").ok();
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_drill_leaves_the_backups_of_the_original_intact() {
    let mut cluster = Cluster::with_hosts(2, "drill");
    cluster.init();
    cluster.pack_image(ORIGINAL);
    cluster.run_ok("volume create data --size 64MiB");
    cluster.create_machine(ORIGINAL, "db", &["-v", "data:/data"], IDLE);
    cluster.create_machine(ORIGINAL, "pinned", &["--node", "n1"], IDLE);
    let [target, key] = ["target", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    let mut drill = Drill { cluster, repository: format!("{target} --key {key}") };
    drill.write(ORIGINAL, "original");
    drill.schedules_keep_omitted_settings();
    drill.restore_beside_the_original();

    drill.run(DRILL, "volume backups prune --from REPOSITORY --keep 1").expect(2, &["original", "--lineage"]);
    drill.write(DRILL, "drill");
    drill.run(DRILL, "volume backup data").ok();
    for command in ["backup", "volume backup data"] {
        drill.run(DRILL, &format!("{command} --every 2d")).ok();
        assert_eq!(drill.schedule(DRILL, command)["paused"], true, "{command}");
    }
    drill.cluster.wait_output(DRILL, "alert list", "backup --resume");
    drill.run(DRILL, "restore --from REPOSITORY --check").ok();
    drill.run(DRILL, "backup --resume --wait").expect(0, &["1 volume"]);
    let schedule = drill.schedule(DRILL, "volume backup data");
    assert_eq!(schedule["paused"], Value::Null);
    let lineage = schedule["lineage"].as_str().unwrap();
    assert_eq!(drill.lineages(), ["original", lineage]);

    drill.run(ORIGINAL, "restore --from REPOSITORY --check").expect(2, &["--lineage", lineage]);
    drill.run(ORIGINAL, "restore --from REPOSITORY --check --lineage original").ok();
    assert!(!drill.run(ORIGINAL, "volume list-backups data").ok().stdout.contains(lineage));
    drill.run(ORIGINAL, "volume restore again --from REPOSITORY").expect(0, &["using lineage original"]);
    drill.cluster.create_machine(ORIGINAL, "reader", &["-v", "again:/data"], IDLE);
    assert_eq!(drill.cluster.exec(ORIGINAL, "reader", &["/bin/cat", "/data/word"]).stdout, "original\n");
    drill.pruning_asks_on_a_terminal(lineage);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_new_primary_takes_over_the_lock_of_a_crashed_backup() {
    let mut cluster = Cluster::with_image(3, "relock");
    cluster.run_ok("volume create data --size 64MiB --copies 1 --every 1s");
    let primary = owner(&cluster.create_machine(0, "db", &["-v", "data:/data"], IDLE)).unwrap();
    let other = cluster.other_than(&[primary]);
    let [target, key] = ["target", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    cluster.wait_synced(other, "data");
    let back_up = ["volume", "backup", "data", "--to", &target, "--key", &key];
    cluster.cli(other, &[&back_up[..], &["--every", "1d", "--before", "echo > /locked; sleep 999"]].concat()).ok();
    poll::until_true("the backup runs", || cluster.exec(other, "db", &["/bin/ls", "/locked"]).code == 0);
    cluster.run_ok("volume backup data --every never");

    cluster.kill_host(primary);
    cluster.wait_elsewhere(other, "db", primary);
    cluster.wait_output(other, "volume inspect data -o json", r#""ready": true"#);
    cluster.cli(other, &back_up).ok();
    cluster.cli(other, &["volume", "backups", "verify", "--from", &target, "--key", &key]).ok();
}
