//! Accepts command lines in the style of docker, kubectl and incus.
//!
//! These tools have verbs without a noun, so `smartnode rm web` is read as `smartnode machine rm web`. For their other
//! commands and flags, the error suggests the equivalent.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Args, Command, CommandFactory, Error, FromArgMatches};

use super::commands::Cli;
use super::flags::{Global, ProjectFlags};
use super::help;

/// Top-level commands that are searched, in this order, for a subcommand typed on its own.
const NOUNS: [&str; 4] = ["machine", "image", "node", "service"];

/// Commands and flags of other tools, with their equivalents.
const EQUIVALENTS: [(&str, &str); 22] = [
    ("apply", "smartnode up, for a compose file"),
    ("compose", "smartnode up, down, ps, logs, config, projects"),
    ("get", "smartnode machine list, node list, service list"),
    ("images", "smartnode image list"),
    ("info", "smartnode status"),
    ("kill", "smartnode machine stop --force NAME"),
    ("launch", "smartnode run --name NAME IMAGE"),
    ("load", "smartnode image import FILE"),
    ("rmi", "smartnode image delete NAME"),
    ("rollout", "smartnode service update, restart, rollback, inspect"),
    ("save", "smartnode image export NAME FILE"),
    ("shell", "smartnode exec -it NAME /bin/sh"),
    ("--cpus", "--cpu sets the guaranteed number of cores, --burst-cpu sets the maximum"),
    ("--format", "-o json, -o yaml or -o name"),
    ("--gpus", "--device /dev/NAME"),
    ("--index", "use the name of a machine, as listed by `smartnode ps`"),
    ("--mount", "--volume NAME:/PATH"),
    ("--privileged", "--cap-add and --device grant individual privileges"),
    ("--publish-all", "--publish HOST:PORT"),
    ("-P", "--publish HOST:PORT"),
    ("--rm", "smartnode machine delete NAME; machines are deleted on exit only with `run --like SERVICE`"),
    ("--rmi", "smartnode image prune"),
];

/// Like [`EQUIVALENTS`], for the flags of one Docker Compose command.
const COMPOSE_FLAGS: [(&str, &str, &str); 4] = [
    ("down", "-t", "set stop_grace_period in the compose file"),
    ("ps", "--services", "smartnode config --services, or smartnode service list"),
    ("up", "--no-build", "omit the flag; without --build, only missing images are built"),
    (
        "up",
        "--no-recreate",
        "unchanged services are never recreated; to apply no changes, run `smartnode projects start`",
    ),
];

/// Verbs that need an argument here, but act on the whole project in Docker Compose.
const PROJECT_VERBS: [(&str, &str); 3] = [
    ("build", "to build and deploy a project's images, run `smartnode up --build`"),
    ("pull", "to pull and deploy a project's images, run `smartnode up --pull always`"),
    ("restart", "to restart a project, run `smartnode projects restart`"),
];

/// Parses a command line, including `argv[0]`. A request for help is also returned as an error.
pub(crate) fn parse(line: &[OsString]) -> Result<ArgMatches, Error> {
    let expanded = apply_project_flags(line);
    let line = expanded.as_deref().unwrap_or(line);
    parse_with(Cli::command, line).or_else(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => parse_with(help::pages, line),
        _ => Err(error),
    })
}

/// Passes leading project flags, as in `-f FILE ps`, to a command that has the same flags, and makes a bare `stop`,
/// `start` or `restart` after them act on the project. Other commands read the flags from [`Global`].
fn apply_project_flags(line: &[OsString]) -> Option<Vec<OsString>> {
    let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"-");
    if !line.get(1).is_some_and(is_flag) {
        return None;
    }
    let root = Global::augment_args(Command::new("smartnode")).allow_external_subcommands(true);
    let matches = root.try_get_matches_from(line).ok()?;
    let flags = ProjectFlags::from_arg_matches(&matches).ok().filter(ProjectFlags::is_set)?;
    let (command, arguments) = matches.subcommand()?;
    let (head, tail) = line.split_at(line.len() - arguments.get_many::<OsString>("").map_or(0, Iterator::count));
    let mut expanded = head.to_vec();
    match command {
        "up" | "down" | "ps" | "config" | "export" => {
            expanded.extend(flags.to_arguments().into_iter().map(OsString::from))
        }
        "stop" | "start" | "restart" if tail.iter().all(is_flag) => expanded.insert(head.len() - 1, "projects".into()),
        _ => return None,
    }
    expanded.extend_from_slice(tail);
    Some(expanded)
}

