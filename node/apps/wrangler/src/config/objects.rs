//! Derives the Durable Object classes from `migrations` and `exports`.

use std::collections::{BTreeMap, BTreeSet};

use smartnode_js_engine::worker::ObjectClass;

use super::Unsupported;
use super::scope::Scope;
use crate::document::Field;
use crate::error::Result;

#[derive(Default)]
pub(super) struct Classes {
    pub(super) by_name: BTreeMap<String, ObjectClass>,
    /// The names and keys of deleted classes.
    pub(super) deleted: Vec<String>,
    used_keys: BTreeSet<String>,
    /// Names that were deleted or renamed.
    retired: BTreeSet<String>,
}

impl Classes {
    /// A name can return after a rename or a deletion. The new class must not get the old one's storage.
    fn create(&mut self, name: &str, has_sql: bool) {
        if self.by_name.contains_key(name) {
            return;
        }
        let (mut key, mut generation) = (name.to_owned(), 1);
        while !self.used_keys.insert(key.clone()) {
            generation += 1;
            key = format!("{name}-{generation}");
        }
        self.by_name.insert(name.to_owned(), ObjectClass { key, has_sql });
    }

    /// Also accepts a class whose creation is no longer listed.
    fn remove(&mut self, name: &str) -> Option<ObjectClass> {
        self.create(name, true);
        self.retired.insert(name.to_owned());
        self.by_name.remove(name)
    }

    fn delete(&mut self, name: &str) {
        let key = self.remove(name).map(|class| class.key).filter(|key| key != name);
        self.deleted.extend(key.into_iter().chain([name.to_owned()]));
    }

    fn rename(&mut self, from: &str, to: &str) {
        let class = self.remove(from);
        self.used_keys.insert(to.to_owned());
        self.by_name.extend(class.map(|class| (to.to_owned(), class)));
    }

    /// Declares the class of a binding, if no migration does.
    pub(super) fn bind(&mut self, class: &Field<'_>) -> Result<String> {
        let name = class.required_text()?;
        if self.retired.contains(name) && !self.by_name.contains_key(name) {
            return Err(class.error(&format!("is {name:?}, which was deleted or renamed")));
        }
        self.create(name, true);
        Ok(name.to_owned())
    }

    fn migrate(&mut self, step: &Field<'_>, unsupported: &mut Vec<Unsupported>) -> Result<()> {
        for name in step.get("deleted_classes")?.texts()? {
            self.delete(&name);
        }
        for rename in step.get("renamed_classes")?.items()? {
            self.rename(rename.get("from")?.required_text()?, rename.get("to")?.required_text()?);
        }
        for (key, has_sql) in [("new_classes", false), ("new_sqlite_classes", true)] {
            step.get(key)?.texts()?.iter().for_each(|name| self.create(name, has_sql));
        }
        for transfer in step.get("transferred_classes")?.items()? {
            unsupported.push(Unsupported::new(transfer.get("to")?.required_text()?, "transferred_classes"));
        }
        Ok(())
    }

    fn export(&mut self, exports: &Field<'_>, unsupported: &mut Vec<Unsupported>) -> Result<()> {
        let mut live = Vec::new();
        for (name, export) in exports.entries()? {
            if export.get("type")?.required_text()? != "durable-object" {
                continue;
            }
            match export.get("state")?.text()?.unwrap_or("created") {
                "created" => live.push((name, export.get("storage")?.choice(&["legacy-kv", "sqlite"])? != Some(0))),
                "deleted" => self.delete(name),
                "renamed" => self.rename(name, export.get("renamed_to")?.required_text()?),
                state => unsupported.push(Unsupported::new(name, &format!("exports with state {state}"))),
            }
        }
        for (name, has_sql) in live {
            self.create(name, has_sql);
            self.by_name.entry(name.to_owned()).and_modify(|class| class.has_sql = has_sql);
        }
        Ok(())
    }

    pub(super) fn read(scope: &Scope<'_>, unsupported: &mut Vec<Unsupported>) -> Result<Self> {
        let mut classes = Classes::default();
        for step in scope.inherited("migrations")?.items()? {
            classes.migrate(&step, unsupported)?;
        }
        classes.export(&scope.inherited("exports")?, unsupported)?;
        Ok(classes)
    }
}
