// The findings and the services. It uses the helpers of page.js. Names are inserted as text.
'use strict';

/** A service counts as failing if more than this share of its new connections fail. */
const FAILING_SHARE = 0.01;

let health = null;           // each host's findings and counters
let connectionRates = null;  // by service: the accepted and the failed connections per second
let failingServices = new Set();  // as the picture names them

const byName = new Intl.Collator(undefined, { numeric: true }).compare;

/** Returns [key, items] for each key, in the order of the keys. */
function grouped(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return [...groups].sort(([a], [b]) => byName(a, b));
}

function groupTitle(stack, network) {
  return stack && byId('grouping').value === 'stack' ? 'stack ' + stack : 'network ' + network;
}

function matchesFilter(...words) {
  return words.join(' ').toLowerCase().includes(byId('service-filter').value.trim().toLowerCase());
}

function onHealth(next) {
  const before = new Map((health ?? []).map((host) => [host.host, host]));
  // The agent repeats its response for a few seconds.
  if (health && next.every((host) => host.at_ms === before.get(host.host)?.at_ms)) return;
  connectionRates = health && new Map();
  for (const host of next) {
    const old = before.get(host.host);
    if (!old || old.error || host.at_ms <= old.at_ms) continue;
    const counts = new Map(Object.entries(old.connections));
    for (const [name, own] of Object.entries(host.connections)) {
      const rates = own.map((count, kind) => 1000 * Math.max(0, count - (counts.get(name)?.[kind] ?? 0)) / (host.at_ms - old.at_ms));
      connectionRates.set(name, rates.map((rate, kind) => rate + (connectionRates.get(name)?.[kind] ?? 0)));
    }
  }
  health = next;
  showFindings();
  if (now) showServices(now);
}

/** Shows a finding that several hosts have only once. */
function showFindings() {
  // The managers report a host that is down, and its missing response would say the same again.
  const isReported = (host) => health.some((other) => other.findings.some((finding) => finding.subject === host.host));
  const all = health.flatMap((host) => [
    ...host.findings.map((finding) => ({ ...finding, on: host.host })),
    ...(host.error && !isReported(host) ? [{ level: 'warning', code: '', subject: host.host, problem: 'its findings are unknown: ' + host.error, on: '' }] : []),
  ]);
  const rows = grouped(all, (finding) => [finding.level, finding.code, finding.subject, finding.problem].join(' ')).map(([, same]) => {
    const [{ level, code, subject, problem, remedy }] = same;
    const text = make('td', problem);
    // The problem has the remedy for the case at hand after a colon, if it has one.
    if (remedy && !problem.includes(': ')) text.append(make('small', remedy));
    return row([make('td', level, level === 'fault' ? 'bad' : 'warn'), make('td', code, 'code'), same.map((finding) => finding.on).sort(byName).join(' '), subject, text]);
  });
  fill('findings', ['Level', 'Code', 'Seen on', 'Subject', 'Problem'], rows.slice(0, MOST_ROWS));
  byId('findings').hidden = !rows.length;
  byId('finding-count').textContent = '(' + (rows.length || 'none') + ')';
}

/** A service's tasks and connections, and whether they are `good`, worth a `warn`, or `bad`. */
function assess(service, tasks) {
  const ready = tasks.filter((task) => task.ready);
  // Only Swarm's managers know how many tasks it wants.
  const told = (health ?? []).find((host) => Object.hasOwn(host.wanted, service.name))?.wanted[service.name];
  const wanted = told ?? tasks.length;
  const isKnown = told !== undefined || !service.swarm;
  const [accepted, failed] = connectionRates?.get(service.name) ?? [0, 0];
  const replicas = told === 0 ? '' : !ready.length ? 'bad' : ready.length < wanted ? 'warn' : isKnown ? 'good' : '';
  // The first response has no rates yet.
  const refuses = (finding) => finding.code === 'service-refuses' && finding.subject === 'service ' + service.name;
  const isFailing = connectionRates ? failed > FAILING_SHARE * (accepted + failed) : (health ?? []).some((host) => host.findings.some(refuses));
  const holds = (health ?? []).filter((host) => Object.hasOwn(host.held, service.name));
  const held = holds.length ? ', held (' + holds.reduce((sum, host) => sum + host.held[service.name], 0) + ' waiting)' : '';
  return { service, ready, replicas, held, accepted, failed, isFailing, state: isFailing ? 'bad' : replicas, wanted: isKnown ? wanted : '?' };
}

function showServices(overview) {
  const range = (first, count) => (count > 1 ? first + '-' + (first + count - 1) : first);
  const port = (p) => range(p.host_port, p.count) + ':' + range(p.port, p.count) + '/' + p.protocol;
  const networks = (service) => [service.network, ...service.swarm?.other_networks ?? []];
  // The cluster doesn't know a service's stack, but Swarm puts it before the name.
  const stack = (service) => service.swarm && service.name.match(/^([^_]+)_/)?.[1];
  const tasks = new Map(grouped(overview.containers.filter((task) => task.service), (task) => task.vni + '/' + task.service.toLowerCase()));
  const tasksOf = (service) => tasks.get(service.vni + '/' + service.name.toLowerCase()) ?? [];
  const perSecond = (rate) => (connectionRates ? rate.toFixed(rate < 10 ? 1 : 0) : '-');
  const serviceRow = ({ service, ready, wanted, replicas, held, accepted, failed, isFailing, state }) => {
    const hosts = [...new Set(ready.map((task) => task.host_name))].sort(byName);
    return row([
      make('td', service.name, state === 'bad' ? 'bad' : ''), make('td', ready.length + '/' + wanted + held, replicas),
      number(perSecond(accepted)), number(perSecond(failed), isFailing ? 'bad' : ''),
      hosts.length > 3 ? hosts.length + ' hosts' : hosts.join(' '), service.publish.map(port).join(' '), service.vips.join(' '),
      networks(service).join(' '), service.swarm ? 'Swarm, ingress ' + service.swarm.ingress : 'overlay-dp']);
  };
  const header = ['Name', 'Ready tasks', 'Accepted/s', 'Failed/s', 'On', 'Published', 'VIP', 'Networks', 'Owner'];
  const rank = ({ state }) => ({ bad: 0, warn: 1 })[state] ?? 2;
  const all = overview.services.map((service) => assess(service, tasksOf(service)));
  const found = all.filter(({ service }) => matchesFilter(service.name, ...networks(service)))
    .sort((a, b) => rank(a) - rank(b) || byName(a.service.name, b.service.name));
  const shown = found.slice(0, MOST_ROWS);
  const groups = [
    ['failing', shown.filter(({ state }) => state === 'bad')],
    ['short of tasks', shown.filter(({ state }) => state === 'warn')],
    ...grouped(shown.filter((each) => rank(each) === 2), ({ service }) => groupTitle(stack(service), service.network)),
  ];
  fill('services', header, groups.filter(([, services]) => services.length).flatMap(([title, services]) => {
    return [row([Object.assign(make('th', title), { colSpan: header.length })]), ...services.map(serviceRow)];
  }));
  failingServices = new Set(all.filter(({ state }) => state === 'bad').map(({ service }) => 'service:' + service.name));
  markFailing();
  const failing = found.filter(({ state }) => state === 'bad').length;
  byId('service-count').textContent = '(' + (found.length > MOST_ROWS ? 'the first ' + MOST_ROWS + ' of ' : '') + found.length +
    (failing ? ', ' + failing + ' failing' : '') + ')';
}
