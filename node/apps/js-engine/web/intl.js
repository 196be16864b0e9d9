// Intl, and the methods of values that write text for a locale. What they need is loaded at its first use.
import { native, part, publish } from "smartnode:native";
import { noteMissing } from "smartnode:console";

const CLASSES = { Collator: "order", DateTimeFormat: "dates", NumberFormat: "numbers", PluralRules: "numbers" };
const { defineProperty } = Object;
const MISSING = ["DisplayNames", "DurationFormat", "ListFormat", "Locale", "RelativeTimeFormat", "Segmenter"];

// Missing classes stay undefined, since libraries test for them and fall back. The prototype only observes the reads.
const Intl = Object.create(
  new Proxy({}, {
    get(target, name, receiver) {
      if (MISSING.includes(name)) noteMissing(`Intl.${String(name)}`);
      return Reflect.get(target, name, receiver);
    },
  }),
);

const define = (target, name, value) => defineProperty(target, name, { value, writable: true, enumerable: false, configurable: true });

for (const [name, where] of Object.entries(CLASSES)) {
  defineProperty(Intl, name, {
    get() {
      const value = part(where)[name];
      define(Intl, name, value);
      return value;
    },
    set: (value) => define(Intl, name, value),
    enumerable: false,
    configurable: true,
  });
}
define(Intl, "getCanonicalLocales", (locales) => part("locales").canonical(locales));
define(Intl, "supportedValuesOf", (key) => {
  const all = { calendar: ["gregory"], collation: ["default"], numberingSystem: ["latn"] };
  if (key === "timeZone") return native.zones();
  if (Object.hasOwn(all, key)) return [...all[key]];
  throw part("locales").lacking(`listing ${key} values`);
});
defineProperty(Intl, Symbol.toStringTag, { value: "Intl", configurable: true });

/** Whether the first locale has an i without a dot. */
const isTurkic = (locales) => /^(tr|az)\b/i.test([locales ?? ""].flat()[0]);

function listed(locales, options) {
  return Array.from(this, (one) => (one === null || one === undefined ? "" : one.toLocaleString(locales, options))).join(",");
}

const METHODS = [
  [Date, {
    toLocaleString(locales, options) {
      return part("dates").toText(this, "all", locales, options);
    },
    toLocaleDateString(locales, options) {
      return part("dates").toText(this, "date", locales, options);
    },
    toLocaleTimeString(locales, options) {
      return part("dates").toText(this, "time", locales, options);
    },
  }],
  [Number, {
    toLocaleString(locales, options) {
      return part("numbers").toText(Number(this), locales, options);
    },
  }],
  [BigInt, {
    toLocaleString(locales, options) {
      return part("numbers").toText(BigInt(this), locales, options);
    },
  }],
  [String, {
    localeCompare(other, locales, options) {
      return part("order").compare(String(this), String(other), locales, options);
    },
    toLocaleLowerCase(locales) {
      const text = isTurkic(locales) ? this.replaceAll("I\u0307", "i").replaceAll("I", "ı").replaceAll("İ", "i") : this;
      return text.toLowerCase();
    },
    toLocaleUpperCase(locales) {
      return (isTurkic(locales) ? this.replaceAll("i", "İ") : this).toUpperCase();
    },
  }],
  [Array, { toLocaleString: listed }],
  [Object.getPrototypeOf(Uint8Array), { toLocaleString: listed }],
];
for (const [{ prototype }, methods] of METHODS) {
  for (const [name, method] of Object.entries(methods)) define(prototype, name, method);
}

publish({ Intl });
