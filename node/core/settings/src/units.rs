//! Parsers for user input: sizes, cores, durations, `K=V`, published ports and addresses. Pure; the inverse of
//! `fabric::human`.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use fabric::limits::RESERVED_PORTS;
use fabric::model::{Domain, VolumeMount, normalize_route};
use smartnode_api_types::client::ADMIN_PORT;
use smartnode_api_types::types::{Attachment, Protocol, Publish};
use thiserror::Error;

/// Port of the fabric (UDP).
pub const FABRIC_PORT: u16 = 7420;

#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("invalid value {value:?}: expected {what}")]
pub struct ParseValueError {
    value: String,
    what: String,
}

fn parse_error(text: &str, what: &'static str) -> ParseValueError {
    ParseValueError { value: text.chars().take(80).collect(), what: what.to_owned() }
}

/// Splits `1.5GiB` into the number in thousandths (1500) and the unit. Allows at most three decimals, so that nothing
/// is rounded.
fn number_and_unit(text: &str) -> Option<(u128, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    if whole.is_empty() || decimals.is_empty() || decimals.len() > 3 || whole.len() > 15 {
        return None;
    }
    let thousandths = format!("{decimals:0<3}").parse::<u128>().ok()?;
    Some((whole.parse::<u128>().ok()? * 1000 + thousandths, unit))
}

/// Parses a size: `256MiB`, `1.5GiB`, `512m`, `1g`, `1Gi` or `4096` (bytes). Rejects `1MB`, which could be decimal or
/// binary.
pub fn parse_size(text: &str) -> Result<u64, ParseValueError> {
    let invalid = || parse_error(text, "a size such as 256MiB, 512m or 1.5GiB, or a number of bytes");
    let (thousandths, unit) = number_and_unit(text).ok_or_else(invalid)?;
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "ki" | "kib" => 10,
        "m" | "mi" | "mib" => 20,
        "g" | "gi" | "gib" => 30,
        "t" | "ti" | "tib" => 40,
        _ => return Err(invalid()),
    };
    let scaled = thousandths << shift;
    if scaled % 1000 != 0 && shift == 0 {
        return Err(invalid());
    }
    u64::try_from(scaled / 1000).map_err(|_| invalid())
}

/// Parses a network rate (`20Mbit`, `1.5Gbit/s`) into bytes per second. `off` is zero.
pub fn parse_bit_rate(text: &str) -> Result<u64, ParseValueError> {
    if text == "off" {
        return Ok(0);
    }
    let invalid = || parse_error(text, "a rate such as 20Mbit, from 1Mbit to 1000Gbit, or \"off\"");
    let (thousandths, unit) = number_and_unit(text).ok_or_else(invalid)?;
    let kilobits = match unit.trim().to_ascii_lowercase().as_str() {
        "mbit" | "mbit/s" => thousandths,
        "gbit" | "gbit/s" => thousandths * 1000,
        _ => return Err(invalid()),
    };
    if (1_000..=1_000_000_000).contains(&kilobits) { Ok(kilobits as u64 * 125) } else { Err(invalid()) }
}

/// Parses a core count (`0.5`, `2`, `500m`) with at most three decimals into millicores.
pub fn parse_cpu(text: &str) -> Result<u32, ParseValueError> {
    let invalid = || parse_error(text, "a number of cores such as 0.5, 2 or 500m");
    let (thousandths, unit) = number_and_unit(text).ok_or_else(invalid)?;
    let millis = match unit {
        "" => thousandths,
        "m" if thousandths % 1000 == 0 => thousandths / 1000,
        _ => return Err(invalid()),
    };
    u32::try_from(millis).map_err(|_| invalid())
}

/// Parses a duration such as `500ms`, `30s`, `1h30m` or `2d`.
///
/// # Errors
/// Fails if a unit is missing or unknown, or the duration exceeds a hundred years.
pub fn parse_duration(text: &str) -> Result<Duration, ParseValueError> {
    let invalid = || parse_error(text, "a duration such as 500ms, 30s, 10m, 1h30m or 2d");
    let mut rest = text;
    let mut millis: u128 = 0;
    while !rest.is_empty() {
        let (thousandths, tail) = number_and_unit(rest).ok_or_else(invalid)?;
        let end = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let unit: u128 = match &tail[..end] {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            _ => return Err(invalid()),
        };
        millis += thousandths * unit / 1000;
        rest = &tail[end..];
    }
    if text.is_empty() || millis > 36_500 * 86_400_000 {
        return Err(invalid());
    }
    Ok(Duration::from_millis(millis as u64))
}

