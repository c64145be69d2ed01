// The picture of who connects to whom. It uses the helpers of page.js and services.js. Names are inserted as text.
'use strict';

const [BOX_WIDTH, TIER_GAP, ROW_GAP, LINE_HEIGHT, MARGIN] = [180, 56, 10, 14, 10];
/** The characters in one line of a box. */
const [NAME_LENGTH, PORTS_LENGTH] = [22, 26];

/** The classes of lines with their meanings, the strictest first. */
const VERDICTS = { denied: 'denied', bad: 'would be denied', good: 'allowed', policy: 'allowed by a policy, or published' };

let connections = null;  // the last response
let drawn = null;        // what the picture shows, as JSON
let focused = null;      // the end whose connections alone are shown

/** An end's name, without the kind that policies put before it. */
function endName(end) {
  return end.replace(/^(service|container|dns|to):/, '');
}

function strictest(edges) {
  return Object.keys(VERDICTS).map((kind) => edges.find((edge) => lineClass(edge) === kind)).find(Boolean);
}

/** Joins pieces to lines of at most `length` characters, and splits those that are longer. */
function wrapped(pieces, length) {
  const lines = [];
  for (const piece of pieces.flatMap((text) => text.match(new RegExp(`[^]{1,${length}}`, 'g')) ?? [])) {
    if (lines.length && lines.at(-1).length + piece.length <= length) lines[lines.length - 1] += piece;
    else lines.push(piece);
  }
  return lines;
}

/** Makes a box for each end of a line and for each of `ends`, and divides them into the parts that are connected. */
function connectedParts(lines, ends) {
  const boxes = new Map(ends.map((end) => [end, { end, lines: [] }]));
  for (const line of lines) {
    for (const end of [line.from, line.to]) if (!boxes.has(end)) boxes.set(end, { end, lines: [] });
    for (const end of new Set([line.from, line.to])) boxes.get(end).lines.push(line);
    [line.client, line.server] = [boxes.get(line.from), boxes.get(line.to)];
  }
  const [parts, left] = [[], new Set(boxes.values())];
  for (const first of left) {
    const part = new Set([first]);
    for (const box of part) for (const line of box.lines) part.add(line.client).add(line.server);
    part.forEach((box) => left.delete(box));
    parts.push([...part]);
  }
  return parts.sort((a, b) => b.length - a.length);
}

/** Puts each server in a later tier than its clients, beginning outside. The last line of a cycle leads back. */
function assignTiers(boxes) {
  const [visited, order] = [new Set(), []];
  const visit = (box) => {
    if (visited.has(box)) return;
    visited.add(box);
    for (const line of box.lines) if (line.client === box) visit(line.server);
    order.unshift(box);
  };
  const hasClient = (box) => box.lines.some((line) => line.client !== box);
  [...boxes].sort((a, b) => hasClient(a) - hasClient(b) || byName(a.end, b.end)).forEach(visit);
  for (const box of order) {
    const clients = box.lines.filter((line) => line.client !== box).map((line) => line.client.tier ?? -1);
    box.tier = Math.max(-1, ...clients) + 1;
  }
  // A client that nothing leads to stands next to its servers, unless it is outside.
  for (const box of order.filter((box) => !hasClient(box) && /^(service|container):/.test(box.end))) {
    const servers = box.lines.filter((line) => line.server !== box).map((line) => line.server.tier);
    if (servers.length) box.tier = Math.min(...servers) - 1;
  }
}

