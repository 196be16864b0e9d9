//! Usage metering for billing: meters and hourly records.

use rkyv::{Archive, Deserialize, Serialize};

use super::Name;

pub const HOUR_MS: u64 = 3_600_000;

/// A billable quantity. The discriminant is its index in [`Amounts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meter {
    /// Time that machines ran, milliseconds.
    Machine,
    /// Guaranteed CPU, microseconds of a core.
    CpuReserved,
    /// Used CPU, microseconds of a core.
    CpuUsed,
    /// Guaranteed memory, MiB times milliseconds.
    MemoryReserved,
    /// Used memory, MiB times milliseconds.
    MemoryUsed,
    /// Size of volumes and snapshots, MiB times milliseconds.
    Disk,
    /// Size of volume copies on other nodes, MiB times milliseconds.
    Copies,
    /// Bytes that machines received and sent.
    Traffic,
    /// Requests served by the ingress.
    Requests,
}

/// A number for each [`Meter`].
pub type Amounts = [u64; 9];

impl Meter {
    /// All meters, in the order of [`Amounts`].
    pub const ALL: [Meter; 9] = [
        Meter::Machine,
        Meter::CpuReserved,
        Meter::CpuUsed,
        Meter::MemoryReserved,
        Meter::MemoryUsed,
        Meter::Disk,
        Meter::Copies,
        Meter::Traffic,
        Meter::Requests,
    ];

    fn definition(self) -> (&'static str, &'static str, u64) {
        match self {
            Meter::Machine => ("machine", "Hours", HOUR_MS),
            Meter::CpuReserved => ("cpu-reserved", "Core-Hours", 1_000 * HOUR_MS),
            Meter::CpuUsed => ("cpu-used", "Core-Hours", 1_000 * HOUR_MS),
            Meter::MemoryReserved => ("memory-reserved", "GiB-Hours", 1_024 * HOUR_MS),
            Meter::MemoryUsed => ("memory-used", "GiB-Hours", 1_024 * HOUR_MS),
            Meter::Disk => ("disk", "GiB-Hours", 1_024 * HOUR_MS),
            Meter::Copies => ("copies", "GiB-Hours", 1_024 * HOUR_MS),
            Meter::Traffic => ("traffic", "GiB", 1 << 30),
            Meter::Requests => ("requests", "1000000 Requests", 1_000_000),
        }
    }

    /// The name used in price lists and reports.
    pub fn as_str(self) -> &'static str {
        self.definition().0
    }

    /// The billing unit.
    pub fn unit(self) -> &'static str {
        self.definition().1
    }

    /// Converts a raw amount to billing units.
    pub fn quantity(self, amount: u64) -> f64 {
        amount as f64 / self.definition().2 as f64
    }

    /// The cost of an amount, rounded to the nearest millionth of the currency.
    pub fn cost_micros(self, amount: u64, price_micros: u64) -> u64 {
        let per_unit = u128::from(self.definition().2);
        u64::try_from((u128::from(amount) * u128::from(price_micros) + per_unit / 2) / per_unit).unwrap_or(u64::MAX)
    }
}

pub fn add_amounts(sum: &mut Amounts, amounts: &Amounts) {
    sum.iter_mut().zip(amounts).for_each(|(sum, amount)| *sum = sum.saturating_add(*amount));
}

/// The kind of resource on an invoice line.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BilledKindV1 {
    /// A machine that belongs to no service.
    Machine,
    /// All machines of a service.
    Service,
    /// A volume or a snapshot.
    Volume,
    /// An ingress domain.
    Domain,
}
pub type BilledKind = BilledKindV1;

impl BilledKindV1 {
    /// The name used in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            BilledKindV1::Machine => "machine",
            BilledKindV1::Service => "service",
            BilledKindV1::Volume => "volume",
            BilledKindV1::Domain => "domain",
        }
    }
}

/// One hour of usage for one resource, as metered by one node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct UsageRecordV1 {
    /// Identifies the origin of the record: the machine and its placement epoch or, for a volume or domain, the
    /// resource and the node that metered it.
    pub source: String,
    /// Hours since 1970.
    pub hour: u64,
    /// When the node started this record, by the cluster clock. If `tenant` was created later than this, the record
    /// belongs to an earlier tenant with the same name.
    pub since_ms: u64,
    pub tenant: Name,
    /// The kind of invoice line.
    pub kind: BilledKindV1,
    /// The name on the invoice line.
    pub name: String,
    pub amounts: [u64; 9],
}
pub type UsageRecord = UsageRecordV1;

impl UsageRecordV1 {
    /// A stable id for deduplicating resent records.
    pub fn id(&self) -> String {
        format!("{}-{}", self.source, self.hour)
    }
}

/// The UTC month of a timestamp, such as 202612.
pub fn month_of(at_ms: u64) -> u32 {
    let time = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let date = jiff::tz::Offset::UTC.to_datetime(time.unwrap_or(jiff::Timestamp::MAX)).date();
    date.year() as u32 * 100 + date.month() as u32
}

/// A month as `2026-12`.
pub fn format_month(month: u32) -> String {
    format!("{:04}-{:02}", month / 100, month % 100)
}

/// Parses a month such as `2026-12`.
pub fn parse_month(text: &str) -> Option<u32> {
    let (year, month) = text.split_once('-').filter(|(year, month)| (year.len(), month.len()) == (4, 2))?;
    let (year, month) = (year.parse::<u32>().ok()?, month.parse::<u32>().ok()?);
    ((1970..=9998).contains(&year) && (1..=12).contains(&month)).then_some(year * 100 + month)
}

pub fn next_month(month: u32) -> u32 {
    if month % 100 == 12 { month + 89 } else { month + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_ends_at_midnight_utc() {
        let new_year = 1_798_761_600_000;
        assert_eq!([new_year - 1, new_year].map(month_of), [202_612, next_month(202_612)]);
        assert_eq!(parse_month(&format_month(202_701)), Some(202_701));
        for bad in ["2026-13", "2026-1", "26-12", "2026", "２０-12", ""] {
            assert_eq!(parse_month(bad), None, "{bad}");
        }
        assert_eq!(month_of(u64::MAX), 999_912);
    }

    #[test]
    fn prices_are_per_hour() {
        let half_a_core_for_730_hours = 500 * 730 * HOUR_MS;
        assert_eq!(Meter::CpuReserved.cost_micros(half_a_core_for_730_hours, 20_000), 7_300_000);
        assert_eq!(Meter::Requests.cost_micros(u64::MAX, u64::MAX), u64::MAX);
        assert!(Meter::ALL.iter().enumerate().all(|(at, meter)| *meter as usize == at));
    }
}
