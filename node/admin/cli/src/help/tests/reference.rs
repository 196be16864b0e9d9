//! Generates docs/reference/commands.md, and checks that command and flag names of the previous release still work.

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command};

use super::project::{arguments, assert_snapshot, built_parser, root, visible_commands};
use crate::help::{GROUPS, examples};

/// Renamed flags that a unit file may contain, as `(example command line, current name, name in version 0.4)`.
const FORMER_NAMES: [(&str, &str, &str); 3] = [
    ("start --ingress=8080,8443", "--ingress", "--front-door"),
    ("start --reserved-memory 1GiB", "--reserved-memory", "--keep-memory"),
    ("start --admin-tls cluster", "--admin-tls cluster", "--admin-tls fabric"),
];

const INTRODUCTION: &str = "\
# Command reference

<!-- Generated from the parser. To update: SMARTNODE_UPDATE_SNAPSHOTS=1 cargo test -p smartnode-cli help:: -->

`smartnode COMMAND --help` shows the same text in a terminal. See also the [global options](#global-options), the
[former names](#former-names) of node options, and the [exit codes](../guides/cli.md#exit-codes).

You can omit the words `machine`, `image`, `node` and `service`; they are tried in this order. For example,
`smartnode rm web` runs `smartnode machine delete web`.

| Task | Commands |
|---|---|
";

const FORMER_NAMES_INTRODUCTION: &str = "
## Former names

Node options keep their names of version 0.4, because units and configuration files may contain them. These include
the configuration keys `front_door` and `keep_memory` (now `ingress` and `reserved_memory`), and the variables
`SMARTNODE_FRONT_DOOR` and `SMARTNODE_KEEP_MEMORY` (now `SMARTNODE_INGRESS` and `SMARTNODE_RESERVED_MEMORY`, which take
precedence).

| Former name | Current name | Example |
|---|---|---|
";

fn escape(text: &str) -> String {
    text.replace('*', "\\*").replace('<', "\\<").replace('~', "\\~")
}

fn option_row(arg: &Arg) -> String {
    let mut text = escape(&arg.get_help().unwrap_or_default().to_string());
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let names: Vec<_> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
        if !names.is_empty() && !arg.is_hide_possible_values_set() {
            text += &format!(" [values: {}]", names.join(", "));
        }
        let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty());
        text.extend(defaults.map(|value| format!(" [default: {}]", value.to_string_lossy())));
    }
    text.extend(arg.get_env().map(|name| format!(" [env: `{}`]", name.to_string_lossy())));
    text.extend(arg.get_visible_aliases().into_iter().flatten().map(|name| format!(" [alias: `--{name}`]")));
    let short = arg.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
    format!("| `{short}{}` | {} |\n", arg.to_string().replace('|', "\\|"), text.replace('|', "\\|"))
}

fn option_table(command: &Command, global: bool) -> String {
    let is_listed = |arg: &&Arg| arg.is_global_set() == global && !arg.is_hide_set() && arg.get_id() != "help";
    let options = command.get_arguments().filter(|arg| !arg.is_positional());
    let rows: String = command.get_positionals().chain(options).filter(is_listed).map(option_row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn section(path: &str, command: &Command) -> String {
    let level = if path.contains(' ') { "####" } else { "###" };
    let description = command.get_long_about().or(command.get_about()).unwrap().to_string().replace("\n\n", ". ");
    let mut text = format!("\n{level} {path}\n\n{}.\n", escape(description.trim_end_matches('.')));
    let aliases: Vec<_> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        text += &format!("Also available as `{}`.\n", aliases.join("` or `"));
    }
    if !command.has_subcommands() {
        let examples = examples(&format!("smartnode {path}")).join("\n");
        text += &format!("\n`{}`\n\n```sh\n{examples}\n```\n", command.clone().render_usage());
    }
    text + &option_table(command, false)
}

#[test]
fn command_reference_matches_the_parser() {
    let parser = built_parser();
    let mut page = INTRODUCTION.to_owned();
    for (title, names) in GROUPS {
        let links: Vec<_> = names.split(' ').map(|name| format!("[{name}](#{name})")).collect();
        page += &format!("| {title} | {} |\n", links.join(", "));
    }
    page += &format!("\n## Global options\n{}", option_table(&parser, true));
    for (title, names) in GROUPS {
        page += &format!("\n## {title}\n");
        let commands = names.split(' ').flat_map(|name| visible_commands(name, parser.find_subcommand(name).unwrap()));
        page.extend(commands.map(|(path, command)| section(&path, command)));
    }
    page += FORMER_NAMES_INTRODUCTION;
    page.extend(FORMER_NAMES.map(|(line, name, former)| format!("| `{former}` | `{name}` | `smartnode {line}` |\n")));
    assert_snapshot("docs/reference/commands.md", &page);
}

#[test]
fn former_names_mean_the_same_as_the_standard_names() {
    let parse = |line: &str| {
        let line = format!("smartnode {line}");
        format!(
            "{:?}",
            crate::parse(arguments(&line).into_iter()).unwrap_or_else(|error| panic!("{line}: {error}")).command
        )
    };
    for (line, name, former) in FORMER_NAMES {
        assert!(line.contains(name), "{line}");
        assert_eq!(parse(&line.replace(name, former)), parse(line));
    }
}

/// Whether the parser knows all commands, flags and values of a command line. Required arguments may be missing.
fn is_known(parser: &mut Command, line: &str) -> bool {
    let Err(error) = parser.try_get_matches_from_mut(arguments(line)) else { return true };
    // A flag without its value is an invalid value too.
    let is_wrong_value = error.kind() == ErrorKind::InvalidValue
        && error.get(ContextKind::InvalidValue).is_some_and(|value| !value.to_string().is_empty());
    !is_wrong_value && !matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand)
}

#[test]
fn released_commands_and_flags_are_still_accepted() {
    let mut parser = built_parser();
    let mut lost = Vec::new();
    let surface = std::fs::read(root().join("tests/data/4e83c0a6/surface.json")).unwrap();
    let surface: serde_json::Value = serde_json::from_slice(&surface).unwrap();
    for (command, flags) in surface["cli"].as_object().unwrap() {
        for flag in flags.as_array().unwrap() {
            let line = format!("smartnode {command} {}", flag.as_str().unwrap());
            if !is_known(&mut parser, &line) {
                lost.push(line);
            }
        }
    }
    assert!(lost.is_empty(), "no longer accepted: {lost:#?}");
}

#[test]
fn changelog_lists_removed_names_with_working_replacements() {
    let mut parser = built_parser();
    let changelog = std::fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let newest = changelog.split("\n## ").nth(1).unwrap();
    for row in newest.lines().filter(|line| line.starts_with("| command |") || line.starts_with("| option |")) {
        let names: Vec<&str> = row.split('`').skip(1).step_by(2).collect();
        assert!(!is_known(&mut parser, &format!("smartnode {}", names[0])), "still accepted: {row}");
        assert!(is_known(&mut parser, &format!("smartnode {}", names[1])), "unknown replacement: {row}");
    }
}
