// Intl.NumberFormat, Intl.PluralRules and the methods toLocaleString of numbers.
import { part as loadModule } from "smartnode:native";
import { callable, checkKeys, choice, chosen, count, keeping, lacking, optionsOf, supportedLocalesOf, tableOf } from "smartnode:locales";

const { DIGITS } = loadModule("cldr");

const MOST_DIGITS = 100;
const NUMBER = /^([+-]?)(\d*)(?:\.(\d*))?(?:e([+-]?\d+))?$/i;

/** The digits of a number, and the place of its point in them; undefined if it is none or infinite. */
function digitsOf(value) {
  const text = typeof value === "number" ? (Object.is(value, -0) ? "-0" : String(value)) : String(value).trim();
  const found = NUMBER.exec(text);
  if (found === null || !/\d/.test(text)) return undefined;
  const [, sign, whole, part = "", exponent = "0"] = found;
  const digits = (whole + part).replace(/^0+/, "");
  const point = digits === "" ? 0 : whole.length + Number(exponent) - (whole.length + part.length - digits.length);
  return { isNegative: sign === "-", digits, point };
}

/** Cuts a number after some of its digits. What is half or more rounds up. */
function rounded({ isNegative, digits, point }, length) {
  if (length >= digits.length) return { isNegative, digits, point };
  const kept = length < 0 ? "" : digits.slice(0, length);
  if (length < 0 || digits[length] < "5") return { isNegative, digits: kept, point };
  const raised = String(BigInt(kept || "0") + 1n).padStart(kept.length, "0");
  return { isNegative, digits: raised, point: point + raised.length - kept.length };
}

/** How many digits a number gets, by the rules of Intl. `least` and `most` are the usual ones behind the point. */
function digitOptions(options, least, most) {
  const whole = count(options, "minimumIntegerDigits", 1, 21, 1);
  if (options.minimumSignificantDigits !== undefined || options.maximumSignificantDigits !== undefined) {
    const min = count(options, "minimumSignificantDigits", 1, 21, 1);
    return { whole, significant: [min, count(options, "maximumSignificantDigits", min, 21, 21)] };
  }
  const min = count(options, "minimumFractionDigits", 0, MOST_DIGITS);
  const max = count(options, "maximumFractionDigits", 0, MOST_DIGITS);
  if (min > max) throw new RangeError(`maximumFractionDigits ${max} is less than minimumFractionDigits ${min}`);
  return { whole, fraction: [min ?? Math.min(least, max ?? least), max ?? Math.max(most, min ?? 0)] };
}

/** The digits before and behind the point. */
function written(number, { whole, significant, fraction }) {
  const { isNegative, digits, point } = rounded(number, significant === undefined ? number.point + fraction[1] : significant[1]);
  const isZero = /^0*$/.test(digits);
  const place = isZero ? 0 : point;
  const all = isZero ? "" : digits;
  const before = place > 0 ? all.slice(0, place).padEnd(place, "0") : "";
  const behind = place >= 0 ? all.slice(place) : "0".repeat(-place) + all;
  const trimmed = behind.replace(/0+$/, "");
  // A significant digit before the point needs no more behind it; zero itself counts as one.
  const least = significant === undefined ? fraction[0] : Math.max(0, significant[0] - (isZero ? 1 : place));
  return { isNegative, isZero, before: before.padStart(whole, "0"), behind: trimmed.padEnd(least, "0") };
}

/** Whether a currency's sign needs no space before a number: signs of money do not, letters do. */
const isSign = (letter) => /^\p{S}$/u.test(letter);

class NumberFormat {
  #table;
  #digits;
  #options;
  #format;
  #resolved;

