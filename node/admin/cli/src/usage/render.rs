//! Formats a monthly usage report as text, CSV or FOCUS 1.2 (the FinOps billing data format).

use std::collections::BTreeMap;

use fabric::model::{Meter, format_month, next_month, parse_month};
use smartnode_api_types::types::{UsageGap, UsageLine, UsageReport, format_money};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::output;

/// Escapes a CSV cell, and keeps spreadsheets from interpreting it as a formula.
fn escape_cell(text: &str) -> String {
    // A spreadsheet may trim leading whitespace.
    let guard = if text.starts_with(|first: char| first.is_whitespace() || "=+-@".contains(first)) { "'" } else { "" };
    match text.contains([',', ';', '"', '\r', '\n']) {
        true => format!("\"{guard}{}\"", text.replace('"', "\"\"")),
        false => format!("{guard}{text}"),
    }
}

/// A row of an export: a usage line, a credit or a gap.
#[derive(Default)]
struct Row {
    line: UsageLine,
    is_credit: bool,
    /// The start and end of a gap.
    period: Option<[String; 2]>,
}

impl Row {
    fn cost(&self) -> String {
        format!("{}{}", if self.is_credit { "-" } else { "" }, format_money(self.line.cost_micros))
    }
}

/// Formats a timestamp in UTC, in whole seconds.
fn format_instant(at_ms: u64) -> String {
    jiff::Timestamp::from_second(i64::try_from(at_ms / 1_000).unwrap_or(0)).unwrap_or_default().to_string()
}

fn gap_period(gap: &UsageGap) -> [String; 2] {
    [gap.start_ms, gap.end_ms.saturating_add(999)].map(format_instant)
}

fn rows(report: &UsageReport) -> Vec<Row> {
    let line = |tenant: &str, kind: &str, name: &str, meter: &str| UsageLine {
        tenant: tenant.to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        meter: meter.to_owned(),
        ..UsageLine::default()
    };
    let usage = report.lines.iter().map(|line| Row { line: line.clone(), ..Row::default() });
    let credits = report.credits.iter().map(|it| Row {
        line: UsageLine { cost_micros: it.credit_micros, ..line(&it.tenant, "credit", &it.text, &it.id) },
        is_credit: true,
        period: None,
    });
    let gaps = report.gaps.iter().map(|gap| {
        let period = gap_period(gap);
        Row { line: line(&gap.tenant, "gap", &period.join("/"), &gap.cause), is_credit: false, period: Some(period) }
    });
    usage.chain(credits).chain(gaps).collect()
}

