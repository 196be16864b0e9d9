//! An image registry on a host of the cluster: Debian's `docker-registry`.
#![expect(clippy::disallowed_methods, reason = "writes the settings of a real process")]

use std::fs;
use std::process::Stdio;

use serde_json::json;

use crate::cluster::Cluster;
use crate::guards::KillOnDrop;
use crate::poll;

/// A registry on the first host's loopback address. Killed on drop.
pub struct Registry {
    _process: KillOnDrop,
    port: u16,
}

impl Registry {
    /// Starts a registry. All registries of a cluster share their storage. `auth` is the authentication section of its
    /// configuration.
    pub fn start(cluster: &Cluster, port: u16, auth: &str) -> Self {
        let (settings, storage) = (cluster.path(&format!("registry-{port}")), cluster.path("pushed"));
        let text = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {storage:?}}}}}\n\
             http: {{addr: \"127.0.0.1:{port}\"}}\n{auth}"
        );
        fs::write(&settings, text).expect("a file");
        let mut command = cluster.command_on(0, "docker-registry");
        command.arg("serve").arg(&settings).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("docker-registry: scripts/setup packages");
        let registry = Registry { _process: KillOnDrop(process), port };
        let url = format!("http://127.0.0.1:{port}/v2/");
        let responds = || (cluster.run_on(0, "curl", &["-s", "-o", "/dev/null", &url]).code == 0).then_some(());
        poll::until("the registry responds", responds);
        registry
    }

    /// Pushes an image of an OCI layout.
    pub fn push(&self, cluster: &Cluster, image: &str, name: &str) {
        let (from, to) = (format!("oci:{image}"), format!("docker://127.0.0.1:{}/{name}", self.port));
        cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", "--dest-tls-verify=false", &from, &to]).ok();
    }

    /// Pushes an index of the repository's images that are tagged with these architectures.
    pub fn push_index(&self, cluster: &Cluster, repository: &str, tag: &str, architectures: &[&str]) {
        let base = format!("http://127.0.0.1:{}/v2/{repository}/manifests", self.port);
        let [manifest_type, index_type] =
            ["manifest", "index"].map(|it| format!("application/vnd.oci.image.{it}.v1+json"));
        let describe = |architecture: &&str| {
            let (accept, url) = (format!("Accept: {manifest_type}"), format!("{base}/{architecture}"));
            let head = cluster.run_on(0, "curl", &["-sfI", "-H", &accept, &url]).ok().stdout;
            let header =
                |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).expect("a header").to_owned();
            let size: u64 = header("Content-Length: ").parse().expect("a number");
            json!({ "mediaType": manifest_type, "digest": header("Docker-Content-Digest: "), "size": size,
                "platform": { "os": "linux", "architecture": architecture } })
        };
        let manifests: Vec<_> = architectures.iter().map(describe).collect();
        let index = json!({ "schemaVersion": 2, "mediaType": index_type, "manifests": manifests }).to_string();
        let (content_type, url) = (format!("Content-Type: {index_type}"), format!("{base}/{tag}"));
        cluster.run_on(0, "curl", &["-sf", "-X", "PUT", "-H", &content_type, "-d", &index, &url]).ok();
    }
}
