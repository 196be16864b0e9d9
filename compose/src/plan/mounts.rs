//! Plans the mounts of a service: volumes, folders and files of the user's host, configs and secrets.

use std::collections::BTreeMap;

use super::binds::{BindSource, FILES_BYTES_MAX};
use super::machine::{Machine, ServiceContext};
use super::names::{self, plain};
use super::{Secret, Service, Volume, Wanted};
use crate::files::Found;
use crate::problem::{Level, Place, Remark};
use crate::yaml::Node;

/// Longest secret, in bytes.
const SECRET_BYTES_MAX: usize = 64 << 10;

/// The volumes and secrets of all services.
#[derive(Debug, Default)]
pub struct StoragePlan {
    volumes: BTreeMap<String, Volume>,
    secrets: BTreeMap<String, Secret>,
    /// Services that mount a volume writable, each with the place where the files say so.
    writers: BTreeMap<String, Vec<(String, Place)>>,
}

impl StoragePlan {
    /// The volumes and secrets by name.
    pub fn all(self) -> (Vec<Volume>, Vec<Secret>) {
        (self.volumes.into_values().collect(), self.secrets.into_values().collect())
    }

    /// Adds a volume that a service mounts. If another folder or volume has this name in the cluster, returns the folder.
    fn add(&mut self, volume: Volume) -> Option<String> {
        let known = self.volumes.entry(volume.name.clone()).or_insert_with(|| volume.clone());
        known.wanted = known.wanted.most(volume.wanted);
        known.sources.extend(volume.sources);
        for (key, name) in volume.formerly {
            known.formerly.entry(key).or_insert(name);
        }
        (known.folder != volume.folder).then(|| known.folder.clone().or(volume.folder).unwrap_or_default())
    }

    /// Refuses volumes to which a machine on every node would write.
    pub fn check_writers(&self, services: &BTreeMap<String, Service>, remarks: &mut Vec<Remark>) {
        for (volume, writers) in &self.writers {
            let is_everywhere = |key: &String| services.get(key).is_some_and(|service| service.every_node);
            for (key, place) in writers.iter().filter(|(key, _)| is_everywhere(key)) {
                let what = format!(
                    "machines that write to the volume {volume} run on one node, and this service has one on every node: use \
                     replicas in place of global"
                );
                remarks.push(Remark::at(Level::Refused, place, format!("services.{key}.volumes"), what));
            }
        }
    }
}

