// WebSocket and WebSocketPair. Two ends are joined. The app uses an end itself, or the native side joins it to a
// connection.
import { bytesOf, native, packed, part, text } from "smartnode:native";
import { Event, EventTarget } from "smartnode:events";
import { URL } from "smartnode:url";
import { utf8 } from "smartnode:text";
import { fetch } from "smartnode:fetch";

const [CONNECTING, OPEN, CLOSING, CLOSED] = [0, 1, 2, 3];
/** Close codes that an app may send (RFC 6455, section 7.4). */
const CODE = /^(100[0-37-9]|101[0-3]|[34]\d{3})$/;
/** A close frame has no room for a longer reason. */
const REASON_BYTES_MAX = 123;

class MessageEvent extends Event {
  constructor(type, init) {
    super(type, init);
    this.data = init?.data ?? null;
  }
}

class CloseEvent extends Event {
  constructor(type, init) {
    super(type, init);
    this.code = init?.code ?? 0;
    this.reason = init?.reason ?? "";
    this.wasClean = Boolean(init?.wasClean);
  }
}

/** One direction of a websocket. Messages are kept until there is a listener. */
class Way {
  #kept = [];
  #listener = null;
  say(words) {
    if (this.#listener === null) this.#kept.push(words);
    else this.#listener(words);
  }
  listen(listener) {
    this.#listener = listener;
    this.#kept.splice(0).forEach((words) => listener(words));
  }
}

/** Websockets that are joined to a connection, by the numbers that the native side gives them. */
const connections = new Map();
let lead;

class WebSocket extends EventTarget {
  #state = OPEN;
  #isUsed = false;
  #says;
  #hears;
  url = null;
  protocol = "";
  extensions = "";
  binaryType = "arraybuffer";

  static {
    // Joins a websocket to a connection, whose number `begin` returns. Resolves when the connection has ended.
    lead = async (socket, begin) => {
      socket.#use();
      let id;
      try {
        id = begin();
      } catch (error) {
        socket.#says.say({ code: 1006, reason: error.message, wasClean: false });
        throw error;
      }
      socket.#hears.listen(({ data, code, reason }) => {
        if (code !== undefined) native.hangUp(id, code, reason);
        else if (typeof data === "string") native.say(id, data, undefined);
        else native.say(id, undefined, packed(data));
      });
      await new Promise((end) => {
        connections.set(id, { says: socket.#says, end });
      });
    };
  }

  constructor(address, protocols = []) {
    super();
    for (const type of ["open", "message", "close", "error"]) {
      this[`on${type}`] = null;
      this.addEventListener(type, (event) => this[`on${type}`]?.(event));
    }
    if (address instanceof Way) {
      [this.#says, this.#hears] = [address, protocols];
    } else {
      this.url = new URL(address).href;
      this.#state = CONNECTING;
      this.#connect([protocols].flat().join(", "));
    }
  }

  get readyState() {
    return this.#state;
  }

  accept() {
    this.#use();
    // Messages are delivered later, since the app may add its listeners after accept().
    this.#hears.listen((words) => queueMicrotask(() => this.#hear(words)));
  }

  send(data) {
    this.#check();
    const bytes = bytesOf(data);
    if (this.#state === OPEN) this.#says.say({ data: bytes === undefined ? text(data) : new Uint8Array(bytes).buffer });
  }

  close(code, reason = "") {
    if (code !== undefined && !CODE.test(code)) throw new TypeError(`invalid close code ${code}: expected 1000 or 3000 to 4999`);
    const words = text(reason);
    if (utf8(words).length > REASON_BYTES_MAX) throw new TypeError(`the close reason exceeds the limit of ${REASON_BYTES_MAX} bytes`);
    if (this.#state === CONNECTING) this.#state = CLOSING;
    if (this.#state !== OPEN) return;
    this.#check();
    this.#state = CLOSING;
    this.#says.say({ code: code ?? 1005, reason: words, wasClean: true });
  }

  #use() {
    if (this.#isUsed) throw new TypeError("this WebSocket has already been accepted or returned in a Response");
    this.#isUsed = true;
  }

  #check() {
    if (!this.#isUsed) throw new TypeError("this WebSocket is not open: call accept(), or wait for the open event");
  }

  #hear({ data, code, reason, wasClean }) {
    if (code === undefined) {
      const isBlob = this.binaryType === "blob" && typeof data !== "string";
      if (this.#state === OPEN) this.dispatchEvent(new MessageEvent("message", { data: isBlob ? new (part("blob").Blob)([data]) : data }));
      return;
    }
    if (this.#state === OPEN) this.#says.say({ code, reason, wasClean });
    this.#state = CLOSED;
    if (!wasClean) this.dispatchEvent(new Event("error"));
    this.dispatchEvent(new CloseEvent("close", { code, reason, wasClean }));
  }

  async #connect(protocols) {
    try {
      const headers = { upgrade: "websocket", ...(protocols && { "sec-websocket-protocol": protocols }) };
      const response = await fetch(this.url.replace(/^ws/, "http"), { headers });
      const socket = response.webSocket;
      if (socket === null) throw new TypeError(`WebSocket handshake failed with status ${response.status}`);
      [this.#says, this.#hears] = [socket.#says, socket.#hears];
      this.protocol = response.headers.get("sec-websocket-protocol") ?? "";
      const isWanted = this.#state === CONNECTING;
      this.#state = OPEN;
      this.accept();
      if (isWanted) this.dispatchEvent(new Event("open"));
      else this.close();
    } catch (error) {
      this.#hear({ code: 1006, reason: error.message, wasClean: false });
    }
  }
}

["CONNECTING", "OPEN", "CLOSING", "CLOSED"].forEach((name, state) => {
  for (const place of [WebSocket, WebSocket.prototype]) place[name] = state;
  WebSocket[`READY_STATE_${name}`] = state;
});

class WebSocketPair {
  constructor() {
    const [there, back] = [new Way(), new Way()];
    this[0] = new WebSocket(there, back);
    this[1] = new WebSocket(back, there);
  }
  *[Symbol.iterator]() {
    yield* [this[0], this[1]];
  }
}

/** The app's end of a connection that the native side has opened. */
export function opened(id) {
  const [ours, theirs] = new WebSocketPair();
  lead(theirs, () => id);
  return ours;
}

/** Handles a message from the other end of a connection. */
export const heard = (id, data) => connections.get(id)?.says.say({ data });

/** Handles the end of a connection. */
export function ended(id, code, reason, wasClean) {
  const connection = connections.get(id);
  connections.delete(id);
  connection?.says.say({ code, reason, wasClean });
  connection?.end();
}

/** Forgets connections that ended with their request. */
export const forget = (ids) => ids.forEach((id) => ended(id, 1006, "the request that opened this WebSocket has finished", false));

export { CloseEvent, MessageEvent, WebSocket, WebSocketPair, lead };
