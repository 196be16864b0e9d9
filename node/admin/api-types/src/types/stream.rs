//! Events, logs and machine sessions: exec, console and copy.

use std::collections::BTreeMap;
use std::str::FromStr;

use fabric::limits::{COMMAND_ARGS_MAX, COMMAND_BYTES_MAX, ENV_MAX, PATH_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::backend::views::EventView;
use crate::failure::Failure;
use crate::limits::EXEC_ENV_BYTES_MAX;

/// A cluster event.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Event {
    /// Send as `Last-Event-ID` to any node to resume after this event.
    pub cursor: String,
    /// Timestamp.
    pub at_ms: u64,
    /// Stable event kind in kebab-case.
    pub kind: String,
    /// The current name of the event kind, such as `alert-firing`. Differs from `kind` only where `kind` is a legacy
    /// name kept for compatibility.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The alert that fired or resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alert: Option<super::cluster::AlertIdentity>,
    /// Tenant of the subject.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the affected resource, or a node id.
    pub subject: String,
    /// The node's name, if `subject` is a node id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The credential that caused the event. Absent for local observations, such as another node's failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// Human-readable message.
    pub message: String,
}

impl From<EventView> for Event {
    fn from(view: EventView) -> Self {
        Event {
            cursor: view.cursor,
            at_ms: view.at_ms,
            name: crate::event_names::standard_name(&view.kind).to_owned(),
            alert: view.alert,
            kind: view.kind,
            tenant: view.tenant.map(|tenant| tenant.to_string()),
            subject: view.subject,
            node: None,
            actor: view.actor,
            message: view.message,
        }
    }
}

/// A log line of a machine. The response has one JSON object per line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogLine {
    /// The machine that printed the line. Present only in project and app logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Timestamp, or 0 if unknown.
    pub at_ms: u64,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line without its terminator.
    pub text: String,
    /// The line exceeds 64 KiB and continues in the next entry of this stream.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continues: bool,
}

impl LogLine {
    pub fn new(at_ms: u64, is_stderr: bool, text: String, continues: bool) -> Self {
        LogLine { machine: None, at_ms, stream: if is_stderr { "stderr" } else { "stdout" }.into(), text, continues }
    }
}

/// A user-supplied point in time: `10m` (ago), `2026-01-31T12:00:00Z`, or seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeArg {
    /// Milliseconds before now.
    Ago(u64),
    /// Unix milliseconds.
    At(u64),
}

impl TimeArg {
    /// Resolves the time to Unix milliseconds.
    pub fn to_unix_ms(self, now_ms: u64) -> u64 {
        match self {
            TimeArg::Ago(ms) => now_ms.saturating_sub(ms),
            TimeArg::At(ms) => ms,
        }
    }
}

impl FromStr for TimeArg {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if let Some(ms) = parse_thousandths(text) {
            return Ok(TimeArg::At(ms));
        }
        if text.contains('-') {
            return parse_date(text).map(TimeArg::At).ok_or(());
        }
        let (mut ago, mut rest) = (0u64, text);
        while !rest.is_empty() {
            let end = rest.find(|c: char| c.is_ascii_alphabetic()).ok_or(())?;
            let (number, unit) = rest.split_at(end);
            let length = unit.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(unit.len());
            let unit_ms: u64 = match &unit[..length] {
                "ms" => 1,
                "s" => 1_000,
                "m" => 60_000,
                "h" => 3_600_000,
                "d" => 86_400_000,
                _ => return Err(()),
            };
            let number = parse_thousandths(number).ok_or(())?;
            ago = number.checked_mul(unit_ms).and_then(|ms| ago.checked_add(ms / 1_000)).ok_or(())?;
            rest = &unit[length..];
        }
        if text.is_empty() { Err(()) } else { Ok(TimeArg::Ago(ago)) }
    }
}

/// Parses a number with at most nine decimals into thousandths.
fn parse_thousandths(text: &str) -> Option<u64> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, "0"));
    let all_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !all_digits(whole) || !all_digits(decimals) || decimals.len() > 9 {
        return None;
    }
    let thousandths: u64 = format!("{decimals:0<3}")[..3].parse().ok()?;
    whole.parse::<u64>().ok()?.checked_mul(1_000)?.checked_add(thousandths)
}

/// Parses `2026-01-31`, with an optional time `T12:00:00.5` and an optional zone `Z` or `+02:00` (default UTC).
fn parse_date(text: &str) -> Option<u64> {
    let (day, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00:00"));
    let zone = time.find(['Z', 'z', '+', '-']).unwrap_or(time.len());
    let (time, zone) = time.split_at(zone);
    let offset_minutes = match zone {
        "" | "Z" | "z" => 0,
        zone => {
            let (hours, minutes) = zone[1..].split_once(':')?;
            let minutes = hours.parse::<u8>().ok()? as i64 * 60 + minutes.parse::<u8>().ok()? as i64;
            if zone.starts_with('-') { -minutes } else { minutes }
        }
    };
    let mut day = day.splitn(3, '-').map(|part| part.parse::<u32>().ok());
    let (year, month, day) = (i64::from(day.next()??), i64::from(day.next()??), i64::from(day.next()??));
    let mut time = time.splitn(3, ':');
    let (hour, minute) = (time.next()?.parse::<u32>().ok()?, time.next()?.parse::<u32>().ok()?);
    let second_ms = parse_thousandths(time.next().unwrap_or("0"))?;
    let is_valid_date = (1970..10_000).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if !is_valid_date || hour > 23 || minute > 59 || second_ms >= 61_000 {
        return None;
    }
    // Compute the days since 1970. Counting years from March puts the leap day at the end of the year, which simplifies
    // the formula.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 + day - 1 - 719_468;
    let minutes = days * 1_440 + i64::from(hour) * 60 + i64::from(minute) - offset_minutes;
    u64::try_from(minutes).ok()?.checked_mul(60_000)?.checked_add(second_ms)
}

/// Size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Number of rows.
    pub rows: u16,
    /// Number of columns.
    pub columns: u16,
}

