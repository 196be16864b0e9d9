//! Validates ID token claims and extracts the user's identity.

use serde_json::Value;

use super::error::{LoginError, sanitize};

/// Allowed difference between the provider's clock and the cluster's.
const CLOCK_SKEW_SECONDS: f64 = 300.0;

/// An authenticated user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OidcUser {
    /// The stable, unique identifier at the provider.
    pub subject: String,
    /// The display name.
    pub name: String,
    /// Present only if the provider has verified it.
    pub email: Option<String>,
    /// Group names as the provider reports them.
    pub groups: Vec<String>,
    /// Describes the claims that were present and missing, for a login that matches no grant.
    pub claims_summary: String,
}

/// The values that an ID token must match.
pub(crate) struct Expected<'a> {
    pub issuer: &'a str,
    pub client_id: &'a str,
    pub nonce: Option<&'a str>,
    pub now_ms: u64,
}

/// Applies OpenID Connect Core, sections 2 and 3.1.3.7.
pub(crate) fn validate(
    claims: &Value,
    Expected { issuer, client_id, nonce, now_ms }: Expected,
) -> Result<(), LoginError> {
    let now = (now_ms / 1_000) as f64;
    let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let needs_azp = !claims["azp"].is_null() || audiences.iter().any(|audience| audience != client_id);
    let is_past = |name: &str| claims[name].as_f64().is_some_and(|time| time <= now + CLOCK_SKEW_SECONDS);
    let checks = [
        ("iss", claims["iss"] == issuer, issuer),
        ("aud", audiences.iter().any(|audience| audience == client_id), client_id),
        ("azp", !needs_azp || claims["azp"] == client_id, client_id),
        ("exp", claims["exp"].as_f64().is_some_and(|time| time >= now - CLOCK_SKEW_SECONDS), "a time in the future"),
        ("iat", claims["iat"].is_number(), "the time of issue"),
        ("nbf", claims["nbf"].is_null() || is_past("nbf"), "a time in the past"),
        ("nonce", nonce.is_none_or(|nonce| claims["nonce"] == nonce), "the nonce of this login"),
        ("sub", string_claim(claims, "sub").is_some(), "a user ID"),
    ];
    let Some((name, _, expected)) = checks.into_iter().find(|(_, is_valid, _)| !is_valid) else { return Ok(()) };
    Err(LoginError::Refused(format!(
        "ID token claim \"{name}\" is {}, expected {expected}",
        describe_claim(&claims[name])
    )))
}

fn describe_claim(claim: &Value) -> String {
    if claim.is_null() { "missing".to_owned() } else { sanitize(&claim.to_string()) }
}

fn string_claim<'a>(claims: &'a Value, name: &str) -> Option<&'a str> {
    claims[name].as_str().filter(|text| !text.is_empty())
}

fn nested_claim<'a>(claims: &'a Value, path: &str) -> Option<&'a Value> {
    let claim = claims.get(path).or_else(|| path.split('.').try_fold(claims, |inner, key| inner.get(key)));
    claim.filter(|claim| !claim.is_null())
}

/// Returns the email address if the same claims mark it as verified. Microsoft Entra uses `xms_edov` instead of
/// `email_verified`.
fn verified_email(claims: &Value) -> Option<&str> {
    let flag = nested_claim(claims, "email_verified").unwrap_or(&claims["xms_edov"]);
    string_claim(claims, "email").filter(|_| flag == true || flag == "true" || flag == "1")
}

/// Whether the ID token lacks a claim that a grant could match.
pub(crate) fn needs_userinfo(token: &Value, groups_claim: &str) -> bool {
    nested_claim(token, groups_claim).is_none() || string_claim(token, "email").is_none()
}

fn group_names(claim: &Value) -> Vec<String> {
    match claim {
        Value::Array(all) => all.iter().filter_map(|group| Some(group.as_str()?.to_owned())).collect(),
        Value::Object(all) => {
            let enabled = all.iter().filter(|(_, value)| value.is_object() || **value == true);
            enabled.map(|(name, _)| name.clone()).collect()
        }
        Value::String(one) => vec![one.clone()],
        _ => Vec::new(),
    }
}

/// Reads the identity from an ID token. `userinfo`, which may be null, supplies only claims that the token lacks.
pub(crate) fn user_from_claims(token: &Value, userinfo: &Value, groups_claim: &str) -> OidcUser {
    let userinfo = if userinfo["sub"] == token["sub"] { userinfo } else { &Value::Null };
    let subject = string_claim(token, "sub").unwrap_or_default();
    let groups = nested_claim(token, groups_claim).or(nested_claim(userinfo, groups_claim)).unwrap_or(&Value::Null);
    let email = verified_email(token).or(verified_email(userinfo));
    let name = string_claim(token, "preferred_username")
        .or(string_claim(userinfo, "preferred_username"))
        .or(email)
        .unwrap_or(subject);

    let is_overage = groups.is_null() && !token["_claim_names"][groups_claim].is_null();
    let overage = if is_overage { " (the user has too many groups for an ID token)" } else { "" };
    let source = if string_claim(token, "email").is_some() { token } else { userinfo };
    let email_summary = match (email, string_claim(source, "email")) {
        (Some(email), _) => format!("email {} is verified", sanitize(email)),
        (None, Some(email)) => {
            let flag = describe_claim(&source["email_verified"]);
            format!("email {} is unverified (claim \"email_verified\" is {flag})", sanitize(email))
        }
        (None, None) => "claim \"email\" is missing".to_owned(),
    };
    OidcUser {
        subject: subject.to_owned(),
        name: name.to_owned(),
        email: email.map(str::to_owned),
        groups: group_names(groups),
        claims_summary: format!("claim \"{groups_claim}\" is {}{overage}; {email_summary}", describe_claim(groups)),
    }
}
