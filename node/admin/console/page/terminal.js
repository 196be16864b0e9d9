// A terminal in a machine, as a page of its own. Each message of its websocket is a frame: kind, length, payload.
import { Terminal } from './xterm.js';
import { FitAddon } from './xterm-fit.js';
import { key } from './api.js';

const [INPUT, OUTPUT, ERRORS, EXIT, FAILED, RESIZE, HAS_TERMINAL] = [0, 1, 2, 3, 4, 5, 7];
const PART_BYTES = 16 << 10, SILENCE = 30e3;
const query = new URLSearchParams(location.search), program = query.get('program'), fit = new FitAddon();
// The output of a program without a terminal has bare line ends. Links in the output lead nowhere.
const terminal = new Terminal({ fontSize: 13, fontFamily: 'ui-monospace, Menlo, Consolas, monospace', scrollback: 5000, minimumContrastRatio: 4.5,
  convertEol: !program, screenReaderMode: !!query.get('reader'), theme: { background: '#131417' }, linkHandler: { activate() {} } });
terminal.loadAddon(fit);
terminal.open(document.querySelector('main'));
fit.fit();
addEventListener('resize', () => fit.fit());
terminal.attachCustomKeyEventHandler((e) => {
  const leaves = e.shiftKey && e.key === 'F6';
  if (leaves) { e.preventDefault(); parent.document.querySelector('h1')?.focus(); }
  return !leaves;
});

let isOver = false, silence;
function end(words) {
  if (!isOver) terminal.write(`\r\n\x1b[0;7m ${words.replace(/\p{Cc}/gu, ' ')} \x1b[m\r\n`);
  isOver = true;
}

function connect(path) {
  const address = new URL(`../${path}`, location.href);
  address.protocol = location.protocol.replace('http', 'ws');
  if (program) address.search = new URLSearchParams({ program, rows: terminal.rows, columns: terminal.cols });
  const socket = Object.assign(new WebSocket(address, ['smartnode-stream', key()]), { binaryType: 'arraybuffer' });
  const send = (kind, payload) => {
    const frame = new Uint8Array([kind, 0, 0, 0, 0, ...payload]);
    new DataView(frame.buffer).setUint32(1, payload.length);
    if (socket.readyState === WebSocket.OPEN) socket.send(frame);
  };
  const type = (bytes) => { for (let at = 0; at < bytes.length; at += PART_BYTES) send(INPUT, bytes.slice(at, at + PART_BYTES)); };
  const resize = () => send(RESIZE, [terminal.rows >> 8, terminal.rows, terminal.cols >> 8, terminal.cols]);
  terminal.onData((text) => type(new TextEncoder().encode(terminal.options.convertEol ? text.replaceAll('\r', '\n') : text)));
  terminal.onBinary((text) => type(Uint8Array.from(text, (c) => c.charCodeAt(0))));
  terminal.onResize(resize);
  socket.onopen = () => terminal.focus();
  socket.onclose = () => end('Connection closed.');
  socket.onmessage = ({ data }) => {
    const kind = new Uint8Array(data)[0], payload = new Uint8Array(data, 5);
    // Nodes send signs of life.
    clearTimeout(silence);
    silence = setTimeout(() => { end('Connection lost: the machine\'s node is not responding.'); socket.close(); }, SILENCE);
    if (kind === OUTPUT || kind === ERRORS) terminal.write(payload);
    if (kind === HAS_TERMINAL) { terminal.options.convertEol = false; resize(); }
    if (kind === EXIT) end(`Process exited with code ${new DataView(data).getInt32(5)}.`);
    if (kind === FAILED) end(new TextDecoder().decode(payload));
  };
}

const path = query.get('path');
if (/^(v1\/sites\/[\w-]+\/)?v1\/tenants\/[\w-]+\/machines\/[\w-]+\/(exec|console)$/.test(path) && key() && parent !== window) connect(path);
else end('Open the terminal from the machine page.');
