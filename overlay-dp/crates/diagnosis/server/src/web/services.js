// The table of services. It uses the helpers of page.js. Names are inserted as text.
'use strict';

/** A service counts as failing if more than this share of its new connections fail. */
const FAILING_SHARE = 0.01;

let health = null;           // each host's findings and counters
let connectionRates = null;  // by service: the accepted, the failed and the denied connections per second
let uncounted = [];          // the hosts whose connections those rates lack
let failingServices = new Set();  // as the picture names them
const lastTasks = new Map();      // by host id: its tasks when it was last alive
const usedServices = new Set();   // the names of those that have had a task, in lower case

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

/** A host's accepted, failed and denied connections, by service. */
function countsOf(host) {
  const denied = new Map(Object.entries(host.denied));
  return new Map(Object.entries(host.connections).map(([name, counts]) => [name, [...counts, denied.get(name) ?? 0]]));
}

function onHealth(next) {
  const before = new Map((health ?? []).map((host) => [host.host, host]));
  // The agent repeats its response for a few seconds.
  if (health && next.every((host) => host.at_ms === before.get(host.host)?.at_ms)) return;
  [connectionRates, uncounted] = [health && new Map(), []];
  for (const host of next) {
    const old = before.get(host.host);
    if (!old || old.error || host.at_ms <= old.at_ms) {
      uncounted.push(host.host);
      continue;
    }
    const counts = countsOf(old);
    for (const [name, own] of countsOf(host)) {
      const rates = own.map((count, kind) => 1000 * Math.max(0, count - (counts.get(name)?.[kind] ?? 0)) / (host.at_ms - old.at_ms));
      connectionRates.set(name, rates.map((rate, kind) => rate + (connectionRates.get(name)?.[kind] ?? 0)));
    }
  }
  health = next;
  showHealth();
}

function hasAllRates() {
  return Boolean(connectionRates) && !uncounted.length;
}

/** The agents forget the endpoints of a host that is cut off, so the page keeps them. */
function rememberTasks(overview) {
  const tasks = overview.containers.filter((task) => task.service);
  const byHost = new Map(grouped(tasks, (task) => task.host));
  for (const task of tasks) usedServices.add(task.service.toLowerCase());
  for (const host of overview.hosts) {
    if (host.state === 'alive' || byHost.has(host.id)) lastTasks.set(host.id, byHost.get(host.id) ?? []);
  }
}

/** A service's tasks and connections, and whether they are `good`, worth a `warn`, `bad`, or unknown. */
function assess(service, tasks, { lost, silent, areTasksKnown }) {
  const hosts = health ?? [];
  const ready = tasks.filter((task) => task.ready);
  // Only Swarm's managers know how many tasks it wants.
  const told = hosts.find((host) => Object.hasOwn(host.wanted, service.name))?.wanted[service.name];
  const wanted = told ?? tasks.length + lost.length;
  const isKnown = told !== undefined || (!service.swarm && areTasksKnown);
  const [accepted, failed, denied] = connectionRates?.get(service.name) ?? [0, 0, 0];
  // Tasks go on serving while only their agent is silent, although nobody vouches for them.
  const replicas = told === 0 ? '' : !ready.length && !silent.length ? 'bad' : ready.length < wanted ? 'warn' : isKnown && hasAllRates() ? 'good' : '';
  const isFailing = failed > FAILING_SHARE * (accepted + failed);
  const holds = hosts.filter((host) => Object.hasOwn(host.held, service.name));
  const waiting = holds.length ? holds.reduce((sum, host) => sum + host.held[service.name], 0) : null;
  // A service that has only been created lacks tasks too, but harms nobody.
  const isUsed = wanted > 0 || waiting !== null || usedServices.has(service.name.toLowerCase()) ||
    hosts.some((host) => Object.hasOwn(host.connections, service.name));
  const isDown = replicas === 'bad' && isUsed;
  return { service, hasTasks: tasks.length > 0, ready, lost, silent, replicas, waiting, accepted, failed, denied, isFailing, isDown, state: isFailing ? 'bad' : replicas, wanted: isKnown ? wanted : '?' };
}

function rank({ state, isFailing, isDown }) {
  return isFailing || isDown ? 0 : state === 'warn' ? 1 : state === 'bad' ? 3 : 2;
}

