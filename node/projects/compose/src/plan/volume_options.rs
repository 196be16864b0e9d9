//! Parses a volume's settings from its `x-` keys and `driver_opts.size`.

use std::ops::RangeInclusive;

use serde::Serialize;

use super::is_default;
use crate::error::{Diagnostic, Level};
use crate::schema::values;
use crate::yaml::Node;

/// Smallest and largest volume, in bytes.
const SIZE_RANGE: RangeInclusive<u64> = 16 << 20..=15 << 40;
pub(super) const COPIES_MAX: u64 = 4;
/// 365 days.
const MAX_LOSS_MS_MAX: u64 = 31_536_000_000;
/// 10 seconds to 366 days.
const SNAPSHOT_INTERVAL_RANGE_MS: RangeInclusive<u64> = 10_000..=31_622_400_000;
const KEEP_KEYS: [&str; 4] = ["keep", "keep_hourly", "keep_daily", "keep_weekly"];
const KEEP_MAX: u32 = 1_000;
const KEEP_DEFAULT: u32 = 7;

/// A volume's settings. Each is `None` if the compose file does not set it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct VolumeOptions {
    /// File system size.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes: Option<u64>,
    /// Copies on other nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub copies: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub replication: Option<Replication>,
    /// The maximum loss of a failover, or [`Self::ANY_LOSS`].
    #[serde(skip_serializing_if = "is_default")]
    pub max_loss_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub verify_first: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub throttle: Option<bool>,
    /// The limit of automatic growth; 0 for none.
    #[serde(skip_serializing_if = "is_default")]
    pub grow_to_bytes: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: Option<SnapshotOptions>,
}

/// When a volume's copies receive its writes. Later variants are more demanding.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Replication {
    #[default]
    Async,
    Sync,
    Strict,
}

impl Replication {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Sync => "sync",
            Self::Strict => "strict",
        }
    }

    /// Parses `x-replication`. `copies` is the value of `x-copies` in the same mapping.
    fn parse(keys: &mut Keys<'_>, copies: Option<u64>) -> Option<Self> {
        const KEY: &str = "x-replication";
        let named = |text: &str| [Self::Async, Self::Sync, Self::Strict].into_iter().find(|mode| mode.name() == text);
        let mode = keys.read(KEY, "`async`, `sync` or `strict`", named)?;
        let (node, path) = (keys.node, keys.path);
        if mode != Self::Async && (copies == Some(0) || node.get("x-copies").is_none()) {
            let rule =
                format!("`x-copies: 1` or more next to this key, since {} replication needs a copy", mode.name());
            keys.refuse(node.get(KEY)?, format!("{path}.{KEY}"), &rule);
        }
        Some(mode)
    }
}

/// A complete snapshot schedule. The default value stands for `x-snapshots: off`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct SnapshotOptions {
    pub every_ms: u64,
    pub keep: u32,
    pub keep_hourly: u32,
    pub keep_daily: u32,
    pub keep_weekly: u32,
    pub group: bool,
}

/// How a read-only directory is stored. If the mounts of one directory differ, the later variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FolderStorage {
    /// As an image, even if the directory already has a volume.
    Content,
    Volume,
}

impl FolderStorage {
    /// Parses `x-folder` of a mount or service.
    pub(super) fn parse(node: &Node, path: &str, diagnostics: &mut Vec<Diagnostic>) -> Option<Self> {
        let mut keys = Keys { node, path, diagnostics };
        keys.read("x-folder", "`content` or `volume`", |text| match text {
            "content" => Some(FolderStorage::Content),
            "volume" => Some(FolderStorage::Volume),
            _ => None,
        })
    }
}

/// Reads the keys of a mapping, and reports invalid values.
pub(super) struct Keys<'a> {
    pub node: &'a Node,
    pub path: &'a str,
    pub diagnostics: &'a mut Vec<Diagnostic>,
}

impl Keys<'_> {
    pub(super) fn refuse(&mut self, at: &Node, path: String, rule: &str) {
        self.diagnostics.push(Diagnostic::at(Level::Refused, &at.location, path, format!("expected {rule}")));
    }

    pub(super) fn read<T>(&mut self, key: &str, rule: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let node = self.node;
        self.read_node(node.get(key), key, rule, parse)
    }

    fn read_node<T>(
        &mut self,
        found: Option<&Node>,
        key: &str,
        rule: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let found = found?;
        let value = found.text().and_then(parse);
        if value.is_none() {
            self.refuse(found, format!("{}.{key}", self.path), rule);
        }
        value
    }
}

pub(super) fn parse_size(text: &str) -> Option<u64> {
    values::parse_size(text).and_then(|bytes| u64::try_from(bytes).ok()).filter(|bytes| SIZE_RANGE.contains(bytes))
}

pub(super) fn parse_millis(text: &str) -> Option<u64> {
    u64::try_from(values::parse_duration(text)?.as_millis()).ok()
}

/// Also accepts days, which Compose's own durations lack.
pub(super) fn parse_interval(text: &str) -> Option<u64> {
    let days = || text.strip_suffix('d')?.parse::<u64>().ok()?.checked_mul(86_400_000);
    days().or_else(|| parse_millis(text))
}

pub(super) fn parse_switch(text: &str) -> Option<bool> {
    match text {
        "on" | "true" => Some(true),
        "off" | "false" => Some(false),
        _ => None,
    }
}

impl SnapshotOptions {
    pub fn is_off(&self) -> bool {
        self.every_ms == 0
    }

