//! Formats a monthly usage report as text, CSV or FOCUS 1.2 (the FinOps billing data format).

use std::collections::BTreeMap;

use fabric::model::{Meter, format_month, next_month, parse_month};
use smartnode_api_types::types::{UsageLine, UsageReport, format_money};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::output;

/// Escapes a CSV cell, and keeps spreadsheets from interpreting it as a formula.
fn escape_cell(text: &str) -> String {
    let guard = if text.starts_with(['=', '+', '-', '@', '\t', '\r']) { "'" } else { "" };
    match text.contains([',', ';', '"', '\r', '\n']) {
        true => format!("\"{guard}{}\"", text.replace('"', "\"\"")),
        false => format!("{guard}{text}"),
    }
}

/// Builds a CSV with a header row. `columns` maps a usage line to (title, value) pairs.
fn build_csv<const N: usize>(
    report: &UsageReport,
    columns: impl Fn(&UsageLine) -> [(&'static str, String); N],
) -> String {
    let titles = columns(&UsageLine::default()).map(|(title, _)| title.to_owned());
    let rows = report.lines.iter().map(|line| columns(line).map(|(_, text)| escape_cell(&text)));
    std::iter::once(titles).chain(rows).map(|row| row.join(",") + "\r\n").collect()
}

/// The currency of a report; empty without prices.
pub(crate) fn currency(report: &UsageReport) -> &str {
    report.prices.as_ref().map_or("", |prices| &prices.currency)
}

/// The report as CSV, with one row per usage line.
pub(crate) fn to_csv(report: &UsageReport) -> String {
    build_csv(report, |line| {
        [
            ("month", report.month.clone()),
            ("tenant", line.tenant.clone()),
            ("kind", line.kind.clone()),
            ("name", line.name.clone()),
            ("meter", line.meter.clone()),
            ("quantity", format!("{:.9}", line.quantity)),
            ("unit", line.unit.clone()),
            ("price", format_money(line.price_micros)),
            ("cost", format_money(line.cost_micros)),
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
    let [start, end] = [month, next_month(month)].map(|month| format!("{}-01T00:00:00Z", format_month(month)));
    Ok(build_csv(report, |line| {
        let (cost, quantity, own) = (format_money(line.cost_micros), format!("{:.9}", line.quantity), str::to_owned);
        let (category, service) = match line.meter.as_str() {
            "disk" | "copies" => ("Storage", "Volumes"),
            "traffic" | "requests" => ("Networking", "Network"),
            _ => ("Compute", "Machines"),
        };
        [
            ("BilledCost", cost.clone()),
            ("BillingAccountId", line.tenant.clone()),
            ("BillingAccountName", line.tenant.clone()),
            ("BillingCurrency", own(currency(report))),
            ("BillingPeriodEnd", end.clone()),
            ("BillingPeriodStart", start.clone()),
            ("ChargeCategory", own("Usage")),
            ("ChargeClass", String::new()),
            ("ChargeDescription", format!("{} of {} {}", line.meter, line.kind, line.name)),
            ("ChargeFrequency", own("Usage-Based")),
            ("ChargePeriodEnd", end.clone()),
            ("ChargePeriodStart", start.clone()),
            ("ConsumedQuantity", quantity.clone()),
            ("ConsumedUnit", line.unit.clone()),
            ("ContractedCost", cost.clone()),
            ("EffectiveCost", cost.clone()),
            ("InvoiceIssuerName", own("smartnode")),
            ("ListCost", cost),
            ("ListUnitPrice", format_money(line.price_micros)),
            ("PricingQuantity", quantity),
            ("PricingUnit", line.unit.clone()),
            ("ProviderName", own("smartnode")),
            ("PublisherName", own("smartnode")),
            ("ResourceId", format!("{}/{}/{}", line.tenant, line.kind, line.name)),
            ("ResourceName", line.name.clone()),
            ("ResourceType", line.kind.clone()),
            ("ServiceCategory", own(category)),
            ("ServiceName", own(service)),
            ("SkuId", line.meter.clone()),
            ("SkuMeter", line.meter.clone()),
            ("SkuPriceDetails", String::new()),
            // FOCUS expects a stable price ID. A meter has only one price at a time, so the ID is derived from the
            // meter's name.
            ("SkuPriceId", format!("{}-list", line.meter)),
        ]
    }))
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

/// The human-readable report: one section per tenant, with its subtotal.
pub(crate) fn to_text(report: &UsageReport) -> String {
    let (mut text, columns) =
        (format!("Usage in {} (UTC)\n", report.month), if report.prices.is_some() { 6 } else { 4 });
    for lines in report.lines.chunk_by(|a, b| a.tenant == b.tenant) {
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
        text += &format!("\nTenant {}\n{}", lines[0].tenant, output::format_table(titles, &rows.collect::<Vec<_>>()));
        if report.prices.is_some() {
            let sum = lines.iter().map(|line| line.cost_micros).fold(0, u64::saturating_add);
            text += &format!("Subtotal for {}: {} {}\n", lines[0].tenant, format_rounded(sum), currency(report));
        }
    }
    text += &match &report.prices {
        _ if report.lines.is_empty() => "\nNo usage recorded.\n".to_owned(),
        Some(prices) => format!("\nTotal: {} {}\n", format_rounded(report.cost_micros), prices.currency),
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
