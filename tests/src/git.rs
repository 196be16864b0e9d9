//! Git repositories for a cluster to follow: a work tree, and an HTTP server that machines can reach.
#![expect(clippy::disallowed_methods, reason = "writes work trees, and serves from threads of its own")]

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use fabric::testing::scaled;
use serde_json::{Value, json};

use crate::guards::StopOnDrop;
use crate::{Cluster, CommandOutput, http, poll};

/// A Perl HTTP server on port 8000 that responds with `$VERSION`, or else with the content of `/version`. The version
/// `unhealthy` exits at once.
pub const WEB_SERVER: &str = r#"$SIG{TERM} = sub { exit }; $SIG{PIPE} = "IGNORE";
    $version = $ENV{VERSION}; if (!$version) { open(V, "/version") or die $!; chomp($version = <V>) }
    die "this version is unhealthy\n" if $version eq "unhealthy";
    socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1); bind(S, pack("Sna12", 2, 8000, "")) && listen(S, 99) or die $!;
    while (1) { accept(C, S) or next; while (<C>) { last if /^\r?$/ }
    syswrite(C, "HTTP/1.1 200 OK\r\nContent-Length: " . length($version) . "\r\nConnection: close\r\n\r\n$version");
    close C }"#;

/// A compose file whose service `web` serves `version`. It needs [`pack_images`], and no build.
pub fn web_project(version: &str) -> Value {
    json!({ "services": { "web": {
        "image": "web",
        "command": ["/usr/bin/perl", "-e", WEB_SERVER.replace('$', "$$")],
        "environment": { "VERSION": version },
        "expose": ["8000"],
        "deploy": { "update_config": { "monitor": "1s" } },
    } } })
}

/// Creates a tenant's images for [`web_project`] and for followers. Needs no buildah.
pub fn pack_images(cluster: &Cluster, tenant: &str) {
    cluster.run_ok(&format!("--tenant {tenant} image from-host web /usr/bin/perl /bin/sh /bin/cat /bin/ls"));
    cluster.run_ok(&format!("--tenant {tenant} image from-host smartnode-git {}", FOLLOWER_FILES.join(" ")));
}

/// Gives a tenant the domains `shop.test` and `previews.test`. A follower can route only its tenant's domains.
pub fn add_domains(cluster: &Cluster, tenant: &str) {
    for domain in ["shop.test", "previews.test"] {
        cluster.run_ok(&format!("domain add {domain} --tenant {tenant}"));
    }
}

/// Enough for repositories that are served over HTTP.
const FOLLOWER_FILES: [&str; 4] =
    ["/bin/sh", "/usr/bin/git", "/usr/lib/git-core/git", "/usr/lib/git-core/git-remote-http"];

/// Requests `/` of a domain from an ingress, in the caller's network namespace. Any status but 200 is an error.
pub fn get_page(ingress: SocketAddr, domain: &str) -> io::Result<String> {
    let request = format!("GET / HTTP/1.1\r\nHost: {domain}\r\nConnection: close\r\n\r\n");
    let response = http::exchange(ingress, request.as_bytes(), 5, 30)?;
    let body = response.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.1 200 "));
    body.map(|(_, body)| body.to_owned()).ok_or_else(|| io::Error::other(format!("{domain}: {response:?}")))
}

/// Like [`get_page`], from outside the cluster to the first host.
pub fn page(cluster: &Cluster, domain: &str) -> io::Result<String> {
    cluster.in_network(None, || get_page(SocketAddr::new(cluster.lab.host(0).address, 80), domain))
}

/// Waits until a domain serves `expected`.
pub fn wait_page(cluster: &Cluster, domain: &str, expected: &str) {
    let check = || page(cluster, domain).is_ok_and(|text| text == expected).then_some(());
    poll::until_or(check, || format!("{domain} serves {expected:?}, not {:?}", page(cluster, domain)));
}

/// Runs `work` while a client requests a domain without pause. Panics if a request fails. Returns the distinct pages.
pub fn pages_during(cluster: &Cluster, domain: &str, work: impl FnOnce()) -> BTreeSet<String> {
    let (ingress, stop) = (SocketAddr::new(cluster.lab.host(0).address, 80), AtomicBool::new(false));
    let request = || {
        let mut responses = Vec::new();
        let next = || (responses.push(get_page(ingress, domain)), stop.load(Ordering::Relaxed)).1.then_some(());
        poll::within("the work ends", Duration::MAX, next);
        responses
    };
    let responses = thread::scope(|scope| {
        let (client, guard) = (scope.spawn(|| cluster.in_network(None, request)), StopOnDrop(&stop));
        work();
        drop(guard);
        client.join().expect("the client does not panic")
    });
    let failures: Vec<_> = responses.iter().filter_map(|response| response.as_ref().err()).collect();
    assert!(failures.is_empty(), "{} of {} requests failed: {:?}", failures.len(), responses.len(), failures[0]);
    responses.into_iter().flatten().collect()
}

