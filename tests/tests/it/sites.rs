//! Linked sites on a slow WAN link. `proofs::databases::sites` moves a database between them.
#![expect(clippy::disallowed_methods, reason = "writes secrets and fills a disk")]

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::guards::StopOnDrop;
use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::{IMAGE, is_running, pid};
use smartnode_tests::routers::{Nat, shell};
use smartnode_tests::sites::{AMS, FRA, SITE_NAMES, TwoSites, other_site};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use crate::retained_volumes::wait_retained;

pub(crate) const DOMAIN: &str = "shop.example.org";
pub(crate) const HEALTH_PATH: &str = "/.well-known/smartnode-health";
const TENANT_PATH: &str = "/v1/tenants/default";
const DISK_MIB: u32 = 256;
/// Enough for the node to accept machines, but not for the volume of [`BLOB_MIB`].
const FREE_MIB: u64 = 20;
const BLOB_MIB: u64 = 24;

/// An HTTP server on port 80 that responds with the content of `/word`, or with `unmarked`.
pub(crate) const SERVER: &str = r#"$SIG{TERM} = sub { exit }; $SIG{PIPE} = "IGNORE"; socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1);
    bind(S, pack("Sna12", 2, 80, "")) && listen(S, 99) or die $!; $SIG{CHLD} = "IGNORE";
    while (1) { accept(C, S) or next; if (fork) { close C; next } close S; while (<C>) { last if /^\r?$/ }
    $word = open(W, "/word") ? <W> : "unmarked"; chomp $word;
    syswrite(C, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n$word"); exit }"#;
/// Prints the response of port 80 on the host that its argument names.
pub(crate) const CLIENT: &str = r#"alarm 5; socket(S, 2, 1, 0); connect(S, pack("Sna4x8", 2, 80, scalar gethostbyname $ARGV[0])) or die;
    syswrite(S, "GET / HTTP/1.0\r\n\r\n"); @lines = <S>; print $lines[-1]"#;

pub(crate) fn pack_image(sites: &TwoSites) {
    sites.run_ok(&format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat /bin/dd /usr/bin/perl"));
}

/// Runs `service create` or `machine create` at fra, for a [`SERVER`].
pub(crate) fn create_server(sites: &TwoSites, line: &str) {
    let line = format!("{line} --image {IMAGE} --cpu 0.05 -- /usr/bin/perl -e");
    sites.cli(FRA, &[&words(&line)[..], &[SERVER]].concat()).ok();
}

pub(crate) fn write_word(sites: &TwoSites, at: usize, machine: &str, path: &str, word: &str) {
    sites.exec(at, machine, &["/bin/sh", "-c", &format!("echo {word} | dd of={path} conv=fsync")]).ok();
}

fn wait_deployment(sites: &TwoSites, resource: &str, state: &str) {
    sites.wait_field(FRA, &format!("{TENANT_PATH}/site-deployments/{resource}"), "/sites/0/state", state);
}

/// The sorted names of the default tenant's resources of one kind.
pub(crate) fn names(sites: &TwoSites, at: usize, kind: &str) -> Vec<String> {
    let list = sites.get(at, &format!("{TENANT_PATH}/{kind}")).expect("a list");
    let items = list["items"].as_array().expect("items").iter();
    let mut names: Vec<_> = items.map(|item| item["name"].as_str().expect("a name").to_owned()).collect();
    names.sort();
    names
}

/// Requests a path from a site's ingress. Returns the body and the status, which is `000` without a response.
pub(crate) fn request(sites: &TwoSites, at: usize, path: &str) -> String {
    let (host, url) = (format!("Host: {DOMAIN}"), format!("http://{}{path}", sites.lab.host(at).address));
    let flags = ["--silent", "--noproxy", "*", "--max-time", "60", "--write-out", " %{http_code}", "--header"];
    sites.run_on(at, "curl", &[&flags[..], &[&host, &url]].concat()).stdout
}

pub(crate) fn wait_status(sites: &TwoSites, at: usize, path: &str, status: &str) {
    wait_eq(status, || request(sites, at, path).rsplit(' ').next().unwrap_or_default().to_owned());
}

#[test]
#[ignore = "needs root and namespaces"]
fn ingress_falls_back_to_the_other_site_and_serves_when_that_site_dies() {
    let mut sites = TwoSites::linked(2, "sitein");
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    pack_image(&sites);
    create_server(
        &sites,
        &format!(
            "service create web --sites local,ams --domain {DOMAIN}=80 --health-tcp 80 --health-interval 1s \
             --update-monitor 100ms --wait"
        ),
    );
    wait_deployment(&sites, "service/web", "deployed");
    write_word(&sites, FRA, "web-1", "/word", "fra");
    for (at, response) in [(FRA, "fra 200"), (AMS, "unmarked 200")] {
        sites.run(at, &format!("domain route {DOMAIN} --sites local,{}", SITE_NAMES[other_site(at)])).ok();
        wait_status(&sites, at, HEALTH_PATH, "200");
        (0..10).for_each(|_| assert_eq!(request(&sites, at, "/"), response, "local machines are preferred"));
    }

    // Without a local machine, ams forwards requests, and asks DNS to send clients elsewhere.
    sites.run(AMS, "service stop web --wait").ok();
    wait_eq("fra 200", || request(&sites, AMS, "/"));
    wait_status(&sites, AMS, HEALTH_PATH, "503");
    wait_status(&sites, FRA, HEALTH_PATH, "200");
    sites.run(AMS, "service start web --wait").ok();
    wait_status(&sites, AMS, HEALTH_PATH, "200");
    wait_eq("unmarked 200", || request(&sites, AMS, "/"));

    let (is_done, served) = (AtomicBool::new(false), AtomicUsize::new(0));
    let mut curl = sites.command_on(AMS, "curl");
    curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "60", "--header"]);
    curl.args([format!("Host: {DOMAIN}"), format!("http://{}/", sites.lab.host(AMS).address)]);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        let client = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let output = curl.output().expect("curl runs");
                assert!(output.status.success() && output.stdout == b"unmarked", "{output:?}");
                served.fetch_add(1, Ordering::Relaxed);
                poll::holds_for("the client pauses", Duration::from_millis(20), || true);
            }
        });
        let wait_requests = || {
            let goal = served.load(Ordering::Relaxed) + 20;
            poll::until_true("ams serves", || client.is_finished() || served.load(Ordering::Relaxed) >= goal);
        };
        wait_requests();
        sites.kill_host(FRA);
        sites.wait_field(AMS, "/v1/sites/fra", "/state", "unreachable");
        wait_requests();
    });
    wait_status(&sites, FRA, HEALTH_PATH, "000");
    wait_status(&sites, AMS, HEALTH_PATH, "200");

    // The surviving site accepts changes, and reports an error once neither site has a machine.
    sites.run(AMS, "service stop web --wait").ok();
    wait_status(&sites, AMS, "/", "503");
}

