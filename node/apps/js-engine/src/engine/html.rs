//! The native half of HTMLRewriter (`web/html.js`), on `lol_html`.
//!
//! An app's handlers may await, but `lol_html` cannot pause inside a handler. So each chunk is parsed twice. The
//! [`Scanner`] lists the tokens that match a rule, JavaScript runs the handlers and records their edits, and the
//! [`Editor`] applies them. Edits never affect matching, so both passes visit the same tokens in the same order.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use lol_html::errors::{RewritingError, SelectorError};
use lol_html::html_content::{Comment, ContentType, Doctype, DocumentEnd, Element, EndTag, TextChunk, UserData};
use lol_html::{
    DocumentContentHandlers, ElementContentHandlers, HandlerResult, HtmlRewriter, MemorySettings, Selector, Settings,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::limits::{HTML_BUFFER_BYTES_MAX, SELECTOR_BYTES_MAX, SELECTOR_PARENTHESES_MAX};

#[derive(Debug, thiserror::Error)]
pub(crate) enum HtmlError {
    #[error("invalid selector {selector:?}: {cause}")]
    Selector { selector: String, cause: SelectorError },
    #[error("invalid selector: expected at most {SELECTOR_BYTES_MAX} bytes and {SELECTOR_PARENTHESES_MAX} parentheses")]
    SelectorTooLarge,
    #[error("failed to rewrite HTML: {0}")]
    Rewrite(#[from] RewritingError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the stream has ended")]
    Ended,
}

pub(crate) fn parse_selector(selector: &str) -> Result<Selector, HtmlError> {
    if selector.len() > SELECTOR_BYTES_MAX || selector.matches('(').count() > SELECTOR_PARENTHESES_MAX {
        return Err(HtmlError::SelectorTooLarge);
    }
    selector.parse().map_err(|cause| HtmlError::Selector { selector: selector.to_owned(), cause })
}

/// One call of `on`, or of `onDocument` if there is no selector.
#[derive(Deserialize)]
struct Rule {
    selector: Option<String>,
    /// The methods of the app's handler object.
    handlers: Vec<String>,
}

/// A method call that a handler made on a token.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Edit {
    method: String,
    name: String,
    content: String,
    html: bool,
}

enum Token<'a, 'rewriter, 'input> {
    Element(&'a mut Element<'rewriter, 'input>),
    /// An end tag, and the input offset of the matching start tag.
    EndTag(&'a mut EndTag<'input>, usize),
    Text(&'a mut TextChunk<'input>),
    Comment(&'a mut Comment<'input>),
    Doctype(&'a mut Doctype<'input>),
    End(&'a mut DocumentEnd<'input>),
}

/// Marks a token as visited. Returns whether an earlier rule had already marked it.
fn mark_visited(token: &mut impl UserData) -> bool {
    let is_marked = token.user_data().is::<bool>();
    token.set_user_data(true);
    is_marked
}

impl Token<'_, '_, '_> {
    /// Describes the token for JavaScript. `offset` is the position of its `<` in the input.
    fn describe(self, rule: usize) -> Value {
        let (kind, location, fields) = match self {
            Token::Element(element) => {
                let fields = (!mark_visited(element)).then(|| describe_element(element));
                ("element", Some(element.source_location()), fields)
            }
            Token::EndTag(tag, start) => {
                ("endTag", Some(tag.source_location()), Some(json!({ "name": tag.name(), "start": start })))
            }
            Token::Text(text) => {
                let is_last = text.last_in_text_node();
                (
                    "text",
                    None,
                    (!mark_visited(text)).then(|| json!({ "text": text.as_str(), "lastInTextNode": is_last })),
                )
            }
            Token::Comment(comment) => {
                let fields = (!mark_visited(comment)).then(|| json!({ "text": comment.text() }));
                ("comments", Some(comment.source_location()), fields)
            }
            Token::Doctype(doctype) => {
                let (name, public_id, system_id) = (doctype.name(), doctype.public_id(), doctype.system_id());
                ("doctype", None, Some(json!({ "name": name, "publicId": public_id, "systemId": system_id })))
            }
            Token::End(_) => ("end", None, Some(json!({}))),
        };
        json!({ "kind": kind, "rule": rule, "offset": location.map(|at| at.bytes().start), "fields": fields })
    }

    fn apply(&mut self, edit: &Edit) -> HandlerResult {
        let Edit { method, name, content, html } = edit;
        let content_type = if *html { ContentType::Html } else { ContentType::Text };
        // A macro is needed because the token types have these methods but no common trait.
        macro_rules! apply_common {
            ($token:ident) => {
                match method.as_str() {
                    "before" => $token.before(content, content_type),
                    "after" => $token.after(content, content_type),
                    "replace" => $token.replace(content, content_type),
                    "remove" => $token.remove(),
                    _ => {}
                }
            };
        }
        match (self, method.as_str()) {
            (Token::Element(element), "rename") => element.set_tag_name(name)?,
            (Token::Element(element), "setAttribute") => element.set_attribute(name, content)?,
            (Token::Element(element), "removeAttribute") => element.remove_attribute(name),
            (Token::Element(element), "prepend") => element.prepend(content, content_type),
            (Token::Element(element), "append") => element.append(content, content_type),
            (Token::Element(element), "setInnerContent") => element.set_inner_content(content, content_type),
            (Token::Element(element), "removeAndKeepContent") => element.remove_and_keep_content(),
            (Token::Element(element), _) => apply_common!(element),
            (Token::EndTag(tag, _), "rename") => tag.set_name(name),
            (Token::EndTag(tag, _), _) => apply_common!(tag),
            (Token::Text(text), _) => apply_common!(text),
            (Token::Comment(comment), "setText") => comment.set_text(content)?,
            (Token::Comment(comment), _) => apply_common!(comment),
            (Token::Doctype(doctype), "remove") => doctype.remove(),
            (Token::End(end), "append") => end.append(content, content_type),
            (Token::Doctype(_) | Token::End(_), _) => {}
        }
        Ok(())
    }
}

