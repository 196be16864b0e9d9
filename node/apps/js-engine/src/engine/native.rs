//! Native functions called by the JavaScript library in `web/`.
//!
//! JavaScript passes bytes as base64. Encoding is fast, and reading the engine's memory directly would need unsafe
//! code.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rquickjs::convert::List;
use rquickjs::{ArrayBuffer, CString, Ctx, Error, Exception, FromJs, Function, Object, Result, Value};
use tokio_tungstenite::tungstenite::Message;

use super::state::State;
use super::{AppRequest, compress, crypto, forms, modules, text, zones};
use crate::egress::Redirect;

/// A byte argument, decoded from base64.
struct Bytes(Vec<u8>);

impl<'js> FromJs<'js> for Bytes {
    fn from_js(ctx: &Ctx<'js>, value: Value<'js>) -> Result<Self> {
        let encoded: CString<'js> = FromJs::from_js(ctx, value)?;
        STANDARD.decode(encoded.as_bytes()).map(Bytes).map_err(|_| Error::new_from_js("string", "bytes"))
    }
}

/// Copies bytes into an ArrayBuffer, which counts towards the app's memory limit.
pub(crate) fn to_array_buffer<'js>(ctx: &Ctx<'js>, bytes: &[u8]) -> Result<ArrayBuffer<'js>> {
    ArrayBuffer::new_copy::<u8>(ctx.clone(), bytes)
}

/// Like [`to_array_buffer`], but throws `message` if `bytes` is `None`.
fn buffer_or_throw<'js>(ctx: &Ctx<'js>, bytes: Option<Vec<u8>>, message: &str) -> Result<ArrayBuffer<'js>> {
    match bytes {
        Some(bytes) => to_array_buffer(ctx, &bytes),
        None => Err(Exception::throw_type(ctx, message)),
    }
}

/// All functions, as the properties of one object.
pub(crate) fn native_functions<'js>(ctx: &Ctx<'js>, state: &Rc<State>) -> Result<Object<'js>> {
    let native = Object::new(ctx.clone())?;
    register_text(ctx, &native)?;
    register_compression(ctx, &native)?;
    #[cfg(feature = "html-rewriter")]
    register_html(ctx, &native)?;
    register_crypto(ctx, &native)?;
    register_responses(ctx, &native, state)?;
    register_sockets(ctx, &native, state)?;
    register_timers_and_io(ctx, &native, state)?;
    Ok(native)
}

/// Functions for URLs, encodings, time zones and forms.
fn register_text<'js>(ctx: &Ctx<'js>, native: &Object<'js>) -> Result<()> {
    let clone_ctx = || ctx.clone();
    native.set(
        "encode",
        Function::new(clone_ctx(), |ctx: Ctx<'js>, input: String| to_array_buffer(&ctx, input.as_bytes()))?,
    )?;
    let decode = |ctx: Ctx<'js>, encoding: String, bytes: Bytes, is_strict: bool| -> Result<String> {
        text::decode(&encoding, &bytes.0, is_strict)
            .ok_or_else(|| Exception::throw_type(&ctx, &format!("the data is not valid {encoding}")))
    };
    native.set("decode", Function::new(clone_ctx(), decode)?)?;
    let address = |url: String, base: Option<String>| text::parse_url(&url, base.as_deref());
    native.set("url", Function::new(clone_ctx(), address)?)?;
    let with_part = |url: String, part: String, value: String| text::set_url_part(&url, &part, &value);
    native.set("urlSet", Function::new(clone_ctx(), with_part)?)?;
    native.set("zone", Function::new(clone_ctx(), |name: Option<String>| zones::canonical_name(name.as_deref()))?)?;
    native
        .set("offset", Function::new(clone_ctx(), |zone: String, time_ms: f64| zones::utc_offset(&zone, time_ms))?)?;
    native.set("zones", Function::new(clone_ctx(), zones::all_names)?)?;
    native.set("formRead", Function::new(clone_ctx(), |form: String| text::parse_form(&form))?)?;
    native.set("formWrite", Function::new(clone_ctx(), |pairs: Vec<String>| text::serialize_form(&pairs))?)?;
    let multipart = |ctx: Ctx<'js>, body: Bytes, boundary: String| -> Result<Option<Vec<FormField<'js>>>> {
        let Some(fields) = forms::parse_multipart(&body.0, &boundary) else { return Ok(None) };
        let field = |field: forms::Field| {
            Ok(List((field.name, field.file_name, field.content_type, to_array_buffer(&ctx, &field.content)?)))
        };
        fields.into_iter().map(field).collect::<Result<Vec<_>>>().map(Some)
    };
    native.set("multipart", Function::new(clone_ctx(), multipart)?)
}