/** Gives each box and each line its place. A line has a slot in each tier that it passes, so that it crosses no box. */
function layOut(boxes, lines) {
  assignTiers(boxes);
  const tiers = Array.from({ length: Math.max(...boxes.map((box) => box.tier)) + 1 }, () => []);
  const add = (item) => tiers[item.tier].push(Object.assign(item, { before: [], after: [] }));
  boxes.sort((a, b) => byName(endName(a.end), endName(b.end))).forEach(add);
  for (const line of lines.filter((line) => line.client !== line.server)) {
    const [first, last] = [line.client, line.server].sort((a, b) => a.tier - b.tier);
    const slots = Array.from({ length: last.tier - first.tier - 1 }, (_, index) => ({ tier: first.tier + 1 + index, height: 0 }));
    slots.forEach(add);
    line.stops = [first, ...slots, last];
    line.stops.slice(1).forEach((stop, index) => {
      stop.before.push(line.stops[index]);
      line.stops[index].after.push(stop);
    });
  }
  // Each item moves to the average height of its neighbours, as far as the others in its tier leave room.
  const place = (tier, side) => {
    const average = (items) => items.reduce((sum, item) => sum + item.y, 0) / items.length;
    for (const item of tier) item.wanted = item[side].length ? average(item[side]) : item.y;
    tier.sort((a, b) => a.wanted - b.wanted);
    let bottom = -Infinity;
    for (const item of tier) {
      item.y = Math.max(item.wanted, bottom + item.height / 2);
      bottom = item.y + item.height / 2 + ROW_GAP;
    }
    const drift = tier.reduce((sum, item) => sum + item.y - item.wanted, 0) / tier.length;
    for (const item of tier) item.y -= drift;
  };
  for (const tier of tiers) tier.forEach((item, index) => { item.y = (index - tier.length / 2) * 4 * ROW_GAP; });
  for (let round = 0; round < 4; round++) {
    tiers.forEach((tier) => place(tier, 'before'));
    [...tiers].reverse().forEach((tier) => place(tier, 'after'));
  }
  const all = tiers.flat();
  const top = Math.min(...all.map((item) => item.y - item.height / 2)) - 2 * MARGIN;
  for (const item of all) [item.x, item.y] = [MARGIN + item.tier * (BOX_WIDTH + TIER_GAP), item.y - top];
  return [2 * MARGIN + tiers.length * (BOX_WIDTH + TIER_GAP) - TIER_GAP, MARGIN + Math.max(...all.map((item) => item.y + item.height / 2))];
}

function lineClass(edge) {
  if (edge.enforced) return edge.allowed ? 'policy' : 'denied';
  return edge.allowed ? 'good' : 'bad';
}

/** The lines of a box's text, each with its class: the name, and the ports that its clients use. */
function boxText(box) {
  const incoming = box.lines.filter((line) => line.server === box).flatMap((line) => line.edges);
  const kinds = grouped(grouped(incoming, (edge) => edge.traffic).map(([, same]) => strictest(same)), lineClass);
  const ports = kinds.flatMap(([kind, edges]) => wrapped(edges.map((edge) => edge.traffic + ' '), PORTS_LENGTH).map((text) => [text, 'soft ' + kind]));
  return [...wrapped(endName(box.end).split(/(?<=[_.-])/), NAME_LENGTH).map((text) => [text, 'end']), ...ports];
}

function drawBox({ end, x, y, height, text }) {
  const box = draw('g', { tabindex: 0, role: 'button', 'aria-pressed': end === focused, 'data-end': end, class: failingServices.has(end) ? 'failing' : '' });
  box.append(draw('title', {}, endName(end)), draw('rect', { x, y: y - height / 2, width: BOX_WIDTH, height, rx: 5 }),
    ...text.map(([words, kind], index) => draw('text', { x: x + 7, y: y - height / 2 + 3 + (index + 1) * LINE_HEIGHT, class: kind }, words)));
  return box;
}

/** Selects the end of a box, or clears the selection if that has it. */
function toggleEnd(box) {
  if (!box) return;
  focused = box.dataset.end === focused ? null : box.dataset.end;
  showConnections();
}

function onPictureKey(event) {
  const box = event.target.closest('g');
  if (event.key === 'Escape') {
    focused = null;
    showConnections();
  } else if (box && ['Enter', ' '].includes(event.key)) {
    // Space would also scroll the page.
    event.preventDefault();
    toggleEnd(box);
  }
}

/** The line, and the arrowhead at its server. */
function drawLine(line) {
  const { client, server, stops } = line;
  // A pair may have a line of each kind.
  const shift = line.allowed ? -2 : 2;
  const top = client.y - client.height / 2;
  const curves = (stops ?? []).slice(1).map(({ x, y }, index) => {
    const [from, middle] = [stops[index], x - TIER_GAP / 2];
    return `${index ? 'L' : 'M'}${from.x + BOX_WIDTH} ${from.y + shift}C${middle} ${from.y + shift} ${middle} ${y + shift} ${x} ${y + shift}`;
  });
  const kind = lineClass(strictest(line.edges));
  const path = draw('path', { d: stops ? curves.join('') : `M${client.x + BOX_WIDTH - 30} ${top}c0 -12 20 -12 20 0`, class: kind });
  const traffic = [...new Set(line.edges.map((edge) => edge.traffic))].join(', ');
  path.classList.toggle('old', line.edges.every((edge) => edge.isOld));
  path.append(draw('title', {}, `${endName(line.from)} to ${endName(line.to)}, ${traffic}: ${VERDICTS[kind]}`));
  if (!stops) return [path];
  const [x, back] = server.tier > client.tier ? [server.x, -7] : [server.x + BOX_WIDTH, 7];
  const y = server.y + shift;
  return [path, draw('polygon', { points: `${x},${y} ${x + back},${y - 3.5} ${x + back},${y + 3.5}`, class: kind })];
}

