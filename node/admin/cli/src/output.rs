//! Prints command results to stdout as a table, JSON, YAML or names, and diagnostics to stderr.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use serde_json::json;
use smartnode_api_types::types::List;
pub(crate) use smartnode_settings::clock::now_ms;
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::{escape, stdio};

use super::flags::Output;
use super::{details, hints};

/// Whether the command has produced its output.
static HAS_OUTPUT: AtomicBool = AtomicBool::new(false);
/// Whether the command has printed a list without entries.
static HAS_EMPTY_LIST: AtomicBool = AtomicBool::new(false);
static HAS_DIAGNOSTIC: AtomicBool = AtomicBool::new(false);

/// A type that can be printed as a row of a table, or by its name.
pub(crate) trait Row {
    /// Titles of the columns.
    const COLUMNS: &'static [&'static str];
    fn cells(&self, now_ms: u64) -> Vec<String>;
    /// Whether the API has hidden the node's name, as it does for tenants.
    fn has_hidden_node(&self) -> bool {
        false
    }
    /// The name, which `-o name` prints. Defaults to the first cell.
    fn name(&self) -> String {
        self.cells(now_ms()).into_iter().next().unwrap_or_default()
    }
}

/// The API's placeholder for a node name that the caller may not see.
pub(crate) const HIDDEN_NODE: &str = "-";

/// Explains why a response from a worker or witness is incomplete.
pub(crate) const WORKER_NOTE: &str = "workers and witnesses have only a partial view of the cluster";

/// Writes text to stdout. Control characters are always escaped, since piped output may also reach a terminal. A closed
/// pipe is not an error.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    try_print(text).map(drop)
}

/// Like [`print`], for streaming output: returns false once the reader has closed the pipe.
pub(crate) fn try_print(text: &str) -> Result<bool, CliError> {
    try_write(io::stdout().lock(), escape_text(text))
}

/// Escapes control characters. U+007F to U+009F can appear raw in JSON strings, so they are written as `\uXXXX`, which
/// keeps JSON output valid and its values unchanged.
fn escape_text(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\u{7f}'..='\u{9f}' => out.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => out.push(character),
        }
    }
    escape::plain(&out)
}

/// Like [`try_print`], but keeps colours on a terminal.
pub(crate) fn try_print_coloured(text: &str) -> Result<bool, CliError> {
    try_write(anstream::stdout().lock(), escape::coloured(text))
}

/// Records that the command writes its own output, so that [`ensure_document`] appends nothing.
pub(crate) fn mark_stdout_used() {
    HAS_OUTPUT.store(true, Ordering::Relaxed);
}

pub(crate) fn record_list(is_empty: bool) {
    HAS_EMPTY_LIST.store(is_empty, Ordering::Relaxed);
}

pub(crate) fn has_empty_list() -> bool {
    HAS_EMPTY_LIST.load(Ordering::Relaxed)
}

pub(crate) fn is_structured(output: Output) -> bool {
    matches!(output, Output::Json | Output::Yaml)
}

/// With `-o json` or `-o yaml`, prints a `done` object if the command printed nothing, so that stdout can always be
/// parsed.
pub(crate) fn ensure_document(output: Output, is_done: bool) -> Result<(), CliError> {
    if !is_structured(output) || HAS_OUTPUT.load(Ordering::Relaxed) {
        return Ok(());
    }
    print(&serialize(output, &json!({ "done": is_done }))?)
}

/// Prints plain text. With `-o json` or `-o yaml`, wraps it in an object under the key `field`.
pub(crate) fn print_text(output: Output, field: &str, text: &str) -> Result<(), CliError> {
    if is_structured(output) { print(&serialize(output, &json!({ field: text }))?) } else { print(text) }
}

