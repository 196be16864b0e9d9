//! Parses amounts of money and price lists. A price list gives a unit price for each meter, which is a billable
//! quantity such as `cpu-used`.

mod sheet;

use std::collections::{BTreeMap, BTreeSet};

use self::sheet::Row;

const DECIMAL_MARKS: [char; 2] = ['.', ','];

/// A parsed price list.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PriceList {
    /// Three capital letters, such as `EUR`.
    pub currency: String,
    /// Unit prices by meter, in millionths of the currency.
    pub price_micros: BTreeMap<String, u64>,
}

/// An invalid amount or price list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PriceError {
    #[error("invalid amount {text:?}: expected a number with up to six decimals and a currency, such as 0.012 EUR")]
    InvalidAmount { text: String },
    #[error(
        "invalid amount {text:?}: the separator may mark decimals or thousands; write it as 1500 or 1.5, for example"
    )]
    AmbiguousAmount { text: String },
    #[error("line {line}: several columns could hold the price; name one \"price\" in a header row with \"meter\"")]
    UnclearColumn { line: usize },
    #[error("invalid currency {text:?}: expected a three-letter code, such as EUR")]
    InvalidCurrency { text: String },
    #[error("line {line} ({meter}): {error}")]
    InvalidPrice { line: usize, meter: String, error: Box<PriceError> },
    #[error("all prices must use the same currency: {meter} is in {found}, the others in {expected}")]
    MixedCurrencies { meter: String, found: String, expected: String },
    #[error("duplicate price for {meter}")]
    Duplicate { meter: String },
    #[error("missing currency: add one to any price, such as cpu-reserved=0.012EUR")]
    NoCurrency,
}

/// Removes spaces and apostrophes that separate thousands.
fn remove_group_spaces(text: &str) -> String {
    let is_group_space = |at: usize, character: char| {
        let digits = text[at + character.len_utf8()..].bytes().take(4).take_while(u8::is_ascii_digit).count();
        " \u{a0}\u{202f}'\u{2019}".contains(character)
            && digits == 3
            && text[..at].ends_with(|c: char| c.is_ascii_digit())
    };
    text.char_indices().filter(|&(at, character)| !is_group_space(at, character)).map(|(_, it)| it).collect()
}

/// Rewrites `1,234.5`, `1.234,5` or `1,234,567` with a decimal point and no other mark.
fn ungroup(number: &str) -> Option<String> {
    let mark = number.chars().find(|c| DECIMAL_MARKS.contains(c))?;
    let (whole, fraction) = number.split_once(if mark == '.' { ',' } else { '.' }).unwrap_or((number, ""));
    let groups: Vec<&str> = whole.split(mark).collect();
    let is_grouped = groups.len() > 2 || !fraction.is_empty();
    let is_valid = is_first_group(groups[0]) && groups[1..].iter().all(|group| group.len() == 3);
    (is_grouped && is_valid).then(|| format!("{}.{fraction}", groups.concat()))
}

fn is_first_group(digits: &str) -> bool {
    (1..=3).contains(&digits.len()) && !digits.starts_with('0')
}

/// The mark of a number such as `1,500`, which may separate decimals or thousands.
fn ambiguous_mark(number: &str) -> Option<char> {
    let (whole, fraction) = number.split_once(DECIMAL_MARKS)?;
    let is_ambiguous = is_first_group(whole) && fraction.len() == 3 && fraction.bytes().all(|it| it.is_ascii_digit());
    number[whole.len()..].chars().next().filter(|_| is_ambiguous)
}

/// The first run of digits and marks in a cell.
fn number_in(cell: &str) -> &str {
    let mut runs = cell.split(|c: char| !c.is_ascii_digit() && !DECIMAL_MARKS.contains(&c));
    runs.find(|run| !run.is_empty()).unwrap_or_default()
}

