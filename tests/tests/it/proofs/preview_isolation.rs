//! Previews of branches whose files name production's resources. The tests run the follower's commands themselves.
#![expect(clippy::disallowed_methods, reason = "writes the files of a branch")]

use std::fs;
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::builds::write_context;
use smartnode_tests::git::{pack_images, wait_page, web_project};
use smartnode_tests::{Cluster, CommandOutput};

const PREVIEW: &str = "--commit 0a1b2c3 --commit-branch try/it --preview-of shop --preview-of-domain previews.test";

fn cli(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut command = cluster.client(0, &line.split_whitespace().collect::<Vec<_>>());
    command.current_dir(cluster.path("tree")).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

fn write(cluster: &Cluster, name: &str, content: impl ToString) {
    fs::create_dir_all(cluster.path("tree")).expect("a directory");
    fs::write(cluster.path("tree").join(name), content.to_string()).expect("a file");
}

fn resources(cluster: &Cluster) -> [String; 6] {
    ["service list", "volume list", "secret list", "network list", "image list", "projects"]
        .map(|list| cluster.run_ok(&format!("{list} -o name")).stdout)
}

/// The name and the host of the preview that has this service.
fn find_preview(cluster: &Cluster, suffix: &str) -> (String, String) {
    let services = cluster.run_ok("service list -o name").stdout;
    let name = services.lines().find(|name| name.starts_with("shop-try-it--")).expect("a preview");
    let name = name.trim_end_matches(suffix);
    (name.to_owned(), format!("try-it-{}.previews.test", name.trim_start_matches("shop-try-it--")))
}

#[test]
#[ignore = "needs root and namespaces"]
fn project_preview_reaches_nothing_of_production_and_leaves_nothing() {
    let cluster = &Cluster::with_ingress(1, "pvproj");
    pack_images(cluster, "default");
    let up = |flags: &str| cli(cluster, &format!("up -p shop --wait --stable-for 0s --domain shop.test {flags}"));
    let run_in = |name: &str, script: &str| cluster.exec(0, &format!("{name}-web"), &["/bin/sh", "-c", script]);
    let mut file = web_project("${STAGE:-preview}");
    file["services"]["web"]["volumes"] = json!(["data:/data"]);
    file["services"]["web"]["secrets"] = json!(["key", "token"]);
    file["services"]["web"]["ports"] = json!(["8080:8000"]);
    file["volumes"] = json!({ "data": { "name": "shop-data", "x-size": "16MiB" } });
    file["secrets"] = json!({ "key": { "environment": "KEY" }, "token": { "external": true } });
    file["networks"] = json!({ "default": { "name": "shop-default" } });
    write(cluster, "compose.yaml", &file);
    write(cluster, "token", "real-token");
    cli(cluster, "secret set token token").ok();
    up("-e STAGE=production -e KEY=real-key --commit 1234567 --commit-subject First").ok();
    run_in("shop", "echo order > /data/orders").ok();
    assert!(cluster.run_ok("projects shop").stdout.contains("1234567 First"));
    let production = resources(cluster);

    up(PREVIEW).expect(0, &["has a random value"]);
    let (name, host) = &find_preview(cluster, "-web");
    wait_page(cluster, host, "preview");
    let seen = run_in(name, "ls /data; cat /run/secrets/token").ok().stdout;
    assert!(!seen.contains("orders") && !seen.contains("real"), "{seen}");
    let resolve = "perl -e 'exit !gethostbyname q(shop-web)'";
    run_in("shop", resolve).ok();
    run_in(name, resolve).expect(1, &[]);

    // The first volume stays, although no file names it any more.
    file["services"]["web"]["volumes"] = json!(["renamed:/data"]);
    file["volumes"] = json!({ "renamed": {} });
    write(cluster, "compose.yaml", &file);
    write(cluster, "values", "KEY=test-key");
    up(&format!("{PREVIEW} --preview-of-clones --preview-of-secrets values")).ok();
    let script = "cat /data/orders /run/secrets/key; echo test > /data/orders";
    assert_eq!(run_in(name, script).ok().stdout, "order\ntest-key");
    assert!(seen.ends_with(&run_in(name, "cat /run/secrets/token").ok().stdout));
    for _ in 0..2 {
        cluster.run_ok("git remove-preview shop try/it");
        assert_eq!(resources(cluster), production);
    }
    assert_eq!(run_in("shop", script).ok().stdout, "order\nreal-key");
    wait_page(cluster, "shop.test", "production");

    write(cluster, "compose.yaml", web_project("unrelated"));
    cli(cluster, &format!("up -p {name} --wait --stable-for 0s")).ok();
    let unrelated = resources(cluster);
    up(PREVIEW).expect(5, &["is not a preview of shop"]);
    cli(cluster, "git remove-preview shop try/it").expect(5, &["is not a preview of shop"]);
    assert_eq!(resources(cluster), unrelated);
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn removal_deletes_built_images_and_the_build_cache() {
    let cluster = &Cluster::with_ingress(1, "pvbuild");
    cluster.run_ok("tenant update default --allow-builds");
    cluster.run_ok("image create-builder");
    // Without its log in the output, the builder of a failed build stays.
    let up = || cli(cluster, &format!("up --build --build-on cluster --quiet --wait --stable-for 0s {PREVIEW}"));
    let set_steps = |steps: &str| write_context(cluster, "tree", steps);
    let mut file = web_project("built");
    file["services"]["web"]["build"] = json!({ "context": ".", "x-limits": { "disk": "256MiB" } });
    write(cluster, "compose.yaml", file);
    // Builders create the tenant's default network.
    let resources = || resources(cluster).map(|names| names.replace("default\n", ""));
    let before = resources();
    const FAILING: &str = "RUN exit 1\n";
    for versions in [&[FAILING][..], &["ENV A=1\n", "ENV A=2\n", FAILING]] {
        for steps in versions {
            set_steps(steps);
            up().expect(i32::from(*steps == FAILING), &[]);
        }
        assert!(cluster.run_ok("volume list -o name").stdout.starts_with("build-shop-try-it--"));
        assert!(cluster.run_ok("machine list --label build -o json").stdout.contains("-smartnode-build"));
        cluster.run_ok("git remove-preview shop try/it");
        assert_eq!(resources(), before);
    }
}

const APP: &str = r#"export default { async fetch(request, env) {
    await env.DB.exec("CREATE TABLE IF NOT EXISTS orders (id TEXT)");
    const { count } = await env.DB.prepare("SELECT count(*) AS count FROM orders").first();
    return new Response([env.SMARTNODE_PREVIEW_OF, env.KEY, await env.KV.get("word"), count].join());
} }"#;

