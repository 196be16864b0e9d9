//! OCI clients outside a cluster, which reach its registry through an ingress with HTTPS.
#![expect(clippy::disallowed_methods, reason = "writes the settings of real processes")]

use std::fs;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::cluster::{Cluster, CommandOutput};
use crate::poll;

pub const REGISTRY: &str = "registry.test";

/// A shell in the cluster's directory and outer network. `$R` is the registry's host, and `$TOKEN` its password.
pub struct Client<'a> {
    pub cluster: &'a Cluster,
    pub token: String,
    /// The host whose ingress the names `registry.test` and `web.test` resolve to.
    pub ingress: usize,
}

/// Enables the registry with a self-signed certificate, and waits until the first `ingresses` hosts serve it.
pub fn enable_registry(cluster: &Cluster, ingresses: usize) {
    let issued = rcgen::generate_simple_self_signed([REGISTRY.to_owned()]).expect("a certificate");
    let [certificate, key] = ["registry.pem", "registry.key"].map(|name| cluster.path(name).display().to_string());
    fs::write(&certificate, issued.cert.pem()).expect("a file");
    fs::write(&key, issued.signing_key.serialize_pem()).expect("a file");
    cluster.cli(0, &["image", "registry", "enable", REGISTRY]).ok();
    cluster.cli(0, &["certificate", "add", REGISTRY, "--cert", &certificate, "--key", &key]).ok();
    for ingress in 0..ingresses {
        let client = Client { cluster, token: String::new(), ingress };
        poll::until_true("the registry asks for a token", || client.request("https://$R/v2/").0 == 401);
    }
}

impl<'a> Client<'a> {
    /// Creates an API token with these flags.
    pub fn new(cluster: &'a Cluster, flags: &str) -> Self {
        let created = cluster.run(&format!("token create --api {flags} -o json")).ok().json();
        Client { cluster, token: created["token"].as_str().expect("a token").to_owned(), ingress: 0 }
    }

    /// Runs a script with `sh -e`. skopeo, buildah, crane and oras are logged in.
    pub fn sh(&self, script: &str) -> CommandOutput {
        let settings = tempfile::tempdir_in(self.cluster.path("")).expect("a directory");
        let (hosts, logins) = (settings.path().join("hosts"), settings.path().join("config.json"));
        let auths = json!({ "auths": { REGISTRY: { "auth": STANDARD.encode(format!("ci:{}", self.token)) } } });
        fs::write(&hosts, format!("127.0.0.1 localhost\n10.77.0.{} {REGISTRY} web.test\n", self.ingress + 1))
            .expect("a file");
        fs::write(&logins, auths.to_string()).expect("a file");
        let tools = crate::project::root().join("target/tools/registry-clients/bin");
        let mut shell = Command::new("nsenter");
        shell.arg(format!("--net=/run/netns/{}", self.cluster.lab.switch_namespace()));
        shell
            .args(["unshare", "--mount", "sh", "-ec"])
            .arg(format!("mount --bind {} /etc/hosts\n{script}", hosts.display()));
        shell.env_clear().env("PATH", format!("{}:{}", tools.display(), std::env::var("PATH").expect("a PATH")));
        shell.env("R", REGISTRY).env("TOKEN", &self.token).env("HOME", self.cluster.path(""));
        shell.env("DOCKER_CONFIG", settings.path()).env("REGISTRY_AUTH_FILE", logins);
        shell.env("SSL_CERT_FILE", self.cluster.path("registry.pem"));
        let output = shell.current_dir(self.cluster.path("")).stdin(Stdio::null()).output();
        CommandOutput::from_output(&output.expect("run the shell"))
    }

    /// The trimmed output of a script that must succeed.
    pub fn output(&self, script: &str) -> String {
        self.sh(script).ok().stdout.trim().to_owned()
    }

    /// Runs curl with the token. Returns the status, or 0 without a response, and the head and body.
    pub fn request(&self, arguments: &str) -> (u16, String) {
        let text = self.sh(&format!("curl -si -u ci:$TOKEN -w '\\n%{{http_code}}' {arguments}")).stdout;
        let (response, status) = text.rsplit_once('\n').unwrap_or_default();
        (status.parse().unwrap_or(0), response.to_owned())
    }
}
