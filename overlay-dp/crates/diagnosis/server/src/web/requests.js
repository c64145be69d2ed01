// Repeats the page's requests, and marks the sections whose data is old.
'use strict';

const REQUEST_TIMEOUT_MS = 15000;

/** By the name in their path and in `data-needs`. Those to all hosts may wait four seconds for one of them. */
const sources = {
  overview: { everyMs: 2000, maxAgeMs: 7000, onResponse: onOverview },
  health: { everyMs: 5000, maxAgeMs: 13000, onResponse: onHealth },
  connections: { everyMs: 5000, maxAgeMs: 13000, onResponse: onConnections },
};

/** Whether a source has no current data. The age matters because a frozen agent leaves requests open. */
function isOld({ at, error, maxAgeMs }) {
  return Boolean(error) || !at || Date.now() - at > maxAgeMs;
}

function showAge() {
  for (const section of document.querySelectorAll('[data-needs]')) {
    section.classList.toggle('old', section.dataset.needs.split(' ').some((name) => isOld(sources[name])));
  }
  const time = (at) => new Date(at).toLocaleTimeString();
  const [name, source] = Object.entries(sources).find(([, each]) => isOld(each) && (each.at || each.error)) ?? [];
  byId('live').className = source ? 'stale' : '';
  if (source) {
    byId('live').textContent = 'the agent does not answer' + (name === 'overview' ? '' : ' for the ' + name) +
      (source.at ? ' since ' + time(source.at) : '') + (source.error ? ': ' + source.error : '');
  } else if (now) {
    byId('live').textContent = 'live, ' + time(now.at_ms);
  }
}

async function refresh(name) {
  const source = sources[name];
  try {
    const response = await fetch('api/' + name, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    const body = await response.json();
    if (!response.ok) throw new Error(body.error ?? response.status);
    source.onResponse(body);
    Object.assign(source, { at: Date.now(), error: null });
  } catch (error) {
    source.error = error.message;
  }
  showAge();
}

async function follow(name) {
  for (;;) {
    if (!document.hidden) await refresh(name);
    await new Promise((done) => setTimeout(done, sources[name].everyMs));
  }
}

Object.keys(sources).forEach(follow);
setInterval(showAge, 1000);