/// A git source, as one host reports it.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    pub cluster: &'a Cluster,
    pub at: usize,
    pub tenant: &'a str,
    pub name: &'a str,
}

impl<'a> Source<'a> {
    /// A source of the default tenant, on the first host.
    pub fn new(cluster: &'a Cluster, name: &'a str) -> Self {
        Source { cluster, at: 0, tenant: "default", name }
    }

    /// A path below the source's tenant, or null.
    pub fn get(&self, path: &str) -> Value {
        self.cluster.get(self.at, &format!("/v1/tenants/{}/{path}", self.tenant)).unwrap_or_default()
    }

    pub fn inspect(&self) -> Value {
        self.get(&format!("git-sources/{}", self.name))
    }

    /// The status of a branch, or null.
    pub fn branch(&self, branch: &str) -> Value {
        let source = self.inspect();
        let mut branches = source["status"]["branches"].as_array().into_iter().flatten();
        branches.find(|status| status["branch"] == branch).cloned().unwrap_or_default()
    }

    /// The follower's log.
    pub fn log(&self) -> String {
        let output = self.cluster.cli(self.at, &["--tenant", self.tenant, "git", "logs", self.name, "-n", "1000"]);
        output.stdout + &output.stderr
    }

    /// Waits for a value, long enough for a build.
    pub fn wait<T>(&self, what: &str, condition: impl FnMut() -> Option<T>) -> T {
        let message = || format!("{what}: {}\n{}", self.inspect(), self.log());
        poll::until_every(Duration::from_millis(100), scaled(Duration::from_secs(300)), condition, message).0
    }

    /// Waits until a commit has a final state, and asserts that it is `state`. Returns the branch's status.
    pub fn expect(&self, branch: &str, commit: &str, state: &str) -> Value {
        let is_final = |status: &Value| {
            status["state"] == state
                || status["state"] == "released" && state != "expired"
                || status["state"] == "failed" && status["retry_ms"].is_null()
        };
        let check = || Some(self.branch(branch)).filter(|status| status["commit"] == commit && is_final(status));
        let status = self.wait(&format!("{commit} of {branch} is {state}"), check);
        assert_eq!(status["state"], state, "{status}\n{}", self.log());
        status
    }

    /// Requests a poll, and waits until it has ended.
    pub fn poll(&self) {
        self.cluster.cli(self.at, &["--tenant", self.tenant, "git", "poll", self.name]).ok();
        let has_ended = |source: Value| source["polls"].is_u64() && source["status"]["polls"] == source["polls"];
        self.wait("the poll ends", || has_ended(self.inspect()).then_some(()));
    }

    /// The states of the project's versions that have this commit, oldest first.
    pub fn versions_of(&self, commit: &str) -> Vec<String> {
        let project = self.get(&format!("projects/{}", self.name));
        let mut versions: Vec<&Value> = project["versions"].as_array().expect("a project").iter().collect();
        versions.retain(|version| version["commit"]["id"] == commit);
        versions.sort_by_key(|version| version["number"].as_u64());
        versions.iter().map(|version| version["state"].as_str().expect("a state").to_owned()).collect()
    }
}

/// A work tree on the branch `main`, outside the cluster.
#[derive(Debug)]
pub struct Repository {
    /// The URL to follow.
    pub url: String,
    pub directory: PathBuf,
    push_url: String,
    namespace: String,
    connections: Arc<AtomicUsize>,
}

