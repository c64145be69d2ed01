// The table of findings. It uses the helpers of page.js and services.js. Names are inserted as text.
'use strict';

/** The hosts' own findings, each with the host that has it. */
function reportedFindings() {
  // The managers report a host that is down, and its missing response would say the same again.
  const isReported = (host) => health.some((other) => other.findings.some((finding) => finding.subject === host.host));
  return health.flatMap((host) => [
    ...host.findings.map((finding) => ({ ...finding, on: [host.host] })),
    ...(host.error && !isReported(host) ? [{ level: 'warning', code: '', subject: host.host, problem: 'its findings are unknown: ' + host.error, on: [] }] : []),
  ]);
}

/** Both ends of a lossy path blame each other. Joins their findings to one for each end that paths have in common. */
function joinLosses(losses) {
  if (losses.length < 2) return losses;
  const ends = (loss) => [...loss.on, loss.subject];
  const others = (host) => [...new Set(losses.filter((loss) => ends(loss).includes(host)).flatMap(ends))].filter((end) => end !== host).sort(byName);
  const [[common, peers]] = [...new Set(losses.flatMap(ends))].map((host) => [host, others(host)])
    .sort(([a, ofA], [b, ofB]) => ofB.length - ofA.length || byName(a, b));
  const own = losses.filter((loss) => ends(loss).includes(common));
  const [subject, problem] = peers.length > 1
    ? [common, `probes are lost on its paths to ${peers.join(', ')}: check its links and its firewall`]
    : [`${common} and ${peers[0]}`, 'probes between them are lost: check the links and firewalls on the way'];
  return [{ ...own[0], subject, problem, on: own.flatMap((loss) => loss.on) }, ...joinLosses(losses.filter((loss) => !own.includes(loss)))];
}

/** What only the sum of all hosts shows about a service. */
function serviceFinding({ service, hasTasks, ready, lost, accepted, failed, isFailing, isDown }) {
  const lostOn = [...new Set(lost.map((task) => task.host_name))].join(', ');
  const share = accepted ? Math.min(99, Math.round(100 * failed / (accepted + failed))) + ' %' : 'all';
  const problems = [
    ...(isDown ? ['it has no ready task' + (lostOn && ` (lost with ${lostOn})`)] : []),
    ...(isFailing ? [`${share} of its counted connections fail`] : []),
  ];
  const see = (command) => `see '${command} ${service.name}'`;
  const remedy = service.swarm && !ready.length ? see('docker service ps --no-trunc')
    : hasTasks ? see('overlay-dp service ps') : (lostOn && `bring ${lostOn} back, or `) + 'start a task of it';
  return { level: 'outage', code: '', subject: 'service ' + service.name, problem: problems.join(', and '), remedy, on: [] };
}

/** To a host that is cut off, all others seem down. With a single other host, either may be at fault. */
function isolationFindings() {
  const others = now?.hosts.filter((host) => !host.this) ?? [];
  if (others.length < 2 || others.some((host) => host.state === 'alive')) return [];
  const problem = 'it reaches no other host, so the hosts and tasks that this page misses may be running';
  return [{ level: 'outage', code: '', subject: now.status.host_name, problem, remedy: "check its links and its firewall, and open another host's page", on: [] }];
}

/** Shows each finding once, with those that harm clients first. `services` are in the order of their harm. */
function showFindings(services) {
  const reported = reportedFindings();
  const isLoss = (finding) => finding.code === 'packet-loss';
  const joined = [...reported.filter((finding) => !isLoss(finding)), ...joinLosses(reported.filter(isLoss))];
  const all = [
    ...isolationFindings(),
    ...services.filter(({ isFailing, isDown }) => isFailing || isDown).map(serviceFinding),
    ...grouped(joined, (finding) => [finding.level, finding.code, finding.subject, finding.problem].join(' '))
      .map(([, same]) => ({ ...same[0], on: same.flatMap((finding) => finding.on) })),
  ];
  const unharmed = new Set(services.filter(({ accepted, failed }) => hasAllRates() && accepted && !failed).map(({ service }) => 'service ' + service.name));
  const rows = all.slice(0, MOST_ROWS).map(({ level, code, subject, problem, remedy, on }) => {
    const text = make('td', problem);
    if (remedy) text.append(make('small', remedy));
    if (code === 'service-refuses' && unharmed.has(subject)) text.append(make('small', 'Clients are unaffected: other tasks accept all their connections.'));
    return row([make('td', level, level === 'warning' ? 'warn' : 'bad'), make('td', code, 'code'), [...new Set(on)].sort(byName).join(' '), subject, text]);
  });
  fill('findings', ['Level', 'Code', 'Seen on', 'Subject', 'Problem'], rows);
  byId('findings').hidden = !all.length;
  byId('finding-count').textContent = '(' + (all.length || 'none') + ')';
}
