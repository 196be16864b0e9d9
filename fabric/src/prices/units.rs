//! Recognizes currencies and billing units in the titles and cells of a price list.

use super::{PriceError, remove_group_spaces};
use crate::model::Meter;

const ISO_4217_CODES: &str = "\
    AED AFN ALL AMD ANG AOA ARS AUD AWG AZN BAM BBD BDT BGN BHD BIF BMD BND BOB BOV BRL BSD BTN \
    BWP BYN BZD CAD CDF CHE CHF CHW CLF CLP CNY COP COU CRC CUC CUP CVE CZK DJF DKK DOP DZD EGP \
    ERN ETB EUR FJD FKP GBP GEL GHS GIP GMD GNF GTQ GYD HKD HNL HRK HTG HUF IDR ILS INR IQD IRR \
    ISK JMD JOD JPY KES KGS KHR KMF KPW KRW KWD KYD KZT LAK LBP LKR LRD LSL LYD MAD MDL MGA MKD \
    MMK MNT MOP MRU MUR MVR MWK MXN MXV MYR MZN NAD NGN NIO NOK NPR NZD OMR PAB PEN PGK PHP PKR \
    PLN PYG QAR RON RSD RUB RWF SAR SBD SCR SDG SEK SGD SHP SLE SLL SOS SRD SSP STN SVC SYP SZL \
    THB TJS TMT TND TOP TRY TTD TWD TZS UAH UGX USD USN UYI UYU UYW UZS VED VES VND VUV WST XAF \
    XAG XAU XBA XBB XBC XBD XCD XCG XDR XOF XPD XPF XPT XSU XUA YER ZAR ZMW ZWG ZWL";
/// Currencies that are written with `$`.
const DOLLAR_CODES: &str = "ARS AUD BBD BMD BND BRL BSD BZD CAD CLP COP CUP DOP FJD GYD HKD JMD KYD LRD MXN NAD NZD \
    SBD SGD SRD TTD TWD USD UYU XCD";
/// Codes that are also common words. In a title, they count only in parentheses.
const WORD_CODES: &str = "ALL TOP TRY";
/// Words for a fraction or multiple of a currency.
const SCALES: &str = "cent cents ct cts eurocent eurocents pence rappen millicents micros thousands keur teur kusd";
const OTHER_PERIODS: &str = "second sec minute min day week month mo year yr";
const OTHER_SIZES: &str = "byte kb kib mb mib gb tb tib";

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|it| it == word)
}

pub(super) fn is_currency(code: &str) -> bool {
    is_in(ISO_4217_CODES, code)
}

pub(super) fn is_dollar(code: &str) -> bool {
    is_in(DOLLAR_CODES, code)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// The currency that a column's title names, or an empty string. `None` if it names several, or a unit such as cents.
pub(super) fn title_currency(title: &str) -> Option<String> {
    let is_code = |word: &&str| is_currency(word) && (!is_in(WORD_CODES, word) || title.contains(&format!("({word})")));
    let symbols = super::CURRENCY_SYMBOLS.into_iter().filter(|(symbol, _)| title.contains(*symbol));
    let mut codes: Vec<&str> = words(title).filter(is_code).collect();
    for (_, code) in symbols {
        codes.push(code);
    }
    codes.dedup();
    let is_scaled = title.contains('¢') || words(&title.to_lowercase()).any(|word| is_in(SCALES, word));
    (codes.len() <= 1 && !is_scaled).then(|| codes.concat())
}

/// The factors of a unit in one spelling, such as `gib` and `hour`.
fn factors(unit: &str) -> Vec<String> {
    let text = remove_group_spaces(unit).replace([',', '.'], "");
    let mut factors = Vec::new();
    for word in words(&text).filter(|word| !is_currency(word)) {
        let word = word.to_lowercase();
        let spelling = match word.strip_suffix('s').filter(|stem| stem.len() > 1).unwrap_or(word.as_str()) {
            "per" | "a" | "an" | "1" | "one" | "machine" | "instance" | "vm" => "",
            "h" | "hr" | "hourly" => "hour",
            "cpu" | "vcpu" => "core",
            "gibh" => "gib hour",
            "million" | "mio" | "m" | "1m" => "1000000",
            "req" => "request",
            other => other,
        };
        factors.extend(spelling.split_whitespace().map(str::to_owned));
    }
    factors
}

/// Whether a cell without a column title is a unit, and not a note or an amount.
pub(super) fn is_unit(cell: &str) -> bool {
    let is_measure = |it: &String| is_in(OTHER_PERIODS, it) || is_in(OTHER_SIZES, it) || is_in("gib hour request", it);
    let is_known = |it: &String| is_measure(it) || it == "core" || it.bytes().all(|byte| byte.is_ascii_digit());
    let factors = factors(cell);
    !cell.contains(['€', '£', '$'])
        && !words(cell).any(is_currency)
        && factors.iter().any(is_measure)
        && factors.iter().all(is_known)
}

fn wrong_unit(line: usize, meter: Meter, text: &str) -> PriceError {
    let error = PriceError::WrongUnit { text: text.to_owned(), expected: meter.unit() };
    PriceError::InvalidPrice { line, meter: meter.as_str().to_owned(), error: Box::new(error) }
}

/// Rejects a unit that contradicts the meter's. A part of it, such as `hour` for `GiB-hour`, does not.
pub(super) fn check_unit(line: usize, meter: Meter, unit: &str) -> Result<(), PriceError> {
    let (found, expected) = (factors(unit), factors(meter.unit()));
    let is_per_request = found == ["request"];
    if is_per_request || found.iter().any(|factor| !expected.contains(factor)) {
        return Err(wrong_unit(line, meter, unit));
    }
    Ok(())
}

/// Rejects a title such as `Price per month` for a meter that is billed by the hour.
pub(super) fn check_period(line: usize, meter: Meter, title: &str) -> Result<(), PriceError> {
    let is_period = |it: &String| is_in(OTHER_PERIODS, it) || is_in("daily weekly monthly yearly annual", it);
    if meter.unit().ends_with("Hours") && factors(title).iter().any(is_period) {
        return Err(wrong_unit(line, meter, title));
    }
    Ok(())
}