    fn parse(mut keys: Keys<'_>) -> Option<Self> {
        let (node, path) = (keys.node, keys.path);
        if node.text().and_then(parse_switch) == Some(false) {
            return Some(Self::default());
        }
        if node.get("every").is_none() {
            keys.refuse(node, path.to_owned(), "`off`, or a mapping such as {every: 1h, keep_daily: 7}");
            return None;
        }
        let is_known = |key: &str| KEEP_KEYS.contains(&key) || ["every", "group"].contains(&key);
        for (key, value) in node.map().into_iter().flatten().filter(|(key, _)| !is_known(key)) {
            keys.refuse(value, format!("{path}.{key}"), "every, keep, keep_hourly, keep_daily, keep_weekly or group");
        }
        let interval = |text: &str| parse_interval(text).filter(|ms| SNAPSHOT_INTERVAL_RANGE_MS.contains(ms));
        let count = |text: &str| text.parse::<u32>().ok().filter(|count| *count <= KEEP_MAX);
        let every_ms = keys.read("every", "a duration from 10s to 366d", interval);
        let group = keys.read("group", "true or false", parse_switch).unwrap_or(false);
        let counts = KEEP_KEYS.map(|key| keys.read(key, "a number from 0 to 1000", count));
        let [keep, keep_hourly, keep_daily, keep_weekly] = counts.map(Option::unwrap_or_default);
        let keep = if counts == [None; 4] { KEEP_DEFAULT } else { keep };
        if keep + keep_hourly + keep_daily + keep_weekly == 0 {
            keys.refuse(node, path.to_owned(), "at least one snapshot to keep");
        }
        Some(SnapshotOptions { every_ms: every_ms?, keep, keep_hourly, keep_daily, keep_weekly, group })
    }

    /// A schedule that keeps everything that either of the two would.
    fn max_each(self, other: Self) -> Self {
        SnapshotOptions {
            every_ms: [self.every_ms, other.every_ms].into_iter().filter(|ms| *ms > 0).min().unwrap_or(0),
            keep: self.keep.max(other.keep),
            keep_hourly: self.keep_hourly.max(other.keep_hourly),
            keep_daily: self.keep_daily.max(other.keep_daily),
            keep_weekly: self.keep_weekly.max(other.keep_weekly),
            group: self.group || other.group,
        }
    }
}

impl VolumeOptions {
    pub const ANY_LOSS: u64 = u64::MAX;

    /// Parses the options from a volume, mount or service definition. `path` is the definition's key path, for
    /// diagnostics.
    pub fn parse(node: &Node, path: &str, diagnostics: &mut Vec<Diagnostic>) -> Self {
        let mut keys = Keys { node, path, diagnostics };
        let copies = |text: &str| text.parse::<u64>().ok().filter(|copies| *copies <= COPIES_MAX);
        let max_loss = |text: &str| match text {
            "any" => Some(Self::ANY_LOSS),
            _ => parse_millis(text).filter(|ms| *ms <= MAX_LOSS_MS_MAX),
        };
        let verify_first = |text: &str| ["background", "first"].contains(&text).then_some(text == "first");
        let grow_to = |text: &str| if text == "none" { Some(0) } else { parse_size(text) };
        let size_rule = "a size from 16MiB to 15TiB, such as 40GiB";
        let option = node.get("driver_opts").and_then(|options| options.get("size"));
        let option = keys.read_node(option, "driver_opts.size", size_rule, parse_size);
        let copies = keys.read("x-copies", "a number of copies from 0 to 4", copies);
        let options = VolumeOptions {
            size_bytes: keys.read("x-size", size_rule, parse_size).or(option),
            copies,
            replication: Replication::parse(&mut keys, copies),
            max_loss_ms: keys.read("x-max-loss", "a duration up to a year, such as 5m, or `any`", max_loss),
            verify_first: keys.read("x-verify", "`background` or `first`", verify_first),
            throttle: keys.read("x-throttle", "`on` or `off`", parse_switch),
            grow_to_bytes: keys.read("x-grow-to", "a size from 16MiB to 15TiB, or `none`", grow_to),
            snapshots: None,
        };
        let Some(node) = node.get("x-snapshots") else { return options };
        let path = &format!("{path}.x-snapshots");
        VolumeOptions { snapshots: SnapshotOptions::parse(Keys { node, path, diagnostics }), ..options }
    }

    /// Fills unset fields from `other`. A volume that declines copies inherits no replication mode.
    pub fn or(self, other: Self) -> Self {
        VolumeOptions {
            size_bytes: self.size_bytes.or(other.size_bytes),
            copies: self.copies.or(other.copies),
            replication: self.replication.or(other.replication.filter(|_| self.copies != Some(0))),
            max_loss_ms: self.max_loss_ms.or(other.max_loss_ms),
            verify_first: self.verify_first.or(other.verify_first),
            throttle: self.throttle.or(other.throttle),
            grow_to_bytes: self.grow_to_bytes.or(other.grow_to_bytes),
            snapshots: self.snapshots.or(other.snapshots),
        }
    }

    /// The more demanding value of each field.
    pub fn max_each(self, other: Self) -> Self {
        VolumeOptions {
            size_bytes: self.size_bytes.max(other.size_bytes),
            copies: self.copies.max(other.copies),
            replication: self.replication.max(other.replication),
            max_loss_ms: self.max_loss_ms.into_iter().chain(other.max_loss_ms).min(),
            verify_first: self.verify_first.max(other.verify_first),
            throttle: self.throttle.max(other.throttle),
            grow_to_bytes: self.grow_to_bytes.max(other.grow_to_bytes),
            snapshots: self.snapshots.into_iter().chain(other.snapshots).reduce(SnapshotOptions::max_each),
        }
    }
}
