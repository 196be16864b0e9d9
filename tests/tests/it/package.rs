//! Installs, upgrades and removes the packages in a temporary overlay of this host's file system. `make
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
cp "$4" "$1/root/tmp/smartnode.rpm"
ip link set lo up
# An IPv6-only host, whose link leads nowhere.
ip link add uplink type veth peer name router
ip link set uplink up
ip link set router up
ip address add fd00::2/64 dev uplink nodad
ip route add default via fd00::1
exec chroot "$1/root" /bin/sh -euxc '
    cd /tmp
    export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive
    dpkg --install --force-depends smartnode.deb
    /usr/bin/smartnode version
    test -e /usr/lib/systemd/system/smartnode.service
    bash -n /usr/share/bash-completion/completions/smartnode
    /usr/bin/smartnode init --name n1 --systemd 2>&1 | grep "systemd is not running"
    /usr/bin/smartnode init --name n1 --listen 0.0.0.0:7420 --detach 2>&1 | grep "cannot advertise the IPv6 address"
    test ! -e /var/lib/smartnode/cluster
    /usr/bin/smartnode init --name n1 --ingress --detach
    ss --ipv6 --udp --listening --numeric | grep :7420
    /usr/bin/smartnode network create lan
    /usr/bin/smartnode network list | grep fd5a:
    curl --silent --noproxy "*" --retry 120 --retry-delay 1 --retry-connrefused http://127.0.0.1/
    dpkg --install --force-depends later.deb 2>&1 | tee said
    grep -q "started by hand" said
    /usr/bin/smartnode status
    test -S /var/lib/smartnode/proxy.sock
    /usr/bin/smartnode stop
    # Stands in for the network of a machine, since this host has no cgroups.
    prefix=$(/usr/bin/smartnode package-removal /var/lib/smartnode)
    nft add table inet "$prefix"
    ip netns add "$prefix-1"
    ip netns add unrelated
    dpkg --remove smartnode
    if nft list table inet "$prefix"; then exit 1; fi
    test ! -e /usr/bin/smartnode
    test ! -e /var/lib/smartnode/proxy.sock
    dpkg --purge smartnode
    test "$(ls /run/netns)" = unrelated

    rpm --install --nodeps smartnode.rpm
    /usr/bin/smartnode start --detach
    rpm --reinstall --nodeps smartnode.rpm
    /usr/bin/smartnode status
    rpm --erase smartnode
    flock --wait 120 /var/lib/smartnode/lock true
    test ! -e /usr/bin/smartnode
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
    run(Command::new(project.join("scripts/package")).args([&binary, folder.path()]).arg("rpm"));
    run(Command::new("sh").args(["-c", REPACK_SCRIPT, "sh"]).arg(folder.path()));
    std::fs::create_dir(path("host")).unwrap();
    let namespaces = ["--mount", "--net", "--pid", "--uts", "--ipc", "--fork", "--kill-child"];
    let mut command = Command::new("unshare");
    command.args(namespaces).args(["sh", "-c", INSTALL_SCRIPT, "sh"]);
    let log = run(command.args(["host", "smartnode.deb", "later.deb", "smartnode.rpm"].map(path)));
    assert!(
        log.contains("n1 is ready at [fd00::2]:7420") && log.contains("a purge leaves /var/lib/smartnode"),
        "{log}"
    );
}
