// The screen of a virtual machine, as a page of its own: VNC (RFC 6143) in the frames of `exec`.
import { key } from './api.js';

const [INPUT, OUTPUT, ERRORS, FAILED] = [0, 1, 2, 4];
const [RAW, HEXTILE, NEW_SIZE] = [0, 5, -223], SIDE_MAX = 8192;
const KEYS = { Backspace: 0x08, Tab: 0x09, Enter: 0x0d, Escape: 0x1b, Home: 0x50, ArrowLeft: 0x51, ArrowUp: 0x52, ArrowRight: 0x53, ArrowDown: 0x54, PageUp: 0x55,
  PageDown: 0x56, End: 0x57, Insert: 0x63, Shift: 0xe1, Control: 0xe3, CapsLock: 0xe5, Alt: 0xe9, AltGraph: 0xea, Meta: 0xeb, Delete: 0xff };
const canvas = document.querySelector('canvas'), paper = canvas.getContext('2d'), status = document.querySelector('[role=status]');
const two = (n) => [n >> 8 & 255, n & 255], four = (n) => [...two(n >> 16), ...two(n)];
const end = (words) => { status.textContent ||= words; };

let socket, wake, unread = new Uint8Array();
const later = [];
function send(...bytes) {
  if (socket.readyState === WebSocket.OPEN) socket.send(new Uint8Array([INPUT, ...four(bytes.length), ...bytes]));
}

async function read(length) {
  const bytes = new Uint8Array(length);
  for (let at = 0; at < length;) {
    while (!unread.length) unread = later.shift() || await new Promise((resolve) => { wake = resolve; });
    const part = unread.subarray(0, length - at);
    bytes.set(part, at);
    at += part.length;
    unread = unread.subarray(part.length);
  }
  return bytes;
}
const number = async (length) => (await read(length)).reduce((sum, byte) => sum << 8 | byte, 0);
const colour = async () => `rgb(${(await read(4)).slice(0, 3)})`;
const fill = (style, ...area) => { paper.fillStyle = style; paper.fillRect(...area); };

async function raw(x, y, width, height) {
  const pixels = new Uint8ClampedArray((await read(width * height * 4)).buffer);
  for (let at = 3; at < pixels.length; at += 4) pixels[at] = 255;
  if (pixels.length) paper.putImageData(new ImageData(pixels, width), x, y);
}

async function hextile(left, top, width, height) {
  let back, front;
  for (let y = top; y < top + height; y += 16) for (let x = left; x < left + width; x += 16) {
    const kind = await number(1), tile = [x, y, Math.min(16, left + width - x), Math.min(16, top + height - y)];
    if (kind & 1) { await raw(...tile); continue; }
    if (kind & 2) back = await colour();
    if (kind & 4) front = await colour();
    fill(back, ...tile);
    for (let count = kind & 8 ? await number(1) : 0; count > 0; count--) {
      const own = kind & 16 ? await colour() : front, [place, size] = await read(2);
      fill(own, x + (place >> 4), y + (place & 15), (size >> 4) + 1, (size & 15) + 1);
    }
  }
}

async function area() {
  const sides = [await number(2), await number(2)];
  if (Math.max(...sides) > SIDE_MAX) throw new Error('The screen is too large.');
  return sides;
}

async function show() {
  send(...await read(12));
  await read(await number(1));
  // No password: the admin port has asked who this is. Others may look, too.
  send(1, 1);
  await read(4);
  [canvas.width, canvas.height] = await area();
  await read(16);
  await read(await number(4) & 0xffff);
  send(0, 0, 0, 0, 32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 0, 8, 16, 0, 0, 0, 2, 0, 0, 3, ...[HEXTILE, RAW, NEW_SIZE].flatMap(four));
  for (let changes = 0; ;) {
    send(3, changes, 0, 0, 0, 0, ...two(canvas.width), ...two(canvas.height));
    changes = 1;
    // The other message that QEMU sends unasked is the bell.
    if (await number(1) !== 0) continue;
    for (let count = await number(3) & 0xffff; count > 0; count--) {
      const place = await area(), size = await area(), encoding = await number(4);
      if (encoding === NEW_SIZE) [canvas.width, canvas.height, changes] = [...size, 0];
      else await (encoding === HEXTILE ? hextile : raw)(...place, ...size);
    }
  }
}

function symbol(name) {
  if (name in KEYS) return 0xff00 + KEYS[name];
  if (/^F\d+$/.test(name)) return 0xffbd + Number(name.slice(1));
  const code = name.codePointAt(0);
  return [...name].length === 1 && (code < 256 ? code : 0x1000000 + code);
}
const press = (code, isDown) => code && send(4, isDown ? 1 : 0, 0, 0, ...four(code));

function listen() {
  // A key is released as what it was when it was pressed, and none stays down without the focus.
  const down = new Map(), release = (code) => { press(down.get(code), false); down.delete(code); };
  canvas.onkeydown = (e) => {
    e.preventDefault();
    if (e.shiftKey && e.key === 'F6') return parent.document.querySelector('h1')?.focus();
    if (!down.has(e.code)) down.set(e.code, symbol(e.key));
    press(down.get(e.code), true);
  };
  canvas.onkeyup = (e) => release(e.code);
  canvas.onblur = () => [...down.keys()].forEach(release);
  const point = (e, more = 0) => {
    const buttons = e.buttons & 1 | (e.buttons & 2) << 1 | (e.buttons & 4) >> 1, scale = canvas.width / canvas.clientWidth;
    send(5, buttons | more, ...two(Math.max(0, e.offsetX * scale)), ...two(Math.max(0, e.offsetY * scale)));
  };
  canvas.onmousemove = canvas.onmousedown = canvas.onmouseup = (e) => point(e);
  canvas.onwheel = (e) => { e.preventDefault(); point(e, e.deltaY < 0 ? 8 : 16); point(e); };
  canvas.oncontextmenu = (e) => e.preventDefault();
  document.querySelector('button').onclick = () => [true, false].forEach((isDown) => ['Control', 'Alt', 'Delete'].forEach((name) => press(symbol(name), isDown)));
}

function connect(path) {
  const address = new URL(`../${path}?program=smartnode-screen`, location.href);
  address.protocol = location.protocol.replace('http', 'ws');
  socket = Object.assign(new WebSocket(address, ['smartnode-stream', key()]), { binaryType: 'arraybuffer' });
  socket.onopen = () => canvas.focus();
  socket.onclose = () => end('Connection closed.');
  socket.onmessage = ({ data }) => {
    const kind = new Uint8Array(data)[0], payload = new Uint8Array(data, 5);
    if (kind === ERRORS || kind === FAILED) end(new TextDecoder().decode(payload));
    if (kind !== OUTPUT) return;
    if (wake) wake(payload); else later.push(payload);
    wake = null;
  };
  listen();
  show().catch((error) => { end(error.message); socket.close(); });
}

const path = new URLSearchParams(location.search).get('path');
if (/^(v1\/sites\/[\w-]+\/)?v1\/tenants\/[\w-]+\/machines\/[\w-]+\/exec$/.test(path) && key() && parent !== window) connect(path);
else end('Open the screen from the machine page.');