/// The decimal mark of a number that can be read in only one way.
fn decimal_mark(number: &str) -> Option<char> {
    let last = number.chars().rfind(|c| DECIMAL_MARKS.contains(c))?;
    (ambiguous_mark(number).is_none() && number.matches(last).count() == 1).then_some(last)
}

/// Rewrites an ambiguous amount according to `marks`, the decimal marks in the list's other cells.
fn resolve_amount(cell: &str, marks: &BTreeSet<char>) -> Result<String, PriceError> {
    let number = number_in(cell);
    match (ambiguous_mark(number), marks.contains(&'.'), marks.contains(&',')) {
        (Some(','), true, false) => Ok(cell.replacen(',', "", 1)),
        (Some(','), false, true) => Ok(cell.replacen(',', ".", 1)),
        // On its own, a point is always a decimal mark. Reading it otherwise would multiply the price by 1,000.
        (Some(','), ..) | (Some(_), _, true) => Err(PriceError::AmbiguousAmount { text: number.to_owned() }),
        _ => Ok(cell.to_owned()),
    }
}

/// Parses `12`, `0.5`, `0,012`, `1,234.50` or `12.50 EUR` into millionths and an optional currency.
pub fn parse_price_amount(text: &str) -> Result<(u64, Option<String>), PriceError> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let currency = Some(text[number.len()..].to_ascii_uppercase()).filter(|currency| !currency.is_empty());
    let number = remove_group_spaces(number.trim());
    if ambiguous_mark(&number) == Some(',') {
        return Err(PriceError::AmbiguousAmount { text: number });
    }
    let number = ungroup(&number).unwrap_or(number);
    let (whole, fraction) = number.split_once(DECIMAL_MARKS).unwrap_or((number.as_str(), ""));
    let digits = format!("{whole}{fraction:0<6}");
    let is_valid = !whole.is_empty() && fraction.len() <= 6 && digits.bytes().all(|byte| byte.is_ascii_digit());
    match digits.parse() {
        Ok(micros) if is_valid && currency.as_ref().is_none_or(|it| it.len() == 3) => Ok((micros, currency)),
        _ => Err(PriceError::InvalidAmount { text: text.to_owned() }),
    }
}

/// Currency symbols that are unambiguous, unlike `$`.
const CURRENCY_SYMBOLS: [(&str, &str); 2] = [("€", "EUR"), ("£", "GBP")];
const CELL_SEPARATORS: [char; 3] = [';', ',', '\t'];

fn is_separator(character: char) -> bool {
    character.is_whitespace() || "=;,:".contains(character)
}

/// Parses a number with an optional exponent, such as `1.5E-04`, into millionths. Never rounds.
fn parse_number(text: &str) -> Option<u64> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (micros, exponent) = (parse_price_amount(mantissa).ok()?.0, exponent.parse::<i32>().ok()?);
    let factor = 10_u64.checked_pow(exponent.unsigned_abs())?;
    if exponent < 0 { micros.is_multiple_of(factor).then(|| micros / factor) } else { micros.checked_mul(factor) }
}