impl ServiceContext<'_> {
    /// Adds all mounts of the service to its machine.
    pub fn mounts(&self, machine: &mut Machine, planned: &mut StoragePlan, remarks: &mut Vec<Remark>) {
        machine.tmpfs = self.service.texts_of("tmpfs");
        for mount in self.service.items("volumes") {
            self.mount(mount, self.key, mount.is_set("read_only"), machine, planned, remarks);
        }
        for from in self.service.texts_of("volumes_from") {
            let (other, mode) = from.split_once(':').unwrap_or((from.as_str(), ""));
            let Some((key, service)) = self.project.services().find(|(key, _)| *key == other) else {
                self.tell(
                    remarks,
                    Level::Refused,
                    "volumes_from",
                    format!("{from}: only services of the file are known"),
                );
                continue;
            };
            for mount in service.items("volumes") {
                let read_only = mode == "ro" || mount.is_set("read_only");
                self.mount(mount, key, read_only, machine, planned, remarks);
            }
        }
        self.configs(machine, remarks);
        self.secrets(machine, planned, remarks);
        let bytes: usize = machine.files.values().map(String::len).sum();
        if bytes > FILES_BYTES_MAX {
            let most = FILES_BYTES_MAX >> 10;
            let what = format!(
                "single files and configs have more than {most} KiB together, binary ones counted twice: put them into a folder"
            );
            self.tell(remarks, Level::Refused, "volumes", what);
        }
    }

    /// Adds a mount that the service `owner` describes.
    fn mount(
        &self,
        mount: &Node,
        owner: &str,
        read_only: bool,
        machine: &mut Machine,
        planned: &mut StoragePlan,
        remarks: &mut Vec<Remark>,
    ) {
        let target = mount.text_of("target").unwrap_or_default();
        if owner != self.key && machine.volumes.iter().any(|mount| mount.split(':').nth(1) == Some(target)) {
            // What the service mounts itself comes before what another one has there.
            return;
        }
        let mut tell = |level, what: String| remarks.push(Remark::at(level, &mount.place, self.path("volumes"), what));
        let source = mount.text_of("source");
        let volume = match (mount.text_of("type").unwrap_or_default(), source) {
            ("volume", None) => match self.unnamed(target, owner, machine) {
                Ok(volume) => volume,
                Err(what) => return tell(Level::Refused, what),
            },
            ("volume", Some(source)) => match self.named(source) {
                Ok(volume) => volume,
                Err(what) => return tell(Level::Refused, what),
            },
            ("bind", Some(source)) => match self.bound(source, target, owner) {
                Ok(BindSource::Volume(volume)) => volume,
                Ok(BindSource::File(text)) => {
                    if let Some(warning) = self.lost_writes(source).filter(|_| !read_only) {
                        tell(Level::Warning, warning);
                    }
                    let options = [(read_only, "ro"), (self.disk.is_program(source), "mode=555")];
                    let options = options.into_iter().filter(|(holds, _)| *holds).map(|(_, option)| option);
                    let (key, text) = entry(target, &options.collect::<Vec<_>>().join(","), &text);
                    machine.files.insert(key, text);
                    return;
                }
                Ok(BindSource::Nothing) => return,
                Err(what) => return tell(Level::Refused, what),
            },
            ("tmpfs", _) => return machine.tmpfs.push(in_memory(mount, target)),
            (kind, _) => return tell(Level::Refused, format!("mounts of the type {kind} are not possible here")),
        };
        let subpath = match subpath_option(mount) {
            Ok(subpath) => subpath,
            Err(what) => return tell(Level::Refused, what),
        };
        machine.volumes.push(format!("{}:{target}{}{subpath}", volume.name, if read_only { ":ro" } else { "" }));
        if !read_only && !volume.is_own() {
            let writers = planned.writers.entry(volume.name.clone()).or_default();
            if !writers.iter().any(|(key, _)| key == self.key) {
                writers.push((self.key.clone(), mount.place.clone()));
            }
        }
        let wanted = self.wanted(mount, &volume, remarks);
        if let Some(other) = planned.add(Volume { wanted, ..volume }) {
            let what =
                format!("{other:.255} would be one volume with something else in the cluster: rename the folder");
            remarks.push(Remark::at(Level::Refused, &mount.place, self.path("volumes"), what));
        }
    }

    /// Size and copies of a volume: those of its declaration, those of the mount or, if it has no name, of the service.
    fn wanted(&self, mount: &Node, volume: &Volume, remarks: &mut Vec<Remark>) -> Wanted {
        let of_mount = volume.wanted.or(Wanted::of(mount, &self.path("volumes"), remarks));
        if volume.folder.is_none() && !volume.is_own() {
            return of_mount;
        }
        // Mistakes there are told once, with the service.
        of_mount.or(Wanted::of(self.service, "", &mut vec![]))
    }

    /// Plans a volume without a name: each machine has one of its own, and keeps it over changes. `volumes_from` takes
    /// that of the first machine.
    fn unnamed(&self, target: &str, owner: &str, machine: &Machine) -> Result<Volume, String> {
        let name = names::own_volume(&names::of_service(self.project, owner), target);
        if machine.volumes.iter().any(|mount| mount.split(':').next() == Some(name.as_str())) {
            return Err(format!("{target} and another path would have one volume, {name}: give this volume a name"));
        }
        Ok(Volume::named(if owner == self.key { name } else { name.replace('#', "1") }))
    }

    /// Plans a volume that the files declare.
    fn named(&self, source: &str) -> Result<Volume, String> {
        let declared = self.project.root.get("volumes").and_then(|volumes| volumes.get(source));
        let text = |key: &str| declared.and_then(|volume| volume.text_of(key));
        let option = |key: &str| declared.and_then(|volume| volume.get("driver_opts")).and_then(|all| all.text_of(key));
        let name = plain(text("name").unwrap_or(source));
        let mut mistakes = vec![];
        let wanted = declared.map(|volume| Wanted::of(volume, "", &mut mistakes)).unwrap_or_default();
        if let Some(mistake) = mistakes.pop() {
            return Err(format!("volumes.{source}{}: {}", mistake.path, mistake.what));
        }
        if let Some(driver) = text("driver").filter(|driver| *driver != "local") {
            return Err(format!(
                "the driver {driver} is not there: volumes are kept by the nodes, and copied between them"
            ));
        }
        let is_bound = option("o").is_some_and(|options| options.split(',').any(|option| option == "bind"));
        let filled_from = match option("device") {
            Some(device) if is_bound => Some(crate::files::join(&self.project.folder, device)),
            Some(device) if option("type").is_some_and(|kind| kind.starts_with("nfs")) => {
                let address =
                    option("o").and_then(|all| all.split(',').find_map(|option| option.strip_prefix("addr=")));
                let export = format!("{}:{}", address.unwrap_or("SERVER"), device.trim_start_matches(':'));
                return Err(format!(
                    "an operator makes this volume once: smartnode volume create {name} --nfs {export}; the file then has \
                     external: true and name: {name} in place of driver_opts"
                ));
            }
            Some(device) if option("type") != Some("tmpfs") => {
                return Err(format!(
                    "{device} cannot be mounted: volumes are kept by the nodes, and copied between them"
                ));
            }
            _ => None,
        };
        let filled_from = filled_from.filter(|folder| self.disk.find(folder) == Some(Found::Folder));
        let external = declared.is_some_and(|volume| volume.is_set("external"));
        let sources = [text("name").unwrap_or(source).to_owned()].into();
        Ok(Volume { external, filled_from, wanted, sources, ..Volume::named(name) })
    }

    /// Adds the service's configs as files.
    fn configs(&self, machine: &mut Machine, remarks: &mut Vec<Remark>) {
        for item in self.service.items("configs") {
            let (target, options) = place_of(item, "/");
            match self.declared("configs", item).map(|declared| self.content(declared)) {
                Some(Ok(bytes)) => {
                    let (key, text) = entry(&target, &options, &bytes);
                    machine.files.insert(key, text);
                }
                Some(Err(what)) => remarks.push(Remark::at(Level::Refused, &item.place, self.path("configs"), what)),
                None => {}
            }
        }
    }

    /// Adds the service's secrets. The machine's spec has their names, never their content.
    fn secrets(&self, machine: &mut Machine, planned: &mut StoragePlan, remarks: &mut Vec<Remark>) {
        for item in self.service.items("secrets") {
            let Some(declared) = self.declared("secrets", item) else { continue };
            let secret = match self.secret(declared, item.text_of("source").unwrap_or_default()) {
                Ok(secret) => secret,
                Err(what) => {
                    remarks.push(Remark::at(Level::Refused, &item.place, self.path("secrets"), what));
                    continue;
                }
            };
            let (target, options) = place_of(item, "/run/secrets/");
            machine.secrets.insert(format!("{target}:{options}"), secret.name.clone());
            let known = planned.secrets.entry(secret.name.clone()).or_insert_with(|| secret.clone());
            if *known != secret {
                let what = format!("two secrets would be called {} in the cluster: rename one of them", secret.name);
                remarks.push(Remark::at(Level::Refused, &item.place, self.path("secrets"), what));
            }
        }
    }

    fn secret(&self, declared: &Node, source: &str) -> Result<Secret, String> {
        let name = plain(declared.text_of("name").unwrap_or(source));
        if declared.is_set("external") {
            return Ok(Secret { name, external: true, content: vec![] });
        }
        let content = self.content(declared)?;
        match content.len() {
            0 => Err(format!("the secret {source} is empty")),
            1..=SECRET_BYTES_MAX => Ok(Secret { name, external: false, content }),
            _ => Err(format!("the secret {source} is larger than {} KiB", SECRET_BYTES_MAX >> 10)),
        }
    }

    /// The declaration of a config or secret that the service uses.
    fn declared(&self, kind: &str, item: &Node) -> Option<&Node> {
        self.project.root.get(kind).and_then(|all| all.get(item.text_of("source").unwrap_or_default()))
    }

    fn content(&self, declared: &Node) -> Result<Vec<u8>, String> {
        if declared.is_set("external") {
            return Err(
                "the cluster keeps no configs apart from services: name a file, in place of external, or use a secret"
                    .into(),
            );
        }
        if let Some(text) = declared.text_of("content") {
            return Ok(text.as_bytes().to_vec());
        }
        if let Some(name) = declared.text_of("environment") {
            let value = self.project.variables.get(name);
            return value
                .map(|value| value.as_bytes().to_vec())
                .ok_or_else(|| format!("the variable {name} is not set"));
        }
        let path = declared.text_of("file").ok_or("it has neither a file nor another content")?;
        self.disk.read(path, FILES_BYTES_MAX).map_err(|error| format!("cannot read {path}: {error}"))
    }
}

