// Intl.DateTimeFormat and the methods toLocaleString of Date.
import { native, part as loadModule } from "smartnode:native";
import { callable, checkKeys, choice, chosen, count, keeping, lacking, optionsOf, tableOf } from "smartnode:locales";

const { ZONES } = loadModule("cldr");

const TEXT = { long: "l", short: "s", narrow: "w" };
const DIGITS = { numeric: "n", "2-digit": "2" };
const DATE = { weekday: TEXT, year: DIGITS, month: { ...DIGITS, ...TEXT }, day: DIGITS };
const TIME = { hour: DIGITS, minute: DIGITS, second: DIGITS };
const STYLES = ["full", "long", "medium", "short"];
/** Times by which the names of a zone are told apart: cldr/generate takes one name at each. */
const [WINTER, SUMMER] = [Date.UTC(2026, 0, 15), Date.UTC(2026, 6, 15)];
const HOURS = { h11: (hour) => hour % 12, h12: (hour) => hour % 12 || 12, h23: (hour) => hour, h24: (hour) => hour || 24 };
const WIDTHS = { 1: "numeric", 2: "2-digit", l: "long", s: "short", n: "narrow" };

/** The widths of fields as one text, in which - stands for a field that is not asked for. */
const codeOf = (fields, options) => Object.entries(fields).map(([name, widths]) => widths[options[name]] ?? "-").join("");

/** The pattern of a table for some widths, or the common one for their shape. */
function patternOf(table, code, options) {
  const found = table[code] ?? table[code.replace(/[lsw]/g, "t").replace(/[n2]/g, "d")];
  if (found !== undefined) return found;
  const asked = Object.keys({ era: 1, ...DATE, ...TIME, fractionalSecondDigits: 1, timeZoneName: 1 }).filter((name) => options[name] !== undefined);
  throw lacking(`date formats with only ${asked.join(", ")}`);
}

/** The time zone that is meant: its name, or its distance from UTC as +01:00. */
function zoneOf(asked) {
  if (asked === undefined) return native.zone(undefined);
  const distance = /^([+-])(\d\d)(?::?([0-5]\d))?$/.exec(String(asked));
  if (distance !== null && Number(distance[2]) < 24) return `${distance[1]}${distance[2]}:${distance[3] ?? "00"}`;
  const name = native.zone(String(asked));
  if (name === undefined) throw new RangeError(`Invalid time zone specified: ${asked}`);
  return name;
}

/** Seconds that the clocks of a zone are ahead of UTC. */
function ahead(zone, time) {
  if (/^[+-]/.test(zone)) return Number(`${zone[0]}1`) * (Number(zone.slice(1, 3)) * 3600 + Number(zone.slice(4)) * 60);
  const seconds = native.offset(zone, time);
  if (seconds === undefined) throw lacking("time zones for years before -9999 or after 9999");
  return seconds;
}

/** The distance of a zone from UTC, such as GMT+5:30. */
function distanceName(table, seconds, isLong) {
  const [none, east, west] = table.gmt;
  const plain = none.replace(/\+0$/, "");
  if (seconds === 0) return plain;
  const [hours, minutes] = [Math.floor(Math.abs(seconds) / 3600), Math.floor((Math.abs(seconds) % 3600) / 60)];
  const [, sign, , separator] = /([^A-Za-z\d])(\d)(.)30$/.exec(seconds > 0 ? east : west);
  const two = (value) => String(value).padStart(2, "0");
  if (isLong) return `${plain}${sign}${two(hours)}${separator}${two(minutes)}`;
  return `${plain}${sign}${hours}${minutes === 0 ? "" : separator + two(minutes)}`;
}

function zoneName(table, kind, zone, time) {
  const seconds = ahead(zone, time);
  if (kind === "short") {
    if (["UTC", "Etc/UTC", "Etc/GMT", "GMT"].includes(zone)) return zone.endsWith("UTC") ? "UTC" : "GMT";
    const group = ZONES.findIndex((zones) => zones.split(" ").includes(zone));
    const names = table.zones[group]?.split("|") ?? [];
    // The names hold while the clocks are as they are today.
    const at = [WINTER, SUMMER].findIndex((known) => ahead(zone, known) === seconds);
    if (names[at] !== undefined && !/[+\d]/.test(names[at])) return names[at];
  }
  return distanceName(table, seconds, kind === "longOffset");
}

/** Refuses options that have no data here. */
function checkOptions(options, keys) {
  checkKeys(options, keys);
  if (options.dayPeriod !== undefined) throw lacking("the dayPeriod option");
  choice(options, "era", ["long", "short", "narrow"]);
  if (options.era !== undefined && options.era !== "short") throw lacking(`era ${JSON.stringify(options.era)} (supported: short)`);
  const zone = choice(options, "timeZoneName", ["short", "long", "shortOffset", "longOffset", "shortGeneric", "longGeneric"]);
  if (zone === "long" || zone?.endsWith("Generic")) throw lacking(`timeZoneName ${JSON.stringify(zone)} (supported: short, shortOffset, longOffset)`);
  for (const [name, widths] of Object.entries({ ...DATE, ...TIME })) choice(options, name, Object.keys(widths));
}