fn check_token_and_grant(sites: &mut TwoSites, token: &str) {
    // A site may repeat its own request, so the token needs another cluster to be refused.
    let other = sites.lab.hosts().len();
    sites.lab.add_host().expect("a host");
    sites.lab.start_daemon(other, &["init"]).expect("a daemon");
    sites.wait_ready(other);
    sites.run(other, &format!("site link ams --token {token}")).expect_failure("already been used");
    sites.kill_host(other);

    for at in [FRA, AMS] {
        sites.run(at, "tenant create private").ok();
    }
    sites.run(FRA, "--site ams machine list").ok();
    sites.run(FRA, "--site ams --tenant private volume create data --size 16MiB").expect_failure("tenant private");
    sites.run(FRA, "--site ams token create").expect(4, &["lacks the `create` permission"]);
    assert_eq!(sites.run(AMS, "--tenant private volume list -o name").ok().stdout, "");
}

fn check_full_disk_leaves_the_machine_running(sites: &TwoSites) {
    let count = format!("count={BLOB_MIB}");
    sites.exec(FRA, "db", &["/bin/dd", "if=/dev/urandom", "of=/data/blob", "bs=1M", &count, "conv=fsync"]).ok();
    let (before, disk) = (sites.inspect(FRA, "db").expect("db exists"), &sites.lab.host(AMS).data_dir);
    let space = nix::sys::statvfs::statvfs(disk).unwrap();
    let filler = vec![1; (space.blocks_available() * space.fragment_size() - (FREE_MIB << 20)) as usize];
    fs::write(disk.join("filler"), filler).unwrap();

    sites.move_machine(FRA, "db").expect_failure("disk");
    let after = sites.inspect(FRA, "db").expect("db exists");
    assert!(is_running(&after) && pid(&after) == pid(&before), "{after}");
    // Proxies and apps need space for a copy of the unoptimized binary.
    shell(&format!("mount -o remount,size=2g {}", disk.display()));
    poll::until_true("ams keeps nothing of the failed move", || names(sites, AMS, "standbys").is_empty());
}