  constructor(locales, given) {
    const options = optionsOf(given);
    const { locale, name, keys } = chosen(locales);
    checkKeys(options, keys);
    this.#table = tableOf(name);
    const style = choice(options, "style", ["decimal", "percent", "currency", "unit"], "decimal");
    if (style === "unit") throw lacking('style "unit"');
    const notation = choice(options, "notation", ["standard", "scientific", "engineering", "compact"], "standard");
    if (notation !== "standard") throw lacking(`notation ${JSON.stringify(notation)}`);
    for (const [option, usual] of [["roundingMode", "halfExpand"], ["roundingIncrement", 1], ["roundingPriority", "auto"], ["trailingZeroDisplay", "auto"], ["currencySign", "standard"]]) {
      if (options[option] !== undefined && options[option] !== usual) throw lacking(`${option} ${options[option]} (supported: ${usual})`);
    }
    const currency = options.currency === undefined ? undefined : String(options.currency).toUpperCase();
    if (currency !== undefined && !/^[A-Z]{3}$/.test(currency)) throw new RangeError(`Invalid currency code : ${options.currency}`);
    if (style === "currency" && currency === undefined) throw new TypeError("Currency code is required with currency style.");
    const currencyDisplay = choice(options, "currencyDisplay", ["symbol", "narrowSymbol", "code", "name"], "symbol");
    if (style === "currency" && currencyDisplay === "name") throw lacking('currencyDisplay "name"');
    const usual = { decimal: [0, 3], percent: [0, 0], currency: Array(2).fill(DIGITS[currency] ?? 2) }[style];
    this.#digits = digitOptions(options, ...usual);
    const signDisplay = choice(options, "signDisplay", ["auto", "always", "never", "exceptZero", "negative"], "auto");
    const grouping = { undefined: "auto", true: "always", false: false }[String(options.useGrouping)];
    const useGrouping = grouping ?? choice(options, "useGrouping", ["auto", "always", "min2"]);
    this.#options = { style, currency, currencyDisplay, signDisplay, useGrouping };
    const { whole, significant, fraction } = this.#digits;
    this.#resolved = {
      locale,
      numberingSystem: "latn",
      style,
      ...(style === "currency" ? { currency, currencyDisplay, currencySign: "standard" } : {}),
      minimumIntegerDigits: whole,
      ...(fraction === undefined ? {} : { minimumFractionDigits: fraction[0], maximumFractionDigits: fraction[1] }),
      ...(significant === undefined ? {} : { minimumSignificantDigits: significant[0], maximumSignificantDigits: significant[1] }),
      useGrouping,
      notation,
      signDisplay,
      roundingIncrement: 1,
      roundingMode: "halfExpand",
      roundingPriority: "auto",
      trailingZeroDisplay: "auto",
    };
  }

  get format() {
    this.#format ??= (value) => this.formatToParts(value).map((part) => part.value).join("");
    return this.#format;
  }

  formatToParts(value) {
    const given = typeof value === "object" && value !== null ? value[Symbol.toPrimitive]?.("number") ?? value.valueOf() : value;
    const exact = ["bigint", "string"].includes(typeof given) ? digitsOf(given) : undefined;
    const number = exact ?? digitsOf(Number(given));
    if (number === undefined) return this.#unending(Number(given));
    const { style } = this.#options;
    const { decimal, group, moneySigns } = this.#table;
    const [point, between] = style === "currency" ? moneySigns : [decimal, group];
    const made = written(style === "percent" ? { ...number, point: number.point + 2 } : number, this.#digits);
    const parts = this.#grouped(made.before, between);
    if (made.behind !== "") parts.push({ type: "decimal", value: point }, { type: "fraction", value: made.behind });
    return this.#dressed(parts, made.isNegative, made.isZero);
  }

  resolvedOptions() {
    return { ...this.#resolved };
  }

  #unending(value) {
    if (Number.isNaN(value)) return this.#dressed([{ type: "nan", value: this.#table.nan }], false, true);
    return this.#dressed([{ type: "infinity", value: "∞" }], value < 0, false);
  }

  #grouped(digits, group) {
    const { grouped, isIndian } = this.#table;
    const { useGrouping } = this.#options;
    const least = { always: 1, min2: 2, auto: grouped }[useGrouping];
    if (least === undefined || digits.length < 3 + least) return [{ type: "integer", value: digits }];
    const pieces = [digits.slice(-3)];
    const size = isIndian ? 2 : 3;
    for (let end = digits.length - 3; end > 0; end -= size) pieces.unshift(digits.slice(Math.max(0, end - size), end));
    return pieces.flatMap((value, at) => (at === 0 ? [{ type: "integer", value }] : [{ type: "group", value: group }, { type: "integer", value }]));
  }

  /** Puts the sign, and that of money or percent, around a number. */
  #dressed(parts, isNegative, isZero) {
    const { style, currency, currencyDisplay, signDisplay } = this.#options;
    const table = this.#table;
    const hasMinus = isNegative && signDisplay !== "never" && !(isZero && ["exceptZero", "negative"].includes(signDisplay));
    const hasPlus = !isNegative && (signDisplay === "always" || (signDisplay === "exceptZero" && !isZero));
    const hasSign = Number(hasMinus || hasPlus);
    const names = { symbol: table.symbols, narrowSymbol: table.narrow, code: {} }[currencyDisplay];
    const money = names[currency] ?? currency;
    const isNumber = parts[0].type === "integer";
    let pattern = ["{n}", `${table.minus}{n}`][hasSign];
    if (style === "percent") pattern = table.percent[hasSign];
    if (style === "currency") {
      const isBefore = table.money[0][0].indexOf("{c}") < table.money[0][0].indexOf("{n}");
      pattern = table.money[!isNumber || isSign(isBefore ? money.at(-1) : money[0]) ? 0 : 1][hasSign];
    }
    const made = [];
    for (const [text] of pattern.matchAll(/\{n\}|\{c\}|%|[^{%]+/g)) {
      if (text === "{n}") made.push(...parts);
      else if (text === "{c}") made.push({ type: "currency", value: money });
      else if (text === "%") made.push({ type: "percentSign", value: text });
      else made.push(...this.#signed(text, hasMinus));
    }
    return made;
  }

  /** Splits text around a sign. */
  #signed(text, hasMinus) {
    const { minus } = this.#table;
    const at = text.indexOf(minus);
    if (at < 0) return [{ type: "literal", value: text }];
    const sign = hasMinus ? { type: "minusSign", value: minus } : { type: "plusSign", value: "+" };
    const around = [text.slice(0, at), text.slice(at + minus.length)].map((value) => ({ type: "literal", value }));
    return [around[0], sign, around[1]].filter(({ value }) => value !== "");
  }
}