/// Parses the part of a line that follows the meter name: an amount and an optional currency. Further CSV cells are
/// ignored.
fn parse_price(text: &str) -> Result<(u64, Option<String>), PriceError> {
    let text = text.trim_start_matches(is_separator);
    let prefix = CURRENCY_SYMBOLS.into_iter().find(|(symbol, _)| text.starts_with(symbol));
    let text = text[prefix.map_or(0, |(symbol, _)| symbol.len())..].trim_start();
    let end = text.find(|c: char| !c.is_ascii_digit() && !".,eE+-".contains(c)).unwrap_or(text.len());
    let (number, rest) = text.split_at(text[..end].trim_end_matches([',', 'e', 'E']).len());
    if ambiguous_mark(number) == Some(',') {
        return Err(PriceError::AmbiguousAmount { text: number.to_owned() });
    }
    let micros = parse_number(number).ok_or_else(|| {
        let cell = if number.is_empty() { text.split(CELL_SEPARATORS).next().unwrap_or_default() } else { number };
        PriceError::InvalidAmount { text: cell.to_owned() }
    })?;
    let cells = rest.trim_start_matches(is_separator);
    let skipped = rest[..rest.len() - cells.len()].matches(CELL_SEPARATORS).count();
    // If the line holds a second `METER=PRICE`, treat the whole rest as the currency, so that it is rejected instead of
    // silently ignored.
    let cell = if cells.contains('=') { cells } else { cells.split(CELL_SEPARATORS).next().unwrap_or_default().trim() };
    let currency = match prefix.or(CURRENCY_SYMBOLS.into_iter().find(|(symbol, _)| cell == *symbol)) {
        Some((_, code)) if prefix.is_none() || cell.is_empty() || skipped > 0 => Some(code.to_owned()),
        None if cell.len() == 3 && cell.bytes().all(|byte| byte.is_ascii_alphabetic()) => Some(cell.to_uppercase()),
        None if cell.is_empty() || skipped > 1 => None,
        _ => return Err(PriceError::InvalidCurrency { text: cell.to_owned() }),
    };
    Ok((micros, currency))
}

/// Parses an amount's cell, which may have its own currency, and the cells in `rest`.
fn parse_cells(amount: &str, rest: &str, marks: &BTreeSet<char>) -> Result<(u64, Option<String>), PriceError> {
    if amount.is_empty() {
        return Err(PriceError::InvalidAmount { text: String::new() });
    }
    let amount = resolve_amount(&remove_group_spaces(amount), marks)?;
    parse_price(&format!("{amount};{rest}"))
}

