// Reading what was typed, and writing what a shell reads.
import { plain } from './dom.js';
import { runs } from './plots.js';
import { Mistake, bytes, env, envText, exact, millis, port, portText, quote, size, split } from './words.js';
import { check, same } from './samples.js';

same(['512m', '1.5GiB', '64 Mi', '1000'].map(size), [512 << 20, 3 << 29, 64 << 20, 1000]);
same([3 << 29, 1001].map(exact), ['1536MiB', '1001']);
same([0, 1536, 2 ** 40].map(bytes), ['0 B', '1.5 KiB', '1 TiB']);
same(['0.5', '250m'].map(millis), [500, 250]);
for (const text of ['8080:80', '10.0.0.1:53:53/udp', '[fd00::1]:80:80', '1:1/no-dnat', '1:1/udp,no-dnat']) same(portText(port(text)), text);
same(split('sh -c "a \'b\'" \'\' x\'y z\''), ['sh', '-c', "a 'b'", '', 'xy z']);

const variables = { A: 'x=y ', B: 'two\nlines', C: '"quoted"', D: '' };
same(Object.fromEntries(env(`${envText(variables).replaceAll('\n', '\r\n')}\r\n`)), variables);
for (const [read, text] of [[size, '1GB'], [size, ''], [millis, '-1'], [port, '80'], [split, 'a "b'], [env, 'word'], [env, 'A="b']]) {
  try { read(text); } catch (error) { check(error instanceof Mistake, error); continue; }
  check(false, `${text} was taken`);
}

same(['web-1', '', '$(reboot)', "it's", 'a\n\'\u202e'].map(quote), ['web-1', "''", "'$(reboot)'", "'it'\\''s'", "$'a\\x0a\\'\\xE2\\x80\\xAE'"]);
same(plain('a\x1b[2J\u202eb\tשלום'), 'a\ufffd[2J\ufffdb\tשלום');
same(runs([null, 1, 0, null, 2]), [[[1, 1], [2, 0]], [[4, 2]]]);
