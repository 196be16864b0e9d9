//! An emulated ARM64 voter and a native x86-64 standby in one cluster.

use crate::fixtures::{Peer, ensure_node, until_running, until_synced};
use crate::host::Host;
use crate::network::HOST_V4;
use crate::shell::{local, until};

/// Imports the router's x86-64 binaries in the format of `docker save`.
fn import_native_image(host: &Host) {
    local(
        r#"cd run; binaries='/bin/sh /bin/sleep /bin/uname'
        tar --dereference -cf layer.tar $binaries $(ldd $binaries | grep -o '/[^ ]* ' | sort -u)
        printf '{"architecture":"amd64","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
            $(sha256sum layer.tar | cut -d ' ' -f 1) > config.json
        echo '[{"Config":"config.json","RepoTags":["mixed:latest"],"Layers":["layer.tar"]}]' > manifest.json
        tar -cf amd64.tar manifest.json config.json layer.tar"#,
    );
    host.upload("run/amd64.tar".as_ref(), "amd64.tar");
    host.run("sn image import amd64.tar --name mixed-amd64 --platform linux/amd64");
}

pub(super) fn machine_moves_between_architectures(host: &Host) {
    Peer::prepare(host);
    ensure_node(host);
    // An earlier test may have left a second ARM64 node.
    host.defer("! sn node inspect n2 || sn node uncordon n2");
    host.run("! sn node inspect n2 || sn node cordon n2");
    let _peer = Peer::join(host, HOST_V4);
    for (node, architecture) in [("n1", "arm64"), ("peer", "amd64")] {
        let observe = || host.json(&format!("node inspect {node}"));
        until(&format!("{node} reports {architecture}"), observe, |it| it["architecture"] == architecture);
    }
    host.defer(
        "sn machine delete mixed --wait; sn volume delete mixed; sn image delete mixed; sn image delete mixed-amd64",
    );
    host.run(
        "sn image from-host mixed /bin/sh /bin/sleep /bin/uname; sn volume create mixed --size 64MiB --copies 1
        sn machine create mixed --image mixed -v mixed:/data --wait -- \
            /bin/sh -c '/bin/uname -m >> /data/runs; exec /bin/sleep 1d'",
    );
    until_running(host, "mixed", "n1");
    let refused = host.try_run("sn machine move mixed --to peer --wait");
    assert!(!refused.success && refused.stderr.contains("architecture"), "{refused:?}");
    assert!(host.json("volume inspect mixed")["copies"][0].is_null(), "a copy is on a node that cannot use it");

    import_native_image(host);
    host.run("sn image add-variant mixed mixed-amd64");
    assert_eq!(until_synced(host, "mixed"), "peer");
    for (node, runs) in [("peer", "aarch64 x86_64"), ("n1", "aarch64 x86_64 aarch64")] {
        host.run(&format!("sn machine move mixed --to {node} --wait"));
        let read =
            "sn machine exec mixed -- /bin/sh -c 'while read run; do echo $run; done < /data/runs' | uniq | xargs";
        until(&format!("the volume lists {runs}"), || host.try_run(read).stdout, |found| found == runs);
    }
}