/// Field name, file name, content type and content.
type FormField<'js> = List<(String, Option<String>, String, ArrayBuffer<'js>)>;

/// Registers `coder`, which creates a function for one compression stream. JavaScript calls that function with each
/// chunk, and without an argument to finish.
fn register_compression<'js>(ctx: &Ctx<'js>, native: &Object<'js>) -> Result<()> {
    let coder = |ctx: Ctx<'js>, format: String, decompress: bool| -> Result<Option<Function<'js>>> {
        let Some(coder) = compress::new_coder(&format, decompress) else { return Ok(None) };
        let coder = RefCell::new(Some(coder));
        let step = move |ctx: Ctx<'js>, chunk: Option<Bytes>| -> Result<ArrayBuffer<'js>> {
            let Some(mut active) = coder.take() else {
                return Err(Exception::throw_type(&ctx, "the stream has ended"));
            };
            let output = active.step(chunk.as_ref().map(|chunk| &chunk.0[..]));
            // The coder is dropped at the end and after an error, which frees its memory at once.
            *coder.borrow_mut() = (chunk.is_some() && output.is_ok()).then_some(active);
            to_array_buffer(&ctx, &output.map_err(|error| Exception::throw_type(&ctx, &error.to_string()))?)
        };
        Function::new(ctx.clone(), step).map(Some)
    };
    native.set("coder", Function::new(ctx.clone(), coder)?)
}

/// Registers the HTMLRewriter functions. `rewriter` creates the `scan` and `edit` functions for one page, which
/// exchange tokens and edits with JavaScript as JSON.
#[cfg(feature = "html-rewriter")]
fn register_html<'js>(ctx: &Ctx<'js>, native: &Object<'js>) -> Result<()> {
    use super::html::{Editor, HtmlError, Scanner, parse_selector};

    fn or_throw<T>(ctx: &Ctx<'_>, result: std::result::Result<T, HtmlError>) -> Result<T> {
        result.map_err(|error| Exception::throw_type(ctx, &error.to_string()))
    }

    let check = |ctx: Ctx<'js>, selector: String| or_throw(&ctx, parse_selector(&selector).map(drop));
    native.set("checkSelector", Function::new(ctx.clone(), check)?)?;
    let rewriter = |ctx: Ctx<'js>, rules: String| -> Result<Object<'js>> {
        let scanner = RefCell::new(or_throw(&ctx, Scanner::new(&rules))?);
        let editor = RefCell::new(or_throw(&ctx, Editor::new(&rules))?);
        let scan = move |ctx: Ctx<'js>, chunk: Option<Bytes>| {
            let tokens = scanner.borrow_mut().scan(chunk.as_ref().map(|chunk| &chunk.0[..]));
            or_throw(&ctx, tokens)
        };
        let edit = move |ctx: Ctx<'js>, chunk: Option<Bytes>, edits: String| {
            let output = editor.borrow_mut().edit(chunk.as_ref().map(|chunk| &chunk.0[..]), &edits);
            to_array_buffer(&ctx, &or_throw(&ctx, output)?)
        };
        let passes = Object::new(ctx.clone())?;
        passes.set("scan", Function::new(ctx.clone(), scan)?)?;
        passes.set("edit", Function::new(ctx, edit)?)?;
        Ok(passes)
    };
    native.set("rewriter", Function::new(ctx.clone(), rewriter)?)
}

