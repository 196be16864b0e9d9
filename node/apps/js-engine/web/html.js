// HTMLRewriter of Workers. This half runs the app's handlers and records their edits: see src/engine/html.rs.
import { bytesOf, native, packed, part, text } from "smartnode:native";
import { Response } from "smartnode:http";

const HANDLERS = ["element", "text", "comments", "doctype", "end"];
/** Input per scan. Limits the number of tokens in memory. */
const SCAN_BYTES = 16 << 10;
const EDITS = Symbol("edits");
const END_HANDLERS = Symbol("end tag handlers");

function record(token, edit) {
  token[EDITS].push(edit);
  return token;
}

function insert(token, method, content, options) {
  if (typeof content === "object") throw new TypeError("HTMLRewriter content must be a string; for a Response, pass await response.text()");
  return record(token, { method, content: text(content), html: Boolean(options?.html) });
}

class Token {
  [EDITS] = [];
  removed = false;

  constructor(fields) {
    Object.assign(this, fields);
  }
  remove() {
    this.removed = true;
    return record(this, { method: "remove" });
  }
}

class Content extends Token {
  before(content, options) {
    return insert(this, "before", content, options);
  }
  after(content, options) {
    return insert(this, "after", content, options);
  }
  replace(content, options) {
    insert(this, "replace", content, options);
    this.removed = true;
    return this;
  }
}

class Comment extends Content {
  #text;

  constructor(fields) {
    super();
    this.#text = fields.text;
  }
  get text() {
    return this.#text;
  }
  set text(value) {
    this.#text = text(value);
    record(this, { method: "setText", content: this.#text.replaceAll("-->", "--&gt;") });
  }
}

class EndTag extends Content {
  #name;

  constructor({ name }) {
    super();
    this.#name = name;
  }
  get name() {
    return this.#name;
  }
  set name(name) {
    this.#name = text(name);
    record(this, { method: "rename", name: this.#name });
  }
}

class Element extends Content {
  [END_HANDLERS] = [];
  #name;
  #attributes;
  #hasEndTag;

  constructor({ name, namespaceURI, attributes, hasEndTag }) {
    super({ namespaceURI });
    this.#name = name;
    this.#attributes = attributes;
    this.#hasEndTag = hasEndTag;
  }
  get tagName() {
    return this.#name;
  }
  set tagName(name) {
    this.#name = text(name);
    record(this, { method: "rename", name: this.#name });
  }
  get attributes() {
    return this.#attributes.map((pair) => [...pair]).values();
  }
  getAttribute(name) {
    const key = text(name).toLowerCase();
    return this.#attributes.find(([other]) => other === key)?.[1] ?? null;
  }
  hasAttribute(name) {
    return this.getAttribute(name) !== null;
  }
  setAttribute(name, value) {
    const [key, content] = [text(name).toLowerCase(), text(value)];
    if (!/^[^\s/>=]+$/.test(key)) throw new TypeError(`invalid attribute name ${JSON.stringify(name)}`);
    const index = this.#attributes.findIndex(([other]) => other === key);
    this.#attributes[index < 0 ? this.#attributes.length : index] = [key, content];
    return record(this, { method: "setAttribute", name: key, content });
  }
  removeAttribute(name) {
    const key = text(name).toLowerCase();
    this.#attributes = this.#attributes.filter(([other]) => other !== key);
    return record(this, { method: "removeAttribute", name: key });
  }
  prepend(content, options) {
    return insert(this, "prepend", content, options);
  }
  append(content, options) {
    return insert(this, "append", content, options);
  }
  setInnerContent(content, options) {
    return insert(this, "setInnerContent", content, options);
  }
  removeAndKeepContent() {
    this.removed = true;
    return record(this, { method: "removeAndKeepContent" });
  }
  onEndTag(handler) {
    if (!this.#hasEndTag) throw new TypeError(`element ${this.#name} has no end tag`);
    this[END_HANDLERS].push(handler);
  }
}

class DocumentEnd {
  [EDITS] = [];

  append(content, options) {
    return insert(this, "append", content, options);
  }
}

const TOKEN_CLASSES = { element: Element, endTag: EndTag, text: Content, comments: Comment, doctype: Token, end: DocumentEnd };

/** The transformer of one response body. */
class Page {
  #handlers;
  #passes;
  /** Open elements by the input offset of their start tag. */
  #open = new Map();
  /** Scanned input that is not rewritten yet, its input offset, and the edits for its matches. */
  #pending;
  #offset = 0;
  #edits = [];

  constructor(rules) {
    const methods = (handler) => HANDLERS.filter((name) => typeof handler[name] === "function");
    this.#handlers = rules.map(({ handler }) => handler);
    this.#passes = native.rewriter(JSON.stringify(rules.map(({ selector, handler }) => ({ selector, handlers: methods(handler) }))));
  }

  async transform(chunk, output) {
    const bytes = bytesOf(chunk);
    if (bytes === undefined) throw new TypeError("HTMLRewriter requires a byte stream as the body");
    for (let start = 0; start < bytes.length; start += SCAN_BYTES) {
      this.#pending = bytes.slice(start, start + SCAN_BYTES);
      await this.#runHandlers(this.#passes.scan(packed(this.#pending)), output);
      this.#rewriteUpTo(this.#offset + this.#pending.length, output);
    }
  }

  async flush(output) {
    await this.#runHandlers(this.#passes.scan(undefined), output);
    this.#rewrite(undefined, output);
  }

  async #runHandlers(matches, output) {
    let token;
    for (const { kind, rule, offset, fields } of JSON.parse(matches)) {
      let handlers = [(token) => this.#handlers[rule][kind](token)];
      if (kind === "endTag") {
        const element = this.#open.get(fields.start);
        this.#open.delete(fields.start);
        handlers = element[END_HANDLERS];
        fields.name = element.tagName;
      }
      // All rules that match a token share one object, so that each sees the earlier edits.
      if (fields !== null) token = new TOKEN_CLASSES[kind](fields);
      if (fields?.hasEndTag) this.#open.set(offset, token);
      for (const handler of handlers) {
        const result = handler(token);
        if (typeof result?.then !== "function") continue;
        // Send the page so far while the handler waits. Splitting after the `<` keeps the text chunks of both passes equal.
        if (offset !== null) this.#rewriteUpTo(offset + 1, output);
        await result;
      }
      this.#edits.push(token[EDITS].splice(0));
    }
  }

  #rewriteUpTo(offset, output) {
    const length = offset - this.#offset;
    if (length <= 0) return;
    this.#rewrite(packed(this.#pending.subarray(0, length)), output);
    this.#pending = this.#pending.subarray(length);
    this.#offset = offset;
  }

  #rewrite(chunk, output) {
    const bytes = new Uint8Array(this.#passes.edit(chunk, JSON.stringify(this.#edits.splice(0))));
    if (bytes.length > 0) output.enqueue(bytes);
  }
}

export class HTMLRewriter {
  #rules = [];

  constructor() {
    if (native.rewriter === undefined) throw new Error("the demo build has no HTMLRewriter; for a complete binary, run: make build");
  }
  on(selector, handler) {
    native.checkSelector(text(selector));
    this.#rules.push({ selector: text(selector), handler });
    return this;
  }
  onDocument(handler) {
    this.#rules.push({ handler });
    return this;
  }
  transform(response) {
    if (!(response instanceof Response)) throw new TypeError("transform() requires a Response");
    const { TransformStream } = part("streams");
    const rewritten = new Response(response.body?.pipeThrough(new TransformStream(new Page(this.#rules))), response);
    rewritten.headers.delete("content-length");
    return rewritten;
  }
}
