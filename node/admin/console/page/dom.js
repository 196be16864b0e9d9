// A tree of plain objects, and a renderer that changes only what differs: focus, selection and scrolling stay.
// Views are functions from state to such a tree, so they can be tested without a browser.
// Text is only set as text: names and log lines can contain anything.

// Control characters, and those that turn the direction of the text around them, are shown as a mark.
export const plain = (text) => String(text).replace(/[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g, '\ufffd');

/** Objects from another site. One that stands in for a string must not become an element or its attributes. */
const untrusted = new WeakSet();
/** @type {(text: string) => unknown} */
export const parseUntrusted = (text) => JSON.parse(text, (_, value) => {
  if (value && typeof value === 'object' && !Array.isArray(value)) untrusted.add(value);
  return value;
});

export function h(tag, ...kids) {
  const [first] = kids, has = first && typeof first === 'object' && !Array.isArray(first) && !first.tag && !untrusted.has(first);
  const props = has ? kids.shift() : {}, [name, ...classes] = tag.split('.');
  if (classes.length) props.class = [...classes, props.class || ''].join(' ').trim();
  return { tag: name, props, kids: kids.flat(Infinity).filter((k) => k != null && k !== false && k !== '').map((k) => (untrusted.has(k) ? JSON.stringify(k) : k)) };
}

const live = new Set(['value', 'checked', 'selected']); // what the user changes, too

function set(el, name, value, old) {
  if (name.startsWith('on')) el[name] = value ?? null;
  else if (name === 'style') for (const k in value) el.style.setProperty(k, value[k]); // style attributes are forbidden by the policy
  else if (live.has(name)) { if (el[name] !== value) el[name] = value; }
  else if (value == null || value === false) el.removeAttribute(name);
  else if (value !== old) el.setAttribute(name, value === true ? '' : value);
}

function build(old, v, svg) {
  if (typeof v !== 'object') {
    const text = plain(v);
    if (old?.nodeType !== 3) return document.createTextNode(text);
    if (old.data !== text) old.data = text;
    return old;
  }
  if (old?.tree === v) return old;
  svg ||= v.tag === 'svg';
  const was = old?.tree, same = was && was.tag === v.tag && was.props.key === v.props.key;
  const el = same ? old : svg ? document.createElementNS('http://www.w3.org/2000/svg', v.tag) : document.createElement(v.tag);
  if (same) for (const k in was.props) if (!(k in v.props)) set(el, k);
  fill(el, v.kids, svg);
  for (const k in v.props) if (k !== 'key') set(el, k, v.props[k], same ? was.props[k] : undefined);
  el.tree = v;
  return el;
}

export function fill(el, list, svg) {
  const key = (v) => v?.props?.key, wanted = new Set(list.map(key)), keyed = new Map();
  for (const c of [...el.childNodes]) {
    const k = key(c.tree);
    if (k != null) wanted.has(k) ? keyed.set(k, c) : c.remove();
  }
  let at = el.firstChild;
  for (const v of list) {
    // What has a key is not moved for the sake of what has gone before it: a frame would load again.
    while (keyed.has(key(v)) && at && key(at.tree) == null) { const next = at.nextSibling; at.remove(); at = next; }
    const old = key(v) != null ? keyed.get(key(v)) : key(at?.tree) == null ? at : null, now = build(old, v, svg);
    if (now === at) at = at.nextSibling;
    else if (old && old === at) { at = old.nextSibling; old.replaceWith(now); }
    else el.insertBefore(now, at);
  }
  while (at) { const next = at.nextSibling; at.remove(); at = next; }
}
