//! Plans the mounts of a service: volumes, folders and files of the user's host, configs and secrets.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER;

use super::binds::{BindSource, FILES_BYTES_MAX};
use super::machine::{Machine, ServiceContext};
use super::mount_error::MountError;
use super::names::{self, sanitize};
use super::{FolderStorage, Replication, Secret, Service, Volume, VolumeOptions};
use crate::error::{Diagnostic, Level, Location};
use crate::files::FileKind;
use crate::schema::short::UNKNOWN_OPTION_KEY;
use crate::yaml::Node;

const SECRET_BYTES_MAX: usize = 64 << 10;

/// The volumes and secrets of all services.
#[derive(Debug, Default)]
pub(crate) struct StoragePlan {
    volumes: BTreeMap<String, Volume>,
    secrets: BTreeMap<String, Secret>,
    /// Services that mount each volume writable, with the mount's location in the files.
    writers: BTreeMap<String, Vec<(String, Location)>>,
}

impl StoragePlan {
    pub(crate) fn into_parts(self) -> (Vec<Volume>, Vec<Secret>) {
        (self.volumes.into_values().collect(), self.secrets.into_values().collect())
    }

    /// Adds a volume, merging it with an earlier one of the same name. If the two come from different sources, returns
    /// the path of the conflicting folder.
    fn add(&mut self, volume: Volume) -> Option<String> {
        let existing = self.volumes.entry(volume.name.clone()).or_insert_with(|| volume.clone());
        existing.wanted = existing.wanted.max_each(volume.wanted);
        existing.storage = existing.storage.max(volume.storage);
        existing.sources.extend(volume.sources);
        for (key, name) in volume.formerly {
            existing.formerly.entry(key).or_insert(name);
        }
        (existing.folder != volume.folder).then(|| existing.folder.clone().or(volume.folder).unwrap_or_default())
    }

    /// Checks the rules that involve several mounts.
    pub(crate) fn check(&self, services: &BTreeMap<String, Service>, diagnostics: &mut Vec<Diagnostic>) {
        self.check_writers(services, diagnostics);
        self.check_replication(diagnostics);
    }

    /// Rejects writable mounts of a shared volume by a global service, since all writers of a volume must run on one
    /// node.
    fn check_writers(&self, services: &BTreeMap<String, Service>, diagnostics: &mut Vec<Diagnostic>) {
        for (volume, writers) in self.writers.iter().filter(|(volume, _)| !volume.contains('#')) {
            let is_global = |key: &String| services.get(key).is_some_and(|service| service.every_node);
            for (key, location) in writers.iter().filter(|(key, _)| is_global(key)) {
                let message = format!(
                    "a global service cannot write to volume {volume} because all writers must run on one node; use \
                     `replicas` instead of `mode: global`"
                );
                diagnostics.push(Diagnostic::at(Level::Refused, location, format!("services.{key}.volumes"), message));
            }
        }
    }

    /// The volume's replication mode, if the files give it copies.
    fn replication_of(&self, name: &str) -> Option<Replication> {
        let volume = self.volumes.get(name).filter(|volume| !volume.external && volume.wanted.copies > Some(0))?;
        Some(volume.wanted.replication.unwrap_or_default())
    }

    /// Partitions the writable volumes into those of each placement group: services that write to a common volume.
    fn groups(&self) -> Vec<Vec<&str>> {
        let mut written: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (volume, writers) in &self.writers {
            for (key, _) in writers {
                written.entry(key.as_str()).or_default().push(volume.as_str());
            }
        }
        let (mut groups, mut seen) = (vec![], BTreeSet::new());
        while let Some((_, mut pending)) = written.pop_first() {
            let mut group = vec![];
            while let Some(volume) = pending.pop() {
                if seen.insert(volume) {
                    group.push(volume);
                    for (key, _) in &self.writers[volume] {
                        pending.extend(written.remove(key.as_str()).unwrap_or_default());
                    }
                }
            }
            groups.push(group);
        }
        groups
    }