fn check_export(sites: &TwoSites) {
    write_word(sites, FRA, "db", "/word", "exported");
    sites.run_ok("service export db --to ams --port 80 --as fra-db");
    wait_deployment(sites, "export/db", "deployed");
    // This also shows that ams, which cannot dial fra, can open streams to it.
    sites.run_ok(&format!("--site ams machine create client --image {IMAGE} --cpu 0.05 --wait -- /bin/sleep 9999"));
    wait_eq("exported", || sites.exec(AMS, "client", &["/usr/bin/perl", "-e", CLIENT, "fra-db"]).stdout);

    sites.run(AMS, "service delete fra-db --yes --wait").ok();
    wait_deployment(sites, "export/db", "failed");
    sites.run_ok("service export db --to ams --port 80 --as fra-db");
    wait_eq("exported", || sites.exec(AMS, "client", &["/usr/bin/perl", "-e", CLIENT, "fra-db"]).stdout);
}

fn deploy_app(sites: &TwoSites) {
    let app = sites.path("notes").display().to_string();
    sites.run_ok(&format!("app init {app}"));
    sites.run_ok(&format!("app deploy {app} --instances 1 --sites local,ams --shared-kv --stable-for 0s"));
    wait_deployment(sites, "app/notes", "deployed");
    sites.run_ok("app kv put notes both before");
    sites.wait_output(AMS, "app kv get notes both", "before");
}

/// The sites of the machines named `db` in `machine list --site all`, and the command's diagnostics.
fn list_db_sites(sites: &TwoSites) -> (Vec<Value>, String) {
    let list = sites.get(FRA, &format!("/v1/sites/all{TENANT_PATH}/machines")).expect("a list");
    let items = list["items"].as_array().expect("items").iter().filter(|item| item["name"] == "db");
    (items.map(|item| item["at_site"].clone()).collect(), sites.run(FRA, "--site all machine list").stderr)
}

fn work_during_partition(sites: &TwoSites) {
    let (listed, warnings) = list_db_sites(sites);
    assert!(listed == ["fra"] && warnings.contains("ams"), "{listed:?}: {warnings}");

    for name in ["used", "unused"] {
        fs::write(sites.path(name), name).unwrap();
        sites.run_ok(&format!("secret set {name} {}", sites.path(name).display()));
    }
    create_server(sites, "service create web --sites local,ams --secret used");
    wait_deployment(sites, "service/web", "pending");
    sites.wait_running_on(FRA, "web-1", FRA);

    for at in [FRA, AMS] {
        let site = SITE_NAMES[at];
        sites.run(at, &format!("app kv put notes {site} written-at-{site}")).ok();
        sites.run(at, &format!("app kv put notes both written-at-{site}")).ok();
    }

    write_word(sites, FRA, "db", "/data/word", "diverged");
    sites.run(AMS, "standby promote db").expect_failure("--force");
    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    sites.wait_running_on(AMS, "db", AMS);
    assert_eq!(sites.exec(AMS, "db", &["/bin/cat", "/data/word"]).ok().stdout, "synced\n");
    assert!(is_running(&sites.inspect(FRA, "db").expect("db exists")), "a partition stops nothing");
}