/// Functions for random numbers, digests, signatures and encryption.
fn register_crypto<'js>(ctx: &Ctx<'js>, native: &Object<'js>) -> Result<()> {
    const BAD_ALGORITHM: &str = "unsupported algorithm or invalid key";
    let clone_ctx = || ctx.clone();
    let random = |ctx: Ctx<'js>, count: u32| {
        buffer_or_throw(&ctx, crypto::random_bytes(count as usize), "too many random bytes requested")
    };
    native.set("random", Function::new(clone_ctx(), random)?)?;
    let digest =
        |ctx: Ctx<'js>, name: String, data: Bytes| buffer_or_throw(&ctx, crypto::digest(&name, &data.0), BAD_ALGORITHM);
    native.set("digest", Function::new(clone_ctx(), digest)?)?;
    let sign = |ctx: Ctx<'js>, name: String, key: Bytes, data: Bytes| {
        buffer_or_throw(&ctx, crypto::sign(&name, &key.0, &data.0), BAD_ALGORITHM)
    };
    native.set("sign", Function::new(clone_ctx(), sign)?)?;
    let verify = |name: String, key: Bytes, data: Bytes, signature: Bytes| {
        crypto::verify(&name, &key.0, &data.0, &signature.0).unwrap_or(false)
    };
    native.set("verify", Function::new(clone_ctx(), verify)?)?;
    let generate =
        |ctx: Ctx<'js>, name: String| buffer_or_throw(&ctx, crypto::generate_private_key(&name), BAD_ALGORITHM);
    native.set("generate", Function::new(clone_ctx(), generate)?)?;
    let public_key = |ctx: Ctx<'js>, name: String, key: Bytes| {
        buffer_or_throw(&ctx, crypto::public_key(&name, &key.0), BAD_ALGORITHM)
    };
    native.set("publicKey", Function::new(clone_ctx(), public_key)?)?;
    let seal = |ctx: Ctx<'js>, key: Bytes, nonce: Bytes, aad: Bytes, data: Bytes| {
        buffer_or_throw(&ctx, crypto::seal(&key.0, &nonce.0, &aad.0, data.0), "invalid nonce (iv): expected 12 bytes")
    };
    native.set("seal", Function::new(clone_ctx(), seal)?)?;
    let unseal = |ctx: Ctx<'js>, key: Bytes, nonce: Bytes, aad: Bytes, data: Bytes| {
        buffer_or_throw(
            &ctx,
            crypto::unseal(&key.0, &nonce.0, &aad.0, data.0),
            "decryption failed: wrong key, wrong parameters or modified data",
        )
    };
    native.set("unseal", Function::new(clone_ctx(), unseal)?)?;
    let derive = |ctx: Ctx<'js>, name: String, password: Bytes, salt: Bytes, rounds: u32, length: u32| {
        let key = crypto::derive_pbkdf2(&name, &password.0, &salt.0, rounds, length as usize);
        buffer_or_throw(&ctx, key, "invalid PBKDF2 parameters: empty key or too many iterations")
    };
    native.set("derive", Function::new(clone_ctx(), derive)?)?;
    let scrypt = |ctx: Ctx<'js>, password: Bytes, salt: Bytes, cost: u32, size: u32, parallel: u32, length: u32| {
        let cost = u8::try_from(cost).unwrap_or(u8::MAX);
        let key = crypto::scrypt(&password.0, &salt.0, cost, size, parallel, length as usize);
        buffer_or_throw(&ctx, key, "scrypt parameters are invalid or exceed the time or memory limit")
    };
    native.set("scrypt", Function::new(clone_ctx(), scrypt)?)
}