/// Prints an error to stderr. Adds this invocation's global options to the commands that it suggests.
pub(crate) fn print_error(error: &CliError, quiet: bool) {
    // A command in a usage error is a quotation, not a suggestion, so leave it unchanged.
    let cause = if error.exit == Exit::Usage { error.cause.clone() } else { hints::with_global_options(&error.cause) };
    CliError { hint: error.hint.as_deref().map(hints::with_global_options), ..CliError::new(error.exit, cause) }
        .print(quiet);
}

/// Writes a prompt to stderr, with control characters escaped.
pub(crate) fn print_prompt(text: &str) {
    let _ = write!(anstream::stderr(), "{}", escape::plain(text));
}

/// Like [`try_print`], for a machine's output: files and pipes receive it unchanged.
pub(crate) fn write_log(out: impl Write + IsTerminal, text: &str) -> Result<bool, CliError> {
    mark_stdout_used();
    stdio::write_log(out, text)
}

/// Writes a line to stderr. Escapes control characters, and adds this invocation's global options to suggested
/// commands.
pub(crate) fn print_diagnostic(text: &str) {
    HAS_DIAGNOSTIC.store(true, Ordering::Relaxed);
    stdio::print_diagnostic(&hints::with_global_options(text));
}

/// Whether a diagnostic was printed since the last call.
pub(crate) fn take_has_diagnostic() -> bool {
    HAS_DIAGNOSTIC.swap(false, Ordering::Relaxed)
}

/// Like [`try_print`], for any output stream, and without escaping.
pub(crate) fn try_write(out: impl Write, text: impl AsRef<[u8]>) -> Result<bool, CliError> {
    mark_stdout_used();
    stdio::try_write(out, text)
}

/// Puts each text on its own line.
pub(crate) fn join_lines(texts: &[String]) -> String {
    texts.iter().map(|text| format!("{text}\n")).collect()
}

/// Serializes a value as YAML or JSON. Callers format tables themselves.
fn serialize<T: Serialize>(output: Output, value: &T) -> Result<String, CliError> {
    let failed = |error: String| CliError::new(Exit::Failed, format!("failed to format the response: {error}"));
    match output {
        Output::Yaml => serde_saphyr::to_string(value).map_err(|error| failed(error.to_string())),
        _ => serde_json::to_string_pretty(value).map(|text| text + "\n").map_err(|error| failed(error.to_string())),
    }
}

/// Serializes a value as one document of a YAML stream, so that readers can process the output incrementally.
pub(crate) fn yaml_document<T: Serialize>(value: &T) -> String {
    format!("---\n{}", serde_saphyr::to_string(value).unwrap_or_default())
}

/// Prints one object. `table` produces the human-readable form.
pub(crate) fn print_object<T: Serialize>(
    output: Output,
    value: &T,
    name: &str,
    table: impl FnOnce() -> String,
) -> Result<(), CliError> {
    match output {
        Output::Table => print(&table()),
        Output::Name => print(&format!("{name}\n")),
        _ => print(&serialize(output, value)?),
    }
}

/// Prints one object whose human-readable form is its name.
pub(crate) fn print_name<T: Serialize>(output: Output, value: &T, name: &str) -> Result<(), CliError> {
    print_object(output, value, name, || format!("{name}\n"))
}

/// Prints one object whose human-readable form is a name on each line.
pub(crate) fn print_names<T: Serialize>(output: Output, value: &T, names: &[String]) -> Result<(), CliError> {
    print_object(output, value, &names.join("\n"), || join_lines(names))
}

/// Prints one object with all its fields.
pub(crate) fn print_details<T: Serialize>(output: Output, value: &T, name: &str) -> Result<(), CliError> {
    match output {
        Output::Name => print(&format!("{name}\n")),
        Output::Table => print(&join_lines(&describe(&serialize(Output::Json, value)?)?)),
        _ => print(&serialize(output, value)?),
    }
}

/// Formats a JSON document as human-readable lines.
pub(crate) fn describe(json: &str) -> Result<Vec<String>, CliError> {
    details::describe(json, now_ms()).map_err(|error| CliError::from_error(Exit::Failed, &error))
}