/// Parses entries such as `cpu-used=0.012EUR`, lines with a meter, amount and currency separated by spaces, or the
/// lines of a spreadsheet's export. `#` starts a comment.
pub fn parse_price_list<'a>(entries: impl Iterator<Item = &'a str>) -> Result<PriceList, PriceError> {
    let mut prices = PriceList::default();
    let rows = sheet::rows(entries)?;
    let marks = rows.iter().filter_map(|(_, row)| match row {
        Row::Cells { amount, .. } => decimal_mark(number_in(&remove_group_spaces(amount))),
        Row::Text(_) => None,
    });
    let marks: BTreeSet<char> = marks.collect();
    for (line, row) in rows {
        let (meter, price) = match row {
            Row::Cells { meter, amount, rest } => (sheet::meter_name(&meter), parse_cells(&amount, &rest, &marks)),
            Row::Text(entry) => {
                let entry = entry.replace('"', "");
                let entry = entry.trim_matches(is_separator);
                let (meter, price) = entry.split_once(is_separator).unwrap_or((entry, ""));
                let meter = sheet::meter_name(meter);
                // Skip blank lines, a header, and the `sep=;` line with which Excel declares its separator.
                if meter.is_empty() || (matches!(&*meter, "meter" | "sep") && prices.price_micros.is_empty()) {
                    continue;
                }
                (meter, parse_price(price))
            }
        };
        let (micros, currency) =
            price.map_err(|error| PriceError::InvalidPrice { line, meter: meter.clone(), error: Box::new(error) })?;
        match currency {
            Some(other) if !prices.currency.is_empty() && other != prices.currency => {
                return Err(PriceError::MixedCurrencies { meter, found: other, expected: prices.currency });
            }
            Some(currency) => prices.currency = currency,
            None => {}
        }
        if prices.price_micros.insert(meter.clone(), micros).is_some() {
            return Err(PriceError::Duplicate { meter });
        }
    }
    match prices.currency.is_empty() {
        true => Err(PriceError::NoCurrency),
        false => Ok(prices),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_common_price_list_formats() {
        for text in [
            "cpu-used=0.012EUR\ndisk=2",
            ",cpu-used,1.2E-02,EUR,checked\n,disk,2E+00,,estimate",
            "\u{feff}Price list 2027,,\r\n,,\r\nCurrency,Unit Price,METER\r\nEUR,0.012,CPU used\r\nEUR,2,Disk\r\n",
            "Our prices\nUnit\tMeter\tPrice (EUR)\ncore-hour\tcpu-used\t0,012\nGiB-hour\tdisk\t2,000",
            "Prices 2027;;\n0,012;EUR;cpu-used\n2;EUR;disk",
            "meter,price,currency\ncpu-used,0,012,EUR\ndisk,2,EUR",
            "sep=;\ncpu-used;\"0,012 €\";checked\ndisk;€2",
            "Meter;Price;Currency\r\nCPU_USED;0,012;eur\r\ndisk;2;EUR;\r\n\r\n",
            "# ours\ncpu-used\t0.012\tEUR # an hour\n\"disk\",\"2.0\",\"EUR\"",
        ] {
            let read = parse_price_list(text.lines()).unwrap();
            assert_eq!(
                (&read.currency[..], Vec::from_iter(read.price_micros.into_values())),
                ("EUR", vec![12_000, 2_000_000]),
                "{text}"
            );
        }
    }

    #[test]
    fn unambiguous_thousands_separators_are_read() {
        for text in ["1,234.50", "1.234,50", "1 234,5", "1\u{a0}234,50", "1'234.50"] {
            assert_eq!(parse_price_amount(text), Ok((1_234_500_000, None)), "{text}");
            let list = parse_price_list(format!("meter,price,currency\ndisk,\"{text}\",EUR").lines()).unwrap();
            assert_eq!(list.price_micros["disk"], 1_234_500_000, "{text}");
        }
        assert_eq!(parse_price_amount("1.234.567"), Ok((1_234_567_000_000, None)));
        let list = parse_price_list("disk;1,500;EUR\ntraffic;0.5;EUR".lines()).unwrap();
        assert_eq!(list.price_micros["disk"], 1_500_000_000);
    }

    #[test]
    fn a_misspelled_first_meter_is_not_skipped_as_a_title() {
        for text in ["dsk;1;EUR\ntraffic;2;EUR", "dsk=1\ntraffic=2EUR", "dsk 1\ntraffic 2 EUR"] {
            assert!(parse_price_list(text.lines()).unwrap().price_micros.contains_key("dsk"), "{text}");
        }
    }

    #[test]
    fn ambiguous_price_lists_are_rejected() {
        for (text, expected) in [
            ("disk=1EUR\ntraffic=1USD", "the same currency"),
            ("disk=1EUR\ndisk=2", "duplicate price"),
            ("disk=1", "missing currency"),
            ("disk=1,500EUR", "invalid amount"),
            ("disk=-1EUR", "invalid amount"),
            ("disk=0.0000001EUR", "six decimals"),
            ("disk=99999999999999999999EUR", "invalid amount"),
            ("disk=$1", "invalid amount"),
            ("meter,price\ndisk,1E-07,EUR", "line 2 (disk): invalid amount \"1E-07\""),
            ("disk,1E99,EUR", "invalid amount"),
            ("disk;1;euros;checked", "line 1 (disk): invalid currency \"euros\""),
            ("disk;€1 00", "invalid currency"),
            ("disk;1,500;EUR", "decimals or thousands"),
            ("disk;1.500;EUR\ntraffic;0,5;EUR", "line 1 (disk): invalid amount \"1.500\""),
            ("disk;12,34.5;EUR", "invalid amount"),
            ("meter;old price;new price\ndisk;1 EUR;2 EUR", "line 1: several columns"),
            ("1;2;disk;EUR", "line 1: several columns"),
            ("meter;currency;price\ndisk;EUR;", "line 2 (disk): invalid amount"),
            ("disk=1EUR,traffic=2EUR", "invalid currency"),
        ] {
            assert!(parse_price_list(text.lines()).unwrap_err().to_string().contains(expected), "{text}");
        }
    }
}