    /// Rejects different replication modes in a placement group, since the cluster keeps one mode for each group.
    fn check_replication(&self, diagnostics: &mut Vec<Diagnostic>) {
        for group in self.groups() {
            let copied: Vec<(Replication, &str)> =
                group.into_iter().filter_map(|name| Some((self.replication_of(name)?, name))).collect();
            let Some(&(mode, first)) = copied.iter().max() else { continue };
            for &(other_mode, other) in copied.iter().filter(|it| it.0 != mode) {
                let Some((key, location)) = self.writers[other].first() else { continue };
                let (mode, other_mode) = (mode.name(), other_mode.name());
                let message = format!(
                    "volume {other} is {other_mode} and volume {first} is {mode}, but volumes that fail over together \
                     need the same replication mode; set `x-replication: {mode}` on both"
                );
                diagnostics.push(Diagnostic::at(Level::Refused, location, format!("services.{key}.volumes"), message));
            }
        }
    }
}

impl ServiceContext<'_> {
    /// Adds all mounts of the service to its machine.
    pub(crate) fn add_mounts(
        &self,
        machine: &mut Machine,
        storage: &mut StoragePlan,
        diagnostics: &mut Vec<Diagnostic>,
    ) {
        machine.tmpfs = self.service.texts_of("tmpfs");
        // Reports an invalid value once, and not for each mount.
        FolderStorage::parse(self.service, &format!("services.{}", self.key), diagnostics);
        for mount in self.service.items("volumes") {
            if let Some(option) = mount.text_of(UNKNOWN_OPTION_KEY) {
                // The option may be a misspelling of `ro`.
                let level = if mount.is_true("read_only") { Level::Warning } else { Level::Refused };
                let message = format!("unknown mount option {option:?}; expected ro, rw or nocopy");
                diagnostics.push(Diagnostic::at(level, &mount.location, self.key_path("volumes"), message));
            }
            self.add_mount(mount, self.key, mount.is_true("read_only"), machine, storage, diagnostics);
        }
        for from in self.service.texts_of("volumes_from") {
            let (other, mode) = from.split_once(':').unwrap_or((from.as_str(), ""));
            let Some((key, service)) = self.project.services().find(|(key, _)| *key == other) else {
                self.report(
                    diagnostics,
                    Level::Refused,
                    "volumes_from",
                    format!("invalid source {from:?}: expected a service in this compose file"),
                );
                continue;
            };
            for mount in service.items("volumes") {
                let read_only = mode == "ro" || mount.is_true("read_only");
                self.add_mount(mount, key, read_only, machine, storage, diagnostics);
            }
        }
        self.add_configs(machine, diagnostics);
        self.add_secrets(machine, storage, diagnostics);
        let bytes: usize = machine.files.values().map(String::len).sum();
        if bytes > FILES_BYTES_MAX {
            let max_kib = FILES_BYTES_MAX >> 10;
            let message = format!(
                "mounted files and configs exceed the total limit of {max_kib} KiB (binary files count as twice their size); mount \
                 a directory instead"
            );
            self.report(diagnostics, Level::Refused, "volumes", message);
        }
    }

    /// Adds one mount to the machine. `owner` is the service that declares the mount, which is another service in the
    /// case of `volumes_from`.
    fn add_mount(
        &self,
        mount: &Node,
        owner: &str,
        read_only: bool,
        machine: &mut Machine,
        storage: &mut StoragePlan,
        diagnostics: &mut Vec<Diagnostic>,
    ) {
        let target = mount.text_of("target").unwrap_or_default();
        if owner != self.key && machine.volumes.iter().any(|mount| mount.split(':').nth(1) == Some(target)) {
            // The service's own mounts take precedence over those from `volumes_from`.
            return;
        }
        let mut report = |level, message: String| {
            diagnostics.push(Diagnostic::at(level, &mount.location, self.key_path("volumes"), message))
        };
        let source = mount.text_of("source");
        let volume = match (mount.text_of("type").unwrap_or_default(), source) {
            ("volume", None) => match self.anonymous_volume(target, owner, machine) {
                Ok(volume) => volume,
                Err(error) => return report(Level::Refused, error.to_string()),
            },
            ("volume", Some(source)) => match self.named_volume(source) {
                Ok(volume) => volume,
                Err(error) => return report(Level::Refused, error.to_string()),
            },
            ("bind", Some(source)) => match self.resolve_bind(source, target, owner) {
                Ok(BindSource::Volume(volume)) => *volume,
                Ok(BindSource::File(text)) => {
                    let options = [(read_only, "ro"), (self.disk.is_executable(source), "mode=555")];
                    let options = options.into_iter().filter(|(is_set, _)| *is_set).map(|(_, option)| option);
                    let (key, text) = file_entry(target, &options.collect::<Vec<_>>().join(","), &text);
                    machine.files.insert(key, text);
                    return;
                }
                Ok(BindSource::Skip) => return,
                Err(error) => return report(Level::Refused, error.to_string()),
            },
            ("tmpfs", _) => return machine.tmpfs.push(tmpfs_entry(mount, target)),
            (kind, _) => return report(Level::Refused, format!("mount type {kind} is not supported")),
        };
        let subpath = match subpath_option(mount) {
            Ok(subpath) => subpath,
            Err(error) => return report(Level::Refused, error.to_string()),
        };
        machine.volumes.push(format!("{}:{target}{}{subpath}", volume.name, if read_only { ":ro" } else { "" }));
        if !read_only {
            let writers = storage.writers.entry(volume.name.clone()).or_default();
            if !writers.iter().any(|(key, _)| key == self.key) {
                writers.push((self.key.clone(), mount.location.clone()));
            }
        }
        if let Some(other) = storage.add(self.with_options(mount, volume, diagnostics)) {
            let message = format!("{other:.255} and another mount map to the same volume name; rename the directory");
            diagnostics.push(Diagnostic::at(Level::Refused, &mount.location, self.key_path("volumes"), message));
        }
    }

    fn with_options(&self, mount: &Node, volume: Volume, diagnostics: &mut Vec<Diagnostic>) -> Volume {
        let storage = FolderStorage::parse(mount, &self.key_path("volumes"), diagnostics)
            .or_else(|| FolderStorage::parse(self.service, "", &mut vec![]));
        Volume { wanted: self.volume_options(mount, &volume, diagnostics), storage, ..volume }
    }

    /// Resolves a volume's size and copy count. The volume's declaration takes precedence over the mount. Bind mounts
    /// and anonymous volumes also fall back to the service's settings.
    fn volume_options(&self, mount: &Node, volume: &Volume, diagnostics: &mut Vec<Diagnostic>) -> VolumeOptions {
        let options = volume.wanted.or(VolumeOptions::parse(mount, &self.key_path("volumes"), diagnostics));
        if volume.folder.is_none() && !volume.is_per_machine() {
            return options;
        }
        // Discard diagnostics here, since `plan_service` already reports errors in the service's options.
        options.or(VolumeOptions::parse(self.service, "", &mut vec![]))
    }

    /// Plans an anonymous volume. Each machine gets its own and keeps it across updates. With `volumes_from`, the
    /// volume of the other service's first machine is mounted.
    fn anonymous_volume(&self, target: &str, owner: &str, machine: &Machine) -> Result<Volume, MountError> {
        let name = names::per_machine_volume(&names::service_name(self.project, owner), target);
        if machine.volumes.iter().any(|mount| mount.split(':').next() == Some(name.as_str())) {
            return Err(MountError::NameCollision { target: target.to_owned(), name });
        }
        Ok(Volume::named(if owner == self.key { name } else { name.replace('#', "1") }))
    }

    /// Plans a volume that is declared in the top-level `volumes` section.
    fn named_volume(&self, source: &str) -> Result<Volume, MountError> {
        let declared = self.project.root.get("volumes").and_then(|volumes| volumes.get(source));
        let text = |key: &str| declared.and_then(|volume| volume.text_of(key));
        let option = |key: &str| declared.and_then(|volume| volume.get("driver_opts")).and_then(|all| all.text_of(key));
        let name = sanitize(text("name").unwrap_or(source));
        let mut errors = vec![];
        let wanted = declared.map(|volume| VolumeOptions::parse(volume, "", &mut errors)).unwrap_or_default();
        if let Some(error) = errors.pop() {
            return Err(MountError::InvalidOption {
                volume: source.to_owned(),
                key: error.path,
                message: error.message,
            });
        }
        if let Some(driver) = text("driver").filter(|driver| *driver != "local") {
            return Err(MountError::UnsupportedDriver { driver: driver.to_owned() });
        }
        let is_bound = option("o").is_some_and(|options| options.split(',').any(|option| option == "bind"));
        let filled_from = match option("device") {
            Some(device) if is_bound => Some(crate::files::join(&self.project.folder, device)),
            Some(device) if option("type").is_some_and(|kind| kind.starts_with("nfs")) => {
                let address =
                    option("o").and_then(|all| all.split(',').find_map(|option| option.strip_prefix("addr=")));
                let export = format!("{}:{}", address.unwrap_or("SERVER"), device.trim_start_matches(':'));
                return Err(MountError::Nfs { name, export });
            }
            Some(device) if option("type") != Some("tmpfs") => {
                return Err(MountError::UnsupportedDevice { device: device.to_owned() });
            }
            _ => None,
        };
        let filled_from = filled_from.filter(|folder| self.disk.kind_of(folder) == Some(FileKind::Folder));
        let external = declared.is_some_and(|volume| volume.is_true("external"));
        let sources = [text("name").unwrap_or(source).to_owned()].into();
        Ok(Volume { external, filled_from, wanted, sources, ..Volume::named(name) })
    }

    /// Adds the service's configs as files.
    fn add_configs(&self, machine: &mut Machine, diagnostics: &mut Vec<Diagnostic>) {
        for item in self.service.items("configs") {
            let (target, options) = target_and_options(item, "/");
            match self.find_declaration("configs", item).map(|declared| self.read_content(declared)) {
                Some(Ok(bytes)) => {
                    let (key, text) = file_entry(&target, &options, &bytes);
                    machine.files.insert(key, text);
                }
                Some(Err(error)) => diagnostics.push(Diagnostic::at(
                    Level::Refused,
                    &item.location,
                    self.key_path("configs"),
                    error.to_string(),
                )),
                None => {}
            }
        }
    }

    /// Adds the service's secrets. The machine's spec has their names, never their content.
    fn add_secrets(&self, machine: &mut Machine, storage: &mut StoragePlan, diagnostics: &mut Vec<Diagnostic>) {
        for item in self.service.items("secrets") {
            let Some(declared) = self.find_declaration("secrets", item) else { continue };
            let secret = match self.plan_secret(declared, item.text_of("source").unwrap_or_default()) {
                Ok(secret) => secret,
                Err(error) => {
                    diagnostics.push(Diagnostic::at(
                        Level::Refused,
                        &item.location,
                        self.key_path("secrets"),
                        error.to_string(),
                    ));
                    continue;
                }
            };
            let (target, options) = target_and_options(item, "/run/secrets/");
            machine.secrets.insert(format!("{target}:{options}"), secret.name.clone());
            let existing = storage.secrets.entry(secret.name.clone()).or_insert_with(|| secret.clone());
            if *existing != secret {
                let message = format!("two secrets map to the same name {}; rename one of them", secret.name);
                diagnostics.push(Diagnostic::at(Level::Refused, &item.location, self.key_path("secrets"), message));
            }
        }
    }

    fn plan_secret(&self, declared: &Node, source: &str) -> Result<Secret, MountError> {
        let name = sanitize(declared.text_of("name").unwrap_or(source));
        if declared.is_true("external") {
            return Ok(Secret { name, external: true, content: vec![], missing: None });
        }
        let cause = match self.read_content(declared) {
            Ok(content) if content.len() > SECRET_BYTES_MAX => {
                return Err(MountError::SecretTooLarge { name: source.to_owned(), max_bytes: SECRET_BYTES_MAX });
            }
            // CI systems pass an undefined secret as an empty string.
            Ok(content) if content.is_empty() => "its file or variable is empty".to_owned(),
            Ok(content) => return Ok(Secret { name, external: false, content, missing: None }),
            Err(MountError::Read { path, error }) if error.kind() == std::io::ErrorKind::NotFound => {
                format!("file {path} does not exist")
            }
            Err(error @ MountError::UnsetVariable { .. }) => error.to_string(),
            Err(error) => return Err(error),
        };
        Ok(Secret { name, external: false, content: vec![], missing: Some(cause) })
    }

    /// The declaration of a config or secret that the service uses.
    fn find_declaration(&self, kind: &str, item: &Node) -> Option<&Node> {
        self.project.root.get(kind).and_then(|all| all.get(item.text_of("source").unwrap_or_default()))
    }

    fn read_content(&self, declared: &Node) -> Result<Vec<u8>, MountError> {
        if declared.is_true("external") {
            return Err(MountError::ExternalConfig);
        }
        if let Some(text) = declared.text_of("content") {
            return Ok(text.as_bytes().to_vec());
        }
        if let Some(name) = declared.text_of("environment") {
            let value = self.project.variables.get(name);
            return value
                .map(|value| value.as_bytes().to_vec())
                .ok_or_else(|| MountError::UnsetVariable { name: name.to_owned() });
        }
        let path = declared.text_of("file").ok_or(MountError::NoContent)?;
        self.disk.read(path, FILES_BYTES_MAX).map_err(|error| MountError::Read { path: path.to_owned(), error })
    }
}

