//! Tests of the help pages.

use clap::error::ErrorKind;
use clap::{Command, CommandFactory};

use super::project::{arguments, assert_snapshot, built_parser, visible_commands};
use crate::argv;
use crate::commands::Cli;
use crate::help::{GROUPS, examples, options_page, pages};

const SUMMARY_CHARS_MAX: usize = 64;

/// Makes the pages independent of the environment of the test.
fn without_env_values(command: Command) -> Command {
    command
        .mut_args(|arg| if arg.get_env().is_some() { arg.hide_env_values(true) } else { arg })
        .mut_subcommands(without_env_values)
}

#[test]
fn help_pages_match_the_snapshot() {
    let mut parser = pages().term_width(120);
    parser.build();
    let mut parser = without_env_values(parser);
    let mut text = String::new();
    for (path, _) in visible_commands("smartnode", &built_parser()) {
        let page = parser.try_get_matches_from_mut(arguments(&format!("{path} --help"))).unwrap_err();
        assert_eq!(page.kind(), ErrorKind::DisplayHelp, "{page}");
        text += &format!("$ {path} --help\n{page}\n");
    }
    text += &format!("$ smartnode help options\n{}", options_page().term_width(120).render_help());
    assert_snapshot("node/admin/cli/src/help/tests/pages.txt", &text);
}

#[test]
fn all_forms_of_a_help_request_show_the_same_page() {
    let page = |line: &str| argv::parse(&arguments(&format!("smartnode {line}"))).unwrap_err().to_string();
    for lines in [
        ["", "-h", "--help", "help"],
        ["alert", "alert -h", "help alert", "alert help"],
        ["machine delete --help", "rm -h", "help rm", "--tenant acme machine help delete"],
    ] {
        for line in lines {
            assert_eq!(page(line), page(lines[0]), "{line}");
            assert!(page(line).contains("smartnode help options") && !page(line).contains("--idempotency-key"));
        }
    }
    assert!(page("help options").contains("--idempotency-key"));
}

#[test]
fn every_top_level_command_is_in_one_group() {
    let parser = Cli::command();
    let mut names: Vec<_> =
        parser.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
    let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    names.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(names, grouped);
}

/// A subcommand's arguments are added lazily, and the doc comment of an argument struct then replaces the summary. The
/// parent's command list and the subcommand's own page would show different summaries.
#[test]
fn every_command_has_one_short_summary_and_an_example() {
    let (deferred, built) = (Cli::command(), built_parser());
    let mut errors = Vec::new();
    let listings = visible_commands("smartnode", &deferred);
    for (path, command) in visible_commands("smartnode", &built) {
        // Optional subcommands are added together with their parent's arguments.
        let listed = listings.iter().find(|(other, _)| *other == path).map_or(&command, |(_, listed)| listed);
        if (listed.get_about(), listed.get_long_about()) != (command.get_about(), command.get_long_about()) {
            errors.push(format!("{path}: the doc comment of an argument struct replaces the summary; remove it"));
        }
        if !(1..=SUMMARY_CHARS_MAX).contains(&listed.get_about().unwrap_or_default().to_string().len()) {
            errors.push(format!("{path}: expected a summary of at most {SUMMARY_CHARS_MAX} characters"));
        }
        if examples(&path).is_empty() {
            errors.push(format!("{path}: add an example to help/examples.txt"));
        }
        let undocumented = command.get_arguments().filter(|arg| arg.get_help().is_none());
        errors.extend(undocumented.map(|arg| format!("{path}: {arg} has no help")));
    }
    assert!(errors.is_empty(), "{errors:#?}");
}
