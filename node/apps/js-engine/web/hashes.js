// node:crypto: digests, keys from passwords and random numbers. Ciphers and signatures are in the global crypto.subtle.
import { joined, native, packed, part } from "smartnode:native";
import { Buffer } from "smartnode:buffer";

const { crypto: webcrypto } = part("crypto");

/** Digests by their names in OpenSSL, without hyphens. */
const HASHES = { md5: "MD5", sha1: "SHA-1", sha256: "SHA-256", sha384: "SHA-384", sha512: "SHA-512" };
/** Most random bytes of one call of the native functions. */
const RANDOM_BYTES = 65536;
const INTEGER_MAX = 2 ** 48 - 1;

const failed = (code, words, Kind = Error) => Object.assign(new Kind(words), { code });

function hashName(name) {
  const found = HASHES[String(name).toLowerCase().replaceAll("-", "").replace(/^rsa/, "")];
  if (found === undefined) throw failed("ERR_CRYPTO_INVALID_DIGEST", `Invalid digest: ${name}; expected one of ${Object.keys(HASHES).join(", ")}`, TypeError);
  return found;
}

const bytesOf = (value, encoding) => (typeof value === "string" ? Buffer.from(value, encoding) : value);
const made = (bytes, encoding) => {
  const buffer = Buffer.from(bytes);
  return encoding === undefined || encoding === "buffer" ? buffer : buffer.toString(encoding);
};

