//! Reasons: rejections, hints and statuses as a code with parameters.
//!
//! Every replica must store the same bytes, so the ledger cannot hold text that a later version might reword. From
//! [`REASON_CODES_LEVEL`] it stores encoded reasons in its string fields, and the node that shows one renders it.
//! Below that level it stores the wording of version 0.4, from `wording-0.4.txt`, which must never change.
//!
//! The encoding is `START name (NEXT parameter)* END`, where a parameter is text or another encoded reason. The three
//! delimiters are control characters and are replaced in text, so text cannot forge a reason.

mod catalogue;
mod private;
#[cfg(test)]
mod tests;

use std::fmt::{self, Display, Write};
use std::sync::LazyLock;

pub use catalogue::ReasonCode;
use private::Kind;
pub use private::{HIDDEN, NodeCapacity, ReasonArgument, push_hidden_node, render_reason_for_tenant};

/// The feature level from which the ledger stores encoded reasons.
pub const REASON_CODES_LEVEL: u32 = 5;
/// Released text: precedes quoted process output, which nodes of every version hide from auditors.
pub const OUTPUT_MARKER: &str = "; its last output: ";

const START: char = '\u{2}';
const NEXT: char = '\u{1f}';
const END: char = '\u{3}';
const DELIMITERS: [char; 3] = [START, NEXT, END];
/// Maximum nesting of a decoded or reworded reason.
const DEPTH_MAX: usize = 6;

/// The codes whose 0.4 wording outlives an upgrade, in stored records and running supervisors. Combinations come before
/// their parts.
#[rustfmt::skip]
const REWORDED: &[ReasonCode] = {
    use ReasonCode::*;
    &[
        RollingBack, UpdatePaused, RunFailed, DestinationStartFailed, PeerBlocked, RestartAfter, Restart, AbandonDisk,
        Exited, HostShutDown, SupervisorKilled, NoExecutable, DiskFullStopped, DiskFullNotStarted, DiskUnavailable,
        DiskOnRemovedNode, DiskAbandoned, HostDirectoryUnavailable, VolumeUnavailable, VolumeLost, PinnedNodeDown,
        MoveInterrupted, PeerMoving, NoNode, NoCapacity, NoRuntime, NoSpaceForImage, QuotaExceeded,
        ThatNodeFull, ThatNodeUnreachable, StartedWithoutDisk, Moved, RolledBack, ServiceReady, Autoscaled, RunSkipped,
        RunStarted, RunCompleted, MachinesRemoved, MachinesAdded, RunOverlapped, MachinesNotReady, CopyAge, Labelled,
    ]
};

/// Builds a [`Reason`](crate::reason::Reason) from a code and its parameters: other reasons, capacities, or values to
/// display.
#[macro_export]
macro_rules! reason {
    ($code:ident $(, $parameter:expr)* $(,)?) => {{
        #[allow(unused_imports)]
        use $crate::ReasonParameter as _;
        $crate::ReasonCode::$code.with_arguments(vec![$($crate::ReasonArgument::from($parameter.to_parameter())),*])
    }};
}

/// A value that becomes a text parameter.
pub trait ReasonParameter: Display {
    fn to_parameter(&self) -> Reason {
        Reason::Text(self.to_string())
    }
}

impl<T: Display + ?Sized> ReasonParameter for T {}

struct Entry {
    name: &'static str,
    template: &'static str,
    /// The template of version 0.4.
    released: &'static str,
}

/// Indexed by code. Both sources list the codes in the same order; later codes have no 0.4 wording.
static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let mut released = include_str!("wording-0.4.txt").lines().filter_map(|line| line.split_once(' ')).peekable();
    let entry = |(name, template)| {
        let released = released.next_if(|row| row.0 == name).map_or(template, |row| row.1);
        Entry { name, template, released }
    };
    catalogue::TEMPLATES.iter().copied().map(entry).collect()
});

struct Placeholder {
    index: usize,
    is_quoted: bool,
    kind: Kind,
}

