// Answers the page's requests with scripted responses, and returns what it shows wrongly. It never waits for a timer or
// for the network, so no real response comes in between.
(async () => {
  const mistakes = [];
  const expect = (what, actual, wanted) => {
    if (JSON.stringify(actual) !== JSON.stringify(wanted)) mistakes.push({ what, actual, wanted });
  };
  const all = (selector) => [...document.querySelectorAll(selector)];
  const cells = (table) => all(`#${table} tr:has(td)`).map((line) => [...line.cells]);
  const serviceCells = (name) => cells('services').find(([first]) => first.textContent === name).slice(1, 4);
  const shown = (name) => serviceCells(name).map((cell) => cell.textContent).concat(serviceCells(name)[0].className);
  const findings = () => cells('findings:not([hidden])').map(([, , , subject, text]) => subject.textContent + ': ' + text.textContent);
  const oldSections = () => all('section.old h2').map((title) => title.id);

  const [real, hosts] = [now, ['a', 'b', 'c']];
  const responses = {};
  let clock = real.at_ms;
  window.isScripted = true;
  window.fetch = async (path) => {
    const body = responses[path];
    return { ok: !body.error, json: async () => body };
  };
  const respond = (name, body) => {
    responses['api/' + name] = body;
    return refresh(name);
  };
  const open = () => {
    [health, connectionRates, connections] = [null, null, null];
    [lastTasks, usedServices].forEach((memory) => memory.clear());
  };
  // Each task is written as `service@host`.
  const overview = (services, tasks, down = '') => respond('overview', {
    ...real,
    at_ms: clock += 1000,
    hosts: hosts.map((name) => ({ ...real.hosts[0], id: name, name, this: name === 'a', state: down.includes(name) ? 'down' : 'alive' })),
    services: services.map((name) => ({ ...real.services[0], name, vni: 1, swarm: null, publish: [] })),
    containers: tasks.map((task) => task.split('@'))
      .map(([service, host]) => ({ ...real.containers[0], name: service + '.' + host, service, vni: 1, host, host_name: host, ready: !down.includes(host) })),
  });
  const report = (parts = {}) => {
    clock += 1000;
    return respond('health', hosts.map((host) => ({ host, at_ms: parts[host]?.error ? 0 : clock, findings: [], connections: {}, denied: {}, held: {}, wanted: {}, ...parts[host] })));
  };
  const edge = (from, to) => ({ network: 'n', from: 'service:' + from, to: 'service:' + to, traffic: 'tcp 80', allowed: true, enforced: false });

  // One of two tasks stops listening.
  open();
  const refuses = [{ level: 'warning', code: 'service-refuses', subject: 'service web', problem: 'web.b refused', remedy: '' }];
  await overview(['web'], ['web@a', 'web@b']);
  await report({ a: { findings: refuses, connections: { web: [10, 0] } } });
  expect('a fresh page has no rates, and calls nothing failing', [shown('web'), all('#services .bad').length], [['2/2', '?', '?', ''], 0]);
  await report({ a: { findings: refuses, connections: { web: [15, 0] } } });
  expect('its clients are served', shown('web'), ['2/2', '5.0', '0.0', 'good']);
  expect('the finding says so', findings(), ['service web: web.b refusedClients are unaffected: other tasks accept all their connections.']);

  // An agent is frozen, and then one of the page's requests fails.
  await report({ a: { findings: refuses, connections: { web: [20, 0] } }, c: { error: 'timed out' } });
  expect('the rates are lower bounds', shown('web'), ['2/2', '≥ 5.0', '?', '']);
  expect('nobody is called unaffected', findings().join().includes('unaffected'), false);
  await respond('connections', { edges: [], incomplete: [] });
  expect('nothing is old', oldSections(), []);
  await respond('health', { error: 'it is busy' });
  expect('what needs the failed request is old', [oldSections(), byId('live').className], [['h-findings', 'h-services'], 'stale']);
  await report();
  sources.connections.at -= 60000;
  showAge();
  expect('so is what needs one that hangs', oldSections(), ['h-connections']);

  // The agents keep the tasks of a host whose data path still answers.
  await overview(['web'], ['web@b'], 'b');
  expect('that is no outage', [shown('web')[0], shown('web')[3], findings()], ['0/1, 1 unknown', 'warn', []]);

  // A host is cut off.
  await overview(['web', 'db'], ['web@a', 'web@b', 'db@b']);
  await respond('connections', { edges: [edge('web', 'db')], incomplete: [] });
  await overview(['web', 'db'], ['web@a'], 'b');
  await report({ b: { error: 'it is down' } });
  await respond('connections', { edges: [], incomplete: ['b: it is down'], lacks_hosts: true });
  const boxes = () => all('#connections g').map((box) => [box.dataset.end, box.classList.contains('failing')]).sort();
  expect('the lost tasks are counted', [shown('web'), shown('db')], [['1/2, 1 lost', '?', '?', 'warn'], ['0/1, 1 lost', '?', '?', 'bad']]);
  expect('the picture keeps the service', [boxes(), all('#connections path.old').length], [[['service:db', true], ['service:web', false]], 1]);
  expect('the outage comes first', findings()[0], "service db: it has no ready task (lost with b)bring b back, or start a task of it");
  open();
  await overview(['web', 'db'], ['web@a'], 'b');
  await report({ a: { connections: { db: [1, 0] } }, b: { error: 'it is down' } });
  await respond('connections', { edges: [], incomplete: ['b: it is down'], lacks_hosts: true });
  expect('a fresh page does not know what is lost', [shown('web'), boxes()], [['1/?', '?', '?', ''], [['service:db', true]]]);

  // The page's own host is cut off.
  await overview(['web', 'db'], ['web@a'], 'bc');
  expect('that comes first', findings()[0].split(',')[0], real.status.host_name + ': it reaches no other host');

  // A policy denies all of a service's clients.
  open();
  await overview(['web'], ['web@a']);
  await report();
  await report({ a: { connections: { web: [0, 0] }, denied: { web: 4 } } });
  expect('it neither fails nor seems idle', [shown('web')[1], all('#services small.warn').map((note) => note.textContent), findings()], ['0.0', ['4.0 denied'], []]);

  // The Tab key goes from the clients to the servers.
  await respond('connections', { edges: [edge('web', 'db')], incomplete: [] });
  expect('whatever their names are', all('#connections g').map((box) => box.dataset.end), ['service:web', 'service:db']);

  // Fifty services have never had a task, and two fail.
  open();
  await overview([...Array.from({ length: 50 }, (_, number) => 'idle' + number), 'some', 'zero'], ['some@a', 'zero@a']);
  await report();
  await report({ a: { connections: { some: [9, 1], zero: [0, 8] } } });
  expect('the order is that of the harm', cells('services').slice(0, 3).map(([name]) => name.textContent), ['zero', 'some', 'idle0']);
  expect('only those two have findings', findings().map((text) => text.split('see ')[0]),
    ['service zero: all of its counted connections fail', 'service some: 10 % of its counted connections fail']);

  await report({ a: { held: { idle7: 2 } }, b: { held: { idle7: 1 } } });
  expect('held connections are counted, and come first', cells('services')[0].slice(0, 2).map((cell) => cell.textContent), ['idle7', '0/0, held (3 waiting)']);

  // One host loses packets.
  const losses = (...subjects) => ({ findings: subjects.map((subject) => ({ level: 'fault', code: 'packet-loss', subject, problem: 'lost', remedy: '' })) });
  await report({ a: losses('c'), b: losses('c'), c: losses('a', 'b') });
  expect('the common end is blamed', findings(), ['c: probes are lost on its paths to a, b: check its links and its firewall']);
  await report({ a: losses('b'), b: losses('a') });
  expect('a single path has none', findings(), ['a and b: probes between them are lost: check the links and firewalls on the way']);

  // Somebody copies a command.
  getSelection().selectAllChildren(cells('findings')[0][4]);
  const selected = getSelection().toString();
  await report({ a: losses('b'), b: losses('a') });
  expect('a refresh keeps the selection', [getSelection().toString(), byId('findings').className], [selected, '']);
  await report({ a: losses('c') });
  expect('so does a change, which is held back', [getSelection().toString(), byId('findings').className], [selected, 'old']);
  getSelection().removeAllRanges();
  await report({ a: losses('c') });
  expect('it appears afterwards', [findings(), byId('findings').className], [['c: lost'], '']);
  return mistakes;
})();