/** Takes data piece by piece. */
class Hash {
  #name;
  #pieces;
  #key;
  constructor(name, key, pieces = []) {
    this.#name = name;
    this.#key = key;
    this.#pieces = pieces;
  }
  update(data, encoding) {
    if (this.#pieces === null) throw failed("ERR_CRYPTO_HASH_FINALIZED", "Digest already called");
    const bytes = bytesOf(data, encoding);
    if (!ArrayBuffer.isView(bytes)) throw failed("ERR_INVALID_ARG_TYPE", "data must be a string, a Buffer, a TypedArray or a DataView", TypeError);
    this.#pieces.push(new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.byteLength).slice());
    return this;
  }
  digest(encoding) {
    if (this.#pieces === null) throw failed("ERR_CRYPTO_HASH_FINALIZED", "Digest already called");
    const data = packed(joined([...this.#pieces, new Uint8Array(0)]));
    this.#pieces = null;
    return made(this.#key === undefined ? native.digest(this.#name, data) : native.sign(this.#name, this.#key, data), encoding);
  }
  copy() {
    if (this.#pieces === null) throw failed("ERR_CRYPTO_HASH_FINALIZED", "Digest already called");
    return new Hash(this.#name, this.#key, [...this.#pieces]);
  }
}

export const createHash = (name) => new Hash(hashName(name));
export const getHashes = () => Object.keys(HASHES);
export const hash = (name, data, encoding = "hex") => createHash(name).update(data).digest(encoding);
export function createHmac(name, key) {
  const found = hashName(name);
  if (found === "MD5") throw failed("ERR_CRYPTO_INVALID_DIGEST", "Invalid digest: HMAC with md5 is not supported", TypeError);
  return new Hash(found, packed(bytesOf(key)));
}

/** Gives the result of `run` to a callback, after the present job. */
function later(run, done) {
  if (typeof done !== "function") throw failed("ERR_INVALID_ARG_TYPE", "the callback must be a function", TypeError);
  const answer = run();
  queueMicrotask(() => done(null, answer));
}

function random(size) {
  if (!(size >= 0 && size <= 2 ** 31 - 1)) throw failed("ERR_OUT_OF_RANGE", `The value of "size" is out of range. Received ${size}`, RangeError);
  const pieces = [new Uint8Array(0)];
  for (let left = size; left > 0; left -= RANDOM_BYTES) pieces.push(new Uint8Array(native.random(Math.min(left, RANDOM_BYTES))));
  return Buffer.from(joined(pieces));
}

export const randomBytes = (size, done) => (done === undefined ? random(size) : later(() => random(size), done));
export function randomFillSync(view, from = 0, size = view.byteLength - from) {
  new Uint8Array(view.buffer ?? view, (view.byteOffset ?? 0) + from, size).set(random(size));
  return view;
}
export const randomFill = (view, ...more) => later(() => randomFillSync(view, ...more.slice(0, -1)), more.at(-1));
export function randomInt(min, max, done) {
  if (max === undefined || typeof max === "function") return randomInt(0, min, max);
  if (done !== undefined) return later(() => randomInt(min, max), done);
  const span = max - min;
  if (!(Number.isSafeInteger(min) && Number.isSafeInteger(max) && span > 0 && span <= INTEGER_MAX)) {
    throw failed("ERR_OUT_OF_RANGE", `the integer range from ${min} to ${max} is empty, invalid or too large`, RangeError);
  }
  // Numbers past the last whole multiple would make the small ones more likely.
  const end = 2 ** 48 - (2 ** 48 % span);
  for (;;) {
    const drawn = random(6).reduce((sum, byte) => sum * 256 + byte, 0);
    if (drawn < end) return min + (drawn % span);
  }
}
export const randomUUID = () => webcrypto.randomUUID();
export const getRandomValues = (view) => webcrypto.getRandomValues(view);

export function pbkdf2Sync(password, salt, iterations, length, digest) {
  return made(native.derive(hashName(digest), packed(bytesOf(password)), packed(bytesOf(salt)), iterations, length));
}
export const pbkdf2 = (password, salt, iterations, length, digest, done) => later(() => pbkdf2Sync(password, salt, iterations, length, digest), done);

export function scryptSync(password, salt, length, options = {}) {
  const cost = options.N ?? options.cost ?? 16384;
  const size = options.r ?? options.blockSize ?? 8;
  const parallel = options.p ?? options.parallelization ?? 1;
  if (!(cost > 1 && Number.isInteger(Math.log2(cost)))) throw failed("ERR_CRYPTO_INVALID_SCRYPT_PARAMS", "Invalid scrypt params: N must be a power of two", RangeError);
  if (128 * cost * size > (options.maxmem ?? 32 * 2 ** 20)) {
    throw failed("ERR_CRYPTO_INVALID_SCRYPT_PARAMS", "Invalid scrypt params: memory limit exceeded", RangeError);
  }
  return made(native.scrypt(packed(bytesOf(password)), packed(bytesOf(salt)), Math.log2(cost), size, parallel, length));
}
export const scrypt = (password, salt, length, options, done) =>
  typeof options === "function" ? scrypt(password, salt, length, {}, options) : later(() => scryptSync(password, salt, length, options), done);

export function timingSafeEqual(one, other) {
  if (one.byteLength !== other.byteLength) {
    throw failed("ERR_CRYPTO_TIMING_SAFE_EQUAL_LENGTH", "Input buffers must have the same byte length", RangeError);
  }
  return webcrypto.subtle.timingSafeEqual(one, other);
}

const lacking = (name) => () => {
  throw failed("ERR_METHOD_NOT_IMPLEMENTED", `${name} of node:crypto is not supported; use the global crypto.subtle`);
};
export const [createCipheriv, createDecipheriv, createSign, createVerify, createPrivateKey, createPublicKey, createSecretKey, generateKeyPair, generateKeyPairSync, sign, verify, publicEncrypt, privateDecrypt] =
  ["createCipheriv", "createDecipheriv", "createSign", "createVerify", "createPrivateKey", "createPublicKey", "createSecretKey", "generateKeyPair", "generateKeyPairSync", "sign", "verify", "publicEncrypt", "privateDecrypt"].map(lacking);

export const { subtle } = webcrypto;
export { webcrypto };
export default {
  createCipheriv, createDecipheriv, createHash, createHmac, createPrivateKey, createPublicKey, createSecretKey, createSign, createVerify,
  generateKeyPair, generateKeyPairSync, getHashes, getRandomValues, hash, pbkdf2, pbkdf2Sync, privateDecrypt, publicEncrypt, randomBytes, randomFill,
  randomFillSync, randomInt, randomUUID, scrypt, scryptSync, sign, subtle, timingSafeEqual, verify, webcrypto,
};
