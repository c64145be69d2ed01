// The status page. What the agent sends is inserted as text, never as HTML.
'use strict';

const MOST_ROWS = 500;
const SVG = document.getElementById("topology").namespaceURI;
const byId = (id) => document.getElementById(id);

let last = null;      // the previous overview, for rates
let now = null;       // the one on display
let seen = null;      // endpoints that were there before

function make(tag, text, className) {
  const element = document.createElement(tag);
  if (text !== undefined && text !== null) element.textContent = String(text);
  if (className) element.className = className;
  return element;
}

function draw(tag, attributes, text) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  if (text !== undefined) element.textContent = String(text);
  return element;
}

/** Replaces an element's children. That would clear a selection in them, so they stay until it ends, marked as old. */
function update(element, children) {
  const isSame = element.childNodes.length === children.length && children.every((child, index) => child.isEqualNode(element.childNodes[index]));
  const isSelected = !getSelection().isCollapsed && getSelection().containsNode(element, true);
  element.classList.toggle('old', !isSame && isSelected);
  if (!isSame && !isSelected) element.replaceChildren(...children);
}

function fill(id, header, rows) {
  const head = make('tr');
  for (const title of header) head.append(make('th', title));
  const body = rows.length ? rows : [row(['nothing yet'])];
  update(byId(id), [head, ...body]);
}

function row(cells) {
  const line = make('tr');
  for (const cell of cells) line.append(cell instanceof Node ? cell : make('td', cell ?? '-'));
  return line;
}

function number(text, className) {
  return make('td', text, 'number' + (className ? ' ' + className : ''));
}

function milliseconds(us) {
  return us < 10000 ? (us / 1000).toFixed(2) + ' ms' : (us / 1000).toFixed(0) + ' ms';
}

function rate(bytesPerSecond) {
  let bits = bytesPerSecond * 8;
  for (const unit of ['bit/s', 'kbit/s', 'Mbit/s', 'Gbit/s']) {
    if (bits < 1000 || unit === 'Gbit/s') return bits.toFixed(bits < 10 && bits > 0 ? 1 : 0) + ' ' + unit;
    bits /= 1000;
  }
}

function duration(seconds) {
  if (seconds < 120) return seconds + ' s';
  if (seconds < 7200) return Math.floor(seconds / 60) + ' min';
  if (seconds < 172800) return Math.floor(seconds / 3600) + ' h';
  return Math.floor(seconds / 86400) + ' days';
}

function showFacts(o) {
  const s = o.status;
  const alive = o.hosts.filter((host) => host.state === 'alive').length;
  const leader = o.hosts.find((host) => host.leader);
  const drops = Object.values(s.drops).reduce((a, b) => a + b, 0);
  const facts = [
    ['Hosts alive', alive + ' of ' + o.hosts.length, alive === o.hosts.length ? 'good' : 'bad'],
    ['Managers', o.cluster.managers.length + (o.cluster.quorum ? ', quorum' : ', NO quorum'), o.cluster.quorum ? 'good' : 'bad'],
    ...(o.cluster.conflicts.length ? [['History', 'in conflict: see overlay-dp cluster status', 'bad']] : []),
    ['Leader', leader ? leader.name : 'not known'],
    ['Networks', o.networks.length],
    ['Endpoints', o.containers.length],
    ['Uplink', s.uplink.interface + ' ' + s.uplink.address],
    ['MTU of containers', s.uplink.inner_mtu],
    ['Data path', s.datapath],
    ['Drops here', drops, drops ? 'warn' : ''],
    ['Agent', s.version + ', up ' + duration(s.uptime_s)],
  ];
  update(byId('facts'), facts.map(([name, value, className]) => {
    const fact = make('div');
    fact.append(make('dt', name), make('dd', value, className));
    return fact;
  }));
  byId('host').textContent = s.host_name;
}

/** What one host measures of another one. */
function way(o, from, to) {
  const measured = o.latency.find((entry) => entry.host === from);
  return measured && measured.vteps.find((vtep) => vtep.host === to);
}

