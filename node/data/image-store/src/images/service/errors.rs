//! Converts the errors of the image store to refusals with hints.

use fabric::human::{self, with_causes};
use fabric::{Code, NodeCapacity, Refusal};

use crate::images::exchange::ExchangeError;
use crate::images::{FetchError, PackError, StoreError};
use crate::oci::layer::LayerReadError;
use crate::registry::{ImportError, RegistryError};

pub(super) fn image_error(error: &(dyn std::error::Error + 'static)) -> Refusal {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    if let Some(StoreError::NoSpace { needed, spare }) = causes.find_map(|error| error.downcast_ref()) {
        let (needed, spare) = (format!("the image ({})", human::bytes(*needed)), NodeCapacity::bytes(*spare));
        return Refusal::new(Code::DiskFull, fabric::reason!(NoSpaceOnNode, needed, spare))
            .hint("delete unused images, volumes or machines on the node");
    }
    Refusal::new(Code::Image, with_causes(error))
        .hint("create an image from binaries on this host: smartnode image from-host NAME PATH...")
}

pub(super) fn unavailable(error: &FetchError) -> Refusal {
    image_error(error).hint("check that a node with the image is up: smartnode node list")
}

/// Name of the API request field that lists the paths to pack. Used in errors.
const PATHS_FIELD: &str = "from_host";

pub(super) fn pack_error(error: PackError) -> Refusal {
    let reject = |code, path: &str, hint: &str| -> Refusal {
        Refusal::new(code, with_causes(&error)).field(PATHS_FIELD, path).hint(hint)
    };
    match &error {
        PackError::Missing { path } => reject(
            Code::NotFound,
            path,
            &format!("specify absolute paths that exist on {}", human::HINT_HOST_PLACEHOLDER),
        ),
        PackError::Path { path, .. } => {
            reject(Code::Invalid, path, "specify absolute paths to binaries, files or directories")
        }
        PackError::NodeData { path, .. } => reject(
            Code::Denied,
            path,
            "choose paths that do not include a node's data directory; the image can be copied to any node or machine",
        ),
        PackError::Manifest(_) => reject(Code::Invalid, "", "specify fewer or smaller directories"),
        PackError::Io { .. } | PackError::Library { .. } | PackError::Store(_) => image_error(&error),
    }
}

/// Released text: rustls's error for a plain HTTP response. The HTTP client has no error kind for it.
const PLAIN_HTTP_ERROR: &str = "InvalidContentType";

fn is_plain_http_response(error: &RegistryError) -> bool {
    with_causes(error).contains(PLAIN_HTTP_ERROR)
}

/// The field of the error for an image that lacks the requested platform.
pub const PLATFORM_FIELD: &str = "platform";

pub(super) fn import_error(error: &ImportError) -> Refusal {
    let reject = |code: Code, hint: &str| Refusal::new(code, with_causes(error)).hint(hint);
    match error {
        ImportError::Registry(error) => match error {
            RegistryError::Login { registry, .. } => reject(Code::Denied, &format!("smartnode image login {registry}")),
            RegistryError::NotFound { .. } => reject(Code::NotFound, "check the image name: [REGISTRY/]NAME[:TAG]"),
            RegistryError::Address(_) => {
                reject(Code::Invalid, "use the format [REGISTRY/]NAME[:TAG], for example nginx:1.27")
            }
            RegistryError::Tls(_) => reject(Code::Internal, "install the ca-certificates package on this node's host"),
            RegistryError::Status { status: 429, registry, .. } => {
                reject(Code::Busy, &format!("log in for a higher rate limit: smartnode image login {registry}"))
            }
            RegistryError::Http(_) if is_plain_http_response(error) => {
                reject(Code::Unreachable, "prefix the image name with http:// because the registry does not use TLS")
            }
            _ => reject(
                Code::Unreachable,
                "check that this node's host can reach the registry; for plain HTTP, prefix the image name with \
                 http://",
            ),
        },
        ImportError::Platform { wanted, available } => {
            let hint = match available.iter().find(|it| it.starts_with("linux/amd64") || it.starts_with("linux/arm64"))
            {
                Some(platform) => format!("if a node can run it, pull or import the image with --platform {platform}"),
                None => "use an image for linux/amd64 or linux/arm64".to_owned(),
            };
            reject(Code::Invalid, &hint).field(PLATFORM_FIELD, wanted)
        }
        ImportError::Disk(_) => reject(
            Code::Invalid,
            "use a single qcow2, raw, VMDK, VHDX, VHD, VDI, OVA or ISO file; merge a multi-file disk with qemu-img \
             convert",
        ),
        ImportError::Unsupported { hint, .. } => reject(Code::Invalid, hint),
        ImportError::DiskImage(_) => reject(Code::Invalid, "download or copy the file again, and compare its checksum"),
        ImportError::Selection(_) => reject(Code::Invalid, "use an image name from the archive"),
        ImportError::Store(_) | ImportError::Layer(LayerReadError::Store(_)) => {
            reject(Code::Image, "check the node's free disk space: smartnode node list")
        }
        ImportError::Layer(_)
        | ImportError::Flatten(_)
        | ImportError::DigestMismatch { .. }
        | ImportError::Document(_)
        | ImportError::Io(_) => {
            reject(Code::Invalid, "rebuild the image or copy it again; it is corrupt or in an unsupported format")
        }
    }
}

pub(super) fn exchange_error(error: ExchangeError) -> Refusal {
    match error {
        ExchangeError::Stream(smartnode_data_io::stream::StreamError::Refused(refusal)) => refusal,
        ExchangeError::Stream(error) => Refusal::new(Code::Unreachable, with_causes(&error)),
        ExchangeError::Store(error) => image_error(&error),
        error => image_error(&error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platform_hint_names_an_available_platform() {
        let available = vec!["linux/386".to_owned(), "linux/amd64".to_owned()];
        let hint = import_error(&ImportError::Platform { wanted: "arm64".parse().unwrap(), available }).hint.unwrap();
        assert!(hint.ends_with("--platform linux/amd64"), "{hint}");
    }
}