/** The parts of a pattern: text, and fields as [letter, width]. */
const split = (pattern) => pattern.split(/\{(\w+)\}/).map((part, at) => (at % 2 === 0 ? part : [part[0], part[1]]));

class DateTimeFormat {
  #table;
  #zone;
  #cycle;
  #parts;
  #options;
  #resolved;
  #format;

  /** `needed` and `usual` are for the methods of Date: which fields have to be there, and which ones are added. */
  constructor(locales, given, needed = "any", usual = "date") {
    const options = { ...optionsOf(given) };
    const { locale, name, keys } = chosen(locales);
    checkOptions(options, keys);
    const table = tableOf(name);
    this.#table = table;
    this.#zone = zoneOf(options.timeZone);
    const clock = choice(options, "hourCycle", Object.keys(HOURS)) ?? (Object.hasOwn(HOURS, keys.hc ?? "") ? keys.hc : undefined);
    const twelve = name.startsWith("ja") ? "h11" : "h12";
    this.#cycle = options.hour12 === undefined ? (clock ?? (table.hour12 ? twelve : "h23")) : options.hour12 ? twelve : "h23";
    const [dateStyle, timeStyle] = ["dateStyle", "timeStyle"].map((style) => choice(options, style, STYLES));
    const hasStyle = dateStyle !== undefined || timeStyle !== undefined;
    const asks = (fields) => Object.keys(fields).some((field) => options[field] !== undefined);
    const hasTime = asks({ ...TIME, fractionalSecondDigits: 1 });
    if (hasStyle) {
      if (asks(DATE) || hasTime || options.era !== undefined || options.timeZoneName !== undefined) {
        throw new TypeError("dateStyle and timeStyle cannot be combined with other date or time fields");
      }
      if ((needed === "date" && timeStyle !== undefined) || (needed === "time" && dateStyle !== undefined)) {
        throw new TypeError(`Invalid option : ${needed === "date" ? "timeStyle" : "dateStyle"}`);
      }
    } else if (!((needed !== "time" && asks(DATE)) || (needed !== "date" && hasTime))) {
      if (usual !== "time") Object.assign(options, { year: "numeric", month: "numeric", day: "numeric" });
      if (usual !== "date") Object.assign(options, { hour: "numeric", minute: "numeric", second: "numeric" });
    }
    this.#options = options;
    this.#parts = split(hasStyle ? this.#styled(dateStyle, timeStyle) : this.#pattern(options));
    const hour = this.#parts.some(([letter]) => letter === "h") ? { hourCycle: this.#cycle, hour12: /1[12]/.test(this.#cycle) } : {};
    const fields = Object.keys({ weekday: 1, era: 1, ...DATE, ...TIME, fractionalSecondDigits: 1, timeZoneName: 1, dateStyle: 1, timeStyle: 1 });
    const told = fields.filter((field) => options[field] !== undefined).map((field) => [field, options[field]]);
    this.#resolved = { locale, calendar: "gregory", numberingSystem: "latn", timeZone: this.#zone, ...hour, ...Object.fromEntries(told) };
  }

  get format() {
    this.#format ??= (date) => this.formatToParts(date).map(({ value }) => value).join("");
    return this.#format;
  }