function drawPart(boxes) {
  const lines = [...new Set(boxes.flatMap((box) => box.lines))];
  for (const box of boxes) {
    box.text = boxText(box);
    box.height = box.text.length * LINE_HEIGHT + 12;
  }
  const [width, height] = layOut(boxes, lines);
  const svg = draw('svg', { viewBox: `0 0 ${width} ${height}`, role: 'group', 'aria-label': 'connections' });
  // A deep picture shrinks to the page as long as it stays legible, and then scrolls.
  Object.assign(svg.style, { width: width + 'px', minWidth: 0.7 * width + 'px' });
  // The Tab key follows this order.
  boxes.sort((a, b) => a.x - b.x || a.y - b.y);
  svg.append(...lines.flatMap(drawLine), ...boxes.map(drawBox));
  const figure = make('figure', null, 'wide');
  figure.append(svg);
  return figure;
}

/** The response's edges, and one from outside to each of their services that publishes ports. */
function allEdges() {
  // As a server, the outside has a box of its own, because the picture begins and ends there.
  const edges = connections.edges.map((edge) => (['outside', 'any'].includes(edge.to) ? { ...edge, to: 'to:' + edge.to } : edge));
  const ends = new Set(edges.flatMap((edge) => [edge.from, edge.to]));
  for (const edge of edges) if (edge.from === 'outside') ends.delete(edge.to);
  const published = (now?.services ?? []).filter((service) => ends.has('service:' + service.name)).flatMap((service) =>
    service.publish.map((port) => ({ network: service.network, from: 'outside', to: 'service:' + service.name, traffic: port.protocol + ' ' + port.port, allowed: true, enforced: true })));
  return [...edges, ...published];
}

function edgeKey(edge) {
  return [edge.network, edge.from, edge.to, edge.traffic].join(' ');
}

function showConnections() {
  const onlyDenied = byId('only-denied').checked;
  // A connection needs the policies of both ends.
  let edges = grouped(allEdges(), edgeKey).map(([, same]) => strictest(same))
    .filter((edge) => matchesFilter(endName(edge.from), endName(edge.to), edge.network) && !(edge.allowed && onlyDenied));
  const own = edges.filter((edge) => [edge.from, edge.to].includes(focused));
  if (own.length) edges = own;
  // A failing service has a box even if its records were lost with its host.
  const failing = [...failingServices].filter((end) => !own.length && !onlyDenied && matchesFilter(endName(end))).sort(byName);
  // Drawing again would take the tooltips away.
  const shown = JSON.stringify([edges, failing, [...failingServices].sort(), focused, connections.edges.length]);
  if (shown === drawn) return;
  drawn = shown;
  const lines = grouped(edges, (edge) => [edge.allowed || lineClass(edge), edge.from, edge.to].join(' ')).map(([, same]) => ({ ...same[0], edges: same }));
  const pictures = connectedParts(lines, failing).map(drawPart);
  const empty = connections.edges.length ? 'None match.' : "None are recorded. 'overlay-dp policy default NETWORK audit' begins that, and drops nothing.";
  const active = document.activeElement.dataset?.end;
  byId('connections').replaceChildren(...pictures, ...(lines.length ? [] : [make('p', empty, 'note')]));
  [...byId('connections').querySelectorAll('g')].find((box) => box.dataset.end === active)?.focus({ preventScroll: true });
}

function onConnections(next) {
  const gaps = next.incomplete;
  byId('gaps').hidden = !gaps.length;
  byId('gaps').textContent = 'Connections may be missing. ' + gaps.slice(0, 5).join(' · ') + (gaps.length > 5 ? ' · …' : '');
  // Each host has the records of its own tasks, so they stay while one doesn't answer.
  const current = new Set(next.edges.map(edgeKey));
  const missing = next.lacks_hosts && connections ? connections.edges.filter((edge) => !current.has(edgeKey(edge))) : [];
  connections = { edges: [...next.edges, ...missing.map((edge) => ({ ...edge, isOld: true }))] };
  showConnections();
}
