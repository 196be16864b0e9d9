// Intl.Collator and localeCompare. Each string gets a key, whose parts compare letters, then accents, then large and small letters.
import { part as loadModule } from "smartnode:native";
import { callable, choice, chosen, keeping, lacking, optionsOf } from "smartnode:locales";

const { ACCENTS, ORDER } = loadModule("cldr");

/** Languages that order Latin letters as English does. */
const USUAL = ["en", "de", "fr", "it", "nl", "pt", "ru", "uk"];
/** Letters of their own in other languages, each after the one that it follows. Those without < between them differ like an accent. */
const OWN = {
  es: "n<ñ",
  sv: "y=üű z<å<äæę<öøőœô",
  fi: "y=ü z<å<äæ<öø",
  pl: "a<ą c<ć e<ę l<ł n<ń o<ó s<ś z<ź<ż",
  tr: "c<ç g<ğ h<ı o<ö s<ş u<ü",
};
/** Letters that stand for two. */
const PAIRS = { æ: "ae", Æ: "AE", œ: "oe", Œ: "OE", ß: "ss", ẞ: "SS" };
const KEYS_MAX = 2000;
const KEPT_LENGTH_MAX = 100;

/** Weights are characters, so that keys compare as strings. There is room between those of two letters. */
const STEP = 16;
const FIRST = 0x100;
const SIGNS = 0x6000;
const LETTERS = 0xf000;
const BASE = "\u0100";
const END = "\u0000";
const weightOf = (code) => String.fromCharCode(code);

/** Letters with their place in the order, and the letter's accent and size among those at the same place. */
const known = new Map();
{
  let place = FIRST;
  for (const group of ORDER.split("\u0002")) {
    // Signs that are not in the table come before those of money.
    if (group[0] === "¤") place = SIGNS + FIRST;
    group.split("\u0001").forEach((letters, accent) => {
      [...letters].forEach((letter, size) => known.set(letter, [place, accent, size]));
    });
    place += STEP;
  }
  for (const letter of Object.keys(PAIRS)) known.delete(letter);
}
const [ZERO, LATIN, CYRILLIC] = ["0", "a", "\u0430"].map((letter) => known.get(letter)[0]);
const OTHERS = Math.max(...[...known.values()].map(([place]) => place)) + STEP;

/** The place of a letter in languages that put Cyrillic before Latin. */
function turned(place) {
  if (place >= CYRILLIC) return place - CYRILLIC + LATIN;
  return place >= LATIN ? place + OTHERS - CYRILLIC : place;
}

/** The letters of a language that are no accented ones there. */
function ownLetters(language) {
  const own = new Map();
  for (const chain of (OWN[language] ?? "").split(" ").filter(Boolean)) {
    const [after, ...groups] = chain.split(/[<=]/);
    const isSame = chain[1] === "=";
    groups.forEach((letters, at) => {
      const place = known.get(after)[0] + (isSame ? 0 : at + 1);
      [...letters].forEach((letter, accent) => {
        own.set(letter, [place, accent + Number(isSame), 0]);
        own.set(letter.toUpperCase(), [place, accent + Number(isSame), 1]);
      });
    });
  }
  if (language === "tr") own.set("İ", [known.get("i")[0], 0, 1]);
  return own;
}

/** The weight of a letter that the table lacks: by its code, after all signs or all letters. */
function strange(letter) {
  const code = letter.codePointAt(0);
  const begin = /^[\p{L}\p{N}]$/u.test(letter) ? LETTERS : SIGNS;
  return weightOf(begin) + weightOf(FIRST + (code >> 8)) + weightOf(FIRST + (code & 0xff));
}

/** Katakana has the order of hiragana. */
const kana = (letter) => (/^[\u30a1-\u30f6]$/.test(letter) ? String.fromCharCode(letter.charCodeAt(0) - 0x60) : letter);

class Collator {
  #own;
  #levels;
  #isNumeric;
  #isUpperFirst;
  #isForeign;
  #isCyrillic;
  #keys = new Map();
  #compare;
  #resolved;

