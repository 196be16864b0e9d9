//! crane, oras and buildah as clients of the cluster's registry. `scripts/setup registry_clients` installs them.

use serde_json::Value;
use smartnode_tests::push::{Client, enable_registry};
use smartnode_tests::{Cluster, poll};

use crate::registry::write_layout;

const BUILDAH: &str = "buildah --root $PWD/buildah --runroot $PWD/buildah-run --storage-driver vfs";

fn start_cluster(tag: &str) -> Cluster {
    let cluster = Cluster::with_ingress(1, tag);
    enable_registry(&cluster, 1);
    cluster
}

/// The content of `/version` in a machine that runs the image.
fn version_in(cluster: &Cluster, name: &str, image: &str) -> String {
    cluster.run_ok(&format!("machine create {name} --image {image} --pull always --wait"));
    cluster.exec(0, name, &["/usr/bin/perl", "-pe", "", "/version"]).ok().stdout.trim().to_owned()
}

#[test]
#[ignore = "needs root and namespaces"]
fn crane_keeps_digests_mounts_blobs_and_deletes() {
    let cluster = start_cluster("crane");
    let client = Client::new(&cluster, "--tenant default --role member");
    write_layout(&cluster, &client, "v1");
    client.output("skopeo --insecure-policy copy -q oci:layout:v1 oci:single:v1; crane push single $R/default/app:1");
    let digest = client.output("skopeo inspect --format '{{.Digest}}' oci:single:v1");
    assert_eq!(client.output("crane digest $R/default/app:1"), digest);
    let log = client.sh("crane copy $R/default/app:1 $R/default/team/copy:1").ok().stderr;
    assert!(!log.contains("pushed blob"), "{log}");
    assert_eq!(client.output("crane digest $R/default/team/copy:1"), digest);

    client.output("echo appended >version; tar -cf layer.tar version; crane append -b $R/default/app:1 -f layer.tar -t $R/default/app:2");
    client.output("crane tag $R/default/app:2 latest; crane validate --remote $R/default/app:latest");
    assert_eq!(client.output("crane ls $R/default/app"), "1\n2\nlatest");
    assert_eq!(version_in(&cluster, "appended", "registry.test/default/app"), "appended");
    assert_eq!(version_in(&cluster, "pinned", &format!("registry.test/default/app@{digest}")), "v1");

    client.sh("crane delete $R/default/app@$(crane digest $R/default/app:2)").expect_failure("is used by");
    client.output(&format!("crane delete $R/default/team/copy@{digest}"));
    client.sh("crane manifest $R/default/team/copy:1").expect_failure("MANIFEST_UNKNOWN");
    assert_eq!(client.output("crane ls $R/default/app"), "1\n2\nlatest");
}

#[test]
#[ignore = "needs root and namespaces"]
fn oras_pushes_artifacts_and_referrers() {
    let cluster = start_cluster("oras");
    let client = Client::new(&cluster, "--tenant default --role deployer");
    // More files than the ledger lists for one image, and an empty one.
    client.output(
        "mkdir in; cd in; head -c 3000000 /dev/urandom >model; : >empty; for n in $(seq 80); do echo $n >$n; done
        oras push --artifact-type application/x-model $R/default/model:1 *; cd ..
        echo sbom >sbom; oras attach --artifact-type application/x-sbom $R/default/model:1 sbom",
    );
    cluster.run_ok("image prune --yes --min-age 0s");
    client.output("oras pull -o out $R/default/model:1; diff -r in out");
    assert!(client.output("oras discover $R/default/model:1").contains("application/x-sbom"));
    client.output("oras copy -r --to-oci-layout $R/default/model:1 copied:1; grep -rqx sbom copied");
    cluster.run("image pull registry.test/default/model:1").expect_failure("no container image");
}

