//! Decides from an app's variables whether each bucket is on the volume or on an S3 server. Pure.

use std::collections::BTreeMap;

use smartnode_js_engine::egress::policy::{EgressPolicy, PolicyError};
use smartnode_js_engine::worker::{Binding, Manifest};
use url::Url;

const URL: &str = "URL";
const REGION: &str = "REGION";
const ACCESS_KEY_ID: &str = "ACCESS_KEY_ID";
const SECRET_ACCESS_KEY: &str = "SECRET_ACCESS_KEY";
const DEFAULT_REGION: &str = "us-east-1";

/// Messages never include a value, since a mistyped one may contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("invalid {name}: expected a bucket's URL, such as https://HOST/BUCKET or https://BUCKET.HOST")]
    InvalidUrl { name: String },
    #[error("invalid {name}: {cause}")]
    Blocked { name: String, cause: PolicyError },
    #[error("{url_name} is set, but {name} is not; add it with `smartnode app secrets set APP {name}`")]
    NoCredential { url_name: String, name: String },
    #[error("the bindings of R2 bucket {bucket:?} have different S3 settings; set them for one binding only")]
    Conflict { bucket: String },
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct S3Settings {
    pub url: Url,
    pub region: String,
    pub access_key_id: String,
    pub secret_access_key: String,
}

/// `S3` is part of the name because many projects already use `R2_BUCKET_URL` for a public address.
fn variable_name(binding: &str, setting: &str) -> String {
    format!("R2_{binding}_S3_{setting}")
}

fn bucket_bindings(manifest: &Manifest) -> impl Iterator<Item = (&str, &str)> {
    manifest.bindings.iter().filter_map(|(name, binding)| match binding {
        Binding::R2 { bucket } => Some((name.as_str(), bucket.as_str())),
        _ => None,
    })
}

/// Whether a variable holds S3 credentials of a binding. Such variables should be left out of the script's `env`.
pub fn is_credential(manifest: &Manifest, name: &str) -> bool {
    bucket_bindings(manifest)
        .any(|(binding, _)| [ACCESS_KEY_ID, SECRET_ACCESS_KEY].iter().any(|key| variable_name(binding, key) == name))
}

/// [`Manifest::needs_volume`], without the buckets on S3. `is_set` says whether the app has a variable or secret.
pub fn needs_volume(manifest: &Manifest, is_set: impl Fn(&str) -> bool) -> bool {
    let has_url = |name: String| is_set(&name) || manifest.vars.contains_key(&name);
    let is_on_s3 =
        |bucket: &str| bucket_bindings(manifest).any(|(name, of)| of == bucket && has_url(variable_name(name, URL)));
    let mut bindings = manifest.bindings.clone();
    bindings.retain(|_, binding| !matches!(binding, Binding::R2 { bucket } if is_on_s3(bucket)));
    let (objects, consumers) = (manifest.objects.clone(), manifest.consumers.clone());
    Manifest { bindings, objects, consumers, placement: manifest.placement.clone(), ..Manifest::default() }
        .needs_volume()
}

fn parse_url(name: &str, text: &str, policy: EgressPolicy) -> Result<Url, SettingsError> {
    let is_bucket = |url: &Url| {
        let has_extras = url.query().is_some() || url.fragment().is_some() || url.authority().contains('@');
        // Without a bucket in the URL, the first segment of each key would select one.
        let names_bucket = match url.path().trim_matches('/') {
            "" => url.domain().is_some_and(|host| host.contains('.') && !host.starts_with("s3.")),
            path => !path.contains('/'),
        };
        matches!(url.scheme(), "http" | "https") && !has_extras && names_bucket
    };
    let url = Url::parse(text).ok().filter(is_bucket).ok_or(SettingsError::InvalidUrl { name: name.to_owned() })?;
    policy.check(&url).map_err(|cause| SettingsError::Blocked { name: name.to_owned(), cause })?;
    Ok(url)
}