/** Assesses all services, and orders them by the harm to their clients. */
function assessAll(overview) {
  const byService = (tasks) => new Map(grouped(tasks, (task) => task.vni + '/' + task.service.toLowerCase()));
  const tasks = overview.containers.filter((task) => task.service);
  const withTasks = new Set(tasks.map((task) => task.host));
  const notAlive = new Set(overview.hosts.filter((host) => host.state !== 'alive').map((host) => host.id));
  const away = [...notAlive].filter((host) => !withTasks.has(host));
  const [present, lost] = [byService(tasks), byService(away.flatMap((host) => lastTasks.get(host) ?? []))];
  const areTasksKnown = away.every((host) => lastTasks.has(host));
  const harm = ({ isFailing, failed, waiting }) => (isFailing ? failed : 0) + waiting;
  return overview.services.map((service) => {
    const key = service.vni + '/' + service.name.toLowerCase();
    const own = present.get(key) ?? [];
    const silent = own.filter((task) => !task.ready && notAlive.has(task.host));
    return assess(service, own, { lost: lost.get(key) ?? [], silent, areTasksKnown });
  }).sort((a, b) => rank(a) - rank(b) || harm(b) - harm(a) || byName(a.service.name, b.service.name));
}

/** Shows all that depends on the services' state. */
function showHealth() {
  const services = now ? assessAll(now) : [];
  failingServices = new Set(services.filter((each) => rank(each) === 0).map(({ service }) => 'service:' + service.name));
  if (now) showServices(services);
  if (health) showFindings(services);
  if (now) document.title = (failingServices.size ? `(${failingServices.size} failing) ` : '') + now.status.host_name + ' - overlay-dp';
  if (connections) showConnections();
}

function showServices(all) {
  const range = (first, count) => (count > 1 ? first + '-' + (first + count - 1) : first);
  const port = (p) => range(p.host_port, p.count) + ':' + range(p.port, p.count) + '/' + p.protocol;
  const networks = (service) => [service.network, ...service.swarm?.other_networks ?? []];
  // The cluster doesn't know a service's stack, but Swarm puts it before the name.
  const stack = (service) => service.swarm && service.name.match(/^([^_]+)_/)?.[1];
  const perSecond = (rate) => {
    const digits = rate.toFixed(rate < 10 ? 1 : 0);
    return hasAllRates() ? digits : rate ? '≥ ' + digits : '?';
  };
  const serviceRow = ({ service, ready, lost, silent, wanted, replicas, waiting, accepted, failed, denied, isFailing, state }) => {
    const tasks = ready.length + '/' + wanted + (lost.length ? ', ' + lost.length + ' lost' : '') +
      (silent.length ? ', ' + silent.length + ' unknown' : '') + (waiting === null ? '' : `, held (${waiting} waiting)`);
    const hosts = [...new Set(ready.map((task) => task.host_name))].sort(byName);
    const failures = number(perSecond(failed), isFailing ? 'bad' : '');
    // A policy's drops are no failures, but without them a service whose clients are all denied would seem idle.
    if (denied) failures.append(make('small', perSecond(denied) + ' denied', accepted ? '' : 'warn'));
    return row([
      make('td', service.name, state === 'bad' ? 'bad' : ''), make('td', tasks, replicas),
      number(perSecond(accepted)), failures,
      hosts.length > 3 ? hosts.length + ' hosts' : hosts.join(' '), service.publish.map(port).join(' '), service.vips.join(' '),
      networks(service).join(' '), service.swarm ? 'Swarm, ingress ' + service.swarm.ingress : 'overlay-dp']);
  };
  const header = ['Name', 'Ready tasks', 'Accepted/s', 'Failed/s', 'On', 'Published', 'VIP', 'Networks', 'Owner'];
  const found = all.filter(({ service }) => matchesFilter(service.name, ...networks(service)));
  const ranked = (wanted) => found.slice(0, MOST_ROWS).filter((each) => rank(each) === wanted);
  const groups = [
    ['failing', ranked(0)],
    ['short of tasks', ranked(1)],
    ...grouped(ranked(2), ({ service }) => groupTitle(stack(service), service.network)),
    ['unused', ranked(3)],
  ];
  fill('services', header, groups.filter(([, services]) => services.length).flatMap(([title, services]) => {
    return [row([Object.assign(make('th', title), { colSpan: header.length })]), ...services.map(serviceRow)];
  }));
  byId('uncounted').hidden = !connectionRates || !uncounted.length;
  byId('uncounted').textContent = 'The rates lack the connections of ' + uncounted.sort(byName).join(', ') + ', so any service may be failing there.';
  const failing = found.filter((each) => rank(each) === 0).length;
  byId('service-count').textContent = '(' + (found.length > MOST_ROWS ? 'the first ' + MOST_ROWS + ' of ' : '') + found.length +
    (failing ? ', ' + failing + ' failing' : '') + ')';
}