  formatToParts(date) {
    const time = date === undefined ? Date.now() : Number(date);
    if (!(Math.abs(time) <= 8.64e15)) throw new RangeError("Invalid time value");
    const local = new Date(Math.trunc(time) + ahead(this.#zone, Math.trunc(time)) * 1000);
    const parts = [];
    for (const part of this.#parts) {
      const made = typeof part === "string" ? { type: "literal", value: part } : this.#field(part, local, Math.trunc(time));
      const last = parts.at(-1);
      if (made.type === "literal" && last?.type === "literal") last.value += made.value;
      else if (made.value !== "") parts.push(made);
    }
    return parts;
  }

  resolvedOptions() {
    return { ...this.#resolved };
  }

  #field([letter, width], local, time) {
    const { year, month, day, hour, weekday } = this.#options;
    const number = (type, value, asked) => {
      const isShort = (WIDTHS[width] ?? asked) === "2-digit";
      return { type, value: isShort ? String(value % 100).padStart(2, "0") : String(value) };
    };
    const named = (type, letters, at, asked) => {
      const forms = this.#table[type][WIDTHS[width] ?? asked];
      return { type, value: forms[letters.indexOf(letter)][at] };
    };
    const full = local.getUTCFullYear();
    switch (letter) {
      case "G":
        return { type: "era", value: this.#table.eraNames[Number(full > 0)] };
      case "y":
        return number("year", full > 0 ? full : 1 - full, year);
      case "m":
        return number("month", local.getUTCMonth() + 1, month);
      case "d":
        return number("day", local.getUTCDate(), day);
      case "h":
        return number("hour", HOURS[this.#cycle](local.getUTCHours()), hour);
      case "i":
        return number("minute", local.getUTCMinutes());
      case "s":
        return number("second", local.getUTCSeconds());
      case "S": {
        const digits = String(local.getUTCMilliseconds()).padStart(3, "0").slice(0, this.#options.fractionalSecondDigits);
        return { type: "fractionalSecond", value: digits };
      }
      case "a": {
        const { periods } = this.#table;
        return { type: "dayPeriod", value: periods[periods.length === 2 ? Number(local.getUTCHours() >= 12) : local.getUTCHours()] };
      }
      case "z":
        return { type: "timeZoneName", value: zoneName(this.#table, this.#options.timeZoneName ?? "short", this.#zone, time) };
      case "M":
      case "N":
      case "O":
        return named("month", "MNO", local.getUTCMonth(), month);
      default:
        return named("weekday", "EFH", local.getUTCDay(), weekday);
    }
  }

  /** The pattern for the fields of some options. */
  #pattern(options) {
    const table = this.#table;
    const [date, time] = [codeOf(DATE, options), codeOf(TIME, options)];
    const digits = count(options, "fractionalSecondDigits", 1, 3);
    const hasZone = options.timeZoneName !== undefined;
    const begin = date === "----" && options.era === undefined ? undefined : patternOf(options.era === undefined ? table.dates : table.eras, date, options);
    const glue = table.glue[{ l: options.weekday === undefined ? 1 : 0, s: 2 }[date[2]] ?? 3];
    if (time === "---" && digits === undefined) return hasZone ? [begin, "{z}"].filter(Boolean).join(glue) : begin;
    if (hasZone && digits !== undefined) throw lacking("time formats with both fractionalSecondDigits and timeZoneName");
    const clock = /1[12]/.test(this.#cycle) ? "h12" : "h23";
    const isWeekday = /^[lsw]---$/.test(date) && options.era === undefined;
    if (isWeekday && !hasZone && digits === undefined) return patternOf(table[`${clock}E`], date[0] + time, options);
    if (isWeekday) throw lacking("fractionalSecondDigits or timeZoneName in formats that have a weekday but no date");
    const times = table[`${clock}${hasZone ? "z" : ""}${digits === undefined ? "" : "S"}`];
    const end = patternOf(times, time, options);
    if (begin === undefined) return end;
    return begin + glue + end;
  }

  #styled(dateStyle, timeStyle) {
    const table = this.#table;
    if (timeStyle === "full") throw lacking('timeStyle "full" (supported: long, medium, short)');
    const widths = (fields, code) => Object.entries(fields).flatMap(([name, known], at) => {
      const width = Object.keys(known).find((one) => known[one] === code[at]);
      return width === undefined ? [] : [[name, width]];
    });
    const style = table.styles[STYLES.indexOf(dateStyle)];
    // A style is the widths of its fields, or a pattern of its own.
    const isPattern = style?.includes("{");
    const date = style === undefined || isPattern ? [] : widths(DATE, style);
    const time = timeStyle === undefined ? [] : [["hour", "numeric"], ["minute", "2-digit"], ...(timeStyle === "short" ? [] : [["second", "2-digit"]])];
    if (timeStyle === "long") time.push(["timeZoneName", "short"]);
    this.#options = { ...this.#options, ...Object.fromEntries([...date, ...time]) };
    const begin = isPattern ? style : date.length === 0 ? undefined : this.#pattern(Object.fromEntries(date));
    const isUsual = this.#cycle === (table.hour12 ? "h12" : "h23");
    const end = isUsual ? table.timeStyles[STYLES.indexOf(timeStyle) - 1] : time.length === 0 ? undefined : this.#pattern(Object.fromEntries(time));
    return [begin, end].filter((part) => part !== undefined).join(table.styleGlue[STYLES.indexOf(dateStyle)]);
  }
}

const formatters = Object.fromEntries(
  [["any", "all"], ["date", "date"], ["time", "time"]].map(([needed, usual]) => [usual, keeping((locales, options) => new DateTimeFormat(locales, options, needed, usual))]),
);

/** The methods of Date: `usual` is all, date or time. */
export const toText = (date, usual, locales, options) =>
  Number.isNaN(date.getTime()) ? "Invalid Date" : formatters[usual](locales, options).format(date);

const Made = callable(DateTimeFormat);
export { Made as DateTimeFormat };
