//! A deploy key in a restricted tenant, and commits whose files refer to it.
#![expect(clippy::disallowed_methods, reason = "reads the key and changes the work tree")]

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::json;
use smartnode_tests::Cluster;
use smartnode_tests::git::{Source, page, wait_page};
use smartnode_tests::gitea::{Gitea, SSH_URL};
use smartnode_tests::tenants::Tenant;

use super::{DOMAIN, STEPS, UP, allow_builds, built_project, expect_failure, push_built, write_built_project};

const KEY_FILE: &str = "/run/secrets/git-credential";
/// Records what a build step can see.
const INSPECTION: &str = "COPY . /context
RUN cat /proc/self/environ /proc/[0-9]*/cmdline /run/secrets/* /context/link > /seen 2>&1; ls -A /context >> /seen
";

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn a_deploy_key_works_within_the_tenants_rules_and_no_commit_can_read_it() {
    let cluster = &Cluster::with_ingress(1, "gkey");
    let acme = Tenant::create(cluster, "acme", "");
    allow_builds(cluster, "acme");
    let (gitea, source) = (Gitea::start(cluster), Source { tenant: "acme", ..Source::new(cluster, "shop") });
    let (repository, key_path) = (&gitea.work_tree(cluster), gitea.add_deploy_key(cluster));
    write_built_project(cluster, repository, &format!("{INSPECTION}{STEPS}"));
    symlink(KEY_FILE, repository.directory.join("link")).unwrap();
    push_built(repository, "v1");

    // Gitea has a private address, which the node can reach and the tenant cannot.
    let up = format!("{UP} --git {SSH_URL} --interval 1s --credential-file {}", key_path.display());
    acme.cli(&up).expect(1, &["10.77.0.254"]);
    cluster.run_ok("tenant update acme --allow-egress 10.77.0.254/32");
    source.wait("a poll succeeds", || source.inspect()["status"]["host_key"].as_str().map(drop));
    acme.cli("git poll shop --wait --timeout 10m").ok();
    wait_page(cluster, DOMAIN, "v1");

    let key = fs::read_to_string(&key_path).unwrap();
    let has_key = |text: &str| key.lines().filter(|line| line.len() > 60).any(|line| text.contains(line));
    let seen = acme.cli("exec shop-web-1 cat /seen").ok().stdout;
    assert!(seen.contains("buildah") && seen.contains("server.pl") && !has_key(&seen), "{seen}");
    assert!(!seen.lines().any(|name| name == ".git") && !seen.contains("SMARTNODE_"), "{seen}");

    let from_secret = json!({ "secrets": ["key"] });
    for (service, secret, cause) in [
        (json!({ "env_file": KEY_FILE }), None, "git-credential"),
        (json!({ "env_file": "link" }), None, "link"),
        (json!({ "build": { "context": ".", "dockerfile": KEY_FILE } }), None, "git-credential"),
        (from_secret.clone(), Some(json!({ "file": "link" })), "link"),
        (from_secret, Some(json!({ "external": true, "name": "git-shop-credential" })), "git-shop-credential"),
    ] {
        let mut project = built_project();
        project["services"]["web"].as_object_mut().unwrap().extend(service.as_object().unwrap().clone());
        project["secrets"] = secret.map_or(json!({}), |secret| json!({ "key": secret }));
        repository.write("compose.yaml", project);
        expect_failure(source, &repository.push("main", "Refer to the key"), cause);
        assert!(!has_key(&source.inspect().to_string()));
    }
    assert!(!has_key(&source.log()) && !has_key(&cluster.log(0)));
    assert_eq!(page(cluster, DOMAIN).unwrap(), "v1");

    // The key of another server.
    let other = fs::read_to_string(key_path.with_extension("pub")).unwrap();
    fs::write(cluster.path("known_hosts"), format!("[10.77.0.254]:2222 {other}")).unwrap();
    acme.cli(&format!("{up} --known-hosts {}", cluster.path("known_hosts").display())).expect(1, &["ost key"]);

    let deployer = cluster.run_ok("token create --api --tenant acme --role deployer -o json").json();
    fs::write(cluster.path("acme.token"), deployer["token"].as_str().unwrap()).unwrap();
    acme.cli("service update git-shop --env A=1").expect(4, &["git-shop-credential", "a deployer cannot use it"]);
}