/// Splits a template into its leading text, and each placeholder with the text after it.
fn split_template(template: &str) -> (&str, impl Iterator<Item = (Placeholder, &str)>) {
    let mut parts = template.split('{');
    let head = parts.next().unwrap_or_default();
    let placeholders = parts.filter_map(|part| {
        let (name, text) = part.split_once('}')?;
        let (name, kind) = name.split_once(':').unwrap_or((name, ""));
        let index = name.trim_end_matches('?').parse().ok()?;
        Some((Placeholder { index, is_quoted: name.ends_with('?'), kind: Kind::parse(kind)? }, text))
    });
    (head, placeholders)
}

fn push_value(text: &mut String, value: &str, is_quoted: bool) {
    let has_quotes = value.starts_with(['"', '[']) && !value.contains(char::is_control);
    let _ = if is_quoted && !has_quotes { write!(text, "{value:?}") } else { text.write_str(value) };
}

/// The parameters with which `template` produces `text`.
fn capture<'a>(template: &str, text: &'a str) -> Option<Vec<&'a str>> {
    capture_prefix(template, text).and_then(|(parameters, rest)| rest.is_empty().then_some(parameters))
}

/// The parameters with which `template` produces the start of `text`, and the remaining text.
fn capture_prefix<'a>(template: &str, text: &'a str) -> Option<(Vec<&'a str>, &'a str)> {
    let (head, placeholders) = split_template(template);
    let (mut rest, mut parameters) = (text.strip_prefix(head)?, Vec::new());
    for (Placeholder { index, .. }, after) in placeholders {
        parameters.resize(parameters.len().max(index + 1), "");
        (parameters[index], rest) = if after.is_empty() { (rest, "") } else { rest.split_once(after)? };
    }
    Some((parameters, rest))
}

impl ReasonCode {
    fn entry(self) -> &'static Entry {
        &ENTRIES[self as usize]
    }

    /// The parameters of a reason that arrived as text, in the current or the 0.4 wording. `None` for other codes.
    pub fn parameters_in(self, text: &str) -> Option<Vec<&str>> {
        capture(self.entry().template, text).or_else(|| capture(self.entry().released, text))
    }

    /// Like [`ReasonCode::parameters_in`], for a reason that ends a longer message.
    pub fn find_in(self, message: &str) -> Option<Vec<&str>> {
        message.char_indices().find_map(|(at, _)| self.parameters_in(&message[at..]))
    }

    /// Whether a reason that arrived as text has this code.
    pub fn matches(self, text: &str) -> bool {
        self.parameters_in(text).is_some()
    }
}

impl fmt::Debug for ReasonCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.entry().name)
    }
}

/// A message that displays in the current wording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A name, a number or free text, such as an operating system error.
    Text(String),
    Coded(ReasonCode, Vec<Reason>),
}

impl<T: Into<String>> From<T> for Reason {
    fn from(text: T) -> Self {
        Reason::Text(text.into())
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text_at(REASON_CODES_LEVEL))
    }
}

impl Reason {
    /// Joins reasons with commas.
    pub fn list(items: Vec<Reason>) -> Self {
        Reason::Coded(ReasonCode::List, items)
    }

    pub fn code(&self) -> Option<ReasonCode> {
        match self {
            Reason::Text(_) => None,
            Reason::Coded(code, _) => Some(*code),
        }
    }

    /// Takes precedence over [`ReasonParameter::to_parameter`], so that a nested reason keeps its code.
    pub fn to_parameter(&self) -> Reason {
        self.clone()
    }

    /// Changes the free text and the parameters, and keeps the codes.
    pub fn map_text(self, change: &dyn Fn(&str) -> String) -> Self {
        match self {
            Reason::Text(text) => Reason::Text(change(&text)),
            Reason::Coded(code, parameters) => {
                Reason::Coded(code, parameters.into_iter().map(|parameter| parameter.map_text(change)).collect())
            }
        }
    }

    /// The text in the wording that all nodes at this feature level share.
    pub fn text_at(&self, level: u32) -> String {
        let (code, parameters) = match self {
            Reason::Text(text) => return text.clone(),
            Reason::Coded(code, parameters) => (*code, parameters),
        };
        let values: Vec<String> = parameters.iter().map(|parameter| parameter.text_at(level)).collect();
        if code == ReasonCode::List {
            return values.join(", ");
        }
        let template = if level < REASON_CODES_LEVEL { code.entry().released } else { code.entry().template };
        let (head, placeholders) = split_template(template);
        let mut text = head.to_owned();
        for (Placeholder { index, is_quoted, .. }, after) in placeholders {
            let value = values.get(index).map_or("", String::as_str);
            push_value(&mut text, value, is_quoted);
            text.push_str(after);
        }
        text
    }