/// The directory of the compose project that flags, before or after the command, or `COMPOSE_FILE` select.
pub(crate) fn compose_directory(matches: &ArgMatches) -> Option<PathBuf> {
    let has_own_flags =
        matches!(matches.subcommand_name(), Some("up" | "down" | "ps" | "logs" | "export" | "projects"));
    let value = |id: &str| {
        let mut level = matches;
        loop {
            if let Ok(Some(mut values)) = level.try_get_raw(id) {
                return values.next().map(PathBuf::from);
            }
            level = level.subcommand().filter(|_| has_own_flags)?.1;
        }
    };
    let from_env = || std::env::split_paths(&std::env::var_os("COMPOSE_FILE")?).next();
    value("project_directory").or_else(|| value("files").or_else(from_env)?.parent().map(Path::to_owned))
}

pub(crate) fn parse_with(parser: fn() -> Command, line: &[OsString]) -> Result<ArgMatches, Error> {
    let error = match parser().try_get_matches_from(line) {
        Err(error) if error.use_stderr() => error,
        result => return result,
    };
    let unknown = context_value(&error, ContextKind::InvalidSubcommand);
    if unknown.as_deref() == Some("help") {
        if line.ends_with(&["help".into(), "options".into()]) {
            return help::options_page().try_get_matches_from(&[OsString::from("smartnode"), "-h".into()][..]);
        }
        let others = line.iter().filter(|word| *word != "help").cloned();
        return parse_with(parser, &others.chain(["--help".into()]).collect::<Vec<_>>());
    }
    for noun in NOUNS {
        match parse_with_noun(parser, line, noun) {
            Some(Ok(matches)) if matches.subcommand_name() == Some(noun) => return Ok(matches),
            // The verb belongs to this noun, but its arguments are invalid or request help.
            Some(Err(other)) if unknown.is_some() && other.kind() != ErrorKind::InvalidSubcommand => {
                return Err(with_project_tip(other, unknown.as_deref()));
            }
            _ => {}
        }
    }
    Err(with_tip(error, line))
}

/// Inserts `noun` before the first word that is one of its subcommands, and parses the result. Returns `None` if there
/// is no such word.
fn parse_with_noun(parser: fn() -> Command, line: &[OsString], noun: &str) -> Option<Result<ArgMatches, Error>> {
    let command = parser();
    let verbs = command.find_subcommand(noun)?;
    let at = line.iter().position(|word| verbs.find_subcommand(word).is_some())?;
    let mut expanded = line.to_vec();
    expanded.insert(at, noun.into());
    Some(command.try_get_matches_from(expanded.as_slice()))
}

fn context_value(error: &Error, kind: ContextKind) -> Option<String> {
    match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word.clone()),
        _ => None,
    }
}

fn with_project_tip(mut error: Error, verb: Option<&str>) -> Error {
    if error.kind() == ErrorKind::MissingRequiredArgument
        && let Some((_, tip)) = PROJECT_VERBS.into_iter().find(|(name, _)| verb == Some(*name))
    {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Replaces clap's spelling suggestions with the equivalent of another tool's command or flag.
fn with_tip(mut error: Error, line: &[OsString]) -> Error {
    let word = context_value(&error, ContextKind::InvalidSubcommand)
        .or_else(|| context_value(&error, ContextKind::InvalidArg));
    let of_command = COMPOSE_FLAGS.into_iter().filter(|(command, ..)| line.contains(&OsString::from(*command)));
    let mut equivalents = of_command.map(|(_, flag, tip)| (flag, tip)).chain(EQUIVALENTS);
    if let Some((_, equivalent)) = equivalents.find(|(name, _)| word.as_deref() == Some(*name)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![equivalent.into()]));
    }
    error
}
