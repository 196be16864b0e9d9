//! Layout of the help pages: command groups, examples and the summary of global options.
//!
//! The layout is added to the parser only when help is requested, so that other commands start quickly.

#[cfg(test)]
mod tests;

use clap::builder::styling::Styles;
use clap::{Arg, ArgAction, Command, CommandFactory};

use crate::commands::Cli;
use crate::edition;

/// Headings of the top-level page, each with its commands.
const GROUPS: [(&str, &str); 12] = [
    ("Cluster", "init join status node start stop leave unit"),
    ("Workloads", "run ps logs exec machine service app image secret"),
    ("Compose projects", "up down projects config export git catalog"),
    ("Storage", "volume snapshot disk"),
    ("Networking", "network ingress domain certificate vpn"),
    ("Several sites", "site standby"),
    ("Monitoring", "ui top alert events sink log-retention"),
    ("Tenants and access", "context whoami can-i tenant member token sso ca audit"),
    ("Billing", "usage price budget credit"),
    ("Troubleshooting", "doctor debug"),
    ("Disaster recovery", "protect backup restore recover"),
    ("Other", "demo completion version"),
];

/// Example commands, one per line. Each help page shows the first few examples for its command.
const EXAMPLES: &str = include_str!("examples.txt");
const EXAMPLES_PER_PAGE_MAX: usize = 3;

const FIRST_STEPS: &str = "  smartnode init --detach              Create a cluster on this host
  smartnode run -p 8080:80 nginx:1.27  Serve nginx on port 8080 of every node
  smartnode token create               Print the command that joins another host
";

const CLIENT_FIRST_STEPS: &str = "  smartnode context login URL          Log in to a cluster
  smartnode run -p 8080:80 nginx:1.27  Serve nginx on port 8080 of every node

This is the client. To run a node, install the smartnode package on Linux.
";

const TIPS: &str = "You can omit \"machine\", \"image\", \"node\" and \"service\": smartnode pull nginx
For a command's options and examples, run: smartnode COMMAND --help
";

const GLOBAL_OPTIONS: &str = "-o, --tenant, --wait, --dry-run, ... (smartnode help options)";

/// Builds the parser with the custom layout on every help page. `-h` and `--help` show the same page.
pub(crate) fn pages() -> Command {
    let root = Cli::command().mut_args(|global| global.hide(true)).disable_help_flag(true);
    let root = root.arg(help_flag().global(true).help_heading(None).display_order(999));
    let mut body = String::new();
    for (title, names) in GROUPS {
        let names: Vec<&str> = names.split(' ').filter(|name| edition::has_command(name)).collect();
        if names.is_empty() {
            continue;
        }
        body += &format!("{}\n", heading(title));
        for command in names.into_iter().filter_map(|name| root.find_subcommand(name)) {
            let (bold, summary) = (*root.get_styles().get_literal(), command.get_about().unwrap_or_default());
            body += &format!("  {bold}{:<15}{bold:#}{summary}\n", command.get_name());
        }
        body.push('\n');
    }
    let first_steps = if edition::is_client() { CLIENT_FIRST_STEPS } else { FIRST_STEPS };
    body += &format!("{}\n{first_steps}\n{TIPS}", heading("Get started"));
    let root = with_examples(root, "smartnode", |command, examples| {
        with_help_layout(command, &format!("{{all-args}}\n\n{}\n  {}\n", heading("Examples"), examples.join("\n  ")))
    });
    with_help_layout(root, &body)
}

/// A parser whose help describes the global options.
pub(crate) fn options_page() -> Command {
    Cli::command()
        .disable_help_flag(true)
        .arg(help_flag())
        .mut_args(|option| option.hide_env_values(true))
        .help_template(format!("{}\n{{options}}", heading("Global options")))
}

/// Builds the parser from which the man pages are generated. Unlike the help pages, they describe the global options in
/// full.
pub(crate) fn manual() -> Command {
    with_examples(Cli::command(), "smartnode", |command, examples| {
        command.after_help(format!("Examples:\n  {}", examples.join("\n  ")))
    })
}

fn help_flag() -> Arg {
    Arg::new("help").short('h').long("help").help("Print help").action(ArgAction::HelpShort)
}

fn heading(title: &str) -> String {
    let style = *Styles::default().get_header();
    format!("{style}{title}:{style:#}")
}

/// Sets a command's help layout. `body` is embedded in the template because clap does not wrap template text, so
/// examples stay on one line and can be pasted.
fn with_help_layout(command: Command, body: &str) -> Command {
    let description = command.get_long_about().or(command.get_about()).cloned().unwrap_or_default();
    let footer = format!("{} {GLOBAL_OPTIONS}", heading("Global options"));
    command
        .before_help(description)
        .help_template(format!("{{before-help}}{{usage-heading}} {{usage}}\n\n{body}\n{footer}"))
}

/// Calls `add` for each visible command below `parent`, with that command's examples.
fn with_examples(parent: Command, path: &str, add: fn(Command, &[&str]) -> Command) -> Command {
    parent.mut_subcommands(|command| {
        let path = format!("{path} {}", command.get_name());
        if command.is_hide_set() { command } else { add(with_examples(command, &path, add), &examples(&path)) }
    })
}

/// Examples for a command path such as `smartnode volume backup`.
fn examples(path: &str) -> Vec<&'static str> {
    let uses_command =
        |line: &&str| line.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    EXAMPLES.lines().filter(uses_command).take(EXAMPLES_PER_PAGE_MAX).collect()
}
