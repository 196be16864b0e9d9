//! Access to the project's files and to the command tree.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory};

use crate::commands::Cli;

pub(super) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap()
}

/// All files below `directory`.
pub(super) fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

pub(super) fn assert_snapshot(path: &str, actual: &str) {
    if std::env::var_os("SMARTNODE_UPDATE_SNAPSHOTS").is_some() {
        fs::write(root().join(path), actual).unwrap();
    }
    let expected = fs::read_to_string(root().join(path)).unwrap();
    let difference = expected.lines().zip(actual.lines()).find(|(old, new)| old != new);
    assert!(expected == actual, "{path} is outdated; rerun with SMARTNODE_UPDATE_SNAPSHOTS=1\n{difference:#?}");
}

/// The fully built parser, including the subcommand arguments that clap normally adds lazily.
pub(super) fn built_parser() -> Command {
    let mut parser = Cli::command();
    parser.build();
    parser
}

/// A command and its visible descendants, each with its full path.
pub(super) fn visible_commands<'a>(path: &str, command: &'a Command) -> Vec<(String, &'a Command)> {
    let mut found = vec![(path.to_owned(), command)];
    for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
        found.extend(visible_commands(&format!("{path} {}", child.get_name()), child));
    }
    found
}

pub(super) fn arguments(line: &str) -> Vec<OsString> {
    line.split_whitespace().map(OsString::from).collect()
}
