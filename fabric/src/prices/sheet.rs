//! Reads the layout of a price list that a spreadsheet has saved: separators, quotes, title rows and column order.

use super::PriceError;
use crate::model::Meter;

/// The order of precedence, since a comma may also be a decimal mark.
const SEPARATORS: [char; 3] = ['\t', ';', ','];
const METER_TITLES: [&str; 5] = ["meter", "resource", "item", "sku", "name"];
const PRICE_TITLES: [&str; 4] = ["price", "rate", "cost", "amount"];

/// A line that should hold a price.
pub(super) enum Row {
    /// The meter comes first, and the line needs no splitting into cells.
    Text(String),
    /// `rest` has the cells that follow the amount, or only the currency, separated by semicolons.
    Cells { meter: String, amount: String, rest: String },
}

/// The columns that a header row names.
struct Columns {
    separator: char,
    count: usize,
    meter: usize,
    price: usize,
    currency: Option<usize>,
    /// The currency in a title such as `Price (EUR)`, or empty.
    title_currency: String,
}

pub(super) fn meter_name(text: &str) -> String {
    text.to_ascii_lowercase().replace(['_', ' '], "-")
}

fn is_meter(text: &str) -> bool {
    let name = meter_name(text);
    Meter::ALL.iter().any(|meter| meter.as_str() == name)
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
    cell.trim_start_matches(['€', '£', ' ']).starts_with(|c: char| c.is_ascii_digit())
}

fn currency_in(title: &str) -> String {
    let symbol = title.matches(['€', '£']).next();
    let is_code = |word: &&str| word.len() == 3 && word.bytes().all(|byte| byte.is_ascii_uppercase());
    // In a title in capitals, a word such as PER is no currency.
    let has_lowercase = title.contains(char::is_lowercase);
    let candidates = if has_lowercase { title } else { title.split_once('(').map_or("", |(_, rest)| rest) };
    symbol.or_else(|| words(candidates).find(is_code)).unwrap_or_default().to_owned()
}

impl Columns {
    fn parse(number: usize, line: &str) -> Result<Option<Self>, PriceError> {
        for separator in SEPARATORS {
            let cells = split(line, separator);
            let titles: Vec<String> = cells.iter().map(|cell| cell.to_lowercase()).collect();
            let meter = METER_TITLES.iter().find_map(|wanted| titles.iter().position(|title| title == wanted));
            let Some(meter) = meter else { continue };
            let is_price = |at: &usize| words(&titles[*at].replace('_', " ")).any(|word| PRICE_TITLES.contains(&word));
            let prices: Vec<usize> = (0..titles.len()).filter(is_price).collect();
            let exact = titles.iter().position(|title| title == "price");
            let Some(price) = exact.or(prices.first().copied()) else { continue };
            if exact.is_none() && prices.len() > 1 {
                return Err(PriceError::UnclearColumn { line: number });
            }
            let (currency, title_currency) =
                (titles.iter().position(|it| it == "currency"), currency_in(&cells[price]));
            return Ok(Some(Columns { separator, count: cells.len(), meter, price, currency, title_currency }));
        }
        Ok(None)
    }

    fn read(&self, line: &str) -> Option<Row> {
        let mut cells = split(line, self.separator);
        // An unquoted comma in the amount has split its cell.
        while self.separator == ','
            && cells.len() > self.count
            && cells.get(self.price + 1).is_some_and(|next| next.starts_with(|c: char| c.is_ascii_digit()))
        {
            let next = cells.remove(self.price + 1);
            cells[self.price] = format!("{},{next}", cells[self.price]);
        }
        if cells.len() == 1 {
            return Some(Row::Text(line.to_owned()));
        }
        let cell = |at: usize| cells.get(at).cloned().unwrap_or_default();
        let (meter, amount) = (cell(self.meter), cell(self.price));
        let unnamed = (self.price + 1 == self.count).then_some(self.count);
        let currency = self.currency.or(unnamed).map(cell).filter(|currency| !currency.is_empty());
        let rest = currency.unwrap_or_else(|| self.title_currency.clone());
        (!meter.is_empty() || !amount.is_empty()).then_some(Row::Cells { meter, amount, rest })
    }
}

/// Reads a line of a list without a header row.
fn read_untitled(number: usize, line: &str) -> Result<Row, PriceError> {
    for separator in SEPARATORS {
        let mut cells = split(line, separator);
        let Some(at) = cells.iter().position(|cell| is_meter(cell)).filter(|_| cells.len() > 1) else { continue };
        let meter = cells.remove(at);
        let first = cells.iter().position(|cell| !cell.is_empty()).unwrap_or(0);
        if first >= at && is_amount(&cells[first]) {
            // Here an unquoted comma may be a separator or a decimal mark.
            if separator == ',' && !line.contains('"') {
                break;
            }
            return Ok(Row::Cells { meter, amount: cells[first].clone(), rest: cells[first + 1..].join(";") });
        }
        let amounts: Vec<&String> = cells.iter().filter(|cell| is_amount(cell)).collect();
        let is_code = |cell: &&String| cell.len() == 3 && cell.bytes().all(|byte| byte.is_ascii_uppercase());
        let rest = cells.iter().find(is_code).cloned().unwrap_or_default();
        return match amounts[..] {
            [] => Ok(Row::Text(line.to_owned())),
            [amount] => Ok(Row::Cells { meter, amount: amount.clone(), rest }),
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

/// The rows with prices, and their line numbers.
pub(super) fn rows<'a>(entries: impl Iterator<Item = &'a str>) -> Result<Vec<(usize, Row)>, PriceError> {
    let uncommented = entries.map(|entry| entry.trim_start_matches('\u{feff}').split('#').next().unwrap_or_default());
    let lines: Vec<(usize, &str)> = (1..).zip(uncommented).collect();
    let has_meter_cell = |line: &str| SEPARATORS.iter().any(|it| split(line, *it).iter().any(|cell| is_meter(cell)));
    let has_meter = |line: &str| has_meter_cell(line) || words(line).next().is_some_and(is_meter);
    // A title may start with a meter's name, as in "Machine prices 2027".
    for (at, &(number, line)) in lines.iter().enumerate().take_while(|&(_, &(_, line))| !has_meter_cell(line)) {
        if let Some(columns) = Columns::parse(number, line)? {
            return Ok(lines[at + 1..]
                .iter()
                .filter_map(|&(number, line)| Some((number, columns.read(line)?)))
                .collect());
        }
    }
    let first = lines.iter().position(|&(_, line)| has_meter(line)).unwrap_or(lines.len());
    let first_price = lines.get(first).map_or("", |&(_, line)| line);
    let is_skipped = |at: usize, line: &str| at < first && is_title(line, first_price);
    let kept = lines.iter().enumerate().filter(|&(at, &(_, line))| !is_skipped(at, line));
    kept.map(|(_, &(number, line))| read_untitled(number, line).map(|row| (number, row))).collect()
}
