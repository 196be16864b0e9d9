//! `usage`, `price`, `budget` and `credit`.

mod render;

use std::io::{IsTerminal, stdout};
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use fabric::model::{Meter, format_month, month_of, parse_month};
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::{AddCredit, Credit, Prices, SetBudget, UsageReport, format_money};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use super::files::file_error;
use super::flags::Output;
use super::output;
use super::session::Session;
use super::sink::scoped;
use crate::arg_error::ArgError;

const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Args)]
pub struct UsageArgs {
    #[command(flatten)]
    period: MonthArgs,
    /// Rows of the table [default: project on a terminal, otherwise resource]
    #[arg(long, value_enum, value_name = "GROUP")]
    by: Option<Grouping>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Grouping {
    Project,
    Resource,
}

#[derive(Debug, Args)]
pub struct MonthArgs {
    /// Month in UTC, such as 2026-12, or "last" [default: the current month]
    #[arg(long, value_name = "MONTH", num_args = 0..=1, default_missing_value = "this", value_parser = parse_month_arg)]
    month: Option<String>,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum PriceCommand {
    /// Set prices
    ///
    /// Meters that you omit keep their prices. A price of 0 makes a meter free.
    Set {
        /// Unit price of a meter, such as cpu-reserved=0.012EUR; price list shows all meters and units
        #[arg(value_name = "METER=PRICE", required_unless_present = "file", conflicts_with = "file")]
        prices: Vec<String>,
        /// Replace the price list by a CSV file with the columns meter, price and currency
        #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
        file: Option<PathBuf>,
        /// First month to which the prices apply [default: the current month]
        #[arg(long, value_name = "MONTH", value_parser = parse_month_arg)]
        from: Option<String>,
        /// Make all omitted meters free
        #[arg(long)]
        replace: bool,
    },
    /// List meters and their prices
    #[command(visible_alias = "ls")]
    List(MonthArgs),
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum BudgetCommand {
    /// Set a tenant's monthly budget
    ///
    /// The budget includes subtenants. Alerts fire at 80% and 100%.
    Set {
        /// Amount in the price list's currency, such as 50
        #[arg(value_parser = fabric::parse_price_amount)]
        amount: (u64, Option<String>),
        /// Stop the machines when the budget is spent, until it is raised or the month ends [default: unchanged]
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        stop: Option<bool>,
    },
    /// List budgets and spending
    #[command(visible_alias = "ls")]
    List,
    /// Delete a tenant's budget
    #[command(visible_alias = "rm")]
    Delete,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CreditCommand {
    /// Deduct an amount from a tenant's bill
    ///
    /// The usage report lists the credit with its ID and reason. A credit also lowers the spending of a budget.
    Add {
        /// Amount in the price list's currency, such as 12.50
        #[arg(value_parser = fabric::parse_price_amount)]
        amount: (u64, Option<String>),
        /// Reason, which the tenant can read
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Month of the bill in UTC, such as 2026-12, or "last" [default: the current month]
        #[arg(long, value_name = "MONTH", value_parser = parse_month_arg)]
        month: Option<String>,
    },
    /// Delete a credit
    #[command(visible_alias = "rm")]
    Delete {
        /// Credit ID, as shown by usage
        id: String,
    },
}

fn parse_month_arg(text: &str) -> Result<String, ArgError> {
    let now = month_of(output::now_ms());
    let month = match text {
        "this" => Some(now),
        "last" => Some(if now % 100 == 1 { now - 89 } else { now - 1 }),
        text => parse_month(text),
    };
    month.map(format_month).ok_or(ArgError::Expected("a month such as 2026-12, \"this\" or \"last\""))
}

async fn fetch_report(session: &mut Session, month: Option<String>) -> Result<UsageReport> {
    let call = ops::GetUsage::at().with_each(ops::MonthQuery::MONTH, month.as_deref());
    Ok(session.client.call(scoped(session, call)).await?)
}

/// `hours` counts every hour that the loss touches, so it is only an upper bound. A gap has the exact period.
fn restore_warning(hours: u32, has_gap: bool) -> String {
    let loss = match has_gap {
        true => "see the gaps in the report for the usage that is not billed".to_owned(),
        false => format!("up to {} of usage may be missing", fabric::human::count(hours as usize, "hour")),
    };
    format!("warning: the cluster was restored from a backup; {loss}")
}

pub(crate) async fn run(session: &mut Session, args: UsageArgs) -> Result<()> {
    let report = fetch_report(session, args.period.month).await?;
    let by_project = args.by.map_or_else(|| stdout().is_terminal(), |by| by == Grouping::Project);
    output::record_list(report.lines.is_empty() && report.credits.is_empty());
    if let Some(hours) = report.missing_hours {
        session.info(&restore_warning(hours, report.gaps.iter().any(|gap| gap.cause == "node-lost")));
    }
    if report.partial {
        session.info("warning: recent usage may be missing, since a node did not respond");
    }
    if let Some(since_ms) = report.provisional_since_ms.filter(|_| report.partial) {
        let since = fabric::human::deadline(since_ms);
        session.info(&format!("warning: usage since {since} is provisional: a majority of voters may lack it"));
    }
    match session.global.output {
        Output::Table if by_project => {
            let lines = render::sum_by_project(&report.lines);
            output::print(&render::to_text(&UsageReport { lines, ..report }))
        }
        Output::Csv => output::print(&render::to_csv(&report)),
        Output::Focus => output::print(&render::to_focus_csv(&report)?),
        output => output::print_object(output, &report, &format_money(report.cost_micros), || render::to_text(&report)),
    }
}

fn price_table(prices: &Prices) -> String {
    let price = |meter: Meter| {
        prices
            .price_micros
            .get(meter.as_str())
            .map_or_else(|| "-".to_owned(), |it| format!("{} {}", format_money(*it), prices.currency))
    };
    output::format_table(
        &["meter", "unit", "price"],
        &Meter::ALL.map(|meter| vec![meter.as_str().to_owned(), meter.unit().to_owned(), price(meter)]),
    )
}

fn keep_other_prices(list: &mut Prices, mut current: Prices) -> Result<()> {
    current.price_micros.retain(|meter, price| *price > 0 && !list.price_micros.contains_key(meter));
    if !current.price_micros.is_empty() && current.currency != list.currency {
        let message = format!("the other prices are in {}, not in {}", current.currency, list.currency);
        return Err(CliError::new(Exit::Usage, message).hint("set them too, or remove them with --replace"));
    }
    list.price_micros.extend(current.price_micros);
    Ok(())
}

pub(crate) async fn run_price(session: &mut Session, command: PriceCommand) -> Result<()> {
    let prices: Prices = match command {
        PriceCommand::List(args) => fetch_report(session, args.month).await?.prices.unwrap_or_default(),
        PriceCommand::Set { prices, file, from, replace } => {
            let lines = match &file {
                Some(file) => text::read(file, FILE_BYTES_MAX).map_err(|error| file_error("read", file, &error))?,
                None => prices.join("\n"),
            };
            let list = fabric::parse_price_list(lines.lines().flat_map(|line| line.split('\r')))
                .map_err(|why| CliError::new(Exit::Usage, why.to_string()))?;
            let mut list = Prices { currency: list.currency, price_micros: list.price_micros };
            if !replace && file.is_none() {
                keep_other_prices(&mut list, fetch_report(session, from.clone()).await?.prices.unwrap_or_default())?;
            }
            session.write(ops::SetPrices::at().with_each(ops::MonthQuery::MONTH, from.as_deref()).body(&list)).await?
        }
    };
    output::print_object(session.global.output, &prices, &prices.currency, || price_table(&prices))
}

fn check_currency(currency: &str, given: Option<String>) -> Result<()> {
    match given.filter(|given| !currency.is_empty() && given != currency) {
        Some(given) => Err(CliError::new(Exit::Usage, format!("the prices are in {currency}, not in {given}"))),
        None => Ok(()),
    }
}

/// Describes a credit that is probably a typing error. `report` is the tenant's bill for the credit's month.
fn credit_warning(credit: &Credit, report: &UsageReport, current_month: u32) -> Option<String> {
    if credit.month > format_month(current_month) {
        return Some(format!("the credit is for {}, which has not started", credit.month));
    }
    // After a retry, the report already lists the credit.
    let others = report.credits.iter().filter(|it| it.id != credit.id);
    let due_micros = others.fold(report.cost_micros, |due, it| due.saturating_sub(it.credit_micros));
    (credit.credit_micros > due_micros)
        .then(|| format!("the credit exceeds the {} {} due so far", format_money(due_micros), render::currency(report)))
}

pub(crate) async fn run_credit(session: &mut Session, command: CreditCommand) -> Result<()> {
    match command {
        CreditCommand::Add { amount: (credit_micros, given_currency), reason, month } => {
            if session.global.tenant.is_none() && session.tenant() == "default" {
                return Err(CliError::new(Exit::Usage, "a credit needs a tenant").hint("pass --tenant TENANT"));
            }
            let report = fetch_report(session, month.clone()).await?;
            let currency = render::currency(&report);
            check_currency(currency, given_currency)?;
            let call = ops::AddCredit::at(session.tenant()).with_each(ops::MonthQuery::MONTH, month.as_deref());
            let credit: Credit = session.write(call.body(&AddCredit { credit_micros, reason })).await?;
            if let Some(warning) = credit_warning(&credit, &report, month_of(output::now_ms())) {
                session.info(&format!("warning: {warning}; to undo: smartnode credit delete {}", credit.id));
            }
            output::print_object(session.global.output, &credit, &credit.id, || {
                let (id, tenant, month) = (&credit.id, &credit.tenant, &credit.month);
                format!("credit {id}: {} {currency} for tenant {tenant} in {month}\n", format_money(credit_micros))
            })
        }
        CreditCommand::Delete { id } => {
            session.write_no_response(ops::DeleteCredit::at(&id)).await?;
            session.report_done(&format!("credit {id} deleted"))
        }
    }
}

pub(crate) async fn run_budget(session: &mut Session, command: BudgetCommand) -> Result<()> {
    let tenant = session.global.tenant().to_owned();
    match command {
        BudgetCommand::Set { amount: (budget_micros, given_currency), stop } => {
            let report = fetch_report(session, None).await?;
            let currency = render::currency(&report);
            check_currency(currency, given_currency)?;
            let stop =
                stop.unwrap_or_else(|| report.budgets.iter().any(|budget| budget.tenant == tenant && budget.stop));
            session.write(ops::SetBudget::at(session.tenant()).body(&SetBudget { budget_micros, stop })).await?;
            session.report_done(&format!(
                "budget of tenant {tenant} set to {} {currency} per month",
                format_money(budget_micros)
            ))
        }
        BudgetCommand::List => {
            let report = fetch_report(session, None).await?;
            let names: Vec<&str> = report.budgets.iter().map(|budget| &budget.tenant[..]).collect();
            output::record_list(names.is_empty());
            output::print_object(session.global.output, &json!({ "items": report.budgets }), &names.join("\n"), || {
                render::budget_table(&report)
            })
        }
        BudgetCommand::Delete => {
            session.write_no_response(ops::DeleteBudget::at(session.tenant())).await?;
            session.report_done(&format!("budget of tenant {tenant} deleted"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credits_above_the_bill_or_in_the_future_get_a_warning() {
        let report = UsageReport { cost_micros: 5_000_000, ..UsageReport::default() };
        let warning = |month: &str, credit_micros: u64| {
            credit_warning(&Credit { month: month.into(), credit_micros, ..Credit::default() }, &report, 202701)
        };
        assert_eq!(warning("2027-01", 5_000_000), None);
        assert!(warning("2027-01", 5_000_001).unwrap().contains("exceeds the 5.00"));
        assert!(warning("2031-01", 1).unwrap().contains("has not started"));
    }

    #[test]
    fn a_restore_warning_states_hours_only_without_a_gap() {
        assert!(!restore_warning(1, true).contains("hour"));
        assert!(restore_warning(1, false).contains("up to 1 hour"));
    }
}
