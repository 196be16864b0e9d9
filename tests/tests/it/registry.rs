//! The cluster's own registry, with skopeo and curl as clients. `proofs::registry` uses further ones.
#![expect(clippy::disallowed_methods, reason = "writes the files of test images")]

use std::fs;

use serde_json::{Value, json};
use smartnode_tests::push::{Client, enable_registry};
use smartnode_tests::{Cluster, poll};

const IMAGE: &str = "registry.test/acme/web:live";
/// Responds with the content of `/version`. The version `broken` exits at once.
const SERVER: &str = r#"$SIG{TERM} = sub { exit }; $SIG{PIPE} = "IGNORE"; open(V, "/version") or die $!;
    chomp($version = <V>); exit 1 if $version eq "broken";
    socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1); bind(S, pack("Sna12", 2, 80, "")) && listen(S, 99) or die $!;
    while (1) { accept(C, S) or next; while (<C>) { last if /^\r?$/ }
    syswrite(C, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n$version"); close C }"#;

/// Three voters, each with an ingress.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::with_hosts(3, "reg");
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    let token = cluster.create_token(2);
    for at in 1..3 {
        cluster.lab.start_daemon(at, &["join", "10.77.0.1:7420", "--token", &token, "--ingress"]).unwrap();
        cluster.wait_ready(at);
    }
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    enable_registry(&cluster, 3);
    cluster
}

/// Writes an OCI layout with one image for each version. All share a layer with Perl.
pub(crate) fn write_layout(cluster: &Cluster, client: &Client, versions: &str) {
    cluster.run_ok("image from-host perl /usr/bin/perl");
    cluster.run_ok(&format!("image export perl {}", cluster.path("perl.tar").display()));
    fs::write(cluster.path("server.pl"), SERVER).unwrap();
    client.output(&format!(
        "skopeo --insecure-policy copy -q oci-archive:perl.tar oci:layout:base
        for version in {versions}; do
            mkdir -p files; echo $version >files/version; cp server.pl files
            umoci insert --image layout:base --tag $version files /
            umoci config --image layout:$version --config.cmd /usr/bin/perl --config.cmd /server.pl
        done"
    ));
}

/// Returns the number of blobs that were uploaded.
fn push(client: &Client, version: &str, to: &str) -> usize {
    let log =
        client.sh(&format!("skopeo --debug --insecure-policy copy oci:layout:{version} docker://{to}")).ok().stderr;
    log.matches("PATCH https://").count()
}

fn images(cluster: &Cluster, at: usize) -> Vec<Value> {
    cluster.get(at, "/v1/tenants/acme/images").unwrap()["items"].as_array().unwrap().clone()
}

fn expect_error(response: (u16, String), status: u16, text: &str) {
    assert!(response.0 == status && response.1.contains(text), "expected {status} {text}: {response:?}");
}

/// Returns the URL of a new upload.
fn start_upload(client: &Client, repository: &str) -> String {
    let (status, head) = client.request(&format!("-X POST https://$R/v2/{repository}/blobs/uploads/"));
    assert_eq!(status, 202, "{head}");
    format!("https://$R{}", head.lines().find_map(|line| line.strip_prefix("location: ")).unwrap())
}

fn check_bad_input(cluster: &Cluster, client: &Client) {
    let (zero, before) = (format!("sha256:{}", "0".repeat(64)), images(cluster, 0).len());
    let upload = start_upload(client, "acme/web");
    expect_error(client.request(&format!("-X PUT -d text {upload}?digest={zero}")), 400, "DIGEST_INVALID");
    expect_error(client.request(&format!("https://$R/v2/acme/web/blobs/{zero}")), 404, "BLOB_UNKNOWN");

    let upload = start_upload(client, "acme/web");
    expect_error(client.request(&format!("-X PATCH -H 'Content-Range: 4-7' -d text {upload}")), 416, "start at byte 0");
    let broken_off = format!("--http1.1 -m 1 -X PATCH -H 'Content-Length: 9' -d text {upload}");
    assert_eq!(client.request(&broken_off).0, 0);
    poll::until_true("the upload is discarded", || client.request(&upload).0 == 404);

    let upload = start_upload(client, "acme/web");
    let oversized = format!("--http1.1 -X PATCH -H 'Content-Length: {}' -d text {upload}", 11_u64 << 30);
    expect_error(client.request(&oversized), 413, "limit of 10 GiB");

    let put = |body: &str, version: &str| {
        client.request(&format!("-X PUT --data-binary {body} https://$R/v2/acme/web/manifests/{version}"))
    };
    client.output("head -c 5M /dev/zero >large");
    expect_error(put("@large", "live"), 413, "limit of 4 MiB");
    let manifest = json!({ "schemaVersion": 2, "config": { "mediaType": "x", "size": 1, "digest": zero } });
    expect_error(put(&format!("'{manifest}'"), "live"), 400, "MANIFEST_BLOB_UNKNOWN");
    expect_error(put(&format!("'{manifest}'"), &zero), 400, "DIGEST_INVALID");
    expect_error(client.request("-X DELETE https://$R/v2/acme/web/manifests/live"), 403, "delete");
    assert_eq!(images(cluster, 0).len(), before);
}

fn check_isolation(cluster: &Cluster, manifest: &Value) {
    cluster.run_ok("tenant create other --limit image-bytes=1MiB");
    let (other, layer) =
        (Client::new(cluster, "--tenant other --role deployer"), manifest["layers"][0]["digest"].as_str().unwrap());
    expect_error(other.request(&format!("https://$R/v2/acme/web/blobs/{layer}")), 403, "DENIED");
    expect_error(other.request(&format!("https://$R/v2/other/web/blobs/{layer}")), 404, "BLOB_UNKNOWN");
    let mount = format!("-X POST https://$R/v2/other/web/blobs/uploads/'?mount={layer}&from=acme/web'");
    assert_eq!(other.request(&mount).0, 202, "a mount from another tenant starts an empty upload");
    let upload = start_upload(&other, "other/web");
    expect_error(other.request(&format!("-X PATCH --data-binary @large {upload}")), 403, "limit");
    // The blobs fit, but not the unpacked image too.
    let layers = manifest["layers"].as_array().unwrap().iter().map(|layer| layer["size"].as_u64().unwrap());
    cluster.run_ok(&format!("tenant update other --limit image-bytes={}", layers.sum::<u64>() * 3 / 2));
    other
        .sh("skopeo --insecure-policy copy oci:layout:v1 docker://$R/other/web:1")
        .expect_failure("uploading manifest");
    assert_eq!(cluster.run_ok("--tenant other image list -o name").stdout, "");

    let viewer = Client::new(cluster, "--tenant acme --role viewer");
    expect_error(viewer.request("-X POST https://$R/v2/acme/web/blobs/uploads/"), 403, "DENIED");
    let scoped = Client::new(cluster, "--tenant acme --role deployer --service web");
    start_upload(&scoped, "acme/web");
    expect_error(scoped.request("-X POST https://$R/v2/acme/db/blobs/uploads/"), 403, "TENANT/SERVICE");
}

/// Pushes a good release, a broken one and another good one, under constant requests.
fn check_following(cluster: &Cluster, client: &Client) {
    let flags = "--label follow-tag=true --domain web.test=80 --update-monitor 2s --update-drain 1s --wait";
    cluster.run_ok(&format!("--tenant acme service create web --image {IMAGE} {flags}"));
    let served = || client.sh("curl -sf http://web.test").stdout;
    poll::until_true("the first version responds", || served() == "v1");
    let releases = [("v2", "done", 2, "v2"), ("broken", "rolled-back", 2, "v2"), ("v3", "done", 4, "v3")];
    for (version, state, template, expected) in releases {
        assert_eq!(push(client, version, IMAGE), 2, "only the new layer and the configuration are sent");
        poll::until_true(&format!("the release of {version} ends"), || {
            let (service, response) = (cluster.get(0, "/v1/tenants/acme/services/web").unwrap(), served());
            assert!(response.starts_with('v'), "a request failed during the release of {version}");
            service["rollout"]["state"] == state && service["template"] == template && response == expected
        });
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn pushed_images_are_exact_isolated_released_and_survive_a_node() {
    let mut cluster = start_cluster();
    cluster.run_ok("tenant create acme");
    cluster.run_ok("domain add web.test --tenant acme");
    let mut client = Client::new(&cluster, "--tenant acme --role deployer");
    write_layout(&cluster, &client, "v1 v2 broken v3");
    assert_eq!(push(&client, "v1", IMAGE), 3);
    for image in images(&cluster, 0) {
        let has_copy = |at: &usize| {
            cluster.lab.host(*at).data_dir.join("images/manifests").join(image["digest"].as_str().unwrap()).exists()
        };
        assert!((0..3).filter(has_copy).count() >= 2, "{image}");
    }
    client.ingress = 1;
    let manifest = client.output(&format!("skopeo inspect --raw docker://{IMAGE}"));
    assert_eq!(manifest, client.output("skopeo inspect --raw oci:layout:v1"));
    let digest = client.output("skopeo inspect --format '{{.Digest}}' oci:layout:v1");
    check_bad_input(&cluster, &client);
    check_following(&cluster, &client);
    check_isolation(&cluster, &serde_json::from_str(&manifest).unwrap());

    // The first version has lost its tag, but its digest works until it is pruned.
    cluster.run_ok(&format!("--tenant acme image pull registry.test/acme/web@{digest}"));
    let pruned = cluster.run("--tenant acme image prune --yes --min-age 0s -o json").ok().json();
    assert_eq!(pruned["images"].as_array().unwrap().len(), 2, "the manifests of v2 and broken: {pruned}");

    let nodes = cluster.get(0, "/v1/nodes").unwrap()["items"].as_array().unwrap().clone();
    let serving = nodes.iter().min_by_key(|node| node["id"].as_str().unwrap()).unwrap();
    let serving = serving["name"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1;
    let token = client.token;
    cluster.kill_host(serving);
    let client = Client { cluster: &cluster, token, ingress: cluster.other_than(&[serving]) };
    poll::until_true("another node serves the registry", || {
        client.request("https://$R/v2/acme/web/manifests/live").0 == 200
    });
    // skopeo verifies every blob.
    client.output(&format!("skopeo --insecure-policy copy -q docker://{IMAGE} oci:pulled:live"));
    client.output(&format!("skopeo --insecure-policy copy -q docker://$R/acme/web@{digest} oci:pulled:v1"));
    assert_eq!(
        client.output("skopeo inspect --raw oci:pulled:live"),
        client.output("skopeo inspect --raw oci:layout:v3")
    );
}
