//! Reads variables, bindings and queue consumers.

use std::path::Path;

use smartnode_js_engine::placement::StoreId;
use smartnode_js_engine::worker::{Binding, Consumer, ModuleKind, hyperdrive_secret};

use super::objects::Classes;
use super::scope::Scope;
use super::{Config, ModuleFile, Unsupported, app_name};
use crate::document::Field;
use crate::error::Result;
use crate::files;
use crate::migrations::Database;

const BINDINGS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 255;
const DELAY_SECS_MAX: u32 = 86_400;
/// Parts of the texts that templates have in place of an id.
const PLACEHOLDERS: [&str; 9] =
    ["your", "placeholder", "replace", "change", "insert", "here", "todo", "example", "xxx"];

/// Whether unrelated projects may have this id, as with `<YOUR_ID>`, `${KV_ID}` or zeros.
fn is_placeholder(id: &str) -> bool {
    let id = id.to_ascii_lowercase();
    let is_marker = |word: &str| PLACEHOLDERS.iter().any(|marker| word.starts_with(marker));
    id.contains(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c))
        || id.chars().all(|c| "0-_".contains(c))
        || id.split(['-', '_']).any(is_marker)
}

/// The id of a store. A value of another type is ignored, as it was before stores had ids.
fn store_id(field: &Field<'_>) -> Option<String> {
    let id = field.to_json().as_str()?.to_owned();
    (id.len() <= NAME_BYTES_MAX && !is_placeholder(&id)).then_some(id)
}

/// A bucket or queue name. It becomes a directory name, so only Cloudflare's characters are accepted.
fn resource_name(field: &Field<'_>) -> Result<Option<String>> {
    let Some(name) = field.text()? else { return Ok(None) };
    let is_valid =
        (1..=63).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    if !is_valid {
        return Err(field.error(&format!("is {name:?}: expected 1 to 63 letters, digits, hyphens or underscores")));
    }
    Ok(Some(name.to_owned()))
}

fn database(item: &Field<'_>, directory: &Path) -> Result<Database> {
    let mut database = Database::new(directory);
    if let Some(path) = item.get("migrations_dir")?.text()? {
        (database.directory, database.is_directory_configured) = (files::join(directory, path), true);
    }
    if let Some(table) = item.get("migrations_table")?.text()? {
        database.table = table.to_owned();
    }
    let field = item.get("migrations_pattern")?;
    if let Some(pattern) = field.text()? {
        let pattern = files::join(directory, pattern);
        let pattern = pattern.strip_prefix(&database.directory);
        database.pattern = pattern.map_err(|_| field.error("must start with migrations_dir"))?.display().to_string();
    }
    Ok(database)
}

/// The defaults and ranges are Cloudflare's.
fn consumer(item: &Field<'_>) -> Result<Consumer> {
    Ok(Consumer {
        max_batch_size: item.get("max_batch_size")?.number(1, 100)?.unwrap_or(10.0) as u32,
        max_batch_timeout_ms: (item.get("max_batch_timeout")?.number(0, 60)?.unwrap_or(5.0) * 1000.0) as u64,
        max_retries: item.get("max_retries")?.number(0, 100)?.unwrap_or(3.0) as u32,
        retry_delay_secs: item.get("retry_delay")?.number(0, DELAY_SECS_MAX)?.unwrap_or(0.0) as u32,
        dead_letter_queue: resource_name(&item.get("dead_letter_queue")?)?,
    })
}

fn rate_limit(item: &Field<'_>) -> Result<Binding> {
    let (namespace, simple) = (item.get("namespace_id")?, item.get("simple")?);
    let (limit, period) = (simple.get("limit")?, simple.get("period")?);
    let period_secs = period.to_json().as_u64().filter(|secs| [10, 60].contains(secs));
    Ok(Binding::RateLimit {
        namespace: match namespace.to_json().as_u64() {
            Some(number) => number.to_string(),
            None => namespace.required_text()?.to_owned(),
        },
        limit: limit.number(0, u32::MAX)?.ok_or_else(|| limit.error("is required"))?.ceil() as u32,
        period_secs: period_secs.ok_or_else(|| period.error("must be 10 or 60"))? as u32,
    })
}

