//! Checks that the commands quoted in examples, docs and hints are accepted by the parser. Capitalized words are
//! treated as placeholders.

use std::ffi::OsString;
use std::fs;
use std::sync::LazyLock;

use clap::Command;
use clap::builder::ValueParser;
use clap::error::{ContextKind, ErrorKind};

use super::project::{built_parser, files, root};
use crate::argv;
use crate::help::{EXAMPLES, FIRST_STEPS};

/// Where a command is quoted, which determines how strictly it is checked. Ordered from strictest to loosest.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum QuoteKind {
    /// A line in a code block, which must be complete.
    Script,
    /// A code span, which may omit required arguments.
    Span,
    /// The start of a hint. Other words may follow the command.
    Hint,
    /// Any other text, in which "smartnode" may just be the product's name.
    Prose,
}

/// A parser that accepts any argument value, so that parsing continues after a placeholder.
static UNTYPED_PARSER: LazyLock<Command> = LazyLock::new(|| without_value_types(built_parser()));

fn without_value_types(command: Command) -> Command {
    command
        .mut_args(|arg| if arg.get_action().takes_values() { arg.value_parser(ValueParser::string()) } else { arg })
        .mut_subcommands(without_value_types)
}

fn is_placeholder(word: &str) -> bool {
    let is_capitalized = |part: &str| part.starts_with(|c: char| c.is_ascii_uppercase());
    word.contains(['$', '…']) || word.contains("...") || word.split(|c: char| !c.is_alphanumeric()).any(is_capitalized)
}

/// Replaces each bracketed expression that starts with `open` by a placeholder.
fn mask(text: &str, open: &str, close: char) -> String {
    let mut text = text.to_owned();
    while let Some(start) = text.rfind(open) {
        let end = text[start..].find(close).map_or(text.len(), |length| start + length + 1);
        text.replace_range(start..end, "$X");
    }
    text
}

/// Splits the first command of a shell line into words.
fn shell_words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in mask(line, "$(", ')').chars() {
        match c {
            _ if quote == Some(c) => quote = None,
            _ if quote.is_some() => word.get_or_insert_default().push(c),
            '"' | '\'' => (quote, word) = (Some(c), Some(word.unwrap_or_default())),
            ' ' => words.extend(word.take()),
            '#' | '[' if word.is_none() => break,
            '>' if word.as_deref() == Some("2") => return words,
            '|' | ';' | '&' | '<' | '>' | '(' | ')' | '`' | '\\' => break,
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// The first word that is a hidden alias of a command or flag.
fn former_name(words: &[String]) -> Option<&String> {
    let mut command = &*UNTYPED_PARSER;
    words.iter().find(|word| {
        if let Some(child) = command.find_subcommand(word.as_str()) {
            command = child;
            return child.get_aliases().any(|alias| alias == word.as_str());
        }
        let flag = word.strip_prefix("--").and_then(|flag| flag.split('=').next());
        command.get_arguments().filter_map(|arg| arg.get_aliases()).flatten().any(|alias| Some(alias) == flag)
    })
}

/// Describes what is wrong with the command at the start of `text`.
fn find_problem(text: &str, form: QuoteKind) -> Option<String> {
    let words = shell_words(text);
    if let Some(name) = former_name(&words) {
        return Some(format!("{text}: {name} is a former name"));
    }
    let line: Vec<OsString> = words.iter().map(OsString::from).collect();
    let context = |error: &clap::Error, kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let mut error = argv::parse(&line).err()?;
    if is_placeholder(&context(&error, ContextKind::InvalidValue)) {
        error = argv::parse_with(|| UNTYPED_PARSER.clone(), &line).err()?;
    }
    let is_acceptable = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => form >= QuoteKind::Span,
        ErrorKind::InvalidValue => form >= QuoteKind::Span && context(&error, ContextKind::InvalidValue).is_empty(),
        ErrorKind::InvalidSubcommand => {
            let word = context(&error, ContextKind::InvalidSubcommand);
            is_placeholder(&word) || (form == QuoteKind::Prose && word == words[1])
        }
        ErrorKind::UnknownArgument => {
            let word = context(&error, ContextKind::InvalidArg);
            word.contains(['$', '…']) || word == "..." || (form >= QuoteKind::Hint && !word.starts_with('-'))
        }
        _ => false,
    };
    (!is_acceptable).then(|| format!("{text}: {}", error.to_string().lines().next().unwrap_or_default()))
}

/// Splits `line` before each occurrence of the word "smartnode".
fn mentions(line: &str) -> impl Iterator<Item = (&str, &str)> {
    let parts = line.match_indices("smartnode ").map(|(at, _)| line.split_at(at));
    parts.filter(|(before, _)| {
        let previous = before.split_whitespace().next_back().unwrap_or_default();
        let is_noun = before.ends_with(' ') && ["the", "a", "--client-id"].contains(&previous);
        !is_noun && !before.ends_with(|c: char| c.is_alphanumeric() || "/-_.".contains(c))
    })
}

/// The command at the start of `text`, up to the end of its clause or string literal.
fn clause(text: &str) -> String {
    let text = mask(&mask(text, "${", '}'), "{", '}');
    let ends = ["\"", "”", "`", "')", "',", "';", "' ", ", ", ": ", ". ", "  ", " or ", " and ", " on ", " to "];
    let end = ends.iter().filter_map(|end| text.find(end)).min().unwrap_or(text.len());
    text[..end].trim_end_matches(['.', ',', ':']).to_owned()
}

fn markdown_commands(page: &str) -> Vec<(String, QuoteKind)> {
    let mut found = Vec::new();
    for (index, part) in page.replace("\\\n", " ").split("```").enumerate() {
        if index % 2 == 0 {
            for span in part.replace('\n', " ").split('`').skip(1).step_by(2) {
                let form = |before: &str| if before.is_empty() { QuoteKind::Span } else { QuoteKind::Prose };
                found.extend(mentions(span).map(|(before, text)| (text.to_owned(), form(before))));
            }
            continue;
        }
        for (before, text) in part.lines().flat_map(mentions) {
            let previous = before.split_whitespace().next_back().unwrap_or("$");
            let is_command = previous.ends_with(['$', '|', '&', '(']) || previous == "sudo" || previous.contains('=');
            found.push(if is_command {
                (text.to_owned(), QuoteKind::Script)
            } else {
                (clause(text), QuoteKind::Prose)
            });
        }
    }
    found
}

fn source_commands(source: &str) -> Vec<(String, QuoteKind)> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code.split("\\\n").map(str::trim_start).collect();
    // Skip comments, and key derivation contexts such as "smartnode vpn key v1", which resemble commands.
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//") && !line.contains(" v1"));
    let form = |before: &str| {
        let is_hint = [" `", "hint(\"", "hint(format!(\"", ": "].iter().any(|start| before.ends_with(start));
        if is_hint { QuoteKind::Hint } else { QuoteKind::Prose }
    };
    lines
        .flat_map(mentions)
        .map(|(before, text)| (clause(text), form(before)))
        .chain(console_commands(source))
        .collect()
}

