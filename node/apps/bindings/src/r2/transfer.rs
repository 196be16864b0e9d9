//! Access to buckets for `app r2`, which runs in a process of its own. Reads and writes block the thread.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::Buckets;
use super::call::Call;
use super::error::R2Error;
use super::limits::UPLOAD_BYTES_MAX;
use super::s3::S3Bucket;
use super::upload::{Reader, Upload};
use crate::assets::content_types::content_type;
use crate::local_db::now_ms;

const CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("object not found")]
    NotFound,
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<R2Error> for TransferError {
    fn from(error: R2Error) -> Self {
        match error {
            R2Error::NoObject => TransferError::NotFound,
            error => TransferError::Refused(error.to_string()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedObject {
    pub key: String,
    pub bytes: u64,
    pub etag: String,
    pub uploaded_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewObject {
    pub key: String,
    pub bytes: u64,
    /// By default, the type follows from the key's extension.
    pub content_type: Option<String>,
}

fn call(arguments: &Value) -> Result<Arc<Call>, R2Error> {
    Call::parse(arguments.to_string().as_bytes()).map(Arc::new)
}

impl NewObject {
    fn to_call(&self) -> Result<Arc<Call>, R2Error> {
        if self.bytes > UPLOAD_BYTES_MAX {
            return Err(R2Error::TooLarge);
        }
        let content_type = self.content_type.clone().or_else(|| content_type(&self.key));
        call(&json!({ "method": "put", "object": self.key, "httpFields": { "contentType": content_type } }))
    }

    /// Checks the limits of an upload.
    pub fn check(&self) -> Result<(), TransferError> {
        Ok(self.to_call().map(drop)?)
    }
}

/// The etag that content gets from an upload in one part.
pub fn etag(mut content: impl Read) -> io::Result<String> {
    let (mut md5, mut buffer) = (Md5::new(), vec![0; CHUNK_BYTES]);
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(HEXLOWER.encode(&md5.finalize())),
            length => md5.update(&buffer[..length]),
        }
    }
}

/// Never returns: the upload reports input that ends early.
async fn send_chunks<T>(mut input: impl Read, sender: mpsc::Sender<io::Result<Frame<Bytes>>>) -> T {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(length @ 1..) = input.read(&mut buffer) {
        if sender.send(Ok(Frame::data(Bytes::copy_from_slice(&buffer[..length])))).await.is_err() {
            break;
        }
    }
    drop(sender);
    std::future::pending().await
}

impl Buckets {
    fn on_s3(&self, bucket: &str) -> Result<Option<&S3Bucket>, R2Error> {
        self.buckets.get(bucket).map(Option::as_ref).ok_or_else(|| R2Error::NoBucket(bucket.to_owned()))
    }

    /// Writes a line of JSON for each [`ListedObject`].
    pub async fn write_list(&self, bucket: &str, prefix: &str, mut output: impl Write) -> Result<(), TransferError> {
        let mut next = Some(String::new());
        while let Some(cursor) = next {
            let call = call(&json!({ "method": "list", "prefix": prefix, "cursor": cursor }))?;
            let page = match self.on_s3(bucket)? {
                Some(server) => server.list(&call).await?,
                None => self.volume.list(bucket, &call).await?,
            };
            for it in page.objects {
                let listed = ListedObject { key: it.key, bytes: it.size, etag: it.etag, uploaded_ms: it.uploaded_ms };
                writeln!(output, "{}", json!(listed))?;
            }
            next = page.cursor.filter(|_| page.truncated);
        }
        Ok(output.flush()?)
    }

    pub async fn download(&self, bucket: &str, key: &str, mut output: impl Write) -> Result<(), TransferError> {
        let call = call(&json!({ "method": "get", "object": key }))?;
        let download = match self.on_s3(bucket)? {
            Some(server) => server.get(&call).await?,
            None => self.volume.get(bucket, &call).await?,
        };
        let mut content = download.content.ok_or(TransferError::NotFound)?;
        while let Some(frame) = content.frame().await {
            output.write_all(&frame?.into_data().unwrap_or_default())?;
        }
        Ok(output.flush()?)
    }

    /// Reads exactly the object's size from `input`. An incomplete upload leaves the previous object.
    pub async fn upload(&self, bucket: &str, object: &NewObject, input: impl Read) -> Result<(), TransferError> {
        let (call, (sender, mut receiver)) = (object.to_call()?, mpsc::channel(1));
        let body = StreamBody::new(stream::poll_fn(move |context| receiver.poll_recv(context)));
        let mut reader = Reader::new(BodyExt::boxed_unsync(body), object.bytes);
        let store = async {
            let upload = Upload::new(&mut reader, &call)?;
            match self.on_s3(bucket)? {
                Some(server) => server.put(&call, upload).await.map(drop),
                None => {
                    self.volume.maintain(now_ms()).await;
                    self.volume.put(bucket, &call, upload).await.map(drop)
                }
            }
        };
        let result: Result<(), R2Error> = tokio::select! {
            biased;
            result = store => result,
            result = send_chunks(input.take(object.bytes), sender) => result,
        };
        Ok(result?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::r2::volume::Volume;

    #[tokio::test]
    async fn incomplete_upload_leaves_the_previous_object() {
        let directory = tempfile::tempdir().unwrap();
        let (volume, buckets) = (Volume::new(directory.path()), [("b".to_owned(), None)].into());
        let buckets = Buckets { volume, buckets, follows_miniflare: true };
        let object = NewObject { key: "a.txt".into(), bytes: 600_000, content_type: None };
        buckets.upload("b", &object, io::repeat(1)).await.unwrap();
        assert!(buckets.upload("b", &object, io::repeat(2).take(599_999)).await.is_err());

        let (mut content, mut list) = (Vec::new(), Vec::new());
        buckets.download("b", "a.txt", &mut content).await.unwrap();
        assert!(content == vec![1; 600_000]);
        buckets.write_list("b", "a", &mut list).await.unwrap();
        assert_eq!(serde_json::from_slice::<ListedObject>(&list).unwrap().etag, etag(&content[..]).unwrap());
        assert!(matches!(buckets.download("b", "none", io::sink()).await, Err(TransferError::NotFound)));
    }
}
