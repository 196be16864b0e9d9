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
const PERIOD_ADJECTIVES: &str = "daily weekly monthly quarterly yearly annual";
const YEAR_PARTS: &str = "jan january feb february mar march apr april may jun june jul july aug august sep sept \
    september oct october nov november dec december q1 q2 q3 q4 h1 h2";
/// Words that make the number before them a count.
const COUNTED_UNITS: &str = "request requests req gib gibh hour hours hr hrs h";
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

/// Whether a title names a fraction or multiple of a currency.
pub(super) fn is_scaled(title: &str) -> bool {
    title.contains('¢') || words(&title.to_lowercase()).any(|word| is_in(SCALES, word))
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
    (codes.len() <= 1 && !is_scaled(title)).then(|| codes.concat())
}

/// The currency of a cell that holds only a code or a symbol.
fn cell_currency(cell: &str) -> Option<String> {
    let code = cell.to_ascii_uppercase();
    match super::CURRENCY_SYMBOLS.into_iter().find(|(symbol, _)| cell == *symbol) {
        Some((_, code)) => Some(code.to_owned()),
        None => (is_currency(&code) && (cell == code || !is_in(WORD_CODES, &code))).then_some(code),
    }
}

/// Rejects a row that states several currencies, around its `amount` or in `cells`.
pub(super) fn check_currencies(line: usize, meter: &str, amount: &str, cells: &[&str]) -> Result<(), PriceError> {
    let affixes = amount.split(|c: char| c.is_ascii_digit()).map(str::trim);
    let mut stated = cells.iter().copied().filter_map(cell_currency).chain(affixes.filter_map(cell_currency));
    let Some(expected) = stated.next() else { return Ok(()) };
    match stated.find(|code| *code != expected) {
        Some(found) => Err(PriceError::MixedCurrencies { line, meter: meter.to_owned(), found, expected }),
        None => Ok(()),
    }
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

/// The factors after each `per` or `/` of a title. A slash after a digit is part of a date.
fn divisors(title: &str) -> Vec<Vec<String>> {
    let mut text = String::from(" ");
    for character in title.to_lowercase().chars() {
        match character {
            '/' if !text.trim_end().ends_with(|c: char| c.is_ascii_digit()) => text.push_str(" per "),
            '_' | '(' | '[' | '-' => text.push(' '),
            _ => text.push(character),
        }
    }
    text.split(" per ").skip(1).map(factors).collect()
}

/// Whether a title states a size or a count that differs from the meter's unit.
fn has_other_quantity(meter: Meter, title: &str) -> bool {
    let (all, divisors, is_requests) = (factors(title), divisors(title), meter == Meter::Requests);
    let is_count = |it: &str| it.starts_with(|c: char| c.is_ascii_digit()) || is_in("k hundred thousand billion", it);
    // One title may list the units of several meters, so a count of requests concerns only that meter.
    let is_wrong_count = |factors: &[String]| match factors {
        [count, ..] if !is_count(count) => false,
        [count, unit, ..] if unit == "request" => is_requests && count != "1000000",
        [_, unit, ..] if is_in("gib hour core", unit) => !is_requests,
        [count, ..] => !is_requests || count != "1000000",
        [] => false,
    };
    let has = |factor: &str| all.iter().any(|it| it == factor);
    let is_per_request = divisors.iter().any(|it| it.first().is_some_and(|first| first == "request"));
    (meter.unit().starts_with("GiB") && all.iter().any(|it| is_in(OTHER_SIZES, it)))
        || (is_requests && is_per_request && !has("1000000"))
        || divisors.iter().any(|it| is_wrong_count(it.as_slice()))
        || all.windows(2).any(|pair| is_in("request gib hour", &pair[1]) && is_wrong_count(pair))
}

/// Rejects a column title that contradicts the meter's unit, such as `Price per month` or `Price per TB`.
pub(super) fn check_title(line: usize, meter: Meter, title: &str) -> Result<(), PriceError> {
    let is_period = |it: &String| is_in(OTHER_PERIODS, it) || is_in(PERIOD_ADJECTIVES, it);
    if (meter.unit().ends_with("Hours") && factors(title).iter().any(is_period)) || has_other_quantity(meter, title) {
        return Err(wrong_unit(line, meter, title));
    }
    Ok(())
}

/// Whether lowercase text without spaces is a year or a date, such as `2027`, `2026/27` or `jan/2027`.
fn is_date(text: &str) -> bool {
    let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
    !text.starts_with('/')
        && words(text).any(|word| word.len() == 4 && word.starts_with("20"))
        && words(text).all(|word| is_number(word) || is_in(YEAR_PARTS, word))
}

/// Replaces the dates in a title row, so that they are not read as counts. `per 2000 requests` has no date.
fn mask_dates(title: &str) -> String {
    let title = title.to_lowercase();
    let tokens: Vec<&str> = title.split_whitespace().collect();
    let is_count = |at: usize| {
        let is_divisor = match tokens[..at] {
            [.., before, "/"] => !is_date(before) && !is_in(YEAR_PARTS, before),
            [.., before] => before.ends_with('/') || words(before).last() == Some("per"),
            [] => false,
        };
        let next = tokens.get(at + 1).and_then(|next| next.split(|c: char| !c.is_alphanumeric()).next());
        is_divisor || next.is_some_and(|next| is_in(COUNTED_UNITS, next))
    };
    // The replacement ends with a digit, so that `divisors` still reads a slash after it as part of the date.
    let mask = |at: usize| if is_date(tokens[at]) && !is_count(at) { "date0" } else { tokens[at] };
    (0..tokens.len()).map(mask).collect::<Vec<_>>().join(" ")
}

/// Like [`check_title`] for a title row, in which a period may also be part of a date, as in `Prices for year 2027`.
pub(super) fn check_title_row(line: usize, meter: Meter, title: &str) -> Result<(), PriceError> {
    let has_period = factors(title).iter().any(|it| is_in(PERIOD_ADJECTIVES, it))
        || divisors(title).iter().any(|divisor| divisor.iter().take(2).any(|it| is_in(OTHER_PERIODS, it)));
    if (meter.unit().ends_with("Hours") && has_period) || has_other_quantity(meter, &mask_dates(title)) {
        return Err(wrong_unit(line, meter, title));
    }
    Ok(())
}