/// Extracts commands from the web console's JavaScript calls, such as `cli('volume', 'grow', name, wait && '--wait')`.
/// Returns each command once without flags, and once per flag.
fn console_commands(source: &str) -> Vec<(String, QuoteKind)> {
    let mut found = Vec::new();
    for call in source.split("cli('").skip(1).chain(source.split("bare('").skip(1)) {
        let mut depth = 1;
        let end = call.find(|c| {
            depth += i32::from(c == '(') - i32::from(c == ')');
            depth == 0
        });
        let call = format!("'{}", &call[..end.unwrap_or(call.len())]);
        let literals = call.split(", ").map_while(|word| word.strip_prefix('\'')?.strip_suffix('\''));
        let path: Vec<_> = literals.take_while(|word| !word.starts_with('-')).collect();
        // Flags cannot be checked if the subcommand is a variable.
        let command = path.iter().try_fold(&*UNTYPED_PARSER, |command, word| command.find_subcommand(word));
        let flags =
            call.split('\'').filter(|word| word.starts_with("--") && !command.is_some_and(Command::has_subcommands));
        found.extend(flags.chain([""]).map(|flag| (format!("smartnode {} {flag}", path.join(" ")), QuoteKind::Span)));
    }
    found
}

fn assert_commands_parse(paths: &[std::path::PathBuf], extract: fn(&str) -> Vec<(String, QuoteKind)>) {
    let (mut count, mut errors) = (0, Vec::new());
    for path in paths {
        for (text, form) in extract(&fs::read_to_string(path).unwrap()) {
            count += 1;
            errors.extend(find_problem(&text, form).map(|problem| format!("{}: {problem}", path.display())));
        }
    }
    assert!(count > 200 && errors.is_empty(), "checked {count} commands:\n{}", errors.join("\n"));
}

#[test]
fn examples_parse_without_placeholders() {
    for example in EXAMPLES.lines() {
        let words = shell_words(example);
        assert_eq!(former_name(&words), None);
        crate::parse(words.iter().map(OsString::from)).unwrap_or_else(|error| panic!("{example}: {error}"));
    }
    for (_, text) in FIRST_STEPS.lines().flat_map(mentions) {
        assert_eq!(find_problem(&clause(text), QuoteKind::Script), None);
    }
}

#[test]
fn commands_in_the_docs_parse() {
    let mut pages = files(&root().join("docs"));
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    assert!(pages.len() > 30, "found only {} pages", pages.len());
    pages.push(root().join("README.md"));
    assert_commands_parse(&pages, markdown_commands);
}

#[test]
fn commands_in_hints_parse() {
    let mut sources = ["node", "fabric", "raft-store", "netvirt"].map(|package| files(&root().join(package))).concat();
    sources.retain(|path| {
        let name = path.strip_prefix(root()).unwrap().to_string_lossy();
        (name.ends_with(".rs") || name.ends_with(".js")) && !name.contains("tests")
    });
    assert_commands_parse(&sources, source_commands);
}

#[test]
fn wrong_commands_are_detected() {
    let is_wrong =
        |commands: Vec<(String, QuoteKind)>| commands.iter().any(|(text, form)| find_problem(text, *form).is_some());
    for page in [
        "Run `smartnode machine\nexplode web`.",
        "`smartnode door list`",
        "`smartnode start --front-door=80,443`",
        "`smartnode volume create NAME --size SIZE --copies N --colour red`",
        "`smartnode volume grow data 5MB`",
        "```sh\n$ sudo smartnode machine create web\n```",
        "```\ncat key | smartnode secret set key - \\\n  --colour\n```",
    ] {
        assert!(is_wrong(markdown_commands(page)), "{page}");
    }
    assert!(is_wrong(source_commands(r#"hint(format!("smartnode volume grow {name} {} --colour", size))"#)));
    assert!(is_wrong(source_commands(r#"hint("smartnode explode")"#)));
    assert!(is_wrong(source_commands("cli('volume', 'grow', name(v), v.red && '--colour')")));
    assert!(!is_wrong(source_commands(r#""smartnode is not running; run `smartnode start` on {node}""#)));
}