/// The mount option for `volume.subpath`; empty if the whole volume is mounted.
fn subpath_option(mount: &Node) -> Result<String, MountError> {
    let options = mount.get("volume").filter(|_| mount.text_of("type") == Some("volume"));
    let raw = options.and_then(|options| options.text_of("subpath")).unwrap_or_default();
    let subpath = crate::files::join(".", raw);
    match subpath.split('/').next() {
        Some(".") => Ok(String::new()),
        Some("" | "..") => Err(MountError::InvalidSubpath { raw: raw.to_owned() }),
        _ => Ok(format!(":subpath={subpath}")),
    }
}

/// The path of a config or secret in the machine, and the options of that file.
fn target_and_options(item: &Node, folder: &str) -> (String, String) {
    let target = item.text_of("target").or(item.text_of("source")).unwrap_or_default();
    let target = if target.starts_with('/') { target.to_owned() } else { format!("{folder}{target}") };
    let option = |key: &str| Some(format!("{key}={}", item.text_of(key)?));
    let mut options = vec!["ro".to_owned()];
    options.extend(["mode", "uid", "gid"].iter().filter_map(|key| option(key)));
    (target, options.join(","))
}

/// Formats a tmpfs mount for a machine spec.
fn tmpfs_entry(mount: &Node, target: &str) -> String {
    let options = mount.get("tmpfs");
    let option = |key: &str| options.and_then(|options| options.text_of(key)).map(|value| format!("{key}={value}"));
    let options: Vec<String> = ["size", "mode"].iter().filter_map(|key| option(key)).collect();
    format!("{target}:{}", options.join(",")).trim_end_matches(':').to_owned()
}

/// An entry for a machine's `files`: the path with its options, and the content. Binary content is written in
/// hexadecimal digits.
fn file_entry(path: &str, options: &str, bytes: &[u8]) -> (String, String) {
    let (encoding, text) = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => ("", text.to_owned()),
        _ => ("hex", HEXLOWER.encode(bytes)),
    };
    let options: Vec<&str> = [options, encoding].into_iter().filter(|option| !option.is_empty()).collect();
    let colon = if options.is_empty() { "" } else { ":" };
    (format!("{path}{colon}{}", options.join(",")), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_content_is_hex_encoded() {
        assert_eq!(file_entry("/a", "", b"x\n"), ("/a".into(), "x\n".into()));
        assert_eq!(file_entry("/a", "ro", &[0, 255]), ("/a:ro,hex".into(), "00ff".into()));
    }
}