/// A command to run in a machine. Unset fields are inherited from the machine's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Exec {
    /// Command and arguments.
    pub argv: Vec<String>,
    /// Whether the client sends standard input. If false, the command's input is empty.
    #[serde(default)]
    pub stdin: bool,
    /// Variables in addition to the machine's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// `USER` or `USER:GROUP`, names or numbers.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Working directory.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub workdir: String,
    /// Allocates a terminal with this initial size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<Window>,
}

impl Exec {
    pub fn validate(self) -> Result<Self, Failure> {
        if self.argv.first().is_none_or(String::is_empty) || self.argv.len() > COMMAND_ARGS_MAX {
            let rule = format!("a command with at most {COMMAND_ARGS_MAX} arguments");
            return Err(Failure::invalid("argv", self.argv.len(), rule));
        }
        let bytes = self.argv.iter().map(String::len).sum::<usize>();
        if bytes > COMMAND_BYTES_MAX || self.argv.iter().any(|arg| arg.contains('\0')) {
            let rule = format!("at most {COMMAND_BYTES_MAX} bytes and no NUL characters");
            return Err(Failure::invalid("argv", format!("{bytes} bytes"), rule));
        }
        let bytes = self.env.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        let is_bad =
            |(key, value): (&String, &String)| key.is_empty() || key.contains(['=', '\0']) || value.contains('\0');
        if self.env.len() > ENV_MAX || bytes > EXEC_ENV_BYTES_MAX || self.env.iter().any(is_bad) {
            let rule = format!(
                "at most {ENV_MAX} variables totalling {EXEC_ENV_BYTES_MAX} bytes, with valid names and no NUL \
                 characters"
            );
            return Err(Failure::invalid("env", format!("{} variables", self.env.len()), rule));
        }
        let is_user = |part: &str| !part.is_empty() && !part.contains(|c: char| c.is_control() || c == ' ' || c == '/');
        let is_valid_user = self.user.len() < 256 && self.user.split(':').all(is_user);
        if !(self.user.is_empty() || is_valid_user) {
            return Err(Failure::invalid("user", &self.user, "USER or USER:GROUP, as names or numeric IDs"));
        }
        if !self.workdir.is_empty() {
            check_machine_path("workdir", &self.workdir)?;
        }
        Ok(self)
    }
}

pub(super) fn check_machine_path(field: &str, path: &str) -> Result<(), Failure> {
    if !path.starts_with('/') || path.len() > PATH_BYTES_MAX || path.contains('\0') {
        return Err(Failure::invalid(field, path, format!("an absolute path of at most {PATH_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Files to copy out of a machine or into it, as a tar archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CopyFiles {
    /// Absolute path in the machine.
    pub path: String,
    /// True to copy into the machine, false to copy out of it.
    #[serde(default)]
    pub into: bool,
    /// When copying out: follow a symlink at `path`.
    #[serde(default)]
    pub follow: bool,
    /// When copying in: extract the archive into the directory `path`. Otherwise the archive's first entry is copied to
    /// `path` with the semantics of `cp -r`.
    #[serde(default)]
    pub unpack: bool,
    /// When copying in: preserve file owners. Otherwise the machine's root user owns the files.
    #[serde(default)]
    pub owners: bool,
}

impl CopyFiles {
    pub fn validate(self) -> Result<Self, Failure> {
        check_machine_path("path", &self.path)?;
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_and_absolute_times_are_parsed() {
        for (text, expected) in [
            ("10m", TimeArg::Ago(600_000)),
            ("1h30m", TimeArg::Ago(5_400_000)),
            ("1.5s", TimeArg::Ago(1_500)),
            ("0", TimeArg::At(0)),
            ("1700000000.25", TimeArg::At(1_700_000_000_250)),
            ("1970-01-02", TimeArg::At(86_400_000)),
            ("2024-02-29T12:00:00Z", TimeArg::At(1_709_208_000_000)),
            ("2024-03-01T00:30:00.5+01:00", TimeArg::At(1_709_249_400_500)),
            ("2026-12-31 23:59", TimeArg::At(1_798_761_540_000)),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for bad in ["", "m", "5y", "-1", "2024-13-01", "2024-01-01T25:00:00Z", "1969-12-31", "2024-01", "1h5"] {
            assert_eq!(bad.parse::<TimeArg>(), Err(()), "{bad}");
        }
        assert_eq!(TimeArg::Ago(5).to_unix_ms(3), 0);
    }

    #[test]
    fn exec_is_validated_and_serializes_for_older_nodes() {
        let plain = Exec { argv: vec!["ls".into()], stdin: true, ..Exec::default() };
        assert_eq!(serde_json::to_string(&plain).unwrap(), r#"{"argv":["ls"],"stdin":true}"#);
        let invalid_field = |change: fn(&mut Exec)| {
            let mut exec = plain.clone();
            change(&mut exec);
            exec.validate().unwrap_err().refusal.field
        };
        assert_eq!(invalid_field(|exec| exec.workdir = "tmp".into()).as_deref(), Some("workdir"));
        assert_eq!(invalid_field(|exec| exec.user = "a:".into()).as_deref(), Some("user"));
        assert_eq!(invalid_field(|exec| drop(exec.env.insert("A=B".into(), String::new()))).as_deref(), Some("env"));
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_time_text_does_not_panic(text in "[0-9a-zTZ:.+ -]{0,30}", any in ".{0,20}") {
            let _ = (text.parse::<TimeArg>(), any.parse::<TimeArg>());
        }
    }
}