impl Repository {
    /// Creates an empty repository that anybody can read over HTTP, until the process exits.
    pub fn serve(cluster: &Cluster, name: &str) -> Self {
        let listener = cluster.in_network(None, || TcpListener::bind("10.77.0.254:0")).expect("a port");
        let url = format!("http://{}/{name}.git", listener.local_addr().expect("an address"));
        let (root, bare) = (cluster.path(""), cluster.path(&format!("{name}.git")).display().to_string());
        let repository = Repository::with_remote(cluster, name, &url, &bare);
        repository.git(&["init", "--bare", "--initial-branch", "main", &bare]);
        let connections = repository.connections.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                connections.fetch_add(1, Ordering::Relaxed);
                let root = root.clone();
                thread::spawn(move || respond(&stream, &root));
            }
        });
        repository
    }

    /// Creates a work tree for a repository on another server. `push_url` includes any credentials.
    pub fn with_remote(cluster: &Cluster, name: &str, url: &str, push_url: &str) -> Self {
        let repository = Repository {
            url: url.to_owned(),
            directory: cluster.path(&format!("{name}.work")),
            push_url: push_url.to_owned(),
            namespace: cluster.lab.switch_namespace(),
            connections: Arc::default(),
        };
        fs::create_dir(&repository.directory).expect("a directory");
        repository.git(&["init", "--initial-branch", "main"]);
        repository
    }

    /// The number of HTTP requests so far. A poll takes two.
    pub fn request_count(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Runs git in the work tree, and returns its trimmed output.
    pub fn git(&self, arguments: &[&str]) -> String {
        let mut command = isolated("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace));
        command.args(["git", "-c", "user.name=Test", "-c", "user.email=test@example.org"]).args(arguments);
        let output = command.current_dir(&self.directory).stdin(Stdio::null()).output().expect("git runs");
        CommandOutput::from_output(&output).ok().stdout.trim().to_owned()
    }

    /// Writes a file of the work tree.
    pub fn write(&self, path: &str, content: impl ToString) {
        let path = self.directory.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, content.to_string()).expect("a file");
    }

    /// Commits the whole work tree, and returns the commit's ID.
    pub fn commit(&self, subject: &str) -> String {
        self.git(&["add", "--all"]);
        self.git(&["commit", "--allow-empty", "--message", subject]);
        self.git(&["rev-parse", "HEAD"])
    }

    /// Commits the work tree, and force-pushes it to a branch of the server. Returns the commit's ID.
    pub fn push(&self, branch: &str, subject: &str) -> String {
        let id = self.commit(subject);
        self.git(&["push", "--force", &self.push_url, &format!("HEAD:refs/heads/{branch}")]);
        id
    }

    /// Pushes [`web_project`] with the subject `Serve VERSION`.
    pub fn push_version(&self, branch: &str, version: &str) -> String {
        self.write("compose.yaml", web_project(version));
        self.push(branch, &format!("Serve {version}"))
    }

    /// Deletes a branch of the server.
    pub fn delete_branch(&self, branch: &str) {
        self.git(&["push", &self.push_url, &format!(":refs/heads/{branch}")]);
    }
}

/// A command that ignores the host's git configuration and proxies.
fn isolated(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", std::env::var_os("PATH").expect("a PATH")).env("GIT_CONFIG_NOSYSTEM", "1");
    command
}

/// Passes one request to `git http-backend`, a CGI program.
fn respond(mut stream: &TcpStream, root: &Path) -> io::Result<()> {
    let mut request = BufReader::new(stream);
    let head = read_head(&mut request)?;
    let mut words = head.first().map_or("", String::as_str).split(' ');
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut backend = isolated("git");
    backend.arg("http-backend").env("GIT_PROJECT_ROOT", root).env("GIT_HTTP_EXPORT_ALL", "1");
    backend.env("REQUEST_METHOD", method).env("PATH_INFO", path).env("QUERY_STRING", query);
    let mut length = 0;
    for (name, value) in head.iter().filter_map(|line| line.split_once(": ")) {
        match name.to_lowercase().as_str() {
            "content-length" => length = value.parse().map_err(io::Error::other)?,
            "content-type" => _ = backend.env("CONTENT_TYPE", value),
            "content-encoding" => _ = backend.env("HTTP_CONTENT_ENCODING", value),
            "git-protocol" => _ = backend.env("HTTP_GIT_PROTOCOL", value),
            _ => {}
        }
    }
    let mut child = backend.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let (mut input, output) = (child.stdin.take().expect("a pipe"), child.stdout.take().expect("a pipe"));
    let relay = move || {
        io::copy(&mut request.take(length), &mut input)?;
        drop(input);
        let mut output = BufReader::new(output);
        let head = read_head(&mut output)?;
        let status = head.iter().find_map(|line| line.strip_prefix("Status: ")).unwrap_or("200 OK");
        write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\n{}\r\n\r\n", head.join("\r\n"))?;
        io::copy(&mut output, &mut stream)
    };
    let relayed = relay();
    child.wait()?;
    relayed.map(drop)
}

/// The lines up to the first empty one.
fn read_head(reader: &mut impl BufRead) -> io::Result<Vec<String>> {
    reader.lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty)).collect()
}
