//! Build contexts that need no registry: the base image is a copy of host programs.
#![expect(clippy::disallowed_methods, reason = "writes build contexts")]

use std::fs;
use std::path::PathBuf;

use crate::Cluster;

/// The first stage of a Dockerfile for [`write_context`].
pub const BASE_STAGE: &str = "FROM scratch AS base\nCOPY root /\nENV PATH=/bin:/usr/bin\n";

const COPY_PROGRAMS: &str =
    r#"mkdir -p "$0" && cp -L --parents "$@" $(ldd "$@" | grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u) "$0""#;
const PROGRAMS: [&str; 8] =
    ["/bin/sh", "/bin/cat", "/bin/dd", "/bin/ls", "/bin/mkdir", "/bin/rm", "/bin/sleep", "/usr/bin/perl"];

/// Creates a directory whose `root` has a shell, perl and a few tools, with their libraries.
pub fn write_context(cluster: &Cluster, name: &str, dockerfile: &str) -> PathBuf {
    let context = cluster.path(name);
    let root = context.join("root").display().to_string();
    cluster.run_on(0, "sh", &[&["-c", COPY_PROGRAMS, &root][..], &PROGRAMS].concat()).ok();
    fs::write(context.join("Dockerfile"), format!("{BASE_STAGE}{dockerfile}")).expect("a Dockerfile");
    context
}
