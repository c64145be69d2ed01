// Starts a request of each client every second, and appends the outcomes to the file in the first argument.
// Ends once the file in the second argument exists.
import { execFile } from 'node:child_process';
import { appendFileSync, existsSync } from 'node:fs';
import { setInterval } from 'node:timers/promises';
import { promisify } from 'node:util';

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 8000;
const [log, end] = process.argv.slice(2);

const run = (line) => {
  const [program, ...words] = line.split(' ');
  return (signal) => promisify(execFile)(program, words, { signal });
};
const clients = {
  'curl (glibc)': run('curl -fs web'),
  musl: run('musl-get web'),
  'Node.js': async (signal) => (await fetch('http://web/', { signal })).text(),
  nginx: run('curl -fs nginx'),
  HAProxy: run('curl -fs haproxy'),
  Traefik: run('curl -fs traefik'),
  'redis-cli': run('redis-cli -e -h cache ping'),
  'gunicorn with an optional cache': run('curl -fs site'),
  'psql with two servers': run('psql -h db,standby -U postgres -c select'),
  pgbouncer: run('psql -h pgbouncer -U postgres -c select'),
  etcdctl: run('etcdctl --endpoints etcd3:2379,etcd2:2379,etcd1:2379 put key value'),
};

async function request(client, send) {
  const began = performance.now();
  const isServed = await send(AbortSignal.timeout(TIMEOUT_MS)).then(() => true, () => false);
  const outcome = { client, is_served: isServed, ms: Math.round(performance.now() - began) };
  appendFileSync(log, JSON.stringify(outcome) + '\n');
}

for await (const _ of setInterval(INTERVAL_MS)) {
  if (existsSync(end)) break;
  for (const [client, send] of Object.entries(clients)) request(client, send);
}
