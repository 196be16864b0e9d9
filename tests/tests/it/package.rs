//! Installs, upgrades and removes the Debian package in a temporary overlay of this host's file system. `make
//! test-package` also tests it with systemd.
#![expect(clippy::disallowed_methods, reason = "builds and installs a package")]

use std::path::Path;
use std::process::Command;

/// Runs the package test in an overlay chroot. Must run in private namespaces. All writes go to a tmpfs, which
/// disappears with the namespaces.
const INSTALL_SCRIPT: &str = r#"
set -eu
mount -t tmpfs tmpfs "$1"
mkdir "$1/upper" "$1/work" "$1/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$1/root"
mount --rbind /dev "$1/root/dev"
mount -t proc proc "$1/root/proc"
for place in run tmp var/lib/smartnode; do
    mkdir -p "$1/root/$place"
    mount -t tmpfs tmpfs "$1/root/$place"
done
cp "$2" "$1/root/tmp/smartnode.deb"
cp "$3" "$1/root/tmp/later.deb"
ip link set lo up
exec chroot "$1/root" /bin/sh -euxc '
    cd /tmp
    export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive
    dpkg --install --force-depends smartnode.deb
    /usr/bin/smartnode version
    test -e /usr/lib/systemd/system/smartnode.service
    bash -n /usr/share/bash-completion/completions/smartnode
    /usr/bin/smartnode init --name n1 --advertise 127.0.0.1:7420 --ingress --detach
    curl --silent --noproxy "*" --retry 120 --retry-delay 1 --retry-connrefused http://127.0.0.1/
    dpkg --install --force-depends later.deb 2>&1 | tee said
    grep -q "started by hand" said
    /usr/bin/smartnode status
    test -S /var/lib/smartnode/proxy.sock
    dpkg --remove smartnode
    test ! -e /usr/bin/smartnode
    test ! -e /var/lib/smartnode/proxy.sock
    dpkg --purge smartnode
    test -e /var/lib/smartnode/cluster
'
"#;

fn run(command: &mut Command) -> String {
    let output = command.output().expect("an executable");
    let log = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {log}");
    log
}

/// Repacks the package with a higher version number.
const REPACK_SCRIPT: &str = r#"
set -eu
cd "$1"
dpkg-deb --raw-extract smartnode.deb later
sed -i 's/^Version: .*/&.1/' later/DEBIAN/control
dpkg-deb --root-owner-group -Znone --build later later.deb
"#;

#[test]
#[ignore = "needs root and namespaces"]
fn package_install_upgrade_and_removal_keep_the_data() {
    let folder = tempfile::Builder::new().prefix("smartnode-test-").tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let binary = path("smartnode");
    // Strip the binary to keep the package small, since most of it is symbols.
    run(Command::new("strip").arg("--strip-all").arg("-o").arg(&binary).arg(smartnode_tests::smartnode()));
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    run(Command::new(project.join("scripts/package")).args([&binary, folder.path()]));
    run(Command::new("sh").args(["-c", REPACK_SCRIPT, "sh"]).arg(folder.path()));
    std::fs::create_dir(path("host")).unwrap();
    let namespaces = ["--mount", "--net", "--pid", "--uts", "--ipc", "--fork", "--kill-child"];
    let mut command = Command::new("unshare");
    command.args(namespaces).args(["sh", "-c", INSTALL_SCRIPT, "sh"]);
    let log = run(command.args(["host", "smartnode.deb", "later.deb"].map(path)));
    assert!(log.contains("n1 is ready") && log.contains("a purge leaves /var/lib/smartnode"), "{log}");
}
