//! Turns workerd's output into log lines and start errors. Pure.

use std::collections::VecDeque;

use serde::Deserialize;

use crate::error::StartError;

/// Exceptions remembered, so that workerd's second report of each can be dropped.
const REPORTED_MAX: usize = 16;
/// Parts of the lines that V8 and workerd print when they crash.
const CRASH_NOISE: [&str; 3] = ["<--- ", " ms: ", "*** Received signal"];
/// Parts of warnings that the user cannot act on.
const ENGINE_NOISE: [&str; 2] = ["does not need to be specified anymore", "the handler sent no response"];
/// Precedes a JavaScript error inside a native exception.
const SCRIPT_ERROR: &str = "jsg.";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line {
    /// A socket accepts connections. workerd reports this after it has loaded the app.
    Listening {
        socket: String,
        port: u16,
    },
    /// Output of the app, or an uncaught exception.
    App {
        is_error: bool,
        text: String,
    },
    /// A warning or an error of workerd itself.
    Engine {
        is_error: bool,
        text: String,
    },
    HeapExhausted,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    event: String,
    socket: String,
    port: u16,
    level: String,
    /// A position in workerd's own sources. Absent for the app's output.
    source: Option<String>,
    message: String,
}

#[derive(Default)]
pub(crate) struct Parser {
    reported: VecDeque<String>,
}

/// Removes native stack traces, and source positions such as `workerd/io/worker.c++:31: failed: `.
fn strip_native(message: &str) -> &str {
    let message = message.split("\nstack: ").next().unwrap_or(message);
    let first_line = message.lines().next().unwrap_or_default();
    let start = first_line.find(": failed: ").map_or(0, |at| at + ": failed: ".len());
    &message[first_line.find(SCRIPT_ERROR).map_or(start, |at| at + SCRIPT_ERROR.len())..]
}

impl Parser {
    /// Returns `None` for noise.
    pub(crate) fn parse(&mut self, line: &str) -> Option<Line> {
        let Ok(entry) = serde_json::from_str::<Entry>(line) else { return parse_plain(line.trim_end()) };
        let Entry { level, message, .. } = entry;
        if entry.event == "listen" {
            return Some(Line::Listening { socket: entry.socket, port: entry.port });
        }
        if entry.source.is_none() {
            let is_error = matches!(level.as_str(), "warn" | "error");
            return entry.event.is_empty().then_some(Line::App { is_error, text: message });
        }
        if let Some(arguments) = message.strip_prefix("console.log(); message() = ") {
            return Some(Line::App { is_error: false, text: join_arguments(arguments) });
        }
        if let Some(details) = message.strip_prefix("uncaught exception; ") {
            return self.exception(details).map(|text| Line::App { is_error: true, text: format!("Uncaught {text}") });
        }
        if level == "fatal" && message.contains("out of memory") {
            return Some(Line::HeapExhausted);
        }
        let is_repeated =
            !message.starts_with("service ") && message.lines().next().is_some_and(|line| line.contains(SCRIPT_ERROR));
        let is_noise = is_repeated || level == "info" || ENGINE_NOISE.iter().any(|part| message.contains(part));
        (!is_noise).then(|| Line::Engine { is_error: level != "warn", text: strip_native(&message).to_owned() })
    }

    /// workerd reports most exceptions twice: first with the JavaScript stack, then as a native exception.
    fn exception(&mut self, details: &str) -> Option<String> {
        let fields = details.strip_prefix("source = ").and_then(|rest| rest.split_once("; "));
        let (_, value) = fields.map_or(details, |(_, rest)| rest).split_once(" = ")?;
        if fields.is_some() {
            self.reported.truncate(REPORTED_MAX - 1);
            self.reported.push_front(value.to_owned());
            return Some(value.to_owned());
        }
        // A client that disconnects is not a fault of the app.
        if value.lines().next()?.contains(": disconnected: ") {
            return None;
        }
        let text = strip_native(value);
        let message = text.split_once(": ").map_or(text, |(_, message)| message);
        match self.reported.iter().position(|reported| reported.contains(message)) {
            Some(index) => self.reported.remove(index).and(None),
            None => Some(text.to_owned()),
        }
    }
}

/// A service worker's console calls arrive as a JSON array of their arguments, without a level.
fn join_arguments(arguments: &str) -> String {
    let Ok(values) = serde_json::from_str::<Vec<serde_json::Value>>(arguments) else { return arguments.to_owned() };
    let texts = values.iter().map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    texts.collect::<Vec<_>>().join(" ")
}

fn parse_plain(line: &str) -> Option<Line> {
    // A line that was cut off is no longer valid JSON.
    if let Some((_, text)) = line.strip_prefix("{\"timestamp\"").and_then(|rest| rest.split_once("\"message\":\"")) {
        return Some(Line::App { is_error: false, text: format!("{text} [truncated]") });
    }
    let is_noise = line.is_empty() || line.starts_with("stack: ") || CRASH_NOISE.iter().any(|part| line.contains(part));
    (!is_noise).then(|| Line::Engine { is_error: false, text: line.to_owned() })
}

