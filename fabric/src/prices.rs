//! Parses amounts of money and price lists. A price list gives a unit price for each meter, which is a billable
//! quantity such as `cpu-used`.

use std::collections::BTreeMap;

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

/// Parses `12`, `0.5`, `0,012` or `12.50 EUR` into millionths and an optional currency.
pub fn parse_price_amount(text: &str) -> Result<(u64, Option<String>), PriceError> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let currency = Some(text[number.len()..].to_ascii_uppercase()).filter(|currency| !currency.is_empty());
    let (whole, fraction) = number.trim().split_once(['.', ',']).unwrap_or((number.trim(), ""));
    // Reject "1,500", where the comma could be a decimal or a thousands separator.
    let is_ambiguous = number.contains(',') && fraction.len() == 3 && whole != "0";
    let digits = format!("{whole}{fraction:0<6}");
    let is_valid = !whole.is_empty() && fraction.len() <= 6 && digits.bytes().all(|byte| byte.is_ascii_digit());
    match digits.parse() {
        Ok(micros) if is_valid && !is_ambiguous && currency.as_ref().is_none_or(|it| it.len() == 3) => {
            Ok((micros, currency))
        }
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

/// Parses entries such as `cpu-used=0.012EUR`, or file lines with a meter, amount and currency separated by spaces,
/// `=`, `;` or `,`. `#` starts a comment, and a first line that starts with `meter` is a header.
pub fn parse_price_list<'a>(entries: impl Iterator<Item = &'a str>) -> Result<PriceList, PriceError> {
    let mut prices = PriceList::default();
    for (line, entry) in (1..).zip(entries) {
        let entry = entry.split('#').next().unwrap_or_default().replace('"', "");
        let entry = entry.trim_matches(is_separator);
        let (meter, price) = entry.split_once(is_separator).unwrap_or((entry, ""));
        let meter = meter.to_ascii_lowercase().replace('_', "-");
        // Skip blank lines, the header, and the `sep=;` line with which Excel declares its separator.
        if meter.is_empty() || (matches!(&*meter, "meter" | "sep") && prices.price_micros.is_empty()) {
            continue;
        }
        let (micros, currency) = parse_price(price).map_err(|error| PriceError::InvalidPrice {
            line,
            meter: meter.clone(),
            error: Box::new(error),
        })?;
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
            ("disk;€1 000", "invalid currency"),
            ("disk=1EUR,traffic=2EUR", "invalid currency"),
        ] {
            assert!(parse_price_list(text.lines()).unwrap_err().to_string().contains(expected), "{text}");
        }
    }
}