/// Functions for the app's responses and log output.
fn register_responses<'js>(ctx: &Ctx<'js>, native: &Object<'js>, state: &Rc<State>) -> Result<()> {
    let clone_handles = || (ctx.clone(), state.clone());
    let (ctx, state_ref) = clone_handles();
    let log = move |is_error: bool, message: String| state_ref.log(is_error, &message);
    native.set("log", Function::new(ctx, log)?)?;
    native.set("load", Function::new(clone_handles().0, modules::load)?)?;
    let (ctx, state_ref) = clone_handles();
    let respond = move |id: u32, status: u16, headers: Vec<String>, text: Option<String>, bytes: Option<Bytes>| {
        let body = text.map(String::into_bytes).or(bytes.map(|bytes| bytes.0));
        state_ref.respond(id, status, headers, body, Instant::now());
    };
    native.set("respond", Function::new(ctx, respond)?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("piece", Function::new(ctx, move |id: u32, bytes: Bytes| state_ref.send_chunk(id, bytes.0))?)?;
    let (ctx, state_ref) = clone_handles();
    let finish = move |id: u32, error: Option<String>| state_ref.finish_stream(id, error, Instant::now());
    native.set("finish", Function::new(ctx, finish)?)?;
    let (ctx, state_ref) = clone_handles();
    let fail = move |id: u32, message: String, is_null: bool| state_ref.reject(id, message, is_null);
    native.set("fail", Function::new(ctx, fail)?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("done", Function::new(ctx, move |id: u32| state_ref.remove_request(id).map(List))?)
}

fn register_sockets<'js>(ctx: &Ctx<'js>, native: &Object<'js>, state: &Rc<State>) -> Result<()> {
    let clone_handles = || (ctx.clone(), state.clone());
    let (ctx, state_ref) = clone_handles();
    let upgrade = move |ctx: Ctx<'js>, id: u32, headers: Vec<String>| -> Result<u32> {
        state_ref.upgrade(id, headers).map_err(|error| Exception::throw_range(&ctx, &error.to_string()))
    };
    native.set("upgrade", Function::new(ctx, upgrade)?)?;
    let (ctx, state_ref) = clone_handles();
    let send = move |socket: u32, text: Option<String>, bytes: Option<Bytes>| {
        let bytes = bytes.map(|bytes| bytes.0).unwrap_or_default();
        state_ref.send_message(socket, text.map_or_else(|| Message::binary(bytes), Message::text));
    };
    native.set("say", Function::new(ctx, send)?)?;
    let (ctx, state_ref) = clone_handles();
    let close = move |socket: u32, code: u16, reason: String| state_ref.close_socket(socket, code, &reason);
    native.set("hangUp", Function::new(ctx, close)?)
}

/// Functions for timers, `fetch`, the key-value store and the database.
fn register_timers_and_io<'js>(ctx: &Ctx<'js>, native: &Object<'js>, state: &Rc<State>) -> Result<()> {
    let clone_handles = || (ctx.clone(), state.clone());
    let (ctx, state_ref) = clone_handles();
    let timer = move |ctx: Ctx<'js>, id: u32, wait: u32| -> Result<()> {
        let wait = Duration::from_millis(wait.into());
        state_ref.set_timer(id, wait, Instant::now()).map_err(|error| Exception::throw_range(&ctx, &error.to_string()))
    };
    native.set("timer", Function::new(ctx, timer)?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("clear", Function::new(ctx, move |id: u32| state_ref.clear_timer(id))?)?;
    let (ctx, state_ref) = clone_handles();
    let fetch = move |ctx: Ctx<'js>,
                      method: String,
                      url: String,
                      headers: Vec<String>,
                      body: Option<Bytes>,
                      redirect: String|
          -> Result<u32> {
        let request = AppRequest { method, url, headers, body: body.map(|body| body.0).unwrap_or_default() };
        state_ref
            .start_fetch(request, Redirect::from_name(&redirect))
            .map_err(|error| Exception::throw_range(&ctx, &error.to_string()))
    };
    native.set("fetch", Function::new(ctx, fetch)?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("owner", Function::new(ctx, move || state_ref.current_request())?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("cacheBytes", state_ref.cache_bytes())?;
    let call_store =
        move |ctx: Ctx<'js>, method: String, url: String, headers: Vec<String>, body: Option<Bytes>| -> Result<u32> {
            let request = AppRequest { method, url, headers, body: body.map(|body| body.0).unwrap_or_default() };
            state_ref.query_store(request).map_err(|error| Exception::throw_range(&ctx, &error.to_string()))
        };
    native.set("askStore", Function::new(ctx, call_store)?)?;
    let (ctx, state_ref) = clone_handles();
    let call_database = move |ctx: Ctx<'js>, binding: String, request: String| -> Result<u32> {
        state_ref.query_database(&binding, request).map_err(|error| Exception::throw_range(&ctx, &error.to_string()))
    };
    native.set("askDatabase", Function::new(ctx, call_database)?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("more", Function::new(ctx, move |call: u32| state_ref.request_chunk(call))?)?;
    let (ctx, state_ref) = clone_handles();
    native.set("cancel", Function::new(ctx, move |call: u32| state_ref.cancel_call(call))?)
}
