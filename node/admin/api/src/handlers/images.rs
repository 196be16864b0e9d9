//! Images: packing from host files, pulling from registries, and archive import and export.
//!
//! Archives are streamed. The node never holds a whole one in memory or in a file.

use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use fabric::human;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use super::*;
use crate::backend::{Archive, ImportImage};
use crate::types::{CheckImage, CreateImage, Image, InspectedImage, ItemResponse, List, PullImage, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListImages, list),
        bind(ops::CreateImage, create),
        bind(ops::GetImage, inspect),
        bind(ops::DeleteImage, delete),
        bind(ops::PullImage, pull),
        bind(ops::CheckImage, check),
        bind(ops::ExportImage, export),
        bind(ops::ImportImage, import),
    ]
}

const ARCHIVE_BYTES_MAX: u64 = 256 << 30;
/// An upload is aborted if the client sends nothing for this long.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep reading and discarding a rejected upload. Needed because clients read the error response only after
/// sending the whole body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Archive chunks buffered ahead of the reader.
const BUFFERED_CHUNKS: usize = 16;

async fn list(
    api: ApiState,
    read: Read,
    query: Query,
    params: Params<ops::ListImages>,
    tenant: TenantPath,
) -> ApiResult<Json<List<Image>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let reference = params.get::<String>(ops::ListImagesQuery::REFERENCE, "an image name")?;
    let page = api.backends.image.list_images(&read, &tenant, &query, reference.as_deref()).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

async fn create(
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(image): JsonBody<CreateImage>,
) -> ApiResult<WithEtag<Image>> {
    rights::require_operator(&write.caller)?;
    let tenant = parse_name("tenant", &tenant)?;
    let (name, paths) = image.validate()?;
    match api.backends.image.image_from_host(&write, &tenant, name, paths).await {
        Ok(record) => Ok(WithEtag::created(write.dry_run, record.revision, record.into())),
        Err(failure) => {
            let read = Read { caller: write.caller, linearizable: false };
            Err(match api.backends.status.status(&read).await {
                Ok(status) => with_node_name(failure, &status.name),
                Err(_) => failure,
            }
            .into())
        }
    }
}

/// Replaces "this host" with the node's name, since the client may run on a different host.
fn with_node_name(mut failure: Failure, node: &Name) -> Failure {
    let rewrite = |text: &str| {
        let host = format!("node {node}");
        text.replace(human::HINT_HOST_PLACEHOLDER, &host).replace(human::HOST_PLACEHOLDER, &host)
    };
    let refusal = &mut failure.refusal;
    (refusal.message, refusal.hint) = (rewrite(&refusal.message), refusal.hint.as_deref().map(rewrite));
    failure
}

async fn inspect(api: ApiState, read: Read, path: ResourcePath) -> ApiResult<WithEtag<ItemResponse<InspectedImage>>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "image", &path)?;
    let one = api.backends.image.image(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.image.revision, ItemResponse::from_one(one)))
}

async fn delete(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<StatusCode> {
    let (tenant, name) = api.authorize_resource(&write.caller, "image", &path)?;
    api.backends.image.delete_image(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn pull(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(pull): JsonBody<PullImage>,
) -> ApiResult<Accepted> {
    let (tenant, name) = api.authorize_resource(&write.caller, "image", &path)?;
    if !write.caller.services.is_empty() && belongs_to_apps(&api, &write, &tenant, name.as_str()).await? {
        let message =
            format!("{} is limited to specific services and may not replace image {name}", write.caller.subject);
        return Err(Failure::denied(message).hint("choose another name: apps use this one").into());
    }
    Ok(Accepted(api.backends.image.pull_image(&write, &tenant, &name, pull).await?.into()))
}

/// Whether an image of this name would be an engine, or a version of an existing app.
async fn belongs_to_apps(api: &ApiState, write: &Write, tenant: &Name, image: &str) -> Result<bool> {
    let app = image.strip_prefix("app-").and_then(|rest| rest.rsplit_once('-')?.0.parse::<Name>().ok());
    let Some(app) = app else { return Ok(image.starts_with("engine-workerd-")) };
    let read = Read { caller: write.caller.clone(), linearizable: true };
    match api.backends.service.service(&read, tenant, &app).await {
        Err(failure) if failure.class == crate::failure::Class::NotFound => Ok(false),
        service => Ok(service?.item.record.spec.machine.options.engine),
    }
}

async fn check(
    api: ApiState,
    read: Read,
    path: ResourcePath,
    JsonBody(check): JsonBody<CheckImage>,
) -> ApiResult<Json<Image>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "image", &path)?;
    Ok(Json(api.backends.image.check_image(&read, &tenant, &name, check.login).await?))
}

async fn export(api: ApiState, read: Read, path: ResourcePath) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "image", &path)?;
    let slot = api.stream_slot(&read.caller)?;
    let archive = api.backends.image.export_image(&read, &tenant, &name).await?;
    Ok(download("application/x-tar", archive, slot))
}

