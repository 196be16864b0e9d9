//! Selects the image for a platform from an OCI index.

use std::fmt;
use std::str::FromStr;

use crate::images::config::goarch;
use crate::oci::manifest::Descriptor;

/// A CPU architecture as registries name it. The operating system is always Linux.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Platform {
    /// `amd64`, `arm64`, `arm`, ...
    pub architecture: String,
    /// `v7`, ...; empty for the architecture's baseline.
    pub variant: String,
}

impl Platform {
    pub fn host() -> Self {
        let architecture = goarch(std::env::consts::ARCH).to_owned();
        let variant = if architecture == "arm" { "v7" } else { "" };
        Platform { architecture, variant: variant.to_owned() }
    }

    /// Ranks an image's architecture and variant: higher is better, `None` means that it cannot run.
    fn score(&self, architecture: &str, variant: &str) -> Option<u32> {
        // A missing variant counts as the architecture's default.
        let number = |variant: &str| match (variant.trim_start_matches('v').parse::<u32>(), architecture) {
            (Ok(number), _) => number,
            (Err(_), "arm") => 7,
            (Err(_), "arm64") => 8,
            (Err(_), _) => 1,
        };
        let (have, want) = (number(variant), number(&self.variant));
        (architecture == self.architecture && have <= want).then_some(have)
    }

    /// Whether an image for this architecture and variant runs on this platform.
    pub fn can_run(&self, architecture: &str, variant: &str) -> bool {
        self.score(architecture, variant).is_some()
    }

    /// Picks the best image. If none runs on this platform, the error lists the available platforms.
    pub fn choose<'a>(&self, images: &'a [Descriptor]) -> Result<&'a Descriptor, Vec<String>> {
        let platform_of = |image: &Descriptor| {
            let platform = image.platform.as_ref()?;
            let variant = platform.variant.clone().unwrap_or_default();
            (platform.os == "linux").then(|| (platform.architecture.clone(), variant))
        };
        let score = |image: &&Descriptor| platform_of(image).and_then(|(name, variant)| self.score(&name, &variant));
        let best = images.iter().filter(|image| score(image).is_some()).max_by_key(score);
        // An index with a single image need not name its platform.
        let only = images.first().filter(|image| images.len() == 1 && image.platform.is_none());
        best.or(only).ok_or_else(|| {
            let text = |(architecture, variant)| Platform { architecture, variant }.to_string();
            images.iter().filter_map(platform_of).map(text).collect()
        })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.variant.is_empty() { "" } else { "/" };
        write!(f, "linux/{}{slash}{}", self.architecture, self.variant)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid platform {text:?}: expected linux/amd64, linux/arm64 or linux/arm/v7")]
pub struct InvalidPlatform {
    text: String,
}

impl FromStr for Platform {
    type Err = InvalidPlatform;

    /// Parses `linux/arm64`, `arm64` or `linux/arm/v7`, as `docker run --platform` does.
    fn from_str(text: &str) -> Result<Self, InvalidPlatform> {
        let parts: Vec<&str> = text.strip_prefix("linux/").unwrap_or(text).split('/').collect();
        match parts.as_slice() {
            [architecture, rest @ ..] if !architecture.is_empty() && rest.len() <= 1 => Ok(Platform {
                architecture: goarch(architecture).to_owned(),
                variant: rest.first().copied().unwrap_or_default().to_owned(),
            }),
            _ => Err(InvalidPlatform { text: text.to_owned() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn images(platforms: &[&str]) -> Vec<Descriptor> {
        let image = |(index, platform): (usize, &&str)| {
            let mut parts = platform.split('/');
            let (os, architecture) = (parts.next().unwrap(), parts.next().unwrap());
            let variant = parts.next().map(|variant| format!(r#","variant":"{variant}""#)).unwrap_or_default();
            let json = format!(
                r#"{{"mediaType":"application/vnd.oci.image.manifest.v1+json","digest":"sha256:{index:064}","size":1,
                "platform":{{"os":"{os}","architecture":"{architecture}"{variant}}}}}"#
            );
            serde_json::from_str(&json).unwrap()
        };
        platforms.iter().enumerate().map(image).collect()
    }

    fn chosen_index(want: &str, platforms: &[&str]) -> Option<usize> {
        let images = images(platforms);
        let found = want.parse::<Platform>().unwrap().choose(&images).ok()?;
        images.iter().position(|image| image == found)
    }

    #[test]
    fn the_best_variant_that_runs_is_chosen() {
        let busybox =
            ["linux/amd64", "linux/arm/v5", "linux/arm/v6", "linux/arm/v7", "linux/arm64/v8", "unknown/unknown"];
        for (want, found) in [("amd64", 0), ("linux/arm/v6", 2), ("arm", 3), ("linux/arm64", 4), ("arm64/v8", 4)] {
            assert_eq!(chosen_index(want, &busybox), Some(found), "{want}");
        }
        assert_eq!(chosen_index("riscv64", &busybox), None);
        assert_eq!(chosen_index("x86_64", &["linux/amd64/v3", "linux/amd64"]), Some(1));
        assert_eq!(chosen_index("amd64/v4", &["linux/amd64", "linux/amd64/v3"]), Some(1));
    }

    #[test]
    fn error_lists_the_available_platforms() {
        let available =
            Platform::from_str("s390x").unwrap().choose(&images(&["linux/arm/v7", "windows/amd64"])).unwrap_err();
        assert_eq!(available, ["linux/arm/v7"]);
        assert!("".parse::<Platform>().is_err() && "linux/arm/v7/x".parse::<Platform>().is_err());
    }
}