/// Parses `KEY=VALUE`. The value may be empty or contain `=`.
///
/// # Errors
/// Fails if the `=` is missing or the key is empty.
pub fn parse_key_value(text: &str) -> Result<(String, String), ParseValueError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(parse_error(text, "KEY=VALUE")),
    }
}

/// Parses an ingress route: `shop.example.org`, `shop.example.org/api` or `shop.example.org=8080`.
///
/// # Errors
/// For an invalid host name, path or option, or a port outside 1 to 65535.
pub fn parse_domain(text: &str) -> Result<String, ParseValueError> {
    if Domain::parse(text).is_none() && !Domain::has_invalid_path(text) {
        return Err(parse_error(
            text,
            "a domain such as shop.example.org, shop.example.org/api or shop.example.org=8080",
        ));
    }
    normalize_route(text).map(|route| route.to_string()).map_err(|error| ParseValueError {
        value: error.value.trim_matches('"').replace("\\\"", "\""),
        what: error.rule.to_string(),
    })
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// `8000` or `8000-8009`.
fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let ports = parse_port(first)?..=parse_port(last)?;
    (!ports.is_empty()).then_some(ports)
}

/// The published ports from one argument. The alias hides the `Vec` from clap, which would treat it as multiple
/// arguments.
pub type Ports = Vec<Publish>;

/// Parses a port mapping: `8080:80`, `127.0.0.1:8080:80`, `[::1]:8080:80` or `8000-8009:8000-8009`, optionally followed
/// by `/tcp`, `/udp` or `/proxy`, and by the option `no-dnat`, as in `/no-dnat` or `/udp,no-dnat`.
///
/// # Errors
/// Fails on any other format, ranges of different lengths, a port outside 1 to 65535, or a host port that is reserved
/// on every node.
pub fn parse_publish(text: &str) -> Result<Ports, ParseValueError> {
    let invalid =
        || parse_error(text, "a port mapping such as 8080:80, 127.0.0.1:8080:80, 53:53/udp or 8000-8009:8000-8009");
    let stripped = text.strip_suffix("/no-dnat").or_else(|| text.strip_suffix(",no-dnat"));
    let (mapping, no_dnat) = (stripped.unwrap_or(text), stripped.is_some());
    let (rest, protocol) = match mapping.rsplit_once('/') {
        Some((rest, "tcp")) => (rest, Protocol::Tcp),
        Some((rest, "udp")) => (rest, Protocol::Udp),
        Some((rest, "proxy")) => (rest, Protocol::Proxy),
        _ => (mapping, Protocol::Tcp),
    };
    let (rest, machine) = rest.rsplit_once(':').ok_or_else(invalid)?;
    let (ip, host) = match rest.rsplit_once(':') {
        Some((ip, host)) => {
            let bare = ip.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(ip);
            let ip: IpAddr = bare.parse().map_err(|_| invalid())?;
            (Some(ip.to_string()), host)
        }
        None => (None, rest),
    };
    let (host, machine) = parse_port_range(host).zip(parse_port_range(machine)).ok_or_else(invalid)?;
    if host.len() != machine.len() {
        return Err(invalid());
    }
    if RESERVED_PORTS.iter().any(|port| host.contains(port)) {
        return Err(parse_error(text, "a host port other than 22, 7420 and 7421, which are reserved on every node"));
    }
    let each = |(host_port, machine_port)| Publish { ip: ip.clone(), host_port, machine_port, protocol, no_dnat };
    Ok(host.zip(machine).map(each).collect())
}

/// Parses a volume mount: `data:/srv`, `data:/srv:ro` or `data-#:/srv`.
///
/// # Errors
/// For any other format, including host directories.
pub fn parse_volume(text: &str) -> Result<String, ParseValueError> {
    if VolumeMount::parse(text).is_some_and(|mount| mount.volume().is_some() || mount.is_per_replica()) {
        return Ok(text.to_owned());
    }
    let what = if text.contains(':') && text.starts_with(['/', '.', '~']) {
        "a named volume (NAME:/PATH), not a host directory; copy files in with `smartnode machine cp`, or share a \
         node's directory with `smartnode volume create NAME --host-path`"
    } else {
        "a volume as NAME:/PATH or NAME:/PATH:ro"
    };
    Err(parse_error(text, what))
}

