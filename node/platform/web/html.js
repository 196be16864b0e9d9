// HTMLRewriter of Workers. It changes pages while they stream through, and keeps only the open tags in memory.
import { part } from "smartnode:native";
import { utf8 } from "smartnode:text";
import { Response } from "smartnode:http";
import { selector } from "smartnode:selectors";

const VOID = new Set("area base br col embed hr img input link meta param source track wbr".split(" "));
/** Elements that contain only text, whatever it looks like. END_LETTERS characters suffice to recognize their end tags. */
const TEXTUAL = new Set("iframe noembed noframes script style textarea title xmp".split(" "));
const END_LETTERS = "</textarea>".length;
/** Elements whose end tag is optional, each with the tags that end it. */
const ENDED_BY = {
  __proto__: null,
  head: /^body$/,
  li: /^li$/,
  dt: /^d[dt]$/,
  dd: /^d[dt]$/,
  option: /^opt(ion|group)$/,
  tr: /^(tr|tbody|tfoot)$/,
  td: /^(t[dhr]|tbody|tfoot)$/,
  th: /^(t[dhr]|tbody|tfoot)$/,
  p: /^(address|article|aside|blockquote|details|div|dl|fieldset|figure|footer|form|h[1-6]|header|hr|main|nav|ol|p|pre|section|table|ul)$/,
};
/** Namespaces. Elements inherit them. */
const HTML = "http://www.w3.org/1999/xhtml";
const SPACES = {
  __proto__: null,
  svg: "http://www.w3.org/2000/svg",
  math: "http://www.w3.org/1998/Math/MathML",
  foreignobject: HTML,
};
/** Matches the beginning of a tag, with its slash and name, or of a comment. */
const MARKUP = /<(?:(\/?)([a-z][^\s/>]*)|[!?/])/gi;
const ATTRIBUTE = /([^\s/][^\s/=]*)(?:\s*=\s*(?:"([^"]*)"|'([^']*)'|(\S*)))?/g;
const DOCTYPE = /^<!doctype\s+([^\s>]+)(?:\s+(?:public\s*(?:"([^"]*)"|'([^']*)')|system))?\s*(?:"([^"]*)"|'([^']*)')?/i;
const SIGNS = { "&": "&amp;", "<": "&lt;", ">": "&gt;" };

/** The HTML for content that a handler inserts. It is text unless the options say that it is HTML. */
function html(content, options) {
  if (typeof content === "object") throw new TypeError("HTMLRewriter inserts strings: await the text() of a Response before");
  return options?.html ? String(content) : String(content).replace(/[&<>]/g, (sign) => SIGNS[sign]);
}

let around;

/** A part of a page, with the content that handlers put around it or in its place. */
class Part {
  #around = { before: "", instead: "", after: "", isRemoved: false };

  static {
    around = (part) => part.#around;
  }

  constructor(fields) {
    Object.assign(this, fields);
  }
  get removed() {
    return this.#around.isRemoved;
  }
  before(content, options) {
    this.#around.before += html(content, options);
    return this;
  }
  after(content, options) {
    this.#around.after = html(content, options) + this.#around.after;
    return this;
  }
  replace(content, options) {
    this.#around.instead = html(content, options);
    return this.remove();
  }
  remove() {
    this.#around.isRemoved = true;
    return this;
  }
}

/** An open element: what selectors see of it, and the changes to its tags. */
class Tag {
  #attributes;
  #isChanged = false;
  #children = 0;
  #types;
  isEmptied = false;
  endHandlers = [];
  end;

  constructor(name, source, parent) {
    this.name = name;
    this.source = source;
    this.parent = parent;
    this.space = SPACES[name] ?? parent?.space ?? HTML;
    this.isVoid = this.space === HTML ? VOID.has(name) : this.isClosed;
    if (parent === null) return;
    this.place = parent.#children += 1;
    parent.#types ??= new Map();
    this.placeOfType = (parent.#types.get(name) ?? 0) + 1;
    parent.#types.set(name, this.placeOfType);
  }
  /** Whether the tag ends with a slash that is not part of a value. */
  get isClosed() {
    return this.source.endsWith("/>") && !/=\s*[^\s"']+$/.test(this.source.slice(0, -1));
  }
  get attributes() {
    if (this.#attributes === undefined) {
      const found = this.source.slice(1 + this.name.length, -1).matchAll(ATTRIBUTE);
      this.#attributes = Array.from(found, ([source, name, double, single, bare]) => {
        return { name: name.toLowerCase(), value: double ?? single ?? bare ?? "", source };
      });
    }
    return this.#attributes;
  }
  set attributes(list) {
    this.#attributes = list;
    this.#isChanged = true;
  }
  get(name) {
    return this.attributes.find((one) => one.name === name)?.value;
  }
  /** The start tag with its changes. */
  toString() {
    if (!this.#isChanged && this.end.name === this.name) return this.source;
    const name = this.end.name === this.name ? this.source.slice(1, 1 + this.name.length) : this.end.name;
    return `<${[name, ...this.attributes.map(({ source }) => source)].join(" ")}${this.isClosed ? " /" : ""}>`;
  }
}

class Element extends Part {
  #tag;

  constructor(tag) {
    super();
    this.#tag = tag;
    tag.end = new Part({ name: tag.name });
  }

  get tagName() {
    return this.#tag.end.name;
  }
  set tagName(name) {
    this.#tag.end.name = String(name);
  }
  get namespaceURI() {
    return this.#tag.space;
  }
  get attributes() {
    return this.#tag.attributes.map(({ name, value }) => [name, value]).values();
  }
  getAttribute(name) {
    return this.#tag.get(String(name).toLowerCase()) ?? null;
  }
  hasAttribute(name) {
    return this.getAttribute(name) !== null;
  }
  setAttribute(name, value) {
    const key = String(name).toLowerCase();
    if (!/^[^\s/>=]+$/.test(key)) throw new TypeError(`invalid name of an attribute: ${JSON.stringify(name)}`);
    const made = { name: key, value: String(value), source: `${key}="${String(value).replaceAll('"', "&quot;")}"` };
    const at = this.#tag.attributes.findIndex((one) => one.name === key);
    this.#tag.attributes = at < 0 ? [...this.#tag.attributes, made] : this.#tag.attributes.with(at, made);
    return this;
  }
  removeAttribute(name) {
    this.#tag.attributes = this.#tag.attributes.filter((one) => one.name !== String(name).toLowerCase());
    return this;
  }

  prepend(content, options) {
    return this.#tag.isVoid ? this : super.after(content, options);
  }
  append(content, options) {
    if (!this.#tag.isVoid) this.#tag.end.before(content, options);
    return this;
  }
  after(content, options) {
    if (this.#tag.isVoid) return super.after(content, options);
    this.#tag.end.after(content, options);
    return this;
  }
  setInnerContent(content, options) {
    if (!this.#tag.isVoid) this.#empty();
    return this.prepend(content, options);
  }
  remove() {
    if (!this.#tag.isVoid) this.#empty();
    return this.removeAndKeepContent();
  }
  removeAndKeepContent() {
    this.#tag.end.remove();
    return super.remove();
  }
  onEndTag(handler) {
    if (this.#tag.isVoid) throw new TypeError(`an element ${this.#tag.name} has no end tag`);
    this.#tag.endHandlers.push(handler);
  }

  #empty() {
    this.#tag.isEmptied = true;
    around(this).after = "";
    around(this.#tag.end).before = "";
  }
}

/** The index of the `>` that ends a comment or a tag, or -1 if it has not arrived yet. Quoted values may contain `>`. */
function markupEnd(text, from) {
  if (text.startsWith("<!--", from)) {
    const end = text.indexOf("-->", from + 2);
    return end < 0 ? -1 : end + 2;
  }
  for (let at = from; ; ) {
    const end = text.indexOf(">", at);
    const quote = end < 0 ? null : /=\s*(["'])/.exec(text.slice(at, end));
    if (quote === null) return end;
    const close = text.indexOf(quote[1], at + quote.index + quote[0].length);
    if (close < 0) return -1;
    at = close + 1;
  }
}

/** A page that is streaming through. */
class Page {
  #rules;
  /** Text that has arrived and was not written out, with the indexes up to which it was read and written out. */
  #text = "";
  #read = 0;
  #given = 0;
  #out = "";
  #isCut = false;
  #isInText = false;
  #hasEnded = false;
  /** Number of open elements whose content is removed. */
  #emptied = 0;
  #top = new Tag("", "", null);

  constructor(rules) {
    this.#rules = rules.map((rule) => ({ ...rule, users: rule.meets === undefined ? 1 : 0 }));
  }

  /** Takes the next piece of the page, and passes the output to `send`. */
  async write(more, isEnd, send) {
    this.#text += more;
    // An unfinished tag or comment can only end in the new piece.
    if (this.#isCut && !isEnd && !more.includes(">")) return;
    for (let changes = this.#next(isEnd); changes !== null; changes = this.#next(isEnd)) {
      for (const { begin, end, part, handlers, source, isHidden, tag } of changes) {
        this.#give(begin);
        for (const run of handlers) {
          const waits = run(part);
          if (typeof waits?.then !== "function") continue;
          this.#send(send);
          await waits;
        }
        const { before, instead, after, isRemoved } = around(part);
        if (!isHidden) this.#out += before + (isRemoved ? instead : source()) + after;
        this.#given = end;
        if (tag !== undefined) this.#open(tag);
      }
    }
    this.#give(this.#read);
    this.#text = this.#text.slice(this.#read);
    this.#read = this.#given = 0;
    this.#send(send);
  }

  #send(send) {
    if (this.#out !== "") send(this.#out);
    this.#out = "";
  }

  /** Writes out the text before this index that no handler has changed. */
  #give(place) {
    if (this.#emptied === 0) this.#out += this.#text.slice(this.#given, place);
    this.#given = place;
  }

  /** The handlers of this kind that apply at the present place. */
  #handlers(kind) {
    const active = this.#rules.filter(({ users, handler }) => users > 0 && typeof handler[kind] === "function");
    return active.map(({ handler }) => (part) => handler[kind](part));
  }

  #change(begin, end, part, handlers, more) {
    const source = () => this.#text.slice(begin, end);
    return { begin, end, part, handlers, source, isHidden: this.#emptied > 0, ...more };
  }

  /** Reads on. Returns the next parts that handlers may change, or null if more text is needed. */
  #next(isEnd) {
    const { name, space } = this.#top;
    const sign = TEXTUAL.has(name) && space === HTML ? new RegExp(`<(/)(${name})(?=[\\s/>])`, "gi") : MARKUP;
    sign.lastIndex = this.#read;
    const found = sign.exec(this.#text);
    const begin = found?.index ?? this.#textEnd(isEnd);
    const words = this.#words(begin, isEnd || found !== null);
    this.#read = begin;
    if (words.length > 0) return words;
    const end = found === null ? -1 : markupEnd(this.#text, begin);
    this.#isCut = found !== null && end < 0;
    if (end >= 0) {
      this.#read = end + 1;
      return this.#markup(begin, end + 1, found);
    }
    if (!isEnd || this.#hasEnded) return null;
    this.#hasEnded = true;
    return this.#last();
  }

  /** The end of the text if no markup follows yet. Its last characters may be the beginning of markup, and are kept back. */
  #textEnd(isEnd) {
    const open = isEnd ? -1 : this.#text.lastIndexOf("<");
    return open >= this.#read && this.#text.length - open < END_LETTERS ? open : this.#text.length;
  }

  #words(end, isLast) {
    const begin = this.#read;
    const handlers = begin < end || (isLast && this.#isInText) ? this.#handlers("text") : [];
    if (handlers.length === 0) return [];
    this.#isInText = !isLast;
    return [this.#change(begin, end, new Part({ text: this.#text.slice(begin, end), lastInTextNode: isLast }), handlers)];
  }

  #markup(begin, end, [, slash, written]) {
    if (written === undefined) return this.#remark(begin, end);
    const name = written.toLowerCase();
    const changes = [];
    if (slash === "") {
      while (ENDED_BY[this.#top.name]?.test(name)) changes.push(...this.#close(begin, begin));
      return [...changes, ...this.#start(begin, end, name)];
    }
    let open = this.#top;
    while (open !== null && open.name !== name) open = open.parent;
    if (open === null) return [];
    while (this.#top !== open) changes.push(...this.#close(begin, begin));
    return [...changes, ...this.#close(begin, end)];
  }

  /** Handles a comment or a doctype. */
  #remark(begin, end) {
    const whole = this.#text.slice(begin, end);
    if (whole.startsWith("<!--")) {
      const text = whole.slice(4, -3);
      const part = new Part({ text });
      const source = () => (part.text === text ? whole : `<!--${String(part.text).replaceAll("-->", "--&gt;")}-->`);
      return [this.#change(begin, end, part, this.#handlers("comments"), { source })];
    }
    const [, type, ...ids] = DOCTYPE.exec(whole) ?? [];
    if (type === undefined) return [];
    const part = new Part({ name: type.toLowerCase(), publicId: ids[0] ?? ids[1] ?? null, systemId: ids[2] ?? ids[3] ?? null });
    return [this.#change(begin, end, part, this.#handlers("doctype"))];
  }

  #start(begin, end, name) {
    const tag = new Tag(name, this.#text.slice(begin, end), this.#top);
    tag.met = this.#rules.filter((rule) => rule.meets?.(tag));
    const handlers = tag.met.filter(({ handler }) => typeof handler.element === "function");
    if (handlers.length === 0) {
      this.#open(tag);
      return [];
    }
    const runs = handlers.map(({ handler }) => (part) => handler.element(part));
    return [this.#change(begin, end, new Element(tag), runs, { source: () => tag.toString(), tag })];
  }

  #open(tag) {
    if (tag.isVoid) return;
    this.#top = tag;
    this.#emptied += Number(tag.isEmptied);
    for (const rule of tag.met) rule.users += 1;
  }

  /** Closes the innermost element, by its end tag or, if that is missing, without one. */
  #close(begin, end) {
    const tag = this.#top;
    if (tag.end !== undefined) this.#give(begin);
    this.#top = tag.parent;
    this.#emptied -= Number(tag.isEmptied);
    for (const rule of tag.met) rule.users -= 1;
    if (tag.end === undefined) return [];
    const whole = this.#text.slice(begin, end);
    const source = () => (whole === "" || tag.end.name === tag.name ? whole : `</${tag.end.name}>`);
    return [this.#change(begin, end, tag.end, whole === "" ? [] : tag.endHandlers, { source })];
  }

  /** Closes all open elements, and ends the page. */
  #last() {
    const place = this.#text.length;
    this.#read = place;
    const changes = [];
    while (this.#top.parent !== null) changes.push(...this.#close(place, place));
    const end = new Part();
    end.append = end.before;
    return [...changes, this.#change(place, place, end, this.#handlers("end"))];
  }
}

class HTMLRewriter {
  #rules = [];

  on(text, handler) {
    this.#rules.push({ meets: selector(String(text)), handler });
    return this;
  }
  onDocument(handler) {
    this.#rules.push({ handler });
    return this;
  }
  transform(response) {
    if (!(response instanceof Response)) throw new TypeError("transform needs a Response");
    const page = new Page(this.#rules);
    const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
    const write = (text, isEnd, to) => page.write(text, isEnd, (made) => made !== "" && to.enqueue(utf8(made)));
    const { TransformStream } = part("streams");
    const change = new TransformStream({
      transform: (piece, to) => write(decoder.decode(piece, { stream: true }), false, to),
      flush: (to) => write(decoder.decode(), true, to),
    });
    const made = new Response(response.body?.pipeThrough(change), response);
    made.headers.delete("content-length");
    return made;
  }
}

export { HTMLRewriter };