fn check_recovery(sites: &TwoSites) {
    assert_eq!(list_db_sites(sites), (vec!["fra".into(), "ams".into()], String::new()));

    wait_deployment(sites, "service/web", "deployed");
    assert_eq!(names(sites, AMS, "secrets"), ["used"]);
    assert_eq!(sites.exec(AMS, "web-1", &["/bin/cat", "/run/secrets/used"]).ok().stdout, "used");

    for at in [FRA, AMS] {
        let other = SITE_NAMES[other_site(at)];
        sites.wait_output(at, &format!("app kv get notes {other}"), &format!("written-at-{other}"));
        sites.wait_output(at, "app kv get notes both", "written-at-ams");
    }

    sites.wait_field(FRA, &format!("{TENANT_PATH}/standbys/db"), "/role", "standby");
    let retained = wait_retained(sites, "data", "left-behind");
    let loser = sites.inspect(FRA, "db").expect("db exists");
    assert_eq!(sites.supervisor_hosts(loser["id"].as_str().expect("an id")), [0; 0], "{loser}");
    sites.run(FRA, "machine start db").expect_failure("standby");
    sites.run_ok(&format!("volume retained restore {retained} --to diverged --yes"));
    create_server(sites, "machine create reader --volume diverged:/data:ro --wait");
    assert_eq!(sites.exec(FRA, "reader", &["/bin/cat", "/data/word"]).ok().stdout, "diverged\n");
}

fn check_unlink_deletes_nothing(sites: &TwoSites) {
    // The site creates the standby's proxy by itself, and removes it with the link.
    let own_names = |at: usize, kind: &str| {
        let mut found = names(sites, at, kind);
        found.retain(|name| !name.starts_with("db-via-ams"));
        found
    };
    let resources =
        || [FRA, AMS].map(|at| ["machines", "services", "volumes", "secrets"].map(|kind| own_names(at, kind)));
    let processes = || ["db", "web-1"].map(|name| pid(&sites.inspect(AMS, name).expect("the machine exists")));
    let before = (resources(), processes());
    sites.run(AMS, "site unlink fra --yes").expect_failure("standby db");
    sites.run(AMS, "site unlink fra --force --yes").ok();
    sites.wait_field(FRA, "/v1/sites/ams", "/state", "revoked");
    assert_ne!(sites.run(FRA, "--site ams machine list").code, 0);
    sites.run_ok("site unlink ams --force --yes");
    poll::holds_for("nothing is deleted or restarted", Duration::from_secs(2), || (resources(), processes()) == before);
    assert_eq!(sites.exec(AMS, "db", &["/bin/cat", "/data/word"]).ok().stdout, "synced\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn site_behind_nat_links_recovers_from_a_partition_and_unlinks() {
    let mut cluster = Cluster::with_hosts(2, "sites");
    let _router = cluster.put_behind_nat(FRA, &[Nat::Symmetric], Duration::ZERO);
    SmallDisk::mount(&cluster.lab.host(AMS).data_dir, DISK_MIB);
    let mut sites = TwoSites::start(cluster);
    let token = sites.link();
    check_token_and_grant(&mut sites, &token);

    pack_image(&sites);
    sites.run_ok("volume create data --size 64MiB");
    create_server(&sites, "machine create db --volume data:/data --wait");
    check_full_disk_leaves_the_machine_running(&sites);
    write_word(&sites, FRA, "db", "/data/word", "synced");
    sites.run_ok("standby create db --site ams --every 1s --wait");
    check_export(&sites);
    deploy_app(&sites);

    sites.wan.set_cut(true);
    sites.wait_link("unreachable");
    work_during_partition(&sites);
    sites.wan.set_cut(false);
    sites.wait_link("connected");
    check_recovery(&sites);
    check_unlink_deletes_nothing(&sites);
}
