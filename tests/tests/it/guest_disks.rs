//! Tests that unusable VM disk images and volumes are rejected. No guest needs to boot.

use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

use crate::guests::shell;

fn import(cluster: &Cluster, file: &str) -> CommandOutput {
    cluster.cli(0, &words(&format!("image import {} --name {file}", cluster.path(file).display())))
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn truncated_images_are_refused() {
    let cluster = Cluster::new(1, "vmcut");
    // The size is deliberately not a multiple of the qcow2 cluster size.
    shell(&cluster, "seq 400000 | head -c 2093056 > raw");
    for format in [
        "qcow2",
        "qcow2 -c",
        "qcow2 -o compat=0.10",
        "qcow2 -o extended_l2=on",
        "vmdk",
        "vmdk -o subformat=streamOptimized",
        "vhdx -o block_size=1M",
        "vdi",
        "vpc",
    ] {
        shell(&cluster, &format!("qemu-img convert -f raw -O {format} raw whole; head -c -100000 whole > cut"));
        import(&cluster, "whole").ok();
        let reply = import(&cluster, "cut");
        assert!(reply.code != 0 && reply.stderr.contains("is truncated"), "{format}: {reply:?}");
    }
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn xz_is_imported_and_unusable_files_are_identified() {
    let cluster = Cluster::new(1, "vmfiles");
    shell(
        &cluster,
        "seq 99999 > raw; qemu-img convert -O qcow2 raw plain; xz -1 -T2 --block-size=300k < plain > packed",
    );
    shell(&cluster, "touch empty; mke2fs -q -t ext4 data 4M; truncate -s 100G large");
    for (file, reason) in [("empty", "is empty"), ("data", "ext4 file system"), ("large", "limit of 64 GiB")] {
        import(&cluster, file).expect_failure(reason);
    }
    let [plain, packed] = ["plain", "packed"].map(|name| {
        import(&cluster, name).ok();
        cluster.run_ok(&format!("image inspect {name} -o json")).json()["digest"].as_str().unwrap().to_owned()
    });
    assert_eq!(plain, packed);
}

/// A cluster with a virtual machine that mounts a host folder.
fn cluster_with_host_folder(name: &str) -> Cluster {
    let cluster = Cluster::new(1, name);
    shell(&cluster, "mkdir -m 777 media; qemu-img create -q -f qcow2 one 1M; qemu-img create -q -f qcow2 two 2M");
    import(&cluster, "one").ok();
    cluster.run_ok(&format!("volume create media --host-path {} --node n1", cluster.path("media").display()));
    cluster.run_ok("machine create nas --kind vm --image one --memory 128MiB --disk 64MiB -v media:/media");
    poll::until_true("the monitor has run", || {
        let log = cluster.cli(0, &words("machine logs nas")).stdout;
        log.contains("volume media is a directory") || cluster.path("media/disk.raw").exists()
    });
    cluster
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_host_folder_does_not_become_a_disk() {
    assert!(!cluster_with_host_folder("vmfolder").path("media/disk.raw").exists());
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_new_image_needs_a_new_boot_volume() {
    let cluster = cluster_with_host_folder("vmimage");
    import(&cluster, "two").ok();
    cluster.cli(0, &words("machine update nas --image two")).expect_failure("boots from existing volume nas-disk");
    for flags in ["--keep-disk", r#"--set volumes=["new-nas-disk:/"]"#] {
        let line = format!("machine update nas --image two {flags} --dry-run");
        let (reply, _) =
            poll::until("the update is valid", || Some(cluster.cli(0, &words(&line))).filter(|it| it.code == 0));
        assert!(!reply.stderr.contains("replaced"), "{reply:?}");
    }
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_new_machine_boots_an_earlier_disk_only_on_request() {
    let cluster = cluster_with_host_folder("vmreuse");
    let create = "machine create nas --kind vm --image one --memory 128MiB";
    cluster.run(create).expect(5, &["already exists"]);
    cluster.run_ok("machine delete nas --yes --wait");
    cluster.run(create).expect(5, &["disk of an earlier machine", "-v 'nas-disk:/'"]);
    cluster.run_ok(&format!("{create} -v nas-disk:/"));
}
