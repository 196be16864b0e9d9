//! Header names and values in route options.

use crate::reason;
use crate::reason::Reason;

/// Changing one of these would corrupt the response or the client's connection.
const FRAMING_HEADERS: &str =
    "connection content-encoding content-length keep-alive proxy-connection te trailer transfer-encoding upgrade";

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_framing(name: &str) -> bool {
    FRAMING_HEADERS.split(' ').any(|framing| framing.eq_ignore_ascii_case(name))
}

pub(super) fn parse_header(text: &str) -> Result<(String, String), Reason> {
    let (name, value) = text.split_once(':').ok_or(reason!(RouteHeader))?;
    if !is_name(name) || !value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        return Err(reason!(RouteHeader));
    }
    if is_framing(name) {
        return Err(reason!(RouteFramingHeader));
    }
    Ok((name.to_owned(), value.trim().to_owned()))
}

/// Machines rely on `X-Smartnode-*` for the identity of a logged-in user. CGI servers read `_` as `-`.
fn check_request_name(name: &str) -> Result<(), Reason> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    match name.as_str() {
        _ if is_framing(&name) => Err(reason!(RouteFramingHeader)),
        "expect" | "http2-settings" => Err(reason!(RouteFramingHeader)),
        _ if name.starts_with("x-smartnode-") => Err(reason!(RouteReservedHeader)),
        _ => Ok(()),
    }
}

pub(super) fn parse_request_header(text: &str) -> Result<(String, String), Reason> {
    let (name, value) = parse_header(text)?;
    check_request_name(&name)?;
    let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte);
    if name.eq_ignore_ascii_case("host") && (value.is_empty() || !value.bytes().all(is_host)) {
        return Err(reason!(RouteHostHeader));
    }
    Ok((name, value))
}

/// Parses the name of a request header, and returns it in lower case.
pub(super) fn parse_name(name: &str) -> Result<String, Reason> {
    if !is_name(name) || name.eq_ignore_ascii_case("host") {
        return Err(reason!(RouteHeaderName));
    }
    check_request_name(name)?;
    Ok(name.to_ascii_lowercase())
}

pub(super) fn format_header((name, value): &(String, String)) -> String {
    let line = format!("{name}: {}", value.replace('\\', "\\\\").replace('"', "\\\""));
    format!("\"{}\"", line.trim_end())
}