const Made = callable(NumberFormat);
export { Made as NumberFormat };

const formatter = keeping((locales, options) => new NumberFormat(locales, options));
/** The methods toLocaleString of Number and BigInt. */
export const toText = (value, locales, options) => formatter(locales, options).format(value);

/** Digits of a number for the rules below: before the point, how many behind it, and their value without zeros at the end. */
const within = (value, from, to) => value >= from && value <= to;
const one = ({ i, v }) => i === 1 && v === 0 && "one";
const million = ({ i, v }) => i !== 0 && i % 1e6 === 0 && v === 0 && "many";
const slavic = ({ i, v }) => {
  const [last, two] = [i % 10, i % 100];
  if (v !== 0) return "other";
  if (last === 1 && two !== 11) return "one";
  return within(last, 2, 4) && !within(two, 12, 14) ? "few" : "many";
};
const always = () => "other";
/** Languages with the names of their plurals, the rule for numbers, and the one for places. */
const PLURALS = {
  en: [one, ({ n }) => (within(n % 100, 11, 13) ? false : ["", "one", "two", "few"][n % 10])],
  da: [({ n, i, t }) => (n === 1 || (t !== 0 && i < 2)) && "one", always],
  nb: [({ n }) => n === 1 && "one", always],
  tr: [({ n }) => n === 1 && "one", always],
  it: [(digits) => one(digits) || million(digits), ({ n }) => [8, 11, 80, 800].includes(n) && "many"],
  es: [(digits) => (digits.n === 1 ? "one" : million(digits)), always],
  fr: [(digits) => (digits.i < 2 ? "one" : million(digits)), ({ n }) => n === 1 && "one"],
  pt: [(digits) => (digits.i < 2 ? "one" : million(digits)), always],
  "pt-PT": [(digits) => one(digits) || million(digits), always],
  sv: [one, ({ n }) => [1, 2].includes(n % 10) && ![11, 12].includes(n % 100) && "one"],
  pl: [(digits) => one(digits) || (digits.v === 0 && digits.i % 10 === 1 ? "many" : slavic(digits)), always],
  cs: [(digits) => one(digits) || (digits.v !== 0 ? "many" : within(digits.i, 2, 4) && "few"), always],
  ru: [slavic, always],
  uk: [slavic, ({ n }) => n % 10 === 3 && n % 100 !== 13 && "few"],
  ja: [always, always],
  ko: [always, always],
  zh: [always, always],
};
const CATEGORIES = ["few", "many", "one", "two", "other"];

class PluralRules {
  #rule;
  #digits;
  #resolved;

  constructor(locales, given) {
    const options = optionsOf(given);
    const { locale, name } = chosen(locales);
    const type = choice(options, "type", ["cardinal", "ordinal"], "cardinal");
    const language = name.split("-")[0].replace(/^no$/, "nb");
    const rules = PLURALS[name] ?? PLURALS[language] ?? [one, always];
    this.#rule = rules[type === "cardinal" ? 0 : 1];
    this.#digits = digitOptions(options, 0, 3);
    const samples = [0, 1, 2, 3, 5, 8, 11, 1e6, 1.5].map((value) => this.select(value));
    this.#resolved = { locale, type, pluralCategories: CATEGORIES.filter((category) => samples.includes(category)) };
  }

  select(value) {
    const number = digitsOf(Number(value));
    if (number === undefined) return "other";
    const { before, behind } = written(number, this.#digits);
    const rest = behind.replace(/0+$/, "");
    return this.#rule({ n: Number(`${before}.${behind}`), i: Number(before), v: behind.length, t: Number(rest) }) || "other";
  }

  resolvedOptions() {
    return { ...this.#resolved, pluralCategories: [...this.#resolved.pluralCategories] };
  }

  static supportedLocalesOf = supportedLocalesOf;
}
Object.defineProperty(PluralRules.prototype, Symbol.toStringTag, { value: "Intl.PluralRules", configurable: true });
export { PluralRules };