fn describe_element(element: &Element<'_, '_>) -> Value {
    let attributes = element.attributes().iter().map(|attribute| vec![attribute.name(), attribute.value()]);
    json!({
        "name": element.tag_name(),
        "namespaceURI": element.namespace_uri(),
        "attributes": Value::from_iter(attributes),
        "hasEndTag": element.can_have_content(),
    })
}

/// Receives each matching token with the index of its rule.
type Visitor = Rc<dyn Fn(usize, Token<'_, '_, '_>) -> HandlerResult>;
type Sink = Box<dyn FnMut(&[u8])>;

fn element_handlers(rule: &Rule, index: usize, visit: &Visitor) -> ElementContentHandlers<'static> {
    rule.handlers.iter().fold(ElementContentHandlers::default(), |handlers, name| {
        let visit = visit.clone();
        match name.as_str() {
            "element" => handlers.element(move |element: &mut Element<'_, '_>| {
                // Always visit the end tag, since at scan time it is unknown whether the app will call `onEndTag`.
                let (visit_end, start) = (visit.clone(), element.source_location().bytes().start);
                if let Some(on_end) = element.end_tag_handlers().filter(|on_end| on_end.is_empty()) {
                    on_end.push(Box::new(move |tag| visit_end(index, Token::EndTag(tag, start))));
                }
                visit(index, Token::Element(element))
            }),
            "text" => handlers.text(move |text: &mut TextChunk<'_>| visit(index, Token::Text(text))),
            "comments" => handlers.comments(move |comment: &mut Comment<'_>| visit(index, Token::Comment(comment))),
            _ => handlers,
        }
    })
}

fn document_handlers(rule: &Rule, index: usize, visit: &Visitor) -> DocumentContentHandlers<'static> {
    rule.handlers.iter().fold(DocumentContentHandlers::default(), |handlers, name| {
        let visit = visit.clone();
        match name.as_str() {
            "doctype" => handlers.doctype(move |doctype: &mut Doctype<'_>| visit(index, Token::Doctype(doctype))),
            "text" => handlers.text(move |text: &mut TextChunk<'_>| visit(index, Token::Text(text))),
            "comments" => handlers.comments(move |comment: &mut Comment<'_>| visit(index, Token::Comment(comment))),
            "end" => handlers.end(move |end: &mut DocumentEnd<'_>| visit(index, Token::End(end))),
            _ => handlers,
        }
    })
}

/// One parsing pass over a page. Holds `None` after the end of input or an error, since `lol_html` must not be called
/// again then.
struct Pass(Option<HtmlRewriter<'static, Sink>>);

impl Pass {
    fn new(rules: &str, visit: Visitor, sink: Sink) -> Result<Self, HtmlError> {
        let memory = MemorySettings::new().with_max_allowed_memory_usage(HTML_BUFFER_BYTES_MAX);
        let mut settings = Settings::new().with_memory_settings(memory);
        for (index, rule) in serde_json::from_str::<Vec<Rule>>(rules)?.iter().enumerate() {
            settings = match &rule.selector {
                Some(selector) => {
                    let selector = Cow::Owned(parse_selector(selector)?);
                    settings.append_element_content_handler((selector, element_handlers(rule, index, &visit)))
                }
                None => settings.append_document_content_handler(document_handlers(rule, index, &visit)),
            };
        }
        Ok(Pass(Some(HtmlRewriter::new(settings, sink))))
    }

    fn write(&mut self, chunk: Option<&[u8]>) -> Result<(), HtmlError> {
        let mut rewriter = self.0.take().ok_or(HtmlError::Ended)?;
        let Some(chunk) = chunk else { return Ok(rewriter.end()?) };
        rewriter.write(chunk)?;
        self.0 = Some(rewriter);
        Ok(())
    }
}

pub(crate) struct Scanner {
    pass: Pass,
    tokens: Rc<RefCell<Vec<Value>>>,
}

impl Scanner {
    pub(crate) fn new(rules: &str) -> Result<Self, HtmlError> {
        let tokens: Rc<RefCell<Vec<Value>>> = Rc::default();
        let found = tokens.clone();
        let visit: Visitor = Rc::new(move |rule, token| {
            found.borrow_mut().push(token.describe(rule));
            Ok(())
        });
        Ok(Scanner { pass: Pass::new(rules, visit, Box::new(|_| ()))?, tokens })
    }

    /// Parses a chunk (`None` for end of input) and returns the matches as JSON. If a token matches several rules, only
    /// its first match has `fields`.
    pub(crate) fn scan(&mut self, chunk: Option<&[u8]>) -> Result<String, HtmlError> {
        self.pass.write(chunk)?;
        Ok(Value::Array(self.tokens.take()).to_string())
    }
}

pub(crate) struct Editor {
    pass: Pass,
    /// The edits for each match that this pass has not reached yet.
    edits: Rc<RefCell<VecDeque<Vec<Edit>>>>,
    output: Rc<RefCell<Vec<u8>>>,
}

impl Editor {
    pub(crate) fn new(rules: &str) -> Result<Self, HtmlError> {
        let edits: Rc<RefCell<VecDeque<Vec<Edit>>>> = Rc::default();
        let output: Rc<RefCell<Vec<u8>>> = Rc::default();
        let (queue, written) = (edits.clone(), output.clone());
        let visit: Visitor = Rc::new(move |_, mut token| {
            queue.borrow_mut().pop_front().iter().flatten().try_for_each(|edit| token.apply(edit))
        });
        let pass = Pass::new(rules, visit, Box::new(move |bytes| written.borrow_mut().extend_from_slice(bytes)))?;
        Ok(Editor { pass, edits, output })
    }

    /// Applies edits to a chunk that the [`Scanner`] has already parsed (`None` for end of input). `edits` is JSON with
    /// one list per match.
    pub(crate) fn edit(&mut self, chunk: Option<&[u8]>, edits: &str) -> Result<Vec<u8>, HtmlError> {
        self.edits.borrow_mut().extend(serde_json::from_str::<Vec<Vec<Edit>>>(edits)?);
        self.pass.write(chunk)?;
        Ok(self.output.take())
    }
}