    /// The form in which a ledger at this feature level stores the reason, with at most `bytes_max` of text.
    pub fn encode(&self, level: u32, mut bytes_max: usize) -> String {
        if level < REASON_CODES_LEVEL {
            let mut text = self.text_at(level);
            text.truncate(text.floor_char_boundary(bytes_max));
            return text;
        }
        let mut encoded = String::new();
        self.encode_into(&mut encoded, &mut bytes_max);
        encoded
    }

    /// The complete encoding, for a peer.
    pub(crate) fn encode_for_peer(&self) -> String {
        let mut encoded = String::new();
        let mut bytes_left = usize::MAX;
        self.encode_into(&mut encoded, &mut bytes_left);
        encoded
    }

    fn encode_into(&self, out: &mut String, bytes_left: &mut usize) {
        match self {
            Reason::Text(text) => {
                let text = &text[..text.floor_char_boundary(*bytes_left)];
                *bytes_left -= text.len();
                out.push_str(&text.replace(DELIMITERS, " "));
            }
            Reason::Coded(code, parameters) => {
                out.push(START);
                out.push_str(code.entry().name);
                for parameter in parameters {
                    out.push(NEXT);
                    parameter.encode_into(out, bytes_left);
                }
                out.push(END);
            }
        }
    }

    /// Reads a stored reason. Anything except one well-formed encoding is text.
    pub fn decode(stored: &str) -> Self {
        if !is_encoded_reason(stored) {
            return stored.into();
        }
        match Self::decode_prefix(stored, DEPTH_MAX) {
            Some((reason, "")) => reason,
            _ => stored.replace(DELIMITERS, " ").into(),
        }
    }

    fn decode_prefix(input: &str, depth: usize) -> Option<(Self, &str)> {
        let Some(body) = input.strip_prefix(START) else {
            let (text, rest) = input.split_at(input.find(DELIMITERS)?);
            return Some((text.into(), rest));
        };
        let (name, mut rest) = body.split_at(body.find(DELIMITERS)?);
        let code = *ReasonCode::ALL.iter().find(|code| code.entry().name == name)?;
        let mut parameters = Vec::new();
        while let Some(next) = rest.strip_prefix(NEXT) {
            let (parameter, after) = Self::decode_prefix(next, depth.checked_sub(1)?)?;
            parameters.push(parameter);
            rest = after;
        }
        Some((Reason::Coded(code, parameters), rest.strip_prefix(END)?))
    }

    /// Recognizes the wording of 0.4.
    fn from_released(text: &str, depth: usize) -> Self {
        // A single word is a name or a number.
        let parameter = |part: &str| match depth > 0 && part.contains(' ') {
            true => Self::from_released(part, depth - 1),
            false => part.into(),
        };
        let recognize = |code: &ReasonCode| {
            let parts = capture(code.entry().released, text)?;
            Some(Reason::Coded(*code, parts.into_iter().map(parameter).collect()))
        };
        REWORDED.iter().find_map(recognize).unwrap_or_else(|| text.into())
    }
}

pub fn is_encoded_reason(stored: &str) -> bool {
    stored.starts_with(START)
}

/// The current wording of a stored or reported reason, which may be encoded or written by version 0.4. Other text and
/// quoted process output are unchanged.
pub fn render_reason(stored: &str) -> String {
    if is_encoded_reason(stored) {
        return Reason::decode(stored).to_string();
    }
    let (text, output) = stored.split_at(stored.find(OUTPUT_MARKER).unwrap_or(stored.len()));
    format!("{}{output}", Reason::from_released(text, DEPTH_MAX))
}

/// A machine's status reason without the announcement of its next restart.
pub fn restart_cause(reason: &str) -> &str {
    match ReasonCode::Restart.parameters_in(reason).as_deref() {
        Some(&[cause, attempt, _]) if attempt.parse::<u32>().is_ok() => cause,
        _ => reason,
    }
}
