//! Verifies hooks. A hook only causes a poll, so its payload is not parsed, and a replay is harmless.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use ring::hmac::{self, HMAC_SHA256, Key};

/// Headers with the hexadecimal HMAC of the body, and their prefixes.
const HEX_HEADERS: [(&str, &str); 3] =
    [("x-hub-signature-256", "sha256="), ("x-gitea-signature", ""), ("x-forgejo-signature", "")];

/// Compares in constant time, by comparing the HMACs of both texts.
fn is_equal(one: &[u8], other: &[u8]) -> bool {
    let key = Key::new(HMAC_SHA256, one);
    hmac::verify(&key, one, hmac::sign(&key, other).as_ref()).is_ok()
}

/// Checks a request as its body arrives.
pub(super) enum Verifier {
    /// GitHub, Gitea and Forgejo.
    Hex { mac: hmac::Context, signature: String },
    /// GitLab's signing token, which follows the Standard Webhooks specification.
    Standard { mac: hmac::Context, signatures: String },
    /// GitLab's secret token, which is the secret itself.
    ValidToken,
}

impl Verifier {
    /// Returns `None` if the headers already show that the request is not valid.
    pub(super) fn new(secret: &[u8], headers: &HeaderMap) -> Option<Self> {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let mac = |key: &[u8]| hmac::Context::with_key(&Key::new(HMAC_SHA256, key));
        if secret.is_empty() {
            return None;
        }
        if headers.get("x-gitlab-token").is_some_and(|token| is_equal(secret, token.as_bytes())) {
            return Some(Verifier::ValidToken);
        }
        if let Some(signature) = HEX_HEADERS.iter().find_map(|(name, prefix)| header(name)?.strip_prefix(prefix)) {
            return Some(Verifier::Hex { mac: mac(secret), signature: signature.to_ascii_lowercase() });
        }
        let key = STANDARD.decode(secret.strip_prefix(b"whsec_")?).ok().filter(|key| !key.is_empty())?;
        let mut mac = mac(&key);
        mac.update(format!("{}.{}.", header("webhook-id")?, header("webhook-timestamp")?).as_bytes());
        Some(Verifier::Standard { mac, signatures: header("webhook-signature")?.to_owned() })
    }

    pub(super) fn update(&mut self, part: &[u8]) {
        if let Verifier::Hex { mac, .. } | Verifier::Standard { mac, .. } = self {
            mac.update(part);
        }
    }

    pub(super) fn finish(self) -> bool {
        match self {
            Verifier::Hex { mac, signature } => {
                let expected = HEXLOWER.encode(mac.sign().as_ref());
                is_equal(expected.as_bytes(), signature.as_bytes())
            }
            Verifier::Standard { mac, signatures } => {
                let expected = format!("v1,{}", STANDARD.encode(mac.sign()));
                signatures.split(' ').take(8).any(|signature| is_equal(expected.as_bytes(), signature.as_bytes()))
            }
            Verifier::ValidToken => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(secret: &str, headers: &[(&str, &str)], body: &str) -> bool {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        Verifier::new(secret.as_bytes(), &headers).is_some_and(|mut verifier| {
            body.as_bytes().chunks(5).for_each(|part| verifier.update(part));
            verifier.finish()
        })
    }

    /// The test vector is from GitHub's manual.
    #[test]
    fn github_gitea_and_forgejo_sign_the_body() {
        let (secret, body) = ("It's a Secret to Everybody", "Hello, World!");
        let hex = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        for (name, prefix) in HEX_HEADERS {
            let value = format!("{prefix}{hex}");
            assert!(verify(secret, &[(name, &value)], body), "{name}");
            assert!(!verify(secret, &[(name, &value)], "Hello, World?"));
            assert!(!verify("another", &[(name, &value)], body));
            assert!(!verify(secret, &[(name, &value[..value.len() - 2])], body));
            assert!(!verify(secret, &[(name, prefix)], body));
        }
        assert!(!verify(secret, &[], body));
    }

    #[test]
    fn gitlab_token_must_equal_a_secret_that_is_not_empty() {
        assert!(verify("secret", &[("X-Gitlab-Token", "secret")], "{}"));
        for (secret, token) in [("secret", "secre"), ("secret", "secrets"), ("secret", ""), ("", "")] {
            assert!(!verify(secret, &[("X-Gitlab-Token", token)], "{}"), "{token}");
        }
    }

    /// The test vector is from the Standard Webhooks project.
    #[test]
    fn gitlab_signing_token_covers_id_time_and_body() {
        let (secret, body) = (concat!("whsec", "_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"), r#"{"test": 2432232314}"#);
        let headers = |time| {
            let signatures = "v1,AAAA v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
            [
                ("webhook-id", "msg_p5jXN8AQM9LWM0D4loKWxJek"),
                ("webhook-timestamp", time),
                ("webhook-signature", signatures),
            ]
        };
        assert!(verify(secret, &headers("1614265330"), body));
        assert!(!verify(secret, &headers("1614265331"), body));
        assert!(!verify(secret, &headers("1614265330"), "{}"));
    }
}