impl Config {
    pub(crate) fn has_binding(&self, name: &str) -> bool {
        self.manifest.vars.contains_key(name)
            || self.manifest.bindings.contains_key(name)
            || self.databases.contains_key(name)
    }

    /// Removes a binding, whether or not it is supported. Returns whether the project has it.
    pub(crate) fn remove_binding(&mut self, name: &str) -> bool {
        let count = self.unsupported.len();
        self.unsupported.retain(|it| !(it.is_binding() && it.name == name));
        self.manifest.store_ids.remove(name);
        let is_bound = self.manifest.bindings.remove(name).is_some() || self.databases.remove(name).is_some();
        is_bound || self.unsupported.len() < count
    }

    /// Checks a new name in `env`.
    fn check_name(&self, name: &str, field: &Field<'_>) -> Result<String> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            Err(field.error(&format!("must have a name of 1 to {NAME_BYTES_MAX} bytes without control characters")))
        } else if self.has_binding(name) {
            Err(field.error(&format!("repeats the name {name:?} of another binding or variable")))
        } else if self.manifest.vars.len() + self.manifest.bindings.len() + self.databases.len() == BINDINGS_MAX {
            Err(field.error(&format!("exceeds the limit of {BINDINGS_MAX} bindings and variables")))
        } else {
            Ok(name.to_owned())
        }
    }

    pub(super) fn bind(&mut self, name: &Field<'_>, binding: Binding) -> Result<()> {
        self.manifest.bindings.insert(self.check_name(name.required_text()?, name)?, binding);
        Ok(())
    }

    fn identify(&mut self, binding: &Field<'_>, id: Option<String>, label: Option<String>) -> Result<()> {
        if id.is_some() || label.is_some() {
            self.manifest.store_ids.insert(binding.required_text()?.to_owned(), StoreId { id, label });
        }
        Ok(())
    }

    fn read_stores(&mut self, scope: &Scope<'_>) -> Result<()> {
        for item in scope.own("kv_namespaces")?.items()? {
            let name = item.get("binding")?;
            self.bind(&name, Binding::Kv)?;
            self.identify(&name, store_id(&item.get("id")?), None)?;
        }
        for item in scope.own("d1_databases")?.items()? {
            let name = item.get("binding")?;
            self.databases.insert(self.check_name(name.required_text()?, &name)?, database(&item, &self.directory)?);
            self.identify(&name, store_id(&item.get("database_id")?), store_id(&item.get("database_name")?))?;
        }
        for item in scope.own("r2_buckets")?.items()? {
            let (name, field) = (item.get("binding")?, item.get("bucket_name")?);
            let bucket = resource_name(&field)?.unwrap_or(app_name(name.required_text()?));
            self.bind(&name, Binding::R2 { bucket })?;
            self.identify(&name, store_id(&field), None)?;
        }
        Ok(())
    }

    /// `None` if the name is the project's own.
    fn other_app(&self, name: &str) -> Option<String> {
        Some(app_name(name)).filter(|name| Some(name) != self.name.as_ref())
    }

    pub(super) fn read_bindings(&mut self, scope: &Scope<'_>) -> Result<()> {
        for (name, value) in scope.own("vars")?.entries()? {
            self.manifest.vars.insert(self.check_name(name, &value)?, value.to_json());
        }
        self.read_stores(scope)?;
        for item in scope.own("services")?.items()? {
            let (name, app) = (item.get("binding")?, self.other_app(item.get("service")?.required_text()?));
            if !item.get("props")?.is_empty() {
                self.unsupported.push(Unsupported::new(name.required_text()?, "services with props"));
            }
            let entrypoint = item.get("entrypoint")?.text()?.filter(|name| *name != "default").map(str::to_owned);
            self.bind(&name, Binding::Service { app, entrypoint })?;
        }
        for item in scope.own("hyperdrive")?.items()? {
            let name = item.get("binding")?;
            self.bind(&name, Binding::Hyperdrive)?;
            if let Some(url) = item.get("localConnectionString")?.text()?.filter(|url| !url.is_empty()) {
                self.local_secrets.insert(hyperdrive_secret(name.required_text()?), url.to_owned());
            }
        }
        for item in scope.own("ratelimits")?.items()? {
            self.bind(&item.get("name")?, rate_limit(&item)?)?;
        }
        let version = scope.own("version_metadata")?;
        if !version.is_empty() {
            self.bind(&version.get("binding")?, Binding::VersionMetadata { created_ms: 0 })?;
        }
        self.read_unsafe_bindings(&scope.own("unsafe")?)?;
        self.read_queues(&scope.own("queues")?)?;
        self.read_objects(scope)?;
        self.read_module_files(scope)
    }

    /// The form in which projects declared bindings before those had keys of their own.
    fn read_unsafe_bindings(&mut self, table: &Field<'_>) -> Result<()> {
        for item in table.get("bindings")?.items()? {
            let name = item.get("name")?;
            match item.get("type")?.text()?.unwrap_or("unsafe") {
                "ratelimit" => self.bind(&name, rate_limit(&item)?)?,
                "version_metadata" => self.bind(&name, Binding::VersionMetadata { created_ms: 0 })?,
                kind => self.unsupported.push(Unsupported::new(name.required_text()?, kind)),
            }
        }
        Ok(())
    }

    fn read_queues(&mut self, queues: &Field<'_>) -> Result<()> {
        for item in queues.get("producers")?.items()? {
            let name = item.get("binding")?;
            let queue = resource_name(&item.get("queue")?)?.unwrap_or(app_name(name.required_text()?));
            let delay_secs = item.get("delivery_delay")?.number(0, DELAY_SECS_MAX)?.unwrap_or(0.0) as u32;
            self.bind(&name, Binding::Queue { queue, delay_secs, consumer_app: None })?;
        }
        for item in queues.get("consumers")?.items()? {
            let field = item.get("queue")?;
            let queue = resource_name(&field)?.ok_or_else(|| field.error("is required"))?;
            if let Some(kind) = item.get("type")?.text()?.filter(|kind| *kind != "worker") {
                self.unsupported.push(Unsupported::new(&queue, &format!("{kind} queue consumer")));
            } else if self.manifest.consumers.insert(queue, consumer(&item)?).is_some() {
                return Err(field.error("already has a consumer"));
            }
        }
        Ok(())
    }

    fn read_objects(&mut self, scope: &Scope<'_>) -> Result<()> {
        let mut classes = Classes::read(scope, &mut self.unsupported)?;
        for item in scope.own("durable_objects")?.get("bindings")?.items()? {
            let name = item.get("name")?;
            if item.get("script_name")?.text()?.and_then(|script| self.other_app(script)).is_some() {
                self.unsupported.push(Unsupported::new(name.required_text()?, "durable_objects of another app"));
            } else {
                self.bind(&name, Binding::DurableObject { class: classes.bind(&item.get("class_name")?)? })?;
            }
        }
        (self.manifest.objects, self.manifest.deleted_classes) = (classes.by_name, classes.deleted);
        Ok(())
    }

    /// A service worker cannot import files, so it receives them as bindings.
    fn read_module_files(&mut self, scope: &Scope<'_>) -> Result<()> {
        let kinds =
            [("wasm_modules", ModuleKind::Wasm), ("text_blobs", ModuleKind::Text), ("data_blobs", ModuleKind::Data)];
        for (key, kind) in kinds {
            for (name, field) in scope.top.get(key)?.entries()? {
                let (module, path) = (format!("{key}/{name}"), files::join(&self.directory, field.required_text()?));
                self.manifest
                    .bindings
                    .insert(self.check_name(name, &field)?, Binding::Module { module: module.clone() });
                self.module_files.push(ModuleFile { module, kind, path });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_of_templates_are_not_ids() {
        let zeros = "00000000-0000-0000-0000-000000000000";
        for id in ["", "<ID>", "${KV_ID}", "YOUR_KV_ID", "id-goes-here", "xxxxxxxx", "changeme", "an id", zeros] {
            assert!(is_placeholder(id), "{id}");
        }
        for id in ["0f2ac74b498b48028cb68387c421e279", "shop", "b", "exchange-rates"] {
            assert!(!is_placeholder(id), "{id}");
        }
    }
}
