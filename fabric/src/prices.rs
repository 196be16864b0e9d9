//! Parses amounts of money and price lists. A price list gives a unit price for each meter, which is a billable
//! quantity such as `cpu-used`.

mod sheet;
mod units;

use std::collections::{BTreeMap, BTreeSet};

use self::sheet::Row;
use crate::model::Meter;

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
    #[error(
        "line {line}: unclear title {title:?}: expected prices in whole units of one currency, such as \"Price (EUR)\""
    )]
    UnclearTitle { line: usize, title: String },
    #[error(
        "line {line}: invalid meter {text:?}: expected one of {names}",
        names = Meter::ALL.map(Meter::as_str).join(", ")
    )]
    InvalidMeter { line: usize, text: String },
    #[error("invalid unit {text:?}: the meter is billed in {expected}; convert the price to that unit")]
    WrongUnit { text: String, expected: &'static str },
    #[error("line {line}: \"$\" needs the code of a dollar or peso currency, such as USD, on any price")]
    UnclearDollar { line: usize },
    #[error("invalid currency {text:?}: expected a three-letter code, such as EUR")]
    InvalidCurrency { text: String },
    #[error("line {line} ({meter}): {error}")]
    InvalidPrice { line: usize, meter: String, error: Box<PriceError> },
    #[error("line {line}: all prices must use the same currency: {meter} is in {found}, the others in {expected}")]
    MixedCurrencies { line: usize, meter: String, found: String, expected: String },
    #[error("line {line}: duplicate price for {meter}")]
    Duplicate { line: usize, meter: String },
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

/// Whether a cell has a number such as `1.500E-04`, whose point cannot separate thousands.
fn is_scientific(cell: &str) -> bool {
    let number = number_in(cell);
    let exponent = cell.split_once(number).and_then(|(_, rest)| rest.strip_prefix(['e', 'E']));
    number.contains('.') && exponent.is_some_and(|it| it.starts_with(|c: char| c.is_ascii_digit() || "+-".contains(c)))
}

/// Whether a cell has a number such as `1.500`, which the list's other prices may contradict.
fn has_ambiguous_point(cell: &str) -> bool {
    ambiguous_mark(number_in(cell)) == Some('.') && !is_scientific(cell)
}

/// The decimal mark that a row's amount shows.
fn row_mark(row: &Row) -> Option<char> {
    match row {
        Row::Cells { amount, .. } if is_scientific(amount) => Some('.'),
        Row::Cells { amount, .. } => decimal_mark(number_in(&remove_group_spaces(amount))),
        // Here a comma may be a separator.
        Row::Text(text) => decimal_mark(number_in(text).trim_matches(',')).filter(|mark| *mark == '.'),
    }
}

/// Rewrites an ambiguous amount according to `marks`, the decimal marks in the list's other cells.
fn resolve_amount(cell: &str, separator: char, marks: &BTreeSet<char>) -> Result<String, PriceError> {
    let number = number_in(cell);
    match (ambiguous_mark(number), marks.contains(&'.'), marks.contains(&',')) {
        (Some(','), true, false) => Ok(cell.replacen(',', "", 1)),
        (Some(','), false, true) => Ok(cell.replacen(',', ".", 1)),
        // Spreadsheets use semicolons in locales where a point separates thousands.
        (Some('.'), false, _) if separator == ';' => Err(PriceError::AmbiguousAmount { text: number.to_owned() }),
        // A single point is never read as a thousands separator, which would multiply the price by 1,000.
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
/// Cell separators in order of precedence, since a comma may also be a decimal mark.
const SEPARATORS: [char; 3] = ['\t', ';', ','];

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
        let cell = if number.is_empty() { text.split(SEPARATORS).next().unwrap_or_default() } else { number };
        PriceError::InvalidAmount { text: cell.to_owned() }
    })?;
    let cells = rest.trim_start_matches(is_separator);
    let skipped = rest[..rest.len() - cells.len()].matches(SEPARATORS).count();
    // If the line holds a second `METER=PRICE`, treat the whole rest as the currency, so that it is rejected instead of
    // silently ignored.
    let cell = if cells.contains('=') { cells } else { cells.split(SEPARATORS).next().unwrap_or_default().trim() };
    let currency = match prefix.or(CURRENCY_SYMBOLS.into_iter().find(|(symbol, _)| cell == *symbol)) {
        Some((_, code)) if prefix.is_none() || cell.is_empty() || skipped > 0 => Some(code.to_owned()),
        None if cell.len() == 3 && cell.bytes().all(|byte| byte.is_ascii_alphabetic()) => Some(cell.to_uppercase()),
        None if cell.is_empty() || skipped > 1 => None,
        _ => return Err(PriceError::InvalidCurrency { text: cell.to_owned() }),
    };
    Ok((micros, currency))
}

/// Parses an amount's cell, which may have its own currency, and the cells in `rest`.
fn parse_cells(
    amount: &str,
    rest: &str,
    separator: char,
    marks: &BTreeSet<char>,
) -> Result<(u64, Option<String>), PriceError> {
    if amount.is_empty() {
        return Err(PriceError::InvalidAmount { text: String::new() });
    }
    let amount = resolve_amount(&remove_group_spaces(amount), separator, marks)?;
    parse_price(&format!("{amount};{rest}"))
}