/// The mount option for `volume.subpath`; empty if the whole volume is mounted.
fn subpath_option(mount: &Node) -> Result<String, String> {
    let options = mount.get("volume").filter(|_| mount.text_of("type") == Some("volume"));
    let written = options.and_then(|options| options.text_of("subpath")).unwrap_or_default();
    let subpath = crate::files::join(".", written);
    match subpath.split('/').next() {
        Some(".") => Ok(String::new()),
        Some("" | "..") => Err(format!("invalid subpath {written:?}: expected a relative path inside the volume")),
        _ => Ok(format!(":subpath={subpath}")),
    }
}

/// The path of a config or secret in the machine, and the options of that file.
fn place_of(item: &Node, folder: &str) -> (String, String) {
    let target = item.text_of("target").or(item.text_of("source")).unwrap_or_default();
    let target = if target.starts_with('/') { target.to_owned() } else { format!("{folder}{target}") };
    let of = |key: &str| Some(format!("{key}={}", item.text_of(key)?));
    let mut options = vec!["ro".to_owned()];
    options.extend(["mode", "uid", "gid"].iter().filter_map(|key| of(key)));
    (target, options.join(","))
}

/// A file system in memory, as the field of a machine has it.
fn in_memory(mount: &Node, target: &str) -> String {
    let options = mount.get("tmpfs");
    let of = |key: &str| options.and_then(|options| options.text_of(key)).map(|value| format!("{key}={value}"));
    let options: Vec<String> = ["size", "mode"].iter().filter_map(|key| of(key)).collect();
    format!("{target}:{}", options.join(",")).trim_end_matches(':').to_owned()
}

/// An entry for a machine's `files`: the path with its options, and the content. Binary content is written in
/// hexadecimal digits.
fn entry(path: &str, options: &str, bytes: &[u8]) -> (String, String) {
    let (form, text) = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => ("", text.to_owned()),
        _ => ("hex", bytes.iter().map(|byte| format!("{byte:02x}")).collect()),
    };
    let options: Vec<&str> = [options, form].into_iter().filter(|option| !option.is_empty()).collect();
    let colon = if options.is_empty() { "" } else { ":" };
    (format!("{path}{colon}{}", options.join(",")), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_text_is_written_in_digits() {
        assert_eq!(entry("/a", "", b"x\n"), ("/a".into(), "x\n".into()));
        assert_eq!(entry("/a", "ro", &[0, 255]), ("/a:ro,hex".into(), "00ff".into()));
    }
}
