//! Runs the commands of docs/operations/runbook.md for a small project. `proofs::runbook` does so for real databases.
#![expect(clippy::disallowed_methods, reason = "reads the manual, erases hosts, and writes from a thread in real time")]

mod application;
mod disasters;
mod operator;
mod page;
mod writes;

pub(crate) use self::application::{Application, Store, Unit};
pub(crate) use self::disasters::run_runbook;

const SMALL: Application = Application {
    directory: "small",
    units: &[Unit {
        name: "shop",
        stores: &[Store { name: "file", list_copy: &["exec", "shop-old-web", "--", "/bin/cat", "/data/orders"] }],
        volumes: &["shop-data"],
        version_file: "site/version",
        replacements: &[],
    }],
    install: |cluster| drop(cluster.run_ok("image from-host web /bin/sh /bin/cat /bin/dd /usr/bin/perl")),
    deploy: &["up --wait --stable-for 0s"],
    database: "shop-web-1",
};

#[test]
#[ignore = "needs root and namespaces"]
fn each_command_works_after_the_failure_of_its_section() {
    run_runbook(&SMALL, "runbk");
}