#[test]
#[ignore = "needs root and namespaces"]
fn buildah_pushes_an_index_with_an_attestation() {
    let cluster = start_cluster("buildah");
    let client = Client::new(&cluster, "--tenant default --role deployer");
    write_layout(&cluster, &client, "base-1");
    client.output(&format!(
        r#"skopeo --insecure-policy copy -q oci:layout:base-1 docker://$R/default/base:1
        {BUILDAH} manifest create list
        for arch in amd64 arm64; do
            echo $arch >version; from=$({BUILDAH} from $R/default/base:1)
            {BUILDAH} copy $from version /version; {BUILDAH} config --arch $arch $from
            {BUILDAH} manifest add list containers-storage:$({BUILDAH} commit -q $from)
        done
        {BUILDAH} manifest push --all --format v2s2 list docker://$R/default/app:docker
        {BUILDAH} manifest push --all --format oci --digestfile pushed list docker://$R/default/app:oci
        test $(cat pushed) = $(crane digest $R/default/app:oci)

        echo '{{"architecture":"unknown","os":"unknown","rootfs":{{"type":"layers","diff_ids":[]}}}}' >config
        echo '{{}}' >statement
        oras push --config config:application/vnd.oci.image.config.v1+json $R/default/app:attestation \
            statement:application/vnd.in-toto+json
        entry=$(oras manifest fetch --descriptor $R/default/app:attestation)
        crane manifest $R/default/app:oci |
            jq --argjson it "$entry" '.manifests += [$it + {{platform: {{os: "unknown", architecture: "unknown"}}}}]' >index
        oras manifest push $R/default/app:attested index"#
    ));
    // The index alone must keep its images.
    cluster.run_ok("image prune --yes --min-age 0s");
    client.output("crane pull --format oci $R/default/app:attested pulled");
    let index: Value = serde_json::from_str(&client.output("crane manifest $R/default/app:attested")).unwrap();
    assert_eq!(index["manifests"].as_array().unwrap().len(), 3);
    assert_eq!(client.output("crane export --platform linux/arm64 $R/default/app:docker - | tar -xO version"), "arm64");
    let own = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    for tag in ["docker", "attested"] {
        assert_eq!(version_in(&cluster, tag, &format!("registry.test/default/app:{tag}")), own);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_followed_tag_survives_rollbacks_and_restores() {
    let cluster = start_cluster("follow");
    let client = Client::new(&cluster, "--tenant default --role member");
    write_layout(&cluster, &client, "v1 v2 v3");
    let run = |line: &str| cluster.run(&line.replace('@', &cluster.path("").display().to_string()));
    let push = |tag| client.output(&format!("skopeo --insecure-policy copy -q oci:layout:{tag} docker://$R/default/a"));
    let wait_for = |service: &str, version: &str| {
        poll::until_true(&format!("{service} runs {version}"), || {
            let state = run(&format!("service inspect {service} -o json")).ok().json()["rollout"]["state"].take();
            state != "running" && run(&format!("exec {service} /usr/bin/perl -pe1 /version")).stdout.trim() == version
        });
    };
    let file = "name: shop\nservices: {web: {image: registry.test/default/a, labels: {follow-tag: 'true'}}}";
    client.output(&format!("mkdir target; echo \"{file}\" >compose.yaml"));
    let up = |flags: &str| run(&format!("up -f @compose.yaml --wait --stable-for 1s {flags}")).ok();
    push("v1");
    up("");
    run("volume backups key @key").ok();
    run("protect target set nightly --to @target --key @key --every 1d").ok();
    run("protect set shop --backup nightly").ok();
    poll::until_true("the first backup completes", || !run("protect backups shop -o name").ok().stdout.is_empty());
    run("protect restore shop --key @key --to copy").ok();

    push("v2");
    wait_for("shop-web", "v2");
    run("service rollback shop-web --wait").ok();
    up("");
    wait_for("shop-web", "v1");
    up("--pull always");
    wait_for("shop-web", "v2");
    run("protect restore shop --key @key --yes").ok();
    wait_for("shop-web", "v1");
    push("v3");
    wait_for("shop-web", "v3");
    wait_for("copy-web", "v1");

    client.output("umoci config --image layout:v1 --tag foreign --architecture s390x");
    push("foreign");
    assert!(run("service inspect shop-web").ok().stdout.contains("without a Linux container image"));
    run("down -p copy --yes").ok();
    run("down -p shop --yes").ok();
    client.output("crane delete $R/default/a:latest");
    run("protect restore shop --key @key --yes").expect(0, &["until its next push"]);
    up("");
    wait_for("shop-web", "v1");
}