/// Recognizes a message that means that the app cannot run. A missing class is only a warning to workerd.
pub(crate) fn start_error(is_error: bool, text: &str) -> Option<StartError> {
    let text = text.strip_prefix("service app: ").unwrap_or(text);
    let quoted = |index: usize| text.split('"').nth(2 * index + 1).unwrap_or_default().to_owned();
    if let Some(exception) = text.strip_prefix("Uncaught ") {
        if exception.starts_with("TypeError") && exception.contains(" ExportedHandler") {
            return Some(StartError::InvalidExport(exception.into()));
        }
        let is_static = exception.starts_with("SyntaxError") || exception.starts_with("Error: No such module");
        return Some(if is_static {
            StartError::Other(exception.into())
        } else {
            StartError::Exception(exception.into())
        });
    }
    // TCMalloc prints this before it aborts.
    if text.contains("MmapAligned() failed") {
        return Some(StartError::AddressSpace);
    }
    if text.contains("the newest date supported") {
        return Some(StartError::DateTooNew { requested: quoted(0), supported: quoted(1) });
    }
    if text.contains("no such Durable Object class is exported") {
        return Some(StartError::MissingClass(quoted(0)));
    }
    if text.contains("has no such named entrypoint") {
        let name = text.split("entrypoint \"").nth(1).and_then(|rest| rest.split('"').next()).unwrap_or_default();
        return Some(StartError::Other(format!("the main module does not export the entrypoint {name}")));
    }
    is_error.then(|| StartError::Other(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn engine_line(level: &str, message: &str) -> String {
        json!({ "timestamp": "1", "level": level, "source": "a.c++:1", "message": message }).to_string()
    }

    fn error(text: &str) -> Option<Line> {
        Some(Line::App { is_error: true, text: text.to_owned() })
    }

    #[test]
    fn exception_is_logged_once_with_its_javascript_stack() {
        let mut parser = Parser::default();
        let first =
            "uncaught exception; source = Uncaught (in promise); stack = TypeError: a; b = c\n    at f (m.js:1:2)";
        let second = "uncaught exception; exception = v.h:14: failed: jsg.TypeError: a; b = c\nstack: workerd@51f";
        let third = "Uncaught exception: v.h:14: failed: remote.jsg.TypeError: a; b = c";
        assert_eq!(
            parser.parse(&engine_line("info", first)),
            error("Uncaught TypeError: a; b = c\n    at f (m.js:1:2)")
        );
        assert_eq!(parser.parse(&engine_line("info", second)), None);
        assert_eq!(parser.parse(&engine_line("error", third)), None);
        // An exception that workerd raises itself has only the native report.
        assert_eq!(parser.parse(&engine_line("info", second)), error("Uncaught TypeError: a; b = c"));
    }

    #[test]
    fn console_output_is_never_taken_for_a_message_of_the_engine() {
        let line = json!({ "timestamp": 1, "level": "warn", "message": "uncaught exception; a = b" }).to_string();
        assert_eq!(Parser::default().parse(&line), error("uncaught exception; a = b"));
        let cut = Parser::default().parse(r#"{"timestamp":1,"level":"log","message":"abc"#);
        assert_eq!(cut, Some(Line::App { is_error: false, text: "abc [truncated]".into() }));
    }

    #[test]
    fn console_output_of_a_service_worker_is_logged() {
        let line = engine_line("info", r#"console.log(); message() = ["a", {"b":1}]"#);
        assert_eq!(Parser::default().parse(&line), Some(Line::App { is_error: false, text: r#"a {"b":1}"#.into() }));
    }

    #[test]
    fn heap_overflow_is_recognized_and_its_dump_is_dropped() {
        let mut parser = Parser::default();
        let fatal =
            engine_line("fatal", "V8 fatal error; message = : allocation failed: JavaScript heap out of memory");
        assert_eq!(parser.parse(&fatal), Some(Line::HeapExhausted));
        for noise in ["", "<--- Last few GCs --->", "[3:0x1]  197 ms: Mark-Compact", "stack: libc.so.6@0x8a"] {
            assert_eq!(parser.parse(noise), None);
        }
    }

    #[test]
    fn start_errors_are_classified() {
        let date = "service app: This Worker requires compatibility date \"2027-10-08\", but the newest date supported \
                    by this server binary is \"2026-12-25\".";
        let expected = StartError::DateTooNew { requested: "2027-10-08".into(), supported: "2026-12-25".into() };
        assert_eq!(start_error(true, date), Some(expected));
        let class = "the config referenced the class \"Room\", but no such Durable Object class is exported";
        assert_eq!(start_error(false, class), Some(StartError::MissingClass("Room".into())));
        let thrown = start_error(true, "service app: Uncaught Error: no key");
        assert_eq!(thrown, Some(StartError::Exception("Error: no key".into())));
        let export =
            "TypeError: Cannot initialize ExportedHandler with required members from an undefined or null value.";
        assert_eq!(start_error(true, &format!("Uncaught {export}")), Some(StartError::InvalidExport(export.into())));
        assert_eq!(start_error(false, "a harmless warning"), None);
        let abort = "7 tcmalloc/system-alloc.cc:769] MmapAligned() failed - unable to allocate with tag";
        let Some(Line::Engine { is_error, text }) = Parser::default().parse(abort) else { panic!("ignored") };
        assert_eq!(start_error(is_error, &text), Some(StartError::AddressSpace));
    }
}