/** A host behind NAT has no address that others could call. */
function address(host) {
  return host.vtep.startsWith('100::') ? 'behind NAT' : host.vtep;
}

function pathText(path) {
  if (path.relay) return 'relayed by ' + path.relay;
  return { direct: 'direct through NAT', tcp: 'TCP', none: 'no path' }[path.kind] ?? path.kind;
}

function quality(vtep) {
  if (!vtep || vtep.data_path === 'unknown') return '';
  if (vtep.data_path === 'silent') return 'bad';
  return vtep.loss_percent > 1 ? 'warn' : 'good';
}

function showTopology(o) {
  const hosts = o.hosts.slice(0, 24);
  const [width, height, boxWidth] = [900, hosts.length > 6 ? 560 : hosts.length > 2 ? 360 : 160, 168];
  const place = hosts.map((_, i) => {
    const angle = Math.PI + (2 * Math.PI * i) / hosts.length;
    return [width / 2 + Math.cos(angle) * (width / 2 - 110), height / 2 + Math.sin(angle) * (height / 2 - 75)];
  });
  // An odd number of hosts leaves a gap on the right.
  const xs = place.map(([x]) => x);
  const shift = (width - Math.min(...xs) - Math.max(...xs)) / 2;
  for (const point of place) point[0] += shift;
  const parts = [];
  for (let a = 0; a < hosts.length; a++) {
    for (let b = a + 1; b < hosts.length; b++) {
      const vtep = way(o, hosts[a].id, hosts[b].id) || way(o, hosts[b].id, hosts[a].id);
      const [[x1, y1], [x2, y2]] = [place[a], place[b]];
      parts.push(draw('line', { x1, y1, x2, y2, class: quality(vtep) }));
      if (vtep && vtep.latency && hosts.length <= 8) {
        const at = { x: (x1 + x2) / 2, y: (y1 + y2) / 2 + 4, class: 'soft label', 'text-anchor': 'middle' };
        parts.push(draw('text', at, milliseconds(vtep.latency.average_us)));
      }
    }
  }
  hosts.forEach((host, i) => {
    const [x, y] = [place[i][0] - boxWidth / 2, place[i][1] - 48];
    const own = o.containers.filter((container) => container.host === host.id);
    const shown = own.slice(0, 3).map((container) => container.name.replace(/\.[a-z0-9]{25}/g, '') + ' ' + (container.ip ?? ''));
    if (own.length > 3) shown.push('… ' + (own.length - 3) + ' more');
    parts.push(draw('rect', { x, y, width: boxWidth, height: 96, rx: 7, class: host.state + (host.this ? ' me' : '') }));
    parts.push(draw('text', { x: x + 9, y: y + 19, class: 'title' }, host.name.slice(0, 20) + (host.leader ? ' ★' : '')));
    parts.push(draw('text', { x: x + 9, y: y + 34, class: 'soft' }, address(host) + (host.manager ? ', manager' : '')));
    shown.forEach((line, n) => parts.push(draw('text', { x: x + 9, y: y + 51 + 13 * n, class: 'soft' }, line.slice(0, 23))));
  });
  const svg = byId('topology');
  svg.setAttribute('viewBox', '0 0 ' + width + ' ' + height);
  update(svg, parts);
}

function showLatency(o) {
  const hosts = o.hosts;
  const rows = o.latency.map((from) => {
    const cells = [make('th', from.host_name)];
    for (const host of hosts) {
      if (host.id === from.host) { cells.push(number('·')); continue; }
      const vtep = from.vteps.find((entry) => entry.host === host.id);
      const cell = number(vtep && vtep.latency ? milliseconds(vtep.latency.average_us) : '-', quality(vtep));
      if (from.problem) cell.title = from.problem;
      if (vtep && vtep.latency) {
        cell.append(make('small', 'p99 ' + milliseconds(vtep.latency.p99_us) + ', ' + (vtep.loss_percent ?? 0).toFixed(0) + ' %'));
      } else if (from.problem) {
        cell.append(make('small', 'no report'));
      }
      if (vtep && vtep.path) {
        cell.append(make('small', pathText(vtep.path) + (vtep.path.reason ? ' (' + vtep.path.reason + ')' : '')));
        cell.title = vtep.path.explanation ?? vtep.path.address ?? '';
      }
      cells.push(cell);
    }
    return row(cells);
  });
  fill('latency', ['', ...hosts.map((host) => host.name)], rows);
}

