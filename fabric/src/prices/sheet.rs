//! Reads the layout of a price list that a spreadsheet has saved: separators, quotes, title rows and column order.

use super::{PriceError, SEPARATORS, has_ambiguous_point, units};
use crate::model::Meter;

const METER_TITLES: [&str; 5] = ["meter", "resource", "item", "sku", "name"];
const PRICE_TITLES: [&str; 4] = ["price", "rate", "cost", "amount"];
const UNIT_TITLES: [&str; 7] = ["unit", "units", "per", "uom", "unit of measure", "billing unit", "pricing unit"];

/// A line that should hold a price.
pub(super) enum Row {
    /// The meter comes first, and the line needs no splitting into cells.
    Text(String),
    /// `rest` has the cells that follow the amount, or only the currency, separated by semicolons.
    Cells { meter: String, amount: String, rest: String, separator: char },
}

/// The columns that a header row names.
struct Columns {
    separator: char,
    count: usize,
    meter: usize,
    price: usize,
    currency: Option<usize>,
    unit: Option<usize>,
    price_title: String,
    /// The currency in a title such as `Price (EUR)`, or empty.
    title_currency: String,
}

pub(super) fn meter_name(text: &str) -> String {
    text.to_ascii_lowercase().replace(['_', ' '], "-")
}

fn find_meter(text: &str) -> Option<Meter> {
    let name = meter_name(text);
    Meter::ALL.into_iter().find(|meter| meter.as_str() == name)
}

pub(super) fn is_meter(text: &str) -> bool {
    find_meter(text).is_some()
}

fn split(line: &str, separator: char) -> Vec<String> {
    let (mut cells, mut cell, mut is_quoted) = (Vec::new(), String::new(), false);
    for character in line.chars() {
        match character {
            '"' => is_quoted = !is_quoted,
            _ if character == separator && !is_quoted => cells.push(std::mem::take(&mut cell).trim().to_owned()),
            _ => cell.push(character),
        }
    }
    cells.push(cell.trim().to_owned());
    cells
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c)).filter(|word| !word.is_empty())
}

fn is_amount(cell: &str) -> bool {
    cell.trim_start_matches(['€', '£', '$', ' ']).starts_with(|c: char| c.is_ascii_digit())
}

fn before_comment(text: &str) -> &str {
    text.split('#').next().unwrap_or_default()
}

fn has_meter_cell(line: &str) -> bool {
    SEPARATORS.iter().any(|it| split(line, *it).iter().any(|cell| is_meter(cell)))
}

fn has_meter(line: &str) -> bool {
    has_meter_cell(line) || words(line).next().is_some_and(is_meter)
}

/// Removes the comment from a line without column titles. A `#` in a note before the price starts no comment.
fn uncomment(line: &str) -> &str {
    let start = before_comment(line);
    let has_price = has_meter(start) && start.contains(|c: char| c.is_ascii_digit());
    if words(start).next().is_some() && !has_price && has_meter_cell(line) { line } else { start }
}

/// The length in bytes of the quoted cell at the start of `text`. `None` if its quote is not closed at a cell's end.
fn quoted_length(text: &str) -> Option<usize> {
    let mut end = 1;
    loop {
        end += text[end..].find('"')? + 1;
        match text[end..].chars().next() {
            Some('"') => end += 1,
            Some(next) if !next.is_whitespace() && !SEPARATORS.contains(&next) => return None,
            _ => return Some(end),
        }
    }
}

/// The length in bytes of the first row of `text`. A line break in a quoted cell does not end the row.
fn row_length(text: &str) -> usize {
    let (mut at, mut is_cell_start, mut is_comment) = (0, true, false);
    while let Some(character) = text[at..].chars().next().filter(|it| *it != '\n') {
        let rest = &text[at..];
        let quoted = if character == '"' && is_cell_start && !is_comment { quoted_length(rest) } else { None };
        // `#1` and a column titled `#` start no comment, but `# text` does.
        is_comment |= rest.starts_with("# ") || (at == 0 && character == '#');
        is_cell_start = SEPARATORS.contains(&character) || (is_cell_start && character == ' ');
        at += quoted.unwrap_or(character.len_utf8());
    }
    at
}

/// Splits text into rows, each with the number of its first line.
fn split_rows(mut text: &str) -> Vec<(usize, String)> {
    let (mut rows, mut number) = (Vec::new(), 1);
    while !text.is_empty() {
        let (row, rest) = text.split_at(row_length(text));
        rows.push((number, row.replace('\n', " ")));
        number += 1 + row.matches('\n').count();
        text = rest.strip_prefix('\n').unwrap_or(rest);
    }
    rows
}

