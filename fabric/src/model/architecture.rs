//! CPU architectures, and the variants of an image for them. Architectures have their OCI names, such as `amd64`.

use rkyv::{Archive, Deserialize, Serialize};

use super::machine::MachineRecord;
use super::names::Name;
use crate::ids::Digest;
use crate::records;

/// The only architecture of virtual machines.
pub const VM_ARCHITECTURE: &str = "amd64";

/// Makes this binary sleep. A machine that runs its node's binary with it needs no `sleep` for that node's CPU.
pub const IDLE_FLAG: &str = "--idle-in-machine";

/// The architecture of the nodes that run binaries of this OCI or `uname -m` architecture.
pub fn node_architecture(name: &str) -> &str {
    match name {
        "x86_64" | "386" | "i386" => "amd64",
        "aarch64" | "arm" => "arm64",
        other => other,
    }
}

/// The content of an image for one architecture.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ImageVariantV1 {
    pub architecture: String,
    pub digest: Digest,
    pub size_bytes: u64,
    /// The id and size in bytes of each layer, lowest first.
    pub layers: Vec<(Digest, u64)>,
}
pub type ImageVariant = ImageVariantV1;

/// A variant that could not be pulled.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MissingVariantV1 {
    pub architecture: String,
    pub error: String,
    /// Only an explicit pull tries again.
    pub is_permanent: bool,
}
pub type MissingVariant = MissingVariantV1;

/// Whether the cluster pulls further variants, and with whose network access and limits.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum VariantPullsV1 {
    Never,
    AsTenant,
    AsOperator,
}
pub type VariantPulls = VariantPullsV1;

/// The architectures on which an image runs. Adding one does not change the image's digest, so no machine restarts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ImageVariantsV1 {
    pub tenant: Name,
    pub image: Digest,
    /// The architecture of `image` itself. `None` if it runs anywhere.
    pub architecture: Option<String>,
    pub others: Vec<ImageVariantV1>,
    pub missing: Vec<MissingVariantV1>,
    pub pulls: VariantPullsV1,
}
pub type ImageVariants = ImageVariantsV1;

records!(ImageVariantsV1 = (1010, 1));

impl ImageVariantsV1 {
    /// Sorted. Empty if the image runs anywhere.
    pub fn architectures(&self) -> Vec<String> {
        let others = self.others.iter().map(|variant| &variant.architecture);
        let mut all: Vec<String> = self.architecture.iter().chain(others).cloned().collect();
        all.sort();
        all
    }

    /// The content that a node of this architecture runs.
    pub fn digest_for(&self, architecture: &str) -> Option<Digest> {
        if self.architecture.as_deref().is_none_or(|own| own == architecture) {
            return Some(self.image);
        }
        self.others.iter().find(|variant| variant.architecture == architecture).map(|variant| variant.digest)
    }
}

impl MachineRecord {
    /// The variant of the machine's image for a node of this architecture.
    pub fn image_for(&self, architecture: Option<&str>) -> Digest {
        let architecture = if self.spec.options.is_vm() { Some(VM_ARCHITECTURE) } else { architecture };
        let variant = architecture.and_then(|name| self.spec.options.history.image_variants.get(name));
        variant.copied().unwrap_or(self.image)
    }

    /// The machine's image, its other variants, and the images of its folders.
    pub fn image_digests(&self) -> impl Iterator<Item = Digest> + '_ {
        let options = &self.spec.options;
        options.history.image_variants.values().copied().chain([self.image]).chain(options.folder_images())
    }
}