/// Parses a network with optional addresses: `lan`, `lan:10.0.0.7` or `lan:10.0.0.7,fd00::7`.
///
/// # Errors
/// For a missing name or invalid addresses.
pub fn parse_attachment(text: &str) -> Result<Attachment, ParseValueError> {
    let invalid = || parse_error(text, "a network as NAME or NAME:ADDRESS[,ADDRESS]");
    let (network, addresses) = match text.split_once(':') {
        Some((network, addresses)) => (network, addresses.split(',').map(str::to_owned).collect()),
        None => (text, Vec::new()),
    };
    let all_valid = |addresses: &[String]| addresses.iter().all(|text| text.parse::<IpAddr>().is_ok());
    if network.is_empty() || !all_valid(&addresses) {
        return Err(invalid());
    }
    Ok(Attachment { network: network.to_owned(), addresses })
}

/// Parses `8080:80` or `80` into (local port, machine port). Local port 0 picks a free one.
///
/// # Errors
/// For any other format, or a machine port outside 1 to 65535.
pub fn parse_forward(text: &str) -> Result<(u16, u16), ParseValueError> {
    let invalid = || parse_error(text, "PORT or LOCAL:PORT");
    match text.split_once(':') {
        Some((local, remote)) => Ok((local.parse().map_err(|_| invalid())?, parse_port(remote).ok_or_else(invalid)?)),
        None => parse_port(text).map(|port| (port, port)).ok_or_else(invalid),
    }
}

