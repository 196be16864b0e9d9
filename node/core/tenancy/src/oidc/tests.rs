use serde_json::json;

use super::*;

/// One token per algorithm and the public keys, generated with Node.js. The HMAC key is "secret".
fn samples() -> Value {
    serde_json::from_str(include_str!("signatures.json")).unwrap()
}

fn verify(token: &str, keys: &Value, secret: Option<&str>) -> Result<Value, LoginError> {
    UnverifiedToken::parse(token)?.verify(keys, secret)
}

#[test]
fn every_algorithm_accepts_its_signature_and_rejects_a_changed_payload() {
    let samples = samples();
    for (algorithm, token) in samples["tokens"].as_object().unwrap() {
        let token = token.as_str().unwrap();
        assert_eq!(verify(token, &samples, Some("secret")), Ok(json!({ "sub": "7" })), "{algorithm}");
        let changed = token.replace(token.split('.').nth(1).unwrap(), &URL_SAFE_NO_PAD.encode(r#"{"sub":"8"}"#));
        assert!(verify(&changed, &samples, Some("secret")).is_err(), "{algorithm}");
        assert!(verify(token, &json!({ "keys": [] }), Some("other")).is_err(), "{algorithm}");
    }
}

#[test]
fn unsigned_tokens_and_published_hmac_keys_are_rejected() {
    let unsigned = format!("{}.e30.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#));
    for token in [&unsigned, "", "a.b.c"] {
        assert!(verify(token, &samples(), Some("secret")).is_err(), "{token}");
    }
    let key = URL_SAFE_NO_PAD.encode("secret");
    let keys = json!({ "keys": [{ "kty": "oct", "k": key }, { "kty": "OKP", "x": key }] });
    assert!(verify(samples()["tokens"]["HS256"].as_str().unwrap(), &keys, None).is_err());
}

#[test]
fn an_invalid_or_missing_claim_is_named() {
    let good = json!({ "iss": "https://id", "aud": ["us", "them"], "azp": "us", "exp": 1_000, "iat": 900, "nbf": 1_200,
        "nonce": "n", "sub": "7" });
    let expected = || Expected { issuer: "https://id", client_id: "us", nonce: Some("n"), now_ms: 1_000_000 };
    assert_eq!(claims::validate(&good, expected()), Ok(()));
    let wrong = json!({ "iss": "https://eve", "aud": "them", "azp": "them", "exp": 600, "iat": "now", "nbf": 1_400,
        "nonce": "m", "sub": "" });
    for (name, value) in wrong.as_object().unwrap() {
        let error = |value: &Value| {
            let mut token = good.clone();
            token[name] = value.clone();
            claims::validate(&token, expected()).unwrap_err().to_string()
        };
        assert!(error(value).contains(&format!("{name:?} is {value}")), "{name}");
        assert!(name == "nbf" || error(&Value::Null).contains(&format!("{name:?} is missing")), "{name}");
    }
    assert!(claims::validate(&json!([1]), expected()).is_err());
}

#[test]
fn email_and_verified_flag_come_from_same_document() {
    let email = |token: Value, userinfo: Value| claims::user_from_claims(&token, &userinfo, "groups").email;
    assert_eq!(email(json!({ "email": "eve", "email_verified": true }), json!({ "email": "boss" })).unwrap(), "eve");
    assert_eq!(email(json!({ "email": "boss" }), json!({ "email_verified": true })), None);
    assert_eq!(email(json!({}), json!({ "email": "anna", "email_verified": true })).unwrap(), "anna");
    assert_eq!(email(json!({ "sub": "7" }), json!({ "sub": "8", "email": "boss", "email_verified": true })), None);
    assert_eq!(email(json!({ "email": "boss", "email_verified": "false", "xms_edov": true }), Value::Null), None);
}

#[test]
fn groups_may_be_a_list_a_string_or_an_object() {
    for roles in [json!(["ops", 5]), json!("ops"), json!({ "ops": { "1": "example.org" }, "admins": false })] {
        assert_eq!(
            claims::user_from_claims(&json!({ "realm": { "roles": roles } }), &Value::Null, "realm.roles").groups,
            ["ops"]
        );
    }
    let overage = claims::user_from_claims(&json!({ "_claim_names": { "groups": "src1" } }), &Value::Null, "groups");
    assert!(overage.claims_summary.contains("too many groups"));
}

#[test]
fn provider_text_is_cleaned_and_shortened() {
    assert_eq!(sanitize("a\n\u{1b}\u{202e}ü"), "a   ü");
    assert_eq!(sanitize(&"x".repeat(9_000)).len(), 303);
}

#[test]
fn providers_need_tls_except_on_loopback() {
    assert!(parse_secure_url("http://id.example").is_err() && parse_secure_url("http://127.0.0.1:9000").is_ok());
}