/// All buckets by name, each with its settings if it is on S3.
pub(super) fn place(
    manifest: &Manifest,
    variables: &BTreeMap<String, String>,
    policy: EgressPolicy,
) -> Result<BTreeMap<String, Option<S3Settings>>, SettingsError> {
    // Secrets that were piped from a file often end with a newline.
    let value = |name: &str| match variables.get(name) {
        Some(text) => Some(text.trim()),
        None => manifest.vars.get(name).map(|value| value.as_str().unwrap_or_default().trim()),
    };
    let mut buckets = BTreeMap::new();
    for (binding, bucket) in bucket_bindings(manifest) {
        let placed: &mut Option<S3Settings> = buckets.entry(bucket.to_owned()).or_default();
        let url_name = variable_name(binding, URL);
        let Some(url) = value(&url_name) else { continue };
        let credential = |setting| {
            let name = variable_name(binding, setting);
            let found = value(&name).filter(|text| !text.is_empty()).map(str::to_owned);
            found.ok_or(SettingsError::NoCredential { url_name: url_name.clone(), name })
        };
        let settings = S3Settings {
            url: parse_url(&url_name, url, policy)?,
            region: value(&variable_name(binding, REGION)).unwrap_or(DEFAULT_REGION).to_owned(),
            access_key_id: credential(ACCESS_KEY_ID)?,
            secret_access_key: credential(SECRET_ACCESS_KEY)?,
        };
        if *placed.get_or_insert_with(|| settings.clone()) != settings {
            return Err(SettingsError::Conflict { bucket: bucket.to_owned() });
        }
    }
    Ok(buckets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        let mut manifest = Manifest::default();
        for (name, bucket) in [("A", "shared"), ("B", "shared"), ("C", "other")] {
            manifest.bindings.insert(name.to_owned(), Binding::R2 { bucket: bucket.to_owned() });
        }
        manifest
    }

    fn variables(binding: &str, url: &str) -> BTreeMap<String, String> {
        [(URL, url), (ACCESS_KEY_ID, "id"), (SECRET_ACCESS_KEY, "hidden\r\n")]
            .map(|(setting, value)| (variable_name(binding, setting), value.to_owned()))
            .into()
    }

    fn refusal(variables: &BTreeMap<String, String>) -> SettingsError {
        place(&manifest(), variables, EgressPolicy::default()).err().unwrap()
    }

    #[test]
    fn settings_of_one_binding_apply_to_its_bucket() {
        let buckets = place(&manifest(), &variables("B", "https://s3.example/b/"), EgressPolicy::default()).unwrap();
        assert_eq!(buckets["shared"].as_ref().unwrap().secret_access_key, "hidden");
        assert!(buckets["other"].is_none());
        assert!(is_credential(&manifest(), "R2_B_S3_SECRET_ACCESS_KEY") && !is_credential(&manifest(), "R2_B_S3_URL"));
    }

    #[test]
    fn volume_is_needed_unless_all_buckets_are_on_s3() {
        assert!(needs_volume(&manifest(), |name| name == "R2_A_S3_URL"));
        assert!(!needs_volume(&manifest(), |name| ["R2_A_S3_URL", "R2_C_S3_URL"].contains(&name)));
    }

    #[test]
    fn invalid_settings_are_refused_without_showing_values() {
        for url in ["", "s3://b", "https://id:hidden@s3.example/b", "https://s3.example/b/c", "https://s3.example/b?x"]
        {
            let error = refusal(&variables("A", url));
            assert!(
                matches!(error, SettingsError::InvalidUrl { .. }) && !error.to_string().contains("hidden"),
                "{url}"
            );
        }
        for server in ["http://192.0.2.7:9000", "http://minio:9000/", "https://s3.example"] {
            assert!(matches!(refusal(&variables("A", server)), SettingsError::InvalidUrl { .. }), "{server}");
        }
        assert!(matches!(refusal(&variables("A", "http://127.0.0.1:9/b")), SettingsError::Blocked { .. }));
        let mut settings = variables("A", "https://s3.example/a");
        settings.extend(variables("B", "https://s3.example/b"));
        assert!(matches!(refusal(&settings), SettingsError::Conflict { .. }));
        settings.remove("R2_A_S3_ACCESS_KEY_ID");
        assert!(matches!(refusal(&settings), SettingsError::NoCredential { .. }));
    }
}
