//! The reasons for which a volume, file, config or secret cannot be mounted.

#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    /// A system path of the host, such as the Docker socket.
    #[error("{reason}")]
    HostPath { reason: String },
    #[error("{path} is a path of Windows: name one of this host, such as ./data")]
    WindowsPath { path: String },
    #[error("{display_path} is a socket or a device of this host, and machines see nothing of it")]
    SpecialFile { display_path: String },
    #[error("{display_path} is larger than {} KiB: put it into a folder, or into the image", .max_bytes >> 10)]
    FileTooLarge { display_path: String, max_bytes: usize },
    #[error("there is no file {display_path}")]
    FileNotFound { display_path: String },
    #[error("{target} and another path would have one volume, {name}: give this volume a name")]
    NameCollision { target: String, name: String },
    #[error("volumes.{volume}{key}: {message}")]
    InvalidOption { volume: String, key: String, message: String },
    #[error("the driver {driver} is not there: volumes are kept by the nodes, and copied between them")]
    UnsupportedDriver { driver: String },
    #[error(
        "an operator makes this volume once: smartnode volume create {name} --nfs {export}; the file then has \
                     external: true and name: {name} in place of driver_opts"
    )]
    Nfs { name: String, export: String },
    #[error("{device} cannot be mounted: volumes are kept by the nodes, and copied between them")]
    UnsupportedDevice { device: String },
    #[error("the secret {name} is empty")]
    EmptySecret { name: String },
    #[error("the secret {name} is larger than {} KiB", .max_bytes >> 10)]
    SecretTooLarge { name: String, max_bytes: usize },
    #[error("the cluster keeps no configs apart from services: name a file, in place of external, or use a secret")]
    ExternalConfig,
    #[error("the variable {name} is not set")]
    UnsetVariable { name: String },
    #[error("it has neither a file nor another content")]
    NoContent,
    #[error("cannot read {path}: {error}")]
    Read { path: String, error: std::io::Error },
    #[error("invalid subpath {raw:?}: expected a relative path inside the volume")]
    InvalidSubpath { raw: String },
}