/// Streams an archive while the caller is authorized. If access is revoked, the stream ends with an error, so that a
/// truncated archive is not mistaken for a complete one.
pub fn download(
    content_type: &'static str,
    archive: BoxStream<'static, io::Result<Bytes>>,
    StreamSlot { permit, revoked }: StreamSlot,
) -> Response {
    let chunks = stream::unfold((archive, Some(revoked), permit), |(mut archive, revoked, permit)| async move {
        let mut revoked = revoked?;
        tokio::select! {
            biased;
            () = &mut revoked => Some((Err(io::Error::other(ACCESS_REVOKED)), (archive, None, permit))),
            chunk = archive.next() => Some((chunk?, (archive, Some(revoked), permit))),
        }
    });
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}

async fn import(
    api: ApiState,
    write: Write,
    params: Params<ops::ImportImage>,
    tenant: TenantPath,
    body: Body,
) -> ApiResult<WithEtag<Image>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    let name = params
        .get::<String>(ops::ImportImageQuery::NAME, "a name")?
        .map(|name| parse_name("name", &name))
        .transpose()?;
    let import = ImportImage {
        name,
        image: params.get(ops::ImportImageQuery::IMAGE, "an image name in the archive")?,
        platform: params.get(ops::ImportImageQuery::PLATFORM, "a platform")?,
    };
    let slot = api.stream_slot(&write.caller)?;
    let consume = |archive| slot.run_until_revoked(api.backends.image.import_image(&write, &tenant, import, archive));
    let record = stream_body(body, ARCHIVE_BYTES_MAX, consume).await?;
    Ok(WithEtag::created(write.dry_run, record.revision, record.into()))
}

/// Streams a request body of at most `bytes_max` bytes to `consume`.
pub async fn stream_body<T, F: Future<Output = Result<T>>>(
    body: Body,
    bytes_max: u64,
    consume: impl FnOnce(Archive) -> F,
) -> Result<T> {
    let mut body = body.into_data_stream();
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let chunks =
        stream::unfold(receiver, |mut receiver| async move { receiver.recv().await.map(|chunk| (chunk, receiver)) });
    let mut consumer = pin!(consume(Box::new(StreamReader::new(Box::pin(chunks)))));
    let result = tokio::select! {
        biased;
        result = &mut consumer => result,
        () = forward_chunks(&mut body, bytes_max, sender) => consumer.await,
    };
    if result.is_err() {
        let _ = timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = body.next().await {} }).await;
    }
    result
}

/// Forwards body chunks to `sender` until EOF or the first error.
async fn forward_chunks(body: &mut BodyDataStream, bytes_max: u64, sender: mpsc::Sender<io::Result<Bytes>>) {
    let mut total_bytes = 0;
    loop {
        let chunk = match timeout(UPLOAD_IDLE_TIMEOUT, body.next()).await {
            Ok(None) => return,
            Ok(Some(Ok(chunk))) => Ok(chunk),
            Ok(Some(Err(error))) => Err(io::Error::other(error)),
            Err(_) => Err(io::Error::other(format!(
                "upload timed out after {} of inactivity",
                human::duration(UPLOAD_IDLE_TIMEOUT)
            ))),
        };
        total_bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        let chunk = match total_bytes > bytes_max {
            true => Err(io::Error::other(format!("upload exceeds the limit of {}", human::bytes(bytes_max)))),
            false => chunk,
        };
        let failed = chunk.is_err();
        if sender.send(chunk).await.is_err() || failed {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::Code;

    use super::*;

    #[test]
    fn missing_host_path_error_names_the_node() {
        let failure = Failure::new(Code::NotFound, "\"/srv/app\" does not exist on this host");
        let rewritten = with_node_name(
            failure.hint("specify absolute paths that exist on this node's host"),
            &"n2".parse().unwrap(),
        );
        assert_eq!(rewritten.refusal.message, "\"/srv/app\" does not exist on node n2");
        assert_eq!(rewritten.refusal.hint.as_deref(), Some("specify absolute paths that exist on node n2"));
    }
}
