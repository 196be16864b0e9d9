//! Images of the fake node. `http` always exists; others are pulled or imported.

use axum::body::Bytes;

use super::*;
use crate::types::{Image, ImageConfig, InspectedImage, PullImage, RegistryLogin};

/// The digest to which the fake registry currently resolves every reference.
pub const LATEST_DIGEST: &str = "sha256:2";
/// The only password that the fake registry accepts.
pub const PASSWORD: &str = "secret";

fn image_record(tenant: &Name, image: Name, reference: &str) -> ImageRecord {
    let source = ImageSource { reference: reference.into(), named: "sha256:1".into(), ..ImageSource::default() };
    let (digest, size_bytes) = (Digest::of(reference.as_bytes()), 1 << 20);
    ImageRecord { tenant: tenant.clone(), name: image, digest, size_bytes, created_ms: 1, revision: 1, source }
}

fn view(record: ImageRecord) -> ImageView {
    ImageView { record, nodes: vec!["n1".into()], architectures: None }
}

impl Fake {
    fn find_image(&self, tenant: &Name, image: &Name) -> Result<ImageRecord> {
        let stored = self.state.lock().unwrap().images.get(image).cloned();
        let found = stored.or_else(|| (image.as_str() == "http").then(|| image_record(tenant, image.clone(), "")));
        found.ok_or_else(|| Failure::not_found("image", image))
    }
}

#[async_trait]
impl ImageBackend for Fake {
    async fn image_from_host(&self, _: &Write, tenant: &Name, image: Name, _: Vec<String>) -> Result<ImageRecord> {
        Ok(image_record(tenant, image, ""))
    }
    async fn list_images(
        &self,
        _: &Read,
        tenant: &Name,
        query: &Query,
        reference: Option<&str>,
    ) -> Result<Page<ImageView>> {
        let mut images = self.state.lock().unwrap().images.clone();
        if reference == Some("http") {
            images.insert(name("http"), image_record(tenant, name("http"), ""));
        }
        let matches = |(name, image): &(Name, ImageRecord)| {
            reference.is_none_or(|text| name.as_str() == text || image.source.reference.ends_with(text))
        };
        Ok(paginate(images.into_iter().filter(matches).map(|(image, record)| (image.to_string(), view(record))), query))
    }
    async fn image(&self, _: &Read, tenant: &Name, image: &Name) -> Result<One<InspectedImage>> {
        let image = Image::from(view(self.find_image(tenant, image)?));
        Ok(single_item(InspectedImage { image, entries: 7, config: ImageConfig::default(), origin: None }))
    }
    async fn pull_image(&self, write: &Write, tenant: &Name, image: &Name, pull: PullImage) -> Result<OperationView> {
        let reference = pull.reference.unwrap_or_default();
        let outcome = match pull.login.password.as_deref() {
            None | Some(PASSWORD) => (OperationState::Done, None),
            Some(_) => (
                OperationState::Failed,
                Some(Refusal::new(Code::Denied, format!("invalid credentials for {reference}"))),
            ),
        };
        let view = OperationView { state: outcome.0, error: outcome.1, ..Self::operation_view("pull", &reference) };
        self.update_state(|state| {
            state.writes.push(write.clone());
            state.operation = Some(view.clone());
            if view.state == OperationState::Done {
                state.images.insert(image.clone(), image_record(tenant, image.clone(), &reference));
            }
        });
        Ok(view)
    }
    async fn check_image(&self, _: &Read, tenant: &Name, image: &Name, _: RegistryLogin) -> Result<Image> {
        let record = self.find_image(tenant, image)?;
        let is_outdated = record.source.named != LATEST_DIGEST;
        Ok(Image { update_available: Some(is_outdated), ..Image::from(view(record)) })
    }
    async fn import_image(
        &self,
        _: &Write,
        tenant: &Name,
        import: ImportImage,
        mut archive: Archive,
    ) -> Result<ImageRecord> {
        let mut content = Vec::new();
        let read = archive.read_to_end(&mut content).await;
        read.map_err(|error| Failure::malformed("archive", "cut off", error.to_string()))?;
        if content.starts_with(b"bad") {
            return Err(Failure::invalid("archive", "bad", "an OCI layout"));
        }
        let image = import.name.unwrap_or_else(|| name("imported"));
        Ok(ImageRecord { size_bytes: content.len() as u64, ..image_record(tenant, image, "") })
    }
    async fn export_image(
        &self,
        _: &Read,
        tenant: &Name,
        image: &Name,
    ) -> Result<BoxStream<'static, std::io::Result<Bytes>>> {
        self.find_image(tenant, image)?;
        let is_complete = image.as_str() == "http";
        let end = if is_complete { Ok(Bytes::from("end")) } else { Err(std::io::Error::other("disk unavailable")) };
        Ok(stream::iter([Ok(Bytes::from("an archive's ")), end]).boxed())
    }
    async fn delete_image(&self, _: &Write, _: &Name, image: &Name) -> Result<()> {
        Err(Failure::new(Code::InUse, format!("image {image} is used by machine web")))
    }
}
