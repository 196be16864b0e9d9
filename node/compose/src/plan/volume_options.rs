//! Parses a volume's settings from `x-size`, `x-copies`, `x-max-loss` and `driver_opts.size`.

use std::ops::RangeInclusive;

use serde::Serialize;

use super::is_default;
use crate::error::{Diagnostic, Level};
use crate::schema::values;
use crate::yaml::Node;

/// Smallest and largest volume, in bytes.
const SIZE_RANGE: RangeInclusive<u64> = 16 << 20..=15 << 40;
const COPIES_MAX: u64 = 4;
/// 365 days.
const MAX_LOSS_MS_MAX: u64 = 31_536_000_000;

/// A volume's settings. Each is `None` if the compose file does not set it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct VolumeOptions {
    /// File system size.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes: Option<u64>,
    /// Copies on other nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub copies: Option<u64>,
    /// The maximum loss of a failover, or [`Self::ANY_LOSS`].
    #[serde(skip_serializing_if = "is_default")]
    pub max_loss_ms: Option<u64>,
}

impl VolumeOptions {
    pub const ANY_LOSS: u64 = u64::MAX;

    /// Parses the options from a volume, mount or service definition. `path` is the definition's key path, for
    /// diagnostics.
    pub fn parse(node: &Node, path: &str, diagnostics: &mut Vec<Diagnostic>) -> Self {
        let mut read = |found: Option<&Node>, key: &str, rule: &str, value: fn(&str) -> Option<u64>| {
            let found = found?;
            let value = found.text().and_then(value);
            if value.is_none() {
                let path = format!("{path}.{key}");
                diagnostics.push(Diagnostic::at(Level::Refused, &found.location, path, format!("expected {rule}")));
            }
            value
        };
        let size = |text: &str| {
            values::parse_size(text).and_then(|bytes| u64::try_from(bytes).ok()).filter(|b| SIZE_RANGE.contains(b))
        };
        let copies = |text: &str| text.parse::<u64>().ok().filter(|copies| *copies <= COPIES_MAX);
        let max_loss = |text: &str| match text {
            "any" => Some(Self::ANY_LOSS),
            _ => u64::try_from(values::parse_duration(text)?.as_millis()).ok().filter(|ms| *ms <= MAX_LOSS_MS_MAX),
        };
        let size_rule = "a size from 16MiB to 15TiB, such as 40GiB";
        let option = node.get("driver_opts").and_then(|options| options.get("size"));
        let option = read(option, "driver_opts.size", size_rule, size);
        VolumeOptions {
            size_bytes: read(node.get("x-size"), "x-size", size_rule, size).or(option),
            copies: read(node.get("x-copies"), "x-copies", "a number of copies from 0 to 4", copies),
            max_loss_ms: read(
                node.get("x-max-loss"),
                "x-max-loss",
                "a duration up to a year, such as 5m, or `any`",
                max_loss,
            ),
        }
    }

    /// Fills unset fields from `other`.
    pub fn or(self, other: Self) -> Self {
        VolumeOptions {
            size_bytes: self.size_bytes.or(other.size_bytes),
            copies: self.copies.or(other.copies),
            max_loss_ms: self.max_loss_ms.or(other.max_loss_ms),
        }
    }

    /// The more demanding value of each field.
    pub fn max_each(self, other: Self) -> Self {
        VolumeOptions {
            size_bytes: self.size_bytes.max(other.size_bytes),
            copies: self.copies.max(other.copies),
            max_loss_ms: self.max_loss_ms.into_iter().chain(other.max_loss_ms).min(),
        }
    }
}