  constructor(locales, given) {
    const options = optionsOf(given);
    const { locale, name, keys } = chosen(locales);
    const language = name.split("-")[0];
    const isEastern = ["ja", "zh", "ko"].includes(language);
    if (name === "fr-CA" || !(USUAL.includes(language) || Object.hasOwn(OWN, language) || isEastern)) throw lacking(`collation for ${name}`);
    this.#own = ownLetters(language);
    this.#isCyrillic = ["ru", "uk"].includes(language);
    this.#isForeign = isEastern ? /[\p{sc=Han}\p{sc=Hira}\p{sc=Kana}]/u : /(?!)/;
    const sensitivity = choice(options, "sensitivity", ["base", "accent", "case", "variant"], "variant");
    this.#levels = { base: "", accent: "a", case: "c", variant: "ac" }[sensitivity];
    if (choice(options, "usage", ["sort", "search"], "sort") === "search") throw lacking('usage "search"');
    if (options.ignorePunctuation) throw lacking("the ignorePunctuation option");
    if ((keys.co ?? options.collation ?? "standard") !== "standard") throw lacking(`collation ${keys.co ?? options.collation}`);
    this.#isNumeric = Boolean(options.numeric ?? (keys.kn !== undefined && keys.kn !== "false"));
    const caseFirst = choice(options, "caseFirst", ["upper", "lower", "false"], keys.kf ?? "false");
    this.#isUpperFirst = caseFirst === "upper";
    this.#resolved = { locale, usage: "sort", sensitivity, ignorePunctuation: false, collation: "default", numeric: this.#isNumeric, caseFirst };
  }

  get compare() {
    this.#compare ??= (one, other) => {
      const [a, b] = [String(one), String(other)];
      if (a === b) return 0;
      const [left, right] = [this.#keyOf(a), this.#keyOf(b)];
      return left === right ? 0 : left < right ? -1 : 1;
    };
    return this.#compare;
  }

  resolvedOptions() {
    return { ...this.#resolved };
  }

  #keyOf(text) {
    let key = this.#keys.get(text);
    if (key === undefined) {
      key = this.#made(text);
      if (this.#keys.size >= KEYS_MAX) this.#keys.clear();
      if (text.length <= KEPT_LENGTH_MAX) this.#keys.set(text, key);
    }
    return key;
  }

  #made(text) {
    if (this.#isForeign.test(text)) throw lacking(`collation of ${JSON.stringify(text)} for ${this.#resolved.locale}`);
    const isUpperFirst = this.#isUpperFirst;
    let [letters, accents, sizes] = ["", "", ""];
    const add = (weight, accent, size) => {
      letters += weight;
      accents += accent === 0 ? BASE : BASE + weightOf(0x200 + accent);
      sizes += weightOf(isUpperFirst ? 9 - Math.min(size, 8) : size + 1);
    };
    const composed = text.normalize("NFC");
    const pieces = this.#isNumeric ? composed.split(/(\d+)/) : [composed];
    pieces.forEach((piece, at) => {
      if (at % 2 === 1) {
        const digits = piece.replace(/^0+(?=\d)/, "");
        // The length of a number decides before its digits.
        add(weightOf(ZERO) + weightOf(FIRST + Math.min(digits.length, 0xfff)), 0, 0);
        for (const digit of digits) add(weightOf(known.get(digit)[0]), 0, 0);
        return;
      }
      for (const whole of piece) {
        const own = this.#own.get(whole) ?? known.get(whole);
        if (own !== undefined) add(this.#weight(own[0]), own[1], own[2]);
        else this.#spread(whole, add, (accent) => (accents += weightOf(0x110 + accent)));
      }
    });
    return letters + (this.#levels.includes("a") ? END + accents : "") + (this.#levels.includes("c") ? END + sizes : "");
  }

  #weight(place) {
    return weightOf(this.#isCyrillic ? turned(place) : place);
  }

  /** Adds the letters and accents of which a letter consists. */
  #spread(whole, add, mark) {
    const isCompatible = whole.normalize("NFD") !== whole.normalize("NFKD");
    const pair = PAIRS[whole];
    if (pair !== undefined) {
      for (const letter of pair) {
        const [place, , size] = known.get(letter);
        add(this.#weight(place), 0, size + 4);
        mark(ACCENTS.length);
      }
      return;
    }
    for (const plain of whole.normalize("NFKD")) {
      const accent = ACCENTS.indexOf(plain);
      if (accent >= 0) {
        mark(accent);
        continue;
      }
      const letter = kana(plain);
      const found = this.#own.get(letter) ?? known.get(letter);
      const size = isCompatible || letter !== plain ? 4 : 0;
      if (found !== undefined) add(this.#weight(found[0]), found[1], found[2] + size);
      else if (!/^[\p{C}\p{M}]$/u.test(letter)) add(strange(letter), 0, size);
      else if (/^\p{M}$/u.test(letter)) mark(ACCENTS.length + (letter.codePointAt(0) & 0xff));
    }
  }
}

const Made = callable(Collator);
export { Made as Collator };

const collator = keeping((locales, options) => new Collator(locales, options), 20);
const usual = collator(undefined, undefined);
/** The method localeCompare of strings. */
export const compare = (one, other, locales, options) =>
  (locales === undefined && options === undefined ? usual : collator(locales, options)).compare(one, other);