/// Removes a `$` before or after an amount, and returns whether there was one.
fn strip_dollar(amount: &str) -> (&str, bool) {
    let stripped =
        amount.strip_prefix('$').or_else(|| amount.strip_suffix('$').filter(|it| !it.contains(char::is_alphabetic)));
    (stripped.map_or(amount, str::trim), stripped.is_some())
}

/// Parses entries such as `cpu-used=0.012EUR`, lines with a meter, amount and currency separated by spaces, or the
/// lines of a spreadsheet's export. `#` starts a comment.
pub fn parse_price_list<'a>(entries: impl Iterator<Item = &'a str>) -> Result<PriceList, PriceError> {
    let mut prices = PriceList::default();
    let rows = sheet::rows(entries)?;
    let marks: BTreeSet<char> = rows.iter().filter_map(|(_, row)| row_mark(row)).collect();
    let mut dollar_line = None;
    for (line, row) in rows {
        let (meter, price, has_dollar) = match row {
            Row::Cells { meter, amount, rest, separator } => {
                let (amount, has_dollar) = strip_dollar(&amount);
                (sheet::meter_name(&meter), parse_cells(amount, &rest, separator, &marks), has_dollar)
            }
            Row::Text(entry) => {
                let entry = entry.replace('"', "");
                let entry = entry.trim_matches(is_separator);
                let (meter, price) = entry.split_once(is_separator).unwrap_or((entry, ""));
                let meter = sheet::meter_name(meter);
                // Skip blank lines, a header, and the `sep=;` line with which Excel declares its separator.
                if meter.is_empty() || (matches!(&*meter, "meter" | "sep") && prices.price_micros.is_empty()) {
                    continue;
                }
                let (price, has_dollar) = strip_dollar(price.trim_start_matches(is_separator));
                (meter, parse_price(price), has_dollar)
            }
        };
        if !sheet::is_meter(&meter) {
            return Err(PriceError::InvalidMeter { line, text: meter });
        }
        dollar_line = dollar_line.or(has_dollar.then_some(line));
        let (micros, currency) =
            price.map_err(|error| PriceError::InvalidPrice { line, meter: meter.clone(), error: Box::new(error) })?;
        match currency {
            Some(other) if !prices.currency.is_empty() && other != prices.currency => {
                return Err(PriceError::MixedCurrencies { line, meter, found: other, expected: prices.currency });
            }
            Some(currency) => prices.currency = currency,
            None => {}
        }
        if prices.price_micros.insert(meter.clone(), micros).is_some() {
            return Err(PriceError::Duplicate { line, meter });
        }
    }
    if let Some(line) = dollar_line.filter(|_| !units::is_dollar(&prices.currency)) {
        return Err(PriceError::UnclearDollar { line });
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
            "Price list 2027,,\r\n,,\r\nCurrency,Unit Price,METER\r\nEUR,0.012,CPU used\r\nEUR,2,Disk\r\n",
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
            assert_eq!(parse_price_list(text.lines()), Err(PriceError::InvalidMeter { line: 1, text: "dsk".into() }));
        }
    }

    fn assert_disk_price(text: &str, micros: u64, currency: &str) {
        let list = parse_price_list(text.lines()).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!((list.price_micros["disk"], list.currency.as_str()), (micros, currency), "{text}");
    }

    fn assert_rejected(text: &str, expected: &str) {
        let error = parse_price_list(text.lines()).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    #[test]
    fn a_title_sets_only_an_iso_currency() {
        for title in ["Price excl. VAT (EUR)", "Price per CPU hour (EUR)", "NET price in EUR", "PRICE FOR ALL (€)"] {
            assert_disk_price(&format!("Meter,{title}\ndisk,2"), 2_000_000, "EUR");
        }
        assert_disk_price("SSD;disk;2;EUR", 2_000_000, "EUR");
        assert_rejected("meter,price excl. VAT\ndisk,2", "missing currency");
        assert_rejected("meter,price (EUR cents)\ndisk,5", "line 1: unclear title");
        assert_rejected("meter,price (EUR or USD)\ndisk,5", "line 1: unclear title");
    }

    #[test]
    fn a_unit_must_match_the_meter() {
        for meter in Meter::ALL {
            assert_eq!(units::check_unit(1, meter, meter.unit()), Ok(()));
        }
        assert_disk_price("meter,unit,price\ndisk,per GiB-hour,2 EUR\nrequests,million,1", 2_000_000, "EUR");
        assert_disk_price("meter,price,unit\ndisk,2,EUR", 2_000_000, "EUR");
        for row in ["disk,GiB-month", "requests,1000 requests", "requests,request", "traffic,TB"] {
            assert_rejected(&format!("meter,unit,price,currency\n{row},0.10,EUR"), "invalid unit");
            assert_rejected(&format!("{row},0.10,EUR"), "invalid unit");
        }
        assert_rejected("meter,price per month (EUR)\ndisk,2", "line 2 (disk): invalid unit");
    }

    #[test]
    fn titles_must_match_the_unit_of_the_meter() {
        assert_rejected("meter,Price per TB (EUR)\ntraffic,5", "invalid unit");
        for title in ["Price per 1000 requests", "Price per 1000", "Price/1k", "Price per request"] {
            assert_rejected(&format!("meter,{title} (EUR)\nrequests,5"), "invalid unit");
        }
        for header in ["meter,price,currency\n", ""] {
            assert_rejected(&format!("Prices in EUR cents\n{header}disk,10,EUR"), "line 1: unclear title");
            assert_rejected(&format!("Monthly prices\n{header}disk,10,EUR"), "line 1 (disk): invalid unit");
            assert_disk_price(&format!("Prices for year 2026/27\n{header}disk,2,EUR"), 2_000_000, "EUR");
        }
        assert_disk_price("meter,Price per hour or per million requests (EUR)\ndisk,2\nrequests,1", 2_000_000, "EUR");
    }

    #[test]
    fn a_point_between_semicolons_needs_evidence() {
        assert_rejected("meter;price;currency\nmachine;1.500;EUR\nrequests;2.000;EUR", "decimals or thousands");
        assert_rejected("disk;1.500;EUR", "decimals or thousands");
        for text in ["disk;1.500;EUR\ntraffic;0.012", "disk;1.500E+00;EUR", "disk,1.500,EUR", "disk=1.500EUR"] {
            assert_disk_price(text, 1_500_000, "EUR");
        }
    }

    #[test]
    fn an_unquoted_point_conflicts_with_a_decimal_comma() {
        for row in ["disk,1.500,EUR", "disk,1.500", "disk,€1.500"] {
            assert_rejected(&format!("{row}\ntraffic,\"0,5\",EUR"), "line 1 (disk): invalid amount \"1.500\"");
            assert_disk_price(&format!("{row}\ntraffic,0.5,EUR"), 1_500_000, "EUR");
        }
        for row in ["disk,1,5,EUR", "disk,1.5,EUR", "disk,1.500E+00,EUR"] {
            assert_disk_price(&format!("{row}\ntraffic,\"0,5\",EUR"), 1_500_000, "EUR");
        }
    }

    #[test]
    fn title_cell_and_symbol_must_state_one_currency() {
        for text in [
            "meter,Price (USD),currency\ndisk,2,EUR",
            "meter,Price (USD)\ndisk,€2",
            "meter,Price (USD)\ndisk,2 eur",
            "meter,price,currency\ndisk,€2,USD",
            "disk,€2,USD",
            "USD;2 €;disk",
        ] {
            let result = parse_price_list(text.lines());
            assert!(matches!(result, Err(PriceError::MixedCurrencies { .. })), "{text}: {result:?}");
        }
        for text in ["meter,Price (EUR),currency\ndisk,€2,eur", "disk;€2;all"] {
            assert_disk_price(text, 2_000_000, "EUR");
        }
    }

    #[test]
    fn a_year_in_a_title_row_is_not_a_count() {
        for header in ["meter,price,currency\n", ""] {
            let list = |title: &str| format!("{title}\n{header}disk,2,EUR\nrequests,1,EUR");
            for title in [
                "Price list 2027 (hourly rates)",
                "Prices 2027 per GiB-hour",
                "Price list Jan/2027",
                "Prices 2026 / 2027",
            ] {
                assert_disk_price(&list(title), 2_000_000, "EUR");
            }
            for title in ["Prices per 2000", "Prices for 2000 requests", "Price/2048 GiB", "Prices 2027 per month"] {
                assert_rejected(&list(title), "invalid unit");
            }
        }
    }

    #[test]
    fn a_dollar_sign_needs_a_stated_currency() {
        assert_disk_price("meter,price,currency\ndisk,\"$1,234.50\",USD", 1_234_500_000, "USD");
        assert_disk_price("disk=$0.05\ntraffic=1CAD", 50_000, "CAD");
        assert_rejected("traffic=1EUR\ndisk=$1", "line 2: \"$\" needs");
    }

    #[test]
    fn notes_may_contain_hashes_and_line_breaks() {
        for text in [
            "note,meter,price,currency\nplan #1,disk,2,EUR",
            "plan #1,disk,2,EUR",
            "#,meter,price,currency\n1,disk,2,EUR",
            "#,meter,price,currency\ndisk,2,EUR",
            "meter,note,price,currency\ndisk,\"two\n\"\"lines\"\" #1\",2,EUR",
            "meter,price,currency # ours\n#disk,1,EUR\ndisk,2,EUR # new, \"lower",
            "traffic,1,EUR,\"unclosed\ndisk,2,EUR",
        ] {
            assert_disk_price(text, 2_000_000, "EUR");
        }
    }

    #[test]
    fn an_invalid_meter_is_reported_with_its_line() {
        assert_rejected("meter,note,price\ndisk,\"a\nb\",2 EUR\nTotal,,2", "line 4: invalid meter \"total\"");
        assert_rejected("meter,price\n,1 EUR\n,2 EUR", "line 2: invalid meter \"\"");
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
            ("disk=$1", "such as USD"),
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
