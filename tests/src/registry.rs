//! An image registry on a host of the cluster: Debian's `docker-registry`.
#![expect(clippy::disallowed_methods, reason = "writes the settings of a real process")]

use std::fs;
use std::process::Stdio;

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
}
