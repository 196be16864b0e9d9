// CSS selectors, limited to those that can be decided at an element's start tag: by the element, its ancestors and the
// elements before it.

const NAME = String.raw`(?:[-\w\u0080-\uffff]|\\.)+`;
const VALUE = String.raw`(?:"([^"]*)"|'([^']*)'|(${NAME}))`;
/** Matches one condition: a type, #id, .class, [attribute] or :kind(). */
const CONDITION = new RegExp(
  String.raw`^(?:(\*|${NAME})|#(${NAME})|\.(${NAME})|\[\s*(${NAME})\s*(?:([~|^$*]?=)\s*${VALUE}\s*([is])?\s*)?\]|:([-\w]+)(?:\(((?:[^()]|\([^()]*\))*)\))?)`,
  "i",
);

const plain = (name) => name?.replace(/\\(.)/g, "$1");
const words = (value) => value.split(/\s+/);

/** The operators that compare an attribute with a value. */
const COMPARED = {
  "=": (value, wanted) => value === wanted,
  "~=": (value, wanted) => wanted !== "" && words(value).includes(wanted),
  "|=": (value, wanted) => value === wanted || value.startsWith(`${wanted}-`),
  "^=": (value, wanted) => wanted !== "" && value.startsWith(wanted),
  "$=": (value, wanted) => wanted !== "" && value.endsWith(wanted),
  "*=": (value, wanted) => wanted !== "" && value.includes(wanted),
};

/** The test whether an element's number among its siblings matches `2`, `odd` or `3n+1`. */
function counted(text) {
  const written = text.replace(/\s+/g, "").toLowerCase().replace(/^odd$/, "2n+1").replace(/^even$/, "2n");
  const [whole, step, first] = /^(?:([+-]?\d*)n)?([+-]?\d+)?$/.exec(written) ?? [""];
  if (whole === "") return undefined;
  const each = step === undefined ? 0 : Number(/\d/.test(step) ? step : `${step}1`);
  const rounds = (place) => (place - Number(first ?? 0)) / each;
  return (place) => (each === 0 ? place === Number(first) : rounds(place) >= 0 && Number.isInteger(rounds(place)));
}

function kind(name, argument) {
  switch (name.toLowerCase()) {
    case "first-child":
      return (element) => element.place === 1;
    case "first-of-type":
      return (element) => element.placeOfType === 1;
    case "nth-child": {
      const is = counted(argument ?? "");
      return is && ((element) => is(element.place));
    }
    case "nth-of-type": {
      const is = counted(argument ?? "");
      return is && ((element) => is(element.placeOfType));
    }
    case "not": {
      const is = selector(argument ?? "");
      return (element) => !is(element);
    }
    default:
      return undefined;
  }
}

/** The test for a condition; undefined if the condition is not supported. */
function test([, type, id, className, attribute, how, double, single, bare, flag, name, argument]) {
  if (type !== undefined) return type === "*" ? () => true : (element) => element.name === plain(type).toLowerCase();
  if (id !== undefined) return (element) => element.get("id") === plain(id);
  if (className !== undefined) return (element) => words(element.get("class") ?? "").includes(plain(className));
  if (name !== undefined) return kind(name, argument);
  const key = plain(attribute).toLowerCase();
  if (how === undefined) return (element) => element.get(key) !== undefined;
  const cased = (value) => (flag?.toLowerCase() === "i" ? value.toLowerCase() : value);
  const wanted = cased(double ?? single ?? plain(bare));
  return (element) => element.get(key) !== undefined && COMPARED[how](cased(element.get(key)), wanted);
}

/** Whether an element matches the steps up to this one. The last step is for the element itself. */
function meets(steps, at, element) {
  const { tests, joint } = steps[at];
  if (!tests.every((is) => is(element))) return false;
  if (at === 0) return true;
  // The root stands for the page, and is not an element.
  for (let above = element.parent; above.parent !== null; above = above.parent) {
    if (meets(steps, at - 1, above)) return true;
    if (joint === ">") return false;
  }
  return false;
}

/** Parses a selector into a function that tells whether an element matches. */
export function selector(text) {
  const wrong = (rest) => new TypeError(`invalid selector ${JSON.stringify(text)}: ${JSON.stringify(rest)} is not supported`);
  const choices = [[]];
  let joint = "";
  for (let rest = text.trim(); ; ) {
    const tests = [];
    for (let found = CONDITION.exec(rest); found !== null; found = CONDITION.exec(rest)) {
      const is = tests.length > 0 && found[1] !== undefined ? undefined : test(found);
      if (is === undefined) throw wrong(found[0]);
      tests.push(is);
      rest = rest.slice(found[0].length);
    }
    const [between, sign] = /^\s*([>,]?)\s*/.exec(rest);
    if (tests.length === 0 || (rest !== "" && between === "")) throw wrong(rest);
    choices.at(-1).push({ tests, joint });
    if (rest === "") return (element) => choices.some((steps) => meets(steps, steps.length - 1, element));
    if (sign === ",") choices.push([]);
    joint = sign;
    rest = rest.slice(between.length);
  }
}