/// Normalizes a peer address such as `n1:7420`, `n1`, `10.0.0.1`, `[::1]:7420` or `http://n1:7420/` to `HOST:PORT`.
///
/// # Errors
/// Fails if the host or port is invalid, or the address is a node's admin URL.
pub fn parse_peer(text: &str) -> Result<String, ParseValueError> {
    let invalid = || parse_error(text, "a node address as HOST, HOST:PORT or [IPV6]:PORT");
    let typed = text.trim_matches(|c: char| c.is_whitespace() || c == ',');
    let (scheme, address) = typed.split_once("://").unwrap_or(("", typed));
    let address = address.trim_end_matches('/');
    if address.contains('%') {
        // Pass IPv6 addresses with a zone ID to the resolver unchanged.
        return Ok(address.to_owned());
    }
    let bare = address.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(address);
    let (host, port) = match address.rsplit_once(':') {
        // Without brackets, treat the part after the last colon as a port only if the rest is a complete IPv6 address
        // or has no colon.
        Some((host, port)) if !host.contains(':') || host.ends_with(']') || host.parse::<Ipv6Addr>().is_ok() => {
            (host, port.parse::<u16>().map_err(|_| invalid())?)
        }
        _ => (bare, FABRIC_PORT),
    };
    if port == ADMIN_PORT && scheme.starts_with("http") {
        return Err(parse_error(text, "a node's cluster address (UDP port 7420), not its admin URL"));
    }
    let host = host.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(host);
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, port).to_string());
    }
    let is_name = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    if host.is_empty() || !host.chars().all(is_name) || port == 0 {
        return Err(invalid());
    }
    Ok(format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn no_dnat_follows_the_protocol() {
        for text in ["5432:5432/no-dnat", "[::1]:53:53/udp,no-dnat"] {
            let port = parse_publish(text).unwrap().remove(0);
            assert!(port.no_dnat && port.to_string() == text, "{text}");
        }
        assert!(parse_publish("80:80/sctp,no-dnat").is_err());
    }

    #[test]
    fn bit_rates_need_a_unit_and_have_limits() {
        assert_eq!(["off", "1Mbit", "1.5gbit/s"].map(parse_bit_rate), [Ok(0), Ok(125_000), Ok(187_500_000)]);
        for text in ["", "20", "20MB", "0Mbit", "0.9Mbit", "-1Mbit", "1001Gbit", "999999999999999Gbit"] {
            assert!(parse_bit_rate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_common_notations() {
        assert_eq!(parse_size("256MiB"), Ok(256 << 20));
        assert_eq!(parse_size("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_size("4096"), Ok(4096));
        for half in ["512m", "512M", "512Mi", "0.5g", "512 MiB"] {
            assert_eq!(parse_size(half), Ok(512 << 20), "{half}");
        }
        assert_eq!(parse_cpu("0.5"), Ok(500));
        assert_eq!(parse_cpu("2"), Ok(2000));
        assert_eq!(parse_cpu("500m"), Ok(500));
        assert_eq!(parse_duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_key_value("A=b=c"), Ok(("A".into(), "b=c".into())));
        assert_eq!(parse_forward("80"), Ok((80, 80)));
        assert_eq!(parse_forward("0:80"), Ok((0, 80)));
        assert_eq!(parse_publish("8080:80/tcp").unwrap(), [Publish::new(8080, 80)]);
        let all = |text| parse_publish(text).unwrap().iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        for text in ["8080:80", "127.0.0.1:8080:80", "[::1]:53:53/udp"] {
            assert_eq!(all(text), text);
        }
        assert_eq!(all("5000-5002:6000-6002/udp"), "5000:6000/udp 5001:6001/udp 5002:6002/udp");
        assert_eq!(parse_volume("data:/srv:ro").as_deref(), Ok("data:/srv:ro"));
    }

    #[test]
    fn peer_addresses_are_normalized() {
        for (typed, address) in [
            ("n1", "n1:7420"),
            ("n1.lab:7430", "n1.lab:7430"),
            (" http://n1:7420/ ", "n1:7420"),
            ("10.0.0.1:7420,", "10.0.0.1:7420"),
            ("10.0.0.1", "10.0.0.1:7420"),
            ("[::1]:7430", "[::1]:7430"),
            ("[::1]", "[::1]:7420"),
            ("::1", "[::1]:7420"),
            ("2001:db8::1", "[2001:db8::1]:7420"),
            ("fe80::1:7430", "[fe80::1]:7430"),
        ] {
            assert_eq!(parse_peer(typed).as_deref(), Ok(address), "{typed}");
        }
        for bad in ["", " ", ":7420", "n1:", "n1:x", "n1:70000", "n1:0", "n1/x", "n 1", "a,b", "[::1", "sn1-x y"] {
            assert!(parse_peer(bad).is_err(), "{bad}");
        }
        assert!(parse_peer("https://n1:7421").unwrap_err().to_string().contains("admin URL"));
    }

    #[test]
    fn ambiguous_or_invalid_values_are_rejected() {
        for bad in ["", "MiB", "1MB", "1.2345GiB", "-1", "1 2", "0.5", "99999999999999TiB"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
        for bad in ["", "5", "1y", "s", "1h30", "999999999999d"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        for bad in ["", "x", "1.0001", "0.5c", "0.5m"] {
            assert!(parse_cpu(bad).is_err(), "{bad}");
        }
        for bad in ["", "80", "0:80", "80:0", "x:80:80", "1:2:3:4", "70000:80", "53:53/sctp", "1-2:1-3", "2-1:2-1"] {
            assert!(parse_publish(bad).is_err(), "{bad}");
        }
        for port in RESERVED_PORTS {
            assert!(parse_publish(&format!("{port}:80")).unwrap_err().to_string().contains("reserved"));
        }
        for bad in ["data", "/data", "data:srv", "data:/srv:rx", "Data:/srv", "/dev/sda:/srv"] {
            assert!(parse_volume(bad).is_err(), "{bad}");
        }
        assert!(parse_volume("./data:/srv").unwrap_err().to_string().contains("not a host directory"));
        assert!(parse_key_value("novalue").unwrap_err().to_string().contains("novalue"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in ".{0,40}") {
            let _ = (parse_size(&text), parse_cpu(&text), parse_duration(&text), parse_key_value(&text), parse_publish(&text), parse_forward(&text));
            let _ = parse_peer(&text);
        }

        #[test]
        fn formatted_values_round_trip(bytes in 0u64..1_000_000_000_000_000, millis in 0u64..=3_153_600_000_000, key in "[a-z]{1,9}", value in ".{0,9}") {
            prop_assert_eq!(parse_size(&bytes.to_string()), Ok(bytes));
            prop_assert_eq!(parse_duration(&format!("{millis}ms")), Ok(Duration::from_millis(millis)));
            prop_assert_eq!(parse_key_value(&format!("{key}={value}")), Ok((key, value)));
        }
    }
}
