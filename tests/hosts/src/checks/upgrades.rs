//! Upgrades and installations under systemd. Both tests remove the host's nodes before and afterwards.

use std::path::Path;

use crate::fixtures::{Peer, REMOVE_NODES, WEB_BODY, WEB_DOMAIN, WEB_PORT, ensure_package};
use crate::host::Host;
use crate::network::{HOST_V4, assert_serves};
use crate::shell::{local, quote, quote_path, until};

/// Packs the released binary of 0.6 with that release's unit and maintainer scripts.
const PACK_PREVIOUS_RELEASE: &str = r#"release=4e83c0a6 root=run/old
    released() { git -C "$project" show "$release:contrib/$1"; }
    mkdir -p $root/{DEBIAN,usr/bin,usr/lib/systemd/system}
    { cat "$project/target/releases/$release/smartnode" ||
        xzcat "$project/../shared/releases/$release/smartnode.xz"; } > $root/usr/bin/smartnode
    for script in postinst prerm postrm; do released debian/$script > $root/DEBIAN/$script; done
    chmod 755 $root/DEBIAN{,/p*} $root/usr/bin/smartnode
    released smartnode.service | sed s,/usr/local/bin,/usr/bin, > $root/usr/lib/systemd/system/smartnode.service
    released debian/control |
        sed 's/@version@/0.6.0/; s/@architecture@/amd64/; s/@depends@/libc6/; /@size@/d' > $root/DEBIAN/control
    dpkg-deb --root-owner-group -Znone --build $root run/old.deb"#;
const APT_INSTALL: &str = "apt-get install --yes --allow-downgrades --no-install-recommends";

/// Follows the manual's steps for a package manager, while a container keeps running.
pub(super) fn hold_and_downgrade(host: &Host) {
    local(&format!("project={}/../..; {PACK_PREVIOUS_RELEASE}", quote(env!("CARGO_MANIFEST_DIR"))));
    host.run(REMOVE_NODES);
    host.defer("rm -f /dev/shm/{old,new}.deb");
    host.defer(REMOVE_NODES);
    host.upload(Path::new("run/old.deb"), "/dev/shm/old.deb");
    host.upload(&host.package, "/dev/shm/new.deb");
    host.run(&format!(
        "rm -f installed; {APT_INSTALL} /dev/shm/old.deb
        sn init --detach --name n1; sn stop; systemctl start smartnode
        sn image from-host busybox /bin/busybox; sn volume create web --size 64MiB
        sn machine create web --image busybox -v web:/data -p {WEB_PORT}:80 --wait -- /bin/busybox httpd -f -h /data
        sn node feature-level hold"
    ));
    let pid = host.run("pgrep --full '^/bin/busybox httpd'");
    let install = |package: &str| {
        host.run(&format!(
            "{APT_INSTALL} /dev/shm/{package}.deb
            test /proc/$(systemctl show --property MainPID --value smartnode)/exe -ef /usr/bin/smartnode"
        ));
        host.until("web is adopted", "sn machine exec web -- /bin/busybox true");
        host.run(&format!("kill -0 {pid}"));
    };

    install("new");
    host.run(&format!(
        "sn machine exec web -- /bin/busybox sh -c 'echo {WEB_BODY} > /data/index.html'
        sn snapshot create web held --wait"
    ));
    assert_serves(HOST_V4, WEB_PORT, WEB_DOMAIN, WEB_BODY);
    let status = host.json("status");
    assert!(status["feature_level"] == 6 && status["feature_level_held"] == true, "{status}");

    install("old");
    host.run("smartnode version | grep -F ' 0.6.'; sn snapshot list | grep held");
    assert_serves(HOST_V4, WEB_PORT, WEB_DOMAIN, WEB_BODY);

    install("new");
    host.run("sn node feature-level finalize; cksum < /dev/shm/new.deb > installed");
    assert_eq!(host.json("status")["feature_level"], 7);
}

/// A node outside the host installs the package over SSH, and runs `join --systemd`.
pub(super) fn node_add(host: &Host) {
    Peer::prepare(host);
    ensure_package(host);
    host.run(REMOVE_NODES);
    host.run("dpkg --purge smartnode");
    host.defer("! test -e /var/lib/smartnode/cluster || { systemctl stop smartnode; rm -r /var/lib/smartnode; }");
    let peer = Peer;
    peer.cli("init --detach --name peer");
    peer.cli(&format!(
        "node add root@{HOST_V4} --role worker --binary {} --ssh-option={{IdentityFile=key,IdentitiesOnly=yes,\
        BatchMode=yes,StrictHostKeyChecking=no,UserKnownHostsFile=/dev/null}} -- --name added",
        quote_path(&host.package)
    ));
    host.run("systemctl is-enabled smartnode; systemctl is-active smartnode; systemctl restart smartnode");
    until("the node is alive", || peer.cli("node inspect added -o json"), |node| node.contains(r#""alive""#));
    host.run("sn leave --purge; systemctl stop smartnode");
}
