//! ID token signatures. `jsonwebtoken` runs on `ring` here, because its own backends would add a second crypto library.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Header, Validation};
use ring::hmac;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;

use super::error::{LoginError, sanitize};

/// Maximum keys tried per token.
const KEYS_MAX: usize = 16;

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

/// Some providers pad RSA integers with a sign byte, which `ring` rejects.
fn unpadded(integer: &[u8]) -> &[u8] {
    integer.strip_prefix(&[0]).unwrap_or(integer)
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], tag: &Vec<u8>) -> Result<(), Error> {
        let bytes = self.key.try_get_as_bytes().ok();
        let mac = |hash| hmac::verify(&hmac::Key::new(hash, bytes?), message, tag).ok();
        let curve =
            |curve: &'static dyn VerificationAlgorithm| UnparsedPublicKey::new(curve, bytes?).verify(message, tag).ok();
        let rsa = |parameters| {
            let DecodingKeyKind::RsaModulusExponent { n, e } = self.key.kind() else { return None };
            RsaPublicKeyComponents { n: unpadded(n), e: unpadded(e) }.verify(parameters, message, tag).ok()
        };
        let verified = match self.algorithm {
            algorithm if algorithm.family() != self.key.family() => None,
            Algorithm::HS256 => mac(hmac::HMAC_SHA256),
            Algorithm::HS384 => mac(hmac::HMAC_SHA384),
            Algorithm::HS512 => mac(hmac::HMAC_SHA512),
            Algorithm::ES256 => curve(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&signature::ED25519),
            Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            _ => None,
        };
        verified.ok_or_else(Error::new)
    }
}

/// An ID token whose signature has not been checked yet.
pub(crate) struct UnverifiedToken<'a> {
    token: &'a str,
    header: Header,
}

impl<'a> UnverifiedToken<'a> {
    pub(crate) fn parse(token: &'a str) -> Result<Self, LoginError> {
        let header = jsonwebtoken::decode_header(token).map_err(|error| {
            let error = sanitize(&error.to_string());
            LoginError::Refused(format!("the ID token is malformed or uses an unsupported algorithm: {error}"))
        })?;
        Ok(UnverifiedToken { token, header })
    }

    /// Whether the signing key is the client secret and not a published key.
    pub(crate) fn is_symmetric(&self) -> bool {
        self.header.alg.family() == AlgorithmFamily::Hmac
    }

    /// Converts a JWK to a verification key. Returns `None` if the key cannot have signed this token.
    fn public_key(&self, jwk: &Value) -> Option<DecodingKey> {
        let field = |name: &str| jwk[name].as_str().map(|text| text.trim_end_matches('='));
        let has_other_id = self.header.kid.as_deref().zip(jwk["kid"].as_str()).is_some_and(|(kid, id)| kid != id);
        match field("kty")? {
            _ if has_other_id || field("use") == Some("enc") => None,
            "RSA" => DecodingKey::from_rsa_components(field("n")?, field("e")?).ok(),
            "EC" => DecodingKey::from_ec_components(field("x")?, field("y")?).ok(),
            "OKP" => DecodingKey::from_ed_components(field("x")?).ok(),
            _ => None,
        }
    }

    /// Verifies the signature and returns the claims. The caller must validate the claims, using the cluster's clock.
    pub(crate) fn verify(&self, jwks: &Value, client_secret: Option<&str>) -> Result<Value, LoginError> {
        // Fails only if an earlier call has already installed the crypto provider.
        let _ = RING.install_default();
        let mut validation = Validation::new(self.header.alg);
        validation.required_spec_claims.clear();
        (validation.validate_exp, validation.validate_aud) = (false, false);
        let decode = |key: DecodingKey| jsonwebtoken::decode::<Value>(self.token, &key, &validation).ok();
        let (decoded, keys) = if self.is_symmetric() {
            let key = client_secret.and_then(|secret| DecodingKey::from_secret(secret.as_bytes()).ok());
            (key.and_then(decode), "the client secret")
        } else {
            let keys = jwks["keys"].as_array().into_iter().flatten().filter_map(|jwk| self.public_key(jwk));
            (keys.take(KEYS_MAX).find_map(decode), "any key at the provider's jwks_uri")
        };
        decoded.map(|decoded| decoded.claims).ok_or_else(|| {
            LoginError::Refused(format!("the {:?} signature of the ID token does not match {keys}", self.header.alg))
        })
    }
}