impl Columns {
    fn parse(number: usize, line: &str) -> Result<Option<Self>, PriceError> {
        for separator in SEPARATORS {
            let cells = split(line, separator);
            let titles: Vec<String> = cells.iter().map(|cell| before_comment(cell).trim().to_lowercase()).collect();
            let meter = METER_TITLES.iter().find_map(|wanted| titles.iter().position(|title| title == wanted));
            let Some(meter) = meter else { continue };
            let is_price = |at: &usize| words(&titles[*at].replace('_', " ")).any(|word| PRICE_TITLES.contains(&word));
            let prices: Vec<usize> = (0..titles.len()).filter(is_price).collect();
            let exact = titles.iter().position(|title| title == "price");
            let Some(price) = exact.or(prices.first().copied()) else { continue };
            if exact.is_none() && prices.len() > 1 {
                return Err(PriceError::UnclearColumn { line: number });
            }
            let price_title = before_comment(&cells[price]).trim().to_owned();
            let title_currency = units::title_currency(&price_title)
                .ok_or_else(|| PriceError::UnclearTitle { line: number, title: price_title.clone() })?;
            let currency = titles.iter().position(|it| it == "currency");
            let unit = titles.iter().position(|it| UNIT_TITLES.contains(&it.as_str()));
            let count = cells.len();
            return Ok(Some(Columns { separator, count, meter, price, currency, unit, price_title, title_currency }));
        }
        Ok(None)
    }

    fn has_meter(&self, line: &str) -> bool {
        split(line, self.separator).get(self.meter).is_some_and(|cell| is_meter(cell))
    }

    /// A row's cells without its comment. In a column that is not read, `#` is text.
    fn cells(&self, line: &str) -> Vec<String> {
        let mut cells = split(line, self.separator);
        let is_numbered = cells[0].strip_prefix('#').is_some_and(is_amount) && self.has_meter(line);
        if cells[0].starts_with('#') && !is_numbered {
            return Vec::new();
        }
        let read = [Some(self.meter), Some(self.price), self.currency, self.unit];
        let is_read = |at: usize| at >= self.count || read.contains(&Some(at));
        if let Some(at) = (0..cells.len()).find(|&at| is_read(at) && cells[at].contains('#')) {
            cells[at] = before_comment(&cells[at]).trim().to_owned();
            cells.truncate(at + 1);
        }
        cells
    }

    fn read(&self, number: usize, line: &str) -> Result<Option<Row>, PriceError> {
        let mut cells = self.cells(line);
        // An unquoted comma in the amount has split its cell.
        while self.separator == ','
            && cells.len() > self.count
            && cells.get(self.price + 1).is_some_and(|next| next.starts_with(|c: char| c.is_ascii_digit()))
        {
            let next = cells.remove(self.price + 1);
            cells[self.price] = format!("{},{next}", cells[self.price]);
        }
        if cells.len() == 1 {
            return Ok(Some(Row::Text(before_comment(line).to_owned())));
        }
        let cell = |at: usize| cells.get(at).cloned().unwrap_or_default();
        let (meter, amount) = (cell(self.meter), cell(self.price));
        let unnamed = (self.price + 1 == self.count).then_some(self.count);
        let currency = self.currency.or(unnamed).map(cell).filter(|currency| !currency.is_empty());
        let adjacent = Some(cell(self.price + 1)).filter(|it| self.title_currency.is_empty() && units::is_currency(it));
        let rest = currency.or(adjacent).unwrap_or_else(|| self.title_currency.clone());
        if let Some(meter) = find_meter(&meter) {
            units::check_currencies(number, meter.as_str(), &amount, &[self.title_currency.as_str(), rest.as_str()])?;
            units::check_title(number, meter, &self.price_title)?;
            units::check_unit(number, meter, &self.unit.map(cell).unwrap_or_default())?;
        }
        let is_blank = meter.is_empty() && amount.is_empty();
        Ok((!is_blank).then_some(Row::Cells { meter, amount, rest, separator: self.separator }))
    }
}

/// Reads a line of a list without a header row.
fn read_untitled(number: usize, line: &str) -> Result<Row, PriceError> {
    for separator in SEPARATORS {
        let mut cells = split(line, separator);
        let Some(at) = cells.iter().position(|cell| is_meter(cell)).filter(|_| cells.len() > 1) else { continue };
        let meter = cells.remove(at);
        if let Some(meter) = find_meter(&meter) {
            let mut stated = cells.iter().filter(|cell| units::is_unit(cell));
            stated.try_for_each(|unit| units::check_unit(number, meter, unit))?;
        }
        let first = cells.iter().position(|cell| !cell.is_empty()).unwrap_or(0);
        if first >= at && is_amount(&cells[first]) {
            let currency = cells[first + 1..].iter().find(|cell| !is_amount(cell)).map_or("", String::as_str);
            units::check_currencies(number, &meter_name(&meter), &cells[first], &[currency])?;
            // Here an unquoted comma may be a separator or a decimal mark.
            let may_continue = cells.get(first + 1).is_some_and(|next| is_amount(next));
            let needs_evidence = has_ambiguous_point(&cells[first]) && !may_continue;
            if separator == ',' && !line.contains('"') && !needs_evidence {
                break;
            }
            return Ok(Row::Cells {
                meter,
                amount: cells[first].clone(),
                rest: cells[first + 1..].join(";"),
                separator,
            });
        }
        let amounts: Vec<&String> = cells.iter().filter(|cell| is_amount(cell)).collect();
        let rest = cells.iter().find(|cell| units::is_currency(cell)).cloned().unwrap_or_default();
        return match amounts[..] {
            [] => Ok(Row::Text(line.to_owned())),
            [amount] => {
                units::check_currencies(number, &meter_name(&meter), amount, &[rest.as_str()])?;
                Ok(Row::Cells { meter, amount: amount.clone(), rest, separator })
            }
            _ => Err(PriceError::UnclearColumn { line: number }),
        };
    }
    Ok(Row::Text(line.to_owned()))
}