#[test]
#[ignore = "needs root and namespaces"]
fn app_preview_has_its_own_stores_and_leaves_nothing() {
    let cluster = &Cluster::with_ingress(1, "pvapp");
    let deploy = |flags: &str| cli(cluster, &format!("app deploy --name shop --wait --stable-for 0s {flags}"));
    write(cluster, "main.js", APP);
    write(cluster, "real", "KEY=real");
    write(cluster, "values", "KEY=test");
    deploy("--db --domain shop.test --secrets-file real --commit 1234567").ok();
    assert!(cluster.run_ok("app inspect shop").stdout.contains("1234567"));
    cluster.run_ok("app kv put shop word real");
    wait_page(cluster, "shop.test", ",real,real,0");
    cluster.cli(0, &["app", "db", "exec", "shop", "INSERT INTO orders VALUES ('a')"]).ok();
    let production = resources(cluster);

    for (flags, expected) in [("", "shop,,,0"), ("--preview-of-clones --preview-of-secrets values", "shop,test,,1")] {
        deploy(&format!("{PREVIEW} {flags}")).ok();
        let (name, host) = &find_preview(cluster, "-web");
        wait_page(cluster, host, expected);
        cluster.run_ok(&format!("app kv put {name} word test"));
        cluster.run_ok("git remove-preview shop try/it");
        assert_eq!(resources(cluster), production);
    }
    wait_page(cluster, "shop.test", ",real,real,1");

    // A secret ends with its line in the file.
    for (flags, expected) in [("--preview-of-secrets values", "shop,test,,0"), ("", "shop,,,0")] {
        deploy(&format!("{PREVIEW} {flags}")).ok();
        wait_page(cluster, &find_preview(cluster, "-web").1, expected);
    }

    let config = json!({ "main": "main.js", "compatibility_date": "2024-01-01", "build": { "command": ": > ran" } });
    write(cluster, "wrangler.json", config);
    deploy(&format!("{PREVIEW} --engine workerd")).expect_failure("cannot run in a deployment from git");
    assert!(!cluster.path("tree/ran").exists());
}
