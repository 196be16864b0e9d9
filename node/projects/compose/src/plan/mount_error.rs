//! The reasons for which a volume, file, config or secret cannot be mounted.

#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    /// A system path of the host, such as the Docker socket.
    #[error("{reason}")]
    HostPath { reason: String },
    #[error("Windows path {path} is not supported; use a local path such as ./data")]
    WindowsPath { path: String },
    #[error("cannot mount {display_path}: host sockets and devices are not accessible to machines")]
    SpecialFile { display_path: String },
    #[error("file {display_path} exceeds the limit of {} KiB; mount its directory, or add it to the image", .max_bytes >> 10)]
    FileTooLarge { display_path: String, max_bytes: usize },
    #[error("{display_path} not found; create the file or directory first")]
    FileNotFound { display_path: String },
    #[error("{target} and another path both map to volume {name}; use a named volume")]
    NameCollision { target: String, name: String },
    #[error("volumes.{volume}{key}: {message}")]
    InvalidOption { volume: String, key: String, message: String },
    #[error("volume driver {driver} is not supported; volumes are stored and replicated on the nodes")]
    UnsupportedDriver { driver: String },
    #[error(
        "NFS volumes must be created by an operator; run `smartnode volume create {name} --nfs {export}`, then \
         replace `driver_opts` with `external: true` and `name: {name}`"
    )]
    Nfs { name: String, export: String },
    #[error("mounting device {device} is not supported; volumes are stored and replicated on the nodes")]
    UnsupportedDevice { device: String },
    #[error("secret {name} exceeds the limit of {} KiB", .max_bytes >> 10)]
    SecretTooLarge { name: String, max_bytes: usize },
    #[error("external configs are not supported; replace `external` with `file`, or use a secret")]
    ExternalConfig,
    #[error("variable {name} is not set")]
    UnsetVariable { name: String },
    #[error("missing source: expected `file`, `content` or `environment`")]
    NoContent,
    #[error("failed to read {path}: {error}")]
    Read { path: String, error: std::io::Error },
    #[error("invalid subpath {raw:?}: expected a relative path inside the volume")]
    InvalidSubpath { raw: String },
}
