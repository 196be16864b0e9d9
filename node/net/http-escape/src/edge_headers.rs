//! The request headers that only Cloudflare's edge can set. Apps trust them, so clients must not set them.

/// The client's address.
pub const ADDRESS: [&str; 4] = ["cf-connecting-ip", "true-client-ip", "cf-connecting-ipv6", "cf-pseudo-ipv4"];

/// The client's location, identity and reputation, and the request's origin.
const DETAILS: [&str; 27] = [
    "cf-access-authenticated-user-email",
    "cf-bot-score",
    "cf-cert-fingerprint-sha256",
    "cf-cert-issuer-dn",
    "cf-cert-presented",
    "cf-cert-serial",
    "cf-cert-subject-dn",
    "cf-cert-verified",
    "cf-client-cert-sha256",
    "cf-device-type",
    "cf-ipcity",
    "cf-ipcontinent",
    "cf-ipcountry",
    "cf-iplatitude",
    "cf-iplongitude",
    "cf-ja3-hash",
    "cf-ja4",
    "cf-metro-code",
    "cf-postal-code",
    "cf-ray",
    "cf-region",
    "cf-region-code",
    "cf-threat-score",
    "cf-timezone",
    "cf-verified-bot",
    "cf-visitor",
    "cf-worker",
];

/// All names, in lower case.
pub fn all() -> impl Iterator<Item = &'static str> {
    ADDRESS.into_iter().chain(DETAILS)
}

pub fn contains(name: &str) -> bool {
    // Most names are ruled out by their start.
    let is_candidate = |prefix: &str| name.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix));
    (is_candidate("cf-") || is_candidate("true-")) && all().any(|known| known.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_that_clients_send_to_cloudflare_are_not_included() {
        assert!(all().all(|name| contains(name) && contains(&name.to_uppercase())));
        assert!(!["cf-access-client-id", "cf-turnstile-response", "cf", "cfé"].into_iter().any(contains));
    }
}