/// Prints a compose file, for which the default format is YAML.
pub(crate) fn print_compose_file<T: Serialize>(output: Output, value: &T, name: &str) -> Result<(), CliError> {
    print_details(if output == Output::Table { Output::Yaml } else { output }, value, name)
}

/// Prints a list, with a warning on stderr if it is incomplete.
pub(crate) fn print_list<T: Row + Serialize>(output: Output, list: &List<T>) -> Result<(), CliError> {
    record_list(list.items.is_empty());
    match output {
        Output::Table => {
            let now_ms = now_ms();
            let rows: Vec<_> = list.items.iter().map(|item| item.cells(now_ms)).collect();
            print(&format_node_table(T::COLUMNS, &rows, list.items.iter().any(T::has_hidden_node)))?;
        }
        Output::Name => print(&list.items.iter().map(|item| item.name() + "\n").collect::<String>())?,
        _ => print(&serialize(output, list)?)?,
    }
    if !list.unreachable.is_empty() {
        let names = list.unreachable.join(", ");
        print_diagnostic(&format!("warning: the list may be incomplete: no response from {names}"));
    }
    if list.partial {
        print_diagnostic(&format!("{WORKER_NOTE}; run the command on a voter for the full list"));
    }
    Ok(())
}

/// Prints a complete list that the command has built itself.
pub(crate) fn print_items<T: Row + Serialize>(output: Output, items: Vec<T>) -> Result<(), CliError> {
    let list = List { items, next_cursor: None, staleness_ms: 0, unreachable: Default::default(), partial: false };
    print_list(output, &list)
}

/// Like [`format_table`], but omits the `node` column if its values are hidden.
pub(crate) fn format_node_table(columns: &[&str], rows: &[Vec<String>], is_hidden: bool) -> String {
    let Some(at) = columns.iter().position(|title| is_hidden && *title == "node") else {
        return format_table(columns, rows);
    };
    let rows: Vec<Vec<String>> = rows.iter().map(|row| [&row[..at], &row[at + 1..]].concat()).collect();
    format_table(&[&columns[..at], &columns[at + 1..]].concat(), &rows)
}

/// Formats a table: columns are left-aligned and separated by two spaces, titles are in capitals. Control characters
/// are escaped, since they could disturb the terminal.
pub(crate) fn format_table(columns: &[&str], rows: &[Vec<String>]) -> String {
    let clean = |text: &str| -> String {
        text.chars()
            .flat_map(|c| if c.is_control() { c.escape_default().collect::<Vec<_>>() } else { vec![c] })
            .collect()
    };
    let mut lines: Vec<Vec<String>> = vec![columns.iter().map(|title| title.to_uppercase()).collect()];
    lines.extend(rows.iter().map(|row| row.iter().map(|cell| clean(cell)).collect()));
    let mut widths = vec![0; columns.len()];
    for line in &lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut out = String::new();
    for line in lines {
        let padded: Vec<_> = line.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        out.push_str(padded.join("  ").trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_node_column_is_omitted() {
        let rows = [["web", HIDDEN_NODE, "app"].map(String::from).to_vec()];
        assert_eq!(format_node_table(&["name", "node", "image"], &rows, true), "NAME  IMAGE\nweb   app\n");
    }

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_values() {
        let text = "a\u{1b}]0;title\u{7}\u{1b}[8m\u{9b}2J\u{7f}\rb";
        assert_eq!(escape_text(text), r"a\u{1b}]0;title\u{7}\u009b2J\u007f\rb");
        let printed = escape_text(&serialize(Output::Json, &json!(text)).unwrap());
        assert_eq!(serde_json::from_str::<String>(&printed).unwrap(), text);
        let yaml = serialize(Output::Yaml, &json!([text, "a\u{9b}b", "a\n\u{1b}[1mb\n"])).unwrap();
        assert_eq!(escape_text(&yaml), yaml);
    }
}