/// Whether a line above the first price is a title, and not a price with a misspelled meter.
fn is_title(line: &str, first_price: &str) -> bool {
    let text = line.trim_matches(|c: char| c == ' ' || SEPARATORS.contains(&c));
    let has_amount = |separator: &char| split(text, *separator).iter().skip(1).any(|cell| is_amount(cell));
    let is_table = first_price.contains(SEPARATORS) && !first_price.contains('=');
    is_table && !text.contains('=') && !SEPARATORS.iter().any(has_amount)
}

/// The meter of a row that states no unit of its own.
fn meter_without_unit(line: &str) -> Option<Meter> {
    let cells = SEPARATORS.iter().map(|it| split(line, *it)).find(|cells| cells.iter().any(|cell| is_meter(cell)))?;
    let has_unit = cells.iter().any(|cell| !is_meter(cell) && units::is_unit(cell));
    cells.iter().find_map(|cell| find_meter(cell)).filter(|_| !has_unit)
}

/// Rejects title rows that change the meaning of the prices `below`, such as `Monthly prices in cents`.
fn check_title_rows(titles: &[(usize, &str)], below: &[(usize, &str)]) -> Result<(), PriceError> {
    let stated: Vec<Meter> = below.iter().filter_map(|&(_, line)| meter_without_unit(line)).collect();
    let meters: Vec<Meter> = Meter::ALL.into_iter().filter(|meter| stated.contains(meter)).collect();
    for &(number, line) in titles {
        let title = line.trim_matches(|c: char| c.is_whitespace() || c == '"' || SEPARATORS.contains(&c));
        if units::is_scaled(title) {
            return Err(PriceError::UnclearTitle { line: number, title: title.to_owned() });
        }
        meters.iter().try_for_each(|meter| units::check_title_row(number, *meter, title))?;
    }
    Ok(())
}

/// The rows with prices, and their line numbers.
pub(super) fn rows<'a>(entries: impl Iterator<Item = &'a str>) -> Result<Vec<(usize, Row)>, PriceError> {
    let entries: Vec<&str> = entries.collect();
    let whole = split_rows(&entries.join("\n"));
    let lines: Vec<(usize, &str)> = whole.iter().map(|(number, line)| (*number, uncomment(line))).collect();
    // A title may start with a meter's name, as in "Machine prices 2027".
    let first_price = lines.iter().position(|&(_, line)| has_meter_cell(line)).unwrap_or(lines.len());
    for (at, (number, line)) in whole[..first_price].iter().enumerate() {
        let below = &whole[at + 1..];
        let columns = match words(before_comment(line)).next() {
            Some(_) => Columns::parse(*number, line)?,
            // A header whose first column is titled `#` differs from a comment in that the rows match it.
            None => {
                let sample = whole.get(first_price).or(below.first());
                let is_numbered = sample.is_some_and(|(_, row)| is_amount(row.trim_start_matches(['"', '#'])));
                let parsed = Columns::parse(*number, line);
                let columns = if is_numbered { parsed? } else { parsed.ok().flatten() };
                columns.filter(|columns| sample.is_some_and(|(_, row)| columns.has_meter(row)))
            }
        };
        if let Some(columns) = columns {
            check_title_rows(&lines[..at], &lines[at + 1..])?;
            let mut rows = Vec::new();
            for (number, line) in below {
                rows.extend(columns.read(*number, line)?.map(|row| (*number, row)));
            }
            return Ok(rows);
        }
    }
    let first = lines.iter().position(|&(_, line)| has_meter(line)).unwrap_or(lines.len());
    let first_price = lines.get(first).map_or("", |&(_, line)| line);
    let is_skipped = |at: usize, line: &str| at < first && is_title(line, first_price);
    let titles: Vec<(usize, &str)> =
        lines[..first].iter().copied().filter(|&(_, line)| is_title(line, first_price)).collect();
    check_title_rows(&titles, &lines[first..])?;
    let kept = lines.iter().enumerate().filter(|&(at, &(_, line))| !is_skipped(at, line));
    kept.map(|(_, &(number, line))| read_untitled(number, line).map(|row| (number, row))).collect()
}
