//! A compose project with PostgreSQL and Redis, and a Workers app with D1 and KV, go through the whole runbook.

use smartnode_tests::{Cluster, postgres, wrangler};

use crate::runbook::{Application, Store, Unit, run_runbook};

const SHOP: Unit = Unit {
    name: "shop",
    stores: &[
        Store {
            name: "postgres",
            list_copy: &["exec", "shop-old-web", "--", "/bin/sh", "/handler.sh", "GET", "postgres"],
        },
        Store { name: "redis", list_copy: &["exec", "shop-old-web", "--", "/bin/sh", "/handler.sh", "GET", "redis"] },
    ],
    volumes: &["shop-data", "shop-cache"],
    // Both the secret and a file of the mounted folder.
    version_file: "site/version",
    replacements: &[],
};

const NOTES: Unit = Unit {
    name: "notes",
    stores: &[
        Store { name: "d1", list_copy: &["app", "db", "exec", "notes-old", "SELECT id FROM notes"] },
        Store { name: "kv", list_copy: &["app", "kv", "list", "notes-old", "-o", "name"] },
    ],
    volumes: &["notes-db"],
    version_file: "notes/main.js",
    replacements: &[
        ("up --sync", "app deploy notes"),
        ("down -p shop-old --volumes", "app delete notes-old --wait; volume delete notes-old-db"),
        ("shop", "notes"),
    ],
};

const FULL: Application = Application {
    directory: "full",
    units: &[SHOP, NOTES],
    install,
    deploy: &["up --wait --stable-for 0s", "app deploy notes --domain notes.example.org --stable-for 0s --wait"],
    database: "shop-db-1",
};

fn install(cluster: &Cluster) {
    cluster.pack_postgres(0);
    cluster.run_ok("image from-host redis /usr/bin/redis-server");
    let clients = format!("/usr/bin/redis-cli {}/bin/psql", postgres::INSTALL_DIR);
    cluster.run_ok(&format!("image from-host web /bin/sh /bin/cat /usr/bin/perl {clients}"));
    wrangler::install_engine(cluster);
}

#[test]
#[ignore = "needs root, namespaces, PostgreSQL, Redis and workerd"]
fn a_project_and_an_app_survive_every_disaster_as_predicted() {
    run_runbook(&FULL, "runall");
}