/** Bytes per second of each local container: what it receives, what it sends. */
function rates(o) {
  const result = new Map();
  const seconds = last ? (o.at_ms - last.at_ms) / 1000 : 0;
  if (seconds <= 0) return result;
  const before = new Map(last.traffic.map((t) => [t.port, t]));
  for (const t of o.traffic) {
    const old = before.get(t.port);
    if (!old || t.rx_bytes < old.rx_bytes || t.tx_bytes < old.tx_bytes) continue;
    result.set(t.network + '/' + t.container, [(t.rx_bytes - old.rx_bytes) / seconds, (t.tx_bytes - old.tx_bytes) / seconds]);
  }
  return result;
}

function showEndpoints(o) {
  const speed = rates(o);
  const wanted = byId('filter').value.toLowerCase();
  const text = (c) => [c.name, c.network, c.host_name, c.mac, c.service ?? '', ...c.aliases, ...c.ips].join(' ').toLowerCase();
  const found = o.containers.filter((c) => !wanted || text(c).includes(wanted));
  const keys = new Set();
  const rows = found.slice(0, MOST_ROWS).map((c) => {
    const key = c.network + '/' + c.name;
    keys.add(key);
    const [rx, tx] = speed.get(key) ?? [];
    const line = row([c.name, c.network, c.ips.join(' '), c.host_name, c.service, c.mac,
      number(rx === undefined ? '-' : rate(rx)), number(tx === undefined ? '-' : rate(tx))]);
    if (seen && !seen.has(key)) line.className = 'new';
    return line;
  });
  if (!wanted) seen = keys;
  fill('endpoints', ['Name', 'Network', 'Addresses', 'Host', 'Service', 'MAC', 'Receives', 'Sends'], rows);
  byId('count').textContent = '(' + (found.length > MOST_ROWS ? 'the first ' + MOST_ROWS + ' of ' : '') + found.length + ')';
}

function showTables(o) {
  fill('networks', ['Name', 'VNI', 'Subnets', 'Gateway', 'Hosts', 'Endpoints', 'Here'], o.networks.map((n) => row([
    n.name, n.vni, n.ipv6 ? n.subnet + ' ' + n.ipv6.subnet : n.subnet, n.gateway, n.hosts,
    o.containers.filter((c) => c.vni === n.vni).length, n.attached ? 'yes' : 'no'])));
  const changed = (values, before) => Object.entries(values).filter(([, n]) => n > 0)
    .sort((a, b) => b[1] - a[1])
    .map(([name, n]) => {
      const seconds = last ? (o.at_ms - last.at_ms) / 1000 : 0;
      const more = before && seconds > 0 ? Math.max(0, n - (before[name] ?? 0)) / seconds : 0;
      return row([name, number(n.toLocaleString()), number(more > 0 ? more.toFixed(1) + '/s' : '')]);
    });
  fill('drops', ['Reason', 'Frames', 'Now'], changed(o.status.drops, last && last.status.drops));
  fill('counters', ['What', 'Frames', 'Now'], changed(o.status.stats, last && last.status.stats));
}

function onOverview(next) {
  // The agent repeats its response for a second.
  if (next.at_ms === now?.at_ms) return;
  [last, now] = [now, next];
  rememberTasks(now);
  showFacts(now);
  showTopology(now);
  showLatency(now);
  showEndpoints(now);
  showHealth();
  showTables(now);
}

byId('filter').addEventListener('input', () => { if (now) showEndpoints(now); });
for (const id of ['service-filter', 'grouping', 'only-denied']) byId(id).addEventListener('input', showHealth);
byId('connections').addEventListener('keydown', onPictureKey);
byId('connections').addEventListener('click', (event) => toggleEnd(event.target.closest('g')));