/// Builds a CSV with a header row. `columns` maps a row to (title, value) pairs.
fn build_csv<const N: usize>(report: &UsageReport, columns: impl Fn(&Row) -> [(&'static str, String); N]) -> String {
    let titles = columns(&Row::default()).map(|(title, _)| title.to_owned());
    // A negative cost is a number, not a formula.
    let to_cell = |(title, text): (&str, String)| {
        if title == "cost" || title.ends_with("Cost") { text } else { escape_cell(&text) }
    };
    let rows = rows(report).into_iter().map(|row| columns(&row).map(to_cell));
    std::iter::once(titles).chain(rows).map(|row| row.join(",") + "\r\n").collect()
}

/// The currency of a report; empty without prices.
pub(crate) fn currency(report: &UsageReport) -> &str {
    report.prices.as_ref().map_or("", |prices| &prices.currency)
}

/// The report as CSV, with one row per usage line, credit and gap.
pub(crate) fn to_csv(report: &UsageReport) -> String {
    build_csv(report, |row| {
        let line = &row.line;
        [
            ("month", report.month.clone()),
            ("tenant", line.tenant.clone()),
            ("kind", line.kind.clone()),
            ("name", line.name.clone()),
            ("meter", line.meter.clone()),
            ("quantity", format!("{:.9}", line.quantity)),
            ("unit", line.unit.clone()),
            ("price", format_money(line.price_micros)),
            ("cost", row.cost()),
            ("currency", currency(report).to_owned()),
        ]
    })
}

/// The report as CSV with the mandatory FOCUS columns, plus those for resources and prices.
///
/// # Errors
/// The month has no prices; FOCUS requires a real currency.
pub(crate) fn to_focus_csv(report: &UsageReport) -> Result<String> {
    if report.prices.is_none() {
        let error = CliError::new(
            Exit::Conflict,
            format!("the FOCUS cost report (`-o focus`) requires prices, but none are set for {}", report.month),
        );
        return Err(error.hint("use -o csv, or set prices: smartnode price set cpu-reserved=0.012EUR"));
    }
    let month = parse_month(&report.month).unwrap_or_default();
    let billing_period = [month, next_month(month)].map(|month| format!("{}-01T00:00:00Z", format_month(month)));
    Ok(build_csv(report, |row| focus_columns(row, currency(report), &billing_period)))
}

fn focus_columns(row: &Row, currency: &str, billing_period: &[String; 2]) -> [(&'static str, String); 32] {
    let (line, cost, own) = (&row.line, row.cost(), str::to_owned);
    let (charge, description) = match &row.period {
        Some(_) => ("Adjustment", format!("unbilled usage ({})", line.meter)),
        None if row.is_credit => ("Credit", line.name.clone()),
        None => ("Usage", format!("{} of {} {}", line.meter, line.kind, line.name)),
    };
    let is_usage = charge == "Usage";
    let if_usage = |text: String| if is_usage { text } else { String::new() };
    let quantity = if_usage(format!("{:.9}", line.quantity));
    let [start, end] = row.period.as_ref().unwrap_or(billing_period).clone();
    let (category, service) = match line.meter.as_str() {
        _ if !is_usage => ("Other", "Billing"),
        "disk" | "copies" => ("Storage", "Volumes"),
        "traffic" | "requests" => ("Networking", "Network"),
        _ => ("Compute", "Machines"),
    };
    [
        ("BilledCost", cost.clone()),
        ("BillingAccountId", line.tenant.clone()),
        ("BillingAccountName", line.tenant.clone()),
        ("BillingCurrency", own(currency)),
        ("BillingPeriodEnd", billing_period[1].clone()),
        ("BillingPeriodStart", billing_period[0].clone()),
        ("ChargeCategory", own(charge)),
        ("ChargeClass", String::new()),
        ("ChargeDescription", description),
        ("ChargeFrequency", own(if is_usage { "Usage-Based" } else { "One-Time" })),
        ("ChargePeriodEnd", end),
        ("ChargePeriodStart", start),
        ("ConsumedQuantity", quantity.clone()),
        ("ConsumedUnit", line.unit.clone()),
        ("ContractedCost", cost.clone()),
        ("EffectiveCost", cost.clone()),
        ("InvoiceIssuerName", own("smartnode")),
        ("ListCost", cost),
        ("ListUnitPrice", if_usage(format_money(line.price_micros))),
        ("PricingQuantity", quantity),
        ("PricingUnit", line.unit.clone()),
        ("ProviderName", own("smartnode")),
        ("PublisherName", own("smartnode")),
        ("ResourceId", if_usage(format!("{}/{}/{}", line.tenant, line.kind, line.name))),
        ("ResourceName", if_usage(line.name.clone())),
        ("ResourceType", if_usage(line.kind.clone())),
        ("ServiceCategory", own(category)),
        ("ServiceName", own(service)),
        ("SkuId", if_usage(line.meter.clone())),
        ("SkuMeter", if_usage(line.meter.clone())),
        ("SkuPriceDetails", String::new()),
        // FOCUS expects a stable price ID. A meter has only one price at a time, so the ID is derived from the meter's
        // name.
        ("SkuPriceId", if_usage(format!("{}-list", line.meter))),
    ]
}

/// Formats an amount rounded to two decimals, as on an invoice.
pub(crate) fn format_rounded(micros: u64) -> String {
    format_money(micros.saturating_add(5_000) / 10_000 * 10_000)
}

pub(crate) fn budget_table(report: &UsageReport) -> String {
    let rows = report.budgets.iter().map(|it| {
        let [budget, spent] =
            [it.budget_micros, it.cost_micros].map(|micros| format!("{} {}", format_rounded(micros), currency(report)));
        let share = u128::from(it.cost_micros) * 100 / u128::from(it.budget_micros.max(1));
        vec![
            it.tenant.clone(),
            budget,
            format!("{spent} ({share}%)"),
            if it.stop { "stop machines" } else { "alert" }.to_owned(),
        ]
    });
    output::format_table(&["tenant", "budget", "spent", "when exceeded"], &rows.collect::<Vec<_>>())
}

/// Merges the lines of each project into one per meter, with readable units. Other resources keep their lines.
pub(crate) fn sum_by_project(lines: &[UsageLine]) -> Vec<UsageLine> {
    let mut sums = BTreeMap::new();
    for line in lines {
        let (kind, name) = line.project.as_ref().map_or((line.kind.as_str(), &line.name), |name| ("project", name));
        let unit = if line.unit == Meter::Requests.unit() { "million requests" } else { line.unit.as_str() };
        let sum = sums.entry((&line.tenant, kind, name, &line.meter)).or_insert_with(|| UsageLine {
            kind: kind.to_owned(),
            name: name.clone(),
            unit: unit.to_owned(),
            quantity: 0.0,
            cost_micros: 0,
            ..line.clone()
        });
        sum.quantity += line.quantity;
        sum.cost_micros = sum.cost_micros.saturating_add(line.cost_micros);
    }
    sums.into_values().collect()
}

/// Formats a cost less credits, which may be negative.
fn format_due(cost_micros: u64, credit_micros: u64) -> String {
    let sign = if credit_micros >= cost_micros.saturating_add(5_000) { "-" } else { "" };
    format!("{sign}{}", format_rounded(cost_micros.abs_diff(credit_micros)))
}

/// A tenant's gaps, credits and subtotal.
fn tenant_summary(report: &UsageReport, tenant: &str, lines: &[UsageLine]) -> String {
    let (mut text, mut credit_micros, currency) = (String::new(), 0_u64, currency(report));
    for gap in report.gaps.iter().filter(|gap| gap.tenant == tenant) {
        let [start, end] = gap_period(gap);
        text += &format!("Gap from {start} to {end}: some usage is not billed ({})\n", gap.cause);
    }
    for credit in report.credits.iter().filter(|credit| credit.tenant == tenant) {
        credit_micros = credit_micros.saturating_add(credit.credit_micros);
        text +=
            &format!("Credit {}: {} {currency} ({})\n", credit.id, format_due(0, credit.credit_micros), credit.text);
    }
    if report.prices.is_some() {
        let sum = lines.iter().map(|line| line.cost_micros).fold(0, u64::saturating_add);
        text += &format!("Subtotal for {tenant}: {} {currency}\n", format_due(sum, credit_micros));
    }
    text
}

/// The human-readable report: one section per tenant, with its subtotal.
pub(crate) fn to_text(report: &UsageReport) -> String {
    let (mut text, columns) =
        (format!("Usage in {} (UTC)\n", report.month), if report.prices.is_some() { 6 } else { 4 });
    let mut tenants = BTreeMap::<&str, &[UsageLine]>::new();
    for tenant in report.credits.iter().map(|it| &it.tenant).chain(report.gaps.iter().map(|it| &it.tenant)) {
        tenants.entry(tenant.as_str()).or_default();
    }
    tenants.extend(report.lines.chunk_by(|a, b| a.tenant == b.tenant).map(|lines| (lines[0].tenant.as_str(), lines)));
    for (tenant, lines) in tenants {
        let rows = lines.iter().map(|it| {
            let (what, quantity) = (format!("{} {}", it.kind, it.name), format!("{:12.4}", it.quantity));
            [
                what,
                it.meter.clone(),
                quantity,
                it.unit.clone(),
                format_money(it.price_micros),
                format!("{:>10}", format_rounded(it.cost_micros)),
            ][..columns]
                .to_vec()
        });
        let titles = &["resource", "meter", "quantity", "unit", "price", "cost"][..columns];
        text += &format!("\nTenant {tenant}\n");
        if !lines.is_empty() {
            text += &output::format_table(titles, &rows.collect::<Vec<_>>());
        }
        text += &tenant_summary(report, tenant, lines);
    }
    text += &match &report.prices {
        _ if report.lines.is_empty() && report.credits.is_empty() => "\nNo usage recorded.\n".to_owned(),
        Some(prices) => {
            format!("\nTotal: {} {}\n", format_due(report.cost_micros, report.credit_micros), prices.currency)
        }
        None => "\nNo prices are set for this month.\n".to_owned(),
    };
    if report.budgets.is_empty() { text } else { text + "\n" + &budget_table(report) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn projects_are_summed_within_their_tenant() {
        let line = |tenant: &str, project: Option<&str>, name: &str| UsageLine {
            tenant: tenant.into(),
            project: project.map(str::to_owned),
            kind: "service".into(),
            name: name.into(),
            cost_micros: 2,
            ..UsageLine::default()
        };
        let shop = Some("shop");
        let lines = [line("a", shop, "db"), line("a", None, "mail"), line("a", shop, "web"), line("b", shop, "db")];
        let describe = |it: UsageLine| format!("{}/{} {}", it.tenant, it.name, it.cost_micros);
        let sums: Vec<String> = sum_by_project(&lines).into_iter().map(describe).collect();
        assert_eq!(sums, ["a/shop 4", "a/mail 2", "b/shop 2"]);
    }

    #[test]
    fn credits_and_gaps_have_their_own_lines_in_every_format() {
        let (id, tenant, month, text) = ("c1".into(), "acme".into(), "1970-01".into(), "=outage".into());
        let report = UsageReport {
            month: "1970-01".into(),
            prices: Some(smartnode_api_types::types::Prices { currency: "EUR".into(), ..Default::default() }),
            credits: vec![smartnode_api_types::types::Credit { id, tenant, month, credit_micros: 2_500_000, text }],
            credit_micros: 2_500_000,
            gaps: vec![UsageGap { tenant: "acme".into(), start_ms: 1_500, end_ms: 60_500, cause: "node-lost".into() }],
            ..UsageReport::default()
        };
        let (text, csv, focus) = (to_text(&report), to_csv(&report), to_focus_csv(&report).unwrap());
        assert!(text.contains("Gap from 1970-01-01T00:00:01Z to 1970-01-01T00:01:01Z"), "{text}");
        assert!(text.contains("Credit c1: -2.50 EUR (=outage)\n") && text.ends_with("Total: -2.50 EUR\n"), "{text}");
        assert!(csv.contains("1970-01,acme,credit,'=outage,c1,0.000000000,,0.00,-2.50,EUR\r\n"), "{csv}");
        assert!(csv.contains(",gap,1970-01-01T00:00:01Z/1970-01-01T00:01:01Z,node-lost,"), "{csv}");
        assert!(focus.contains("\r\n-2.50,acme,") && focus.contains(",Credit,,'=outage,One-Time,"), "{focus}");
        assert!(focus.contains(",One-Time,1970-01-01T00:01:01Z,1970-01-01T00:00:01Z,"), "{focus}");
    }

    #[test]
    fn csv_escapes_a_formula_after_whitespace() {
        assert_eq!([" =1+1", "\t=1+1", "a =1"].map(escape_cell), ["' =1+1", "'\t=1+1", "a =1"]);
    }

    #[test]
    fn csv_escapes_formulas_and_period_crosses_the_year() {
        let line = UsageLine {
            project: None,
            tenant: "@acme".into(),
            name: "=HYPERLINK(\"x\",1)".into(),
            cost_micros: 1_500,
            ..UsageLine::default()
        };
        let report = UsageReport { month: "2026-12".into(), lines: vec![line], ..UsageReport::default() };
        assert_eq!(
            to_csv(&report).lines().nth(1),
            Some(r#"2026-12,'@acme,,"'=HYPERLINK(""x"",1)",,0.000000000,,0.00,0.0015,"#)
        );
        assert_eq!(to_focus_csv(&report).unwrap_err().exit, Exit::Conflict);
        let prices = Some(smartnode_api_types::types::Prices { currency: "EUR".into(), ..Default::default() });
        let sheet = to_focus_csv(&UsageReport { prices, ..report }).unwrap();
        assert!(sheet.contains(",SkuPriceId\r\n0.0015,'@acme,'@acme,EUR,2027-01-01T00:00:00Z,2026-12-01T00:00:00Z,"));
        assert_eq!([4_999, 5_000, 12_344_999].map(format_rounded), ["0.00", "0.01", "12.34"]);
    }
}
