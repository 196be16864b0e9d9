//! Secrets of the fake node.

use super::*;
use crate::types::RotatedSecrets;

#[async_trait]
impl SecretBackend for Fake {
    async fn list_secrets(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<Secret>> {
        let secrets = self.state.lock().unwrap().secrets.clone();
        Ok(paginate(secrets.into_iter().map(|(secret, (view, _))| (secret.to_string(), view)), query))
    }
    async fn secret(&self, _: &Read, _: &Name, secret: &Name) -> Result<One<Secret>> {
        let found = self.state.lock().unwrap().secrets.get(secret).map(|(view, _)| view.clone());
        found.map(single_item).ok_or_else(|| Failure::not_found("secret", secret))
    }
    async fn set_secret(&self, write: &Write, _: &Name, secret: &Name, value: Vec<u8>) -> Result<Secret> {
        let mut state = self.state.lock().unwrap();
        let previous = state.secrets.get(secret).cloned();
        if let Some((view, _)) = previous.as_ref().filter(|(_, stored)| *stored == value) {
            return Ok(view.clone());
        }
        state.revision += 1;
        let view = Secret {
            name: secret.to_string(),
            version: previous.map_or(1, |(view, _)| view.version + 1),
            earlier: vec![],
            matching_versions: None,
            used_by: vec![],
            created_ms: 1,
            changed_ms: 1,
            revision: state.revision,
        };
        if !write.dry_run {
            state.secrets.insert(secret.clone(), (view.clone(), value));
        }
        Ok(view)
    }
    async fn delete_secret(&self, _: &Write, _: &Name, secret: &Name) -> Result<()> {
        let removed = self.state.lock().unwrap().secrets.remove(secret);
        removed.map(drop).ok_or_else(|| Failure::not_found("secret", secret))
    }
    async fn rotate_secrets(&self, _: &Write) -> Result<RotatedSecrets> {
        Ok(RotatedSecrets { key: 1, values: self.state.lock().unwrap().secrets.len() as u64 })
    }
}
