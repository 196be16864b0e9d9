//! A host loses power while a commit is fetched, built or released.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::json;
use smartnode_tests::Cluster;
use smartnode_tests::git::{Repository, Source, get_page};
use smartnode_tests::gitea::Gitea;
use smartnode_tests::web::WebServer;

use super::{DOMAIN, UP, allow_builds, built_project, host_of, push_built, write_built_project};

/// Fails while the gate holds the step `$ARGV[0]` of the image's version.
const ASK_GATE: &str = r#"open(V, "/version"); $version = <V>; socket(S, 2, 1, 0);
    connect(S, pack("SnC4x8", 2, PORT, 10, 77, 0, 254)) or exit 1;
    syswrite(S, "GET /$ARGV[0]/$version HTTP/1.1\r\n\r\n"); exit(<S> !~ / 200 /)"#;
const STEPS: &str = r#"COPY server.pl gate.pl version /
RUN until perl /gate.pl Build; do sleep 0.2; done
CMD ["perl", "/server.pl"]
"#;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Step {
    Fetch,
    Build,
    Release,
}

#[derive(Debug, Clone, Copy)]
enum Victim {
    Follower,
    /// Has the build cache, which is the only volume.
    Builder,
    /// Has the image, and is not the follower's host if there is a choice.
    ImageStore,
    Leader,
}

/// Holds a build step or a health check.
#[derive(Default)]
struct Gate {
    closed_path: Mutex<String>,
    has_held: AtomicBool,
}

struct Setup {
    gitea: Gitea,
    repository: Repository,
    gate: Arc<Gate>,
    cluster: Cluster,
}

fn start_cluster(tag: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(3, tag);
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    let token = cluster.create_token(2);
    for at in 1..3 {
        cluster.lab.start_daemon(at, &["join", "10.77.0.1:7420", "--token", &token, "--ingress"]).unwrap();
        cluster.wait_ready(at);
    }
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    cluster
}

impl Setup {
    fn start(tag: &str) -> Self {
        let cluster = start_cluster(tag);
        allow_builds(&cluster, "default");
        // The build steps ask the gate.
        cluster.run_ok("tenant update default --allow-egress 10.77.0.254/32");
        let (gitea, gate) = (Gitea::start(&cluster), Arc::new(Gate::default()));
        let (repository, shared) = (gitea.work_tree(&cluster), gate.clone());
        let server = WebServer::start(&cluster, None, move |request| {
            let is_closed = request.path == *shared.closed_path.lock();
            shared.has_held.fetch_or(is_closed, Ordering::Relaxed);
            (if is_closed { 503 } else { 200 }, String::new())
        });
        write_built_project(&cluster, &repository, STEPS);
        repository.write("gate.pl", ASK_GATE.replace("PORT", &server.address.port().to_string()));
        let mut project = built_project();
        project["services"]["web"]["healthcheck"] =
            json!({ "test": ["CMD", "perl", "/gate.pl", "Release"], "interval": "1s", "start_period": "5m" });
        repository.write("compose.yaml", project);
        push_built(&repository, "v0");
        repository.write("../token", &gitea.token);
        let token = cluster.path("token");
        cluster.run_ok(&format!("{UP} --git {} --interval 2s --credential-file {}", repository.url, token.display()));
        Setup { gitea, repository, gate, cluster }
    }

    /// Pushes a version, and returns its commit once it waits at a step.
    fn push_until(&self, step: Step, version: &str) -> String {
        self.gate.has_held.store(false, Ordering::Relaxed);
        *self.gate.closed_path.lock() = format!("/{step:?}/{version}");
        if step == Step::Fetch {
            self.gitea.hold_fetches();
        }
        let commit = push_built(&self.repository, version);
        let is_held = || match step {
            Step::Fetch => self.gitea.has_held_fetch(),
            Step::Build | Step::Release => self.gate.has_held.load(Ordering::Relaxed),
        };
        Source::new(&self.cluster, "shop").wait(&format!("{version} reaches {step:?}"), || is_held().then_some(()));
        commit
    }

    fn locate(&self, victim: Victim) -> usize {
        let source = Source::new(&self.cluster, "shop");
        match victim {
            Victim::Follower => host_of(source, "git-source"),
            Victim::Builder => {
                let volumes = source.get("volumes");
                let node = volumes["items"].as_array().and_then(|all| all.first()?["node"].as_str());
                node.and_then(|name| name[1..].parse::<usize>().ok()).expect("a build cache") - 1
            }
            Victim::Leader => self.cluster.leader(0),
            Victim::ImageStore => {
                let (image, follower) = (source.get("images/shop-web"), self.locate(Victim::Follower));
                let manifest = format!("images/manifests/{}", image["digest"].as_str().expect("an image"));
                let stores = (0..3).filter(|at| self.cluster.lab.host(*at).data_dir.join(&manifest).exists());
                stores.min_by_key(|at| *at == follower).expect("a node has the image")
            }
        }
    }

    /// With `is_superseded`, another commit is pushed while the host is down.
    fn lose_host(&mut self, step: Step, victim: Victim, is_superseded: bool) {
        let mut version = format!("{step:?}-{victim:?}");
        let interrupted = self.push_until(step, &version);
        let host = self.locate(victim);
        eprintln!("{version}: killing n{}", host + 1);
        self.cluster.kill_host(host);
        let mut newest = interrupted.clone();
        if is_superseded {
            version.push_str("-newer");
            newest = push_built(&self.repository, &version);
        }
        self.gate.closed_path.lock().clear();
        self.gitea.resume_fetches();

        let at = self.cluster.other_than(&[host]);
        let source = Source { at, ..Source::new(&self.cluster, "shop") };
        source.expect("main", &newest, "released");
        let ingress = SocketAddr::new(self.cluster.lab.host(at).address, 80);
        let served = || self.cluster.in_network(None, || get_page(ingress, DOMAIN).ok());
        source.wait(&format!("{version} is served"), || served().filter(|text| *text == version));

        // The returning host still has the old follower's disk.
        self.cluster.start_and_wait(host);
        self.cluster.wait_members(3);
        self.cluster.wait_tolerance(at);
        let source = Source::new(&self.cluster, "shop");
        source.poll();
        assert_eq!(source.versions_of(&newest), ["succeeded"], "{version}: {}", source.log());
        assert!(source.versions_of(&interrupted).len() <= 1, "{version}: {}", source.log());
    }
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn newest_commit_is_released_once_when_the_polling_node_dies() {
    let mut setup = Setup::start("gpoll");
    setup.lose_host(Step::Fetch, Victim::Follower, false);
    setup.lose_host(Step::Build, Victim::Follower, true);
    setup.lose_host(Step::Release, Victim::Follower, false);
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn newest_commit_is_released_once_when_the_building_node_dies() {
    let mut setup = Setup::start("gbuild");
    setup.lose_host(Step::Fetch, Victim::Builder, false);
    setup.lose_host(Step::Release, Victim::Builder, true);
    setup.lose_host(Step::Build, Victim::Builder, false);
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn newest_commit_is_released_once_when_the_storing_or_leading_node_dies() {
    let mut setup = Setup::start("gstore");
    setup.lose_host(Step::Fetch, Victim::ImageStore, true);
    setup.lose_host(Step::Build, Victim::ImageStore, false);
    setup.lose_host(Step::Release, Victim::ImageStore, false);
    setup.lose_host(Step::Release, Victim::Leader, true);
}
