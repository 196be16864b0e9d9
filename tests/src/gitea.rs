//! conda-forge's Gitea outside a cluster, with the private repository `dev/shop`.
#![expect(clippy::disallowed_methods, reason = "writes the settings of a real process")]

use std::fs::{self, File, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::git::Repository;
use crate::guards::KillOnDrop;
use crate::{Cluster, CommandOutput, poll, project};

/// The URL of the repository for deploy keys.
pub const SSH_URL: &str = "ssh://git@10.77.0.254:2222/dev/shop.git";
/// The only domain that Gitea sends hooks to. It resolves to the first host.
pub const HOOK_HOST: &str = "shop.test";
const ADDRESS: &str = "10.77.0.254:3000";
/// `nobody`, since Gitea does not run as root.
const USER_ID: u32 = 65_534;
const SETTINGS: &str = "RUN_USER = nobody
WORK_PATH = DIRECTORY
[server]
HTTP_ADDR = 10.77.0.254
ROOT_URL = http://10.77.0.254:3000/
OFFLINE_MODE = true
START_SSH_SERVER = true
BUILTIN_SSH_SERVER_USER = git
SSH_LISTEN_HOST = 10.77.0.254
SSH_PORT = 2222
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[webhook]
ALLOWED_HOST_LIST = shop.test
[git.config]
uploadpack.packObjectsHook = DIRECTORY/pack
";
/// Delays a fetch while the file `hold` exists, and then creates `held`.
const PACK_HOOK: &str = "#!/bin/sh\nwhile [ -e DIRECTORY/hold ]; do : >DIRECTORY/held; sleep 0.1; done\nexec \"$@\"\n";

/// Killed on drop.
#[derive(Debug)]
pub struct Gitea {
    _process: KillOnDrop,
    directory: TempDir,
    namespace: String,
    /// An access token of the repository's owner.
    pub token: String,
}

fn command(directory: &Path, namespace: &str, arguments: &str) -> Command {
    let gitea = project::root().join("target/tools/catalog/bin/gitea");
    assert!(gitea.exists(), "{} is not there: scripts/setup catalog", gitea.display());
    let script = format!(
        "mount --bind hosts /etc/hosts
        exec setpriv --reuid {USER_ID} --regid {USER_ID} --clear-groups \"$0\" --config \"$PWD/app.ini\" {arguments}"
    );
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{namespace}")).args(["unshare", "--mount", "sh", "-ec", &script]).arg(gitea);
    command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", directory).env("USER", "nobody");
    command.current_dir(directory).stdin(Stdio::null());
    command
}

impl Gitea {
    pub fn start(cluster: &Cluster) -> Self {
        let (directory, namespace) = (tempfile::tempdir().expect("a directory"), cluster.lab.switch_namespace());
        let root = directory.path();
        let hosts = format!("127.0.0.1 localhost\n{} {HOOK_HOST}\n", cluster.lab.host(0).address);
        for (name, text) in [("app.ini", SETTINGS), ("pack", PACK_HOOK), ("hosts", &hosts)] {
            fs::write(root.join(name), text.replace("DIRECTORY", &root.display().to_string())).expect("a file");
            fs::set_permissions(root.join(name), Permissions::from_mode(0o755)).expect("a mode");
        }
        [root, &root.join("app.ini")].iter().for_each(|path| chown(path, Some(USER_ID), None).expect("an owner"));
        let run = |arguments: &str| {
            CommandOutput::from_output(&command(root, &namespace, arguments).output().expect("a shell")).ok().stdout
        };
        run("migrate");
        run("admin user create --username dev --email dev@example.org --random-password --must-change-password=false");
        let token = run("admin user generate-access-token --username dev --scopes all --raw").trim().to_owned();
        let log = File::create(root.join("gitea.log")).expect("a file");
        let process = command(root, &namespace, "web").stdout(log).spawn().expect("a shell");
        let gitea = Gitea { _process: KillOnDrop(process), directory, namespace, token };
        let listens = || cluster.in_network(None, || TcpStream::connect(ADDRESS).ok());
        poll::until_or(listens, || format!("Gitea listens: {:?}", fs::read_to_string(gitea.path("gitea.log"))));
        gitea.post("user/repos", &json!({ "name": "shop", "private": true }));
        gitea
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn post(&self, path: &str, body: &Value) {
        let mut curl = Command::new("nsenter");
        curl.arg(format!("--net=/run/netns/{}", self.namespace));
        curl.args(["curl", "-sS", "--fail-with-body", "--noproxy", "*", "--json", &body.to_string()]);
        curl.args(["--user", &format!("dev:{}", self.token), &format!("http://{ADDRESS}/api/v1/{path}")]);
        CommandOutput::from_output(&curl.output().expect("curl runs")).ok();
    }

    /// A work tree for the repository. Following its URL takes the token.
    pub fn work_tree(&self, cluster: &Cluster) -> Repository {
        let [url, push_url] =
            [String::new(), format!("dev:{}@", self.token)].map(|user| format!("http://{user}{ADDRESS}/dev/shop.git"));
        Repository::with_remote(cluster, "shop", &url, &push_url)
    }

    /// Sends a signed hook to `/.hook` of [`HOOK_HOST`] after each push.
    pub fn add_hook(&self, secret: &str) {
        let config = json!({ "url": format!("http://{HOOK_HOST}/.hook"), "content_type": "json", "secret": secret });
        let hook = json!({ "type": "gitea", "active": true, "events": ["push", "delete"], "config": config });
        self.post("repos/dev/shop/hooks", &hook);
    }

    /// Creates a read-only deploy key, and returns the file with the private key.
    pub fn add_deploy_key(&self, cluster: &Cluster) -> PathBuf {
        let path = cluster.path("deploy-key");
        cluster.run_on(0, "ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &path.display().to_string()]).ok();
        let key = fs::read_to_string(path.with_extension("pub")).expect("a public key");
        self.post("repos/dev/shop/keys", &json!({ "title": "cluster", "key": key, "read_only": true }));
        path
    }

    /// Makes fetches wait until [`Gitea::resume_fetches`]. Polls and pushes continue.
    pub fn hold_fetches(&self) {
        let _ = fs::remove_file(self.path("held"));
        fs::write(self.path("hold"), "").expect("a file");
    }

    /// Whether a fetch has had to wait.
    pub fn has_held_fetch(&self) -> bool {
        self.path("held").exists()
    }

    pub fn resume_fetches(&self) {
        let _ = fs::remove_file(self.path("hold"));
    }
}
