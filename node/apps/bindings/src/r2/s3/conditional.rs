//! Conditional writes, in the form that the S3 server accepts.

use hyper::header::HeaderMap;
use smartnode_http_client::s3::S3Request;

use super::S3Bucket;
use crate::r2::error::R2Error;
use crate::r2::upload::Upload;

/// A larger upload is streamed, and so cannot be sent again in another form.
const REPEATABLE_BYTES_MAX: usize = 4 << 20;

/// How a write states its condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConditionForm {
    Quoted,
    /// Ceph and DigitalOcean Spaces compare the quotes too, so a quoted ETag never matches.
    Unquoted,
    /// Backblaze B2 refuses any condition.
    Omitted,
}

impl ConditionForm {
    /// Copies a request, and adds the condition that the object has `etag`, or else does not exist.
    fn apply<'a>(self, request: &S3Request<'a>, etag: Option<&str>) -> S3Request<'a> {
        let condition = match (self, etag) {
            (ConditionForm::Omitted, _) => None,
            (_, None) => Some(("if-none-match", "*".to_owned())),
            (ConditionForm::Quoted, Some(etag)) => Some(("if-match", format!("\"{etag}\""))),
            (ConditionForm::Unquoted, Some(etag)) => Some(("if-match", etag.to_owned())),
        };
        let mut headers = request.headers.clone();
        headers.extend(condition.map(|(name, value)| (name.to_owned(), value)));
        S3Request { headers, query: request.query.clone(), body: request.body.clone(), ..*request }
    }
}

impl S3Bucket {
    /// Stores an object unless another write has intervened since it had `etag`. Returns the response's headers.
    pub(super) async fn put_if_unchanged(
        &self,
        mut request: S3Request<'_>,
        upload: &mut Upload<'_>,
        etag: Option<&str>,
    ) -> Result<HeaderMap, R2Error> {
        let (key, form) = (request.key.unwrap_or_default(), *self.condition_form.lock());
        let is_repeatable = upload.size <= REPEATABLE_BYTES_MAX as u64;
        let first = if is_repeatable {
            request.body = upload.read(REPEATABLE_BYTES_MAX).await?.into();
            self.client.send(&form.apply(&request, etag)).await
        } else {
            self.client.upload(form.apply(&request, etag), upload).await
        };
        let error = match first {
            Ok(response) => return Ok(response.headers().clone()),
            Err(error) => error,
        };
        let Some(other) = self.other_form(form, &error, key, etag).await? else { return Err(error) };
        if !is_repeatable {
            self.remember(other);
            return Err(R2Error::S3Repeat);
        }
        let response = self.client.send(&other.apply(&request, etag)).await?;
        self.remember(other);
        Ok(response.headers().clone())
    }

    /// The form to try next, if the server has refused the form of the condition and not the write.
    async fn other_form(
        &self,
        form: ConditionForm,
        error: &R2Error,
        key: &str,
        etag: Option<&str>,
    ) -> Result<Option<ConditionForm>, R2Error> {
        Ok(match (form, error, etag) {
            (ConditionForm::Omitted, ..) => None,
            (_, R2Error::S3Status { status: 501, .. }, _) => Some(ConditionForm::Omitted),
            (_, R2Error::Precondition, Some(etag)) => {
                let is_unchanged = self.find(key).await?.is_some_and(|object| object.etag == etag);
                let other = if form == ConditionForm::Quoted { ConditionForm::Unquoted } else { ConditionForm::Quoted };
                is_unchanged.then_some(other)
            }
            _ => None,
        })
    }

    fn remember(&self, form: ConditionForm) {
        let previous = std::mem::replace(&mut *self.condition_form.lock(), form);
        if form == ConditionForm::Omitted && previous != form {
            let name = &self.name;
            let warning = format!(
                "warning: the S3 server of bucket {name} does not support conditional writes; `onlyIf` is checked \
                 before each write, and is not atomic"
            );
            (self.log)(true, &warning);
        }
    }
}
