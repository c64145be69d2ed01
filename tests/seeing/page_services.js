// Uses the page's controls, and measures the picture after each step.
[
  () => showConnections(),
  () => byId('only-denied').click(),
  () => byId('connections').querySelector('g').dispatchEvent(new Event('click', { bubbles: true })),
].map((step) => {
  step();
  const all = (selector) => [...byId('connections').querySelectorAll(selector)];
  const place = (element) => element.getBoundingClientRect();
  const boxes = all('rect').map(place);
  const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  const isInside = (a, b) => a.left >= b.left && a.right <= b.right && a.top >= b.top && a.bottom <= b.bottom;
  const isCutOff = (box) => {
    const [frame, names] = [place(box.querySelector('rect')), [...box.querySelectorAll('text.end')]];
    return !isInside(frame, place(box.closest('figure'))) || names.some((name) => place(name).height < 12) ||
      names.map((name) => name.textContent).join('') !== endName(box.dataset.end) ||
      [...box.querySelectorAll('text')].some((text) => !isInside(place(text), frame));
  };
  const left = new Map(all('g').map((box) => [box.dataset.end, place(box).left]));
  return {
    boxes: boxes.length,
    lines: all('path').length,
    backwards: connections.edges.filter((edge) => left.get(edge.from) >= left.get(edge.to)).length,
    overlaps: boxes.filter((a) => boxes.some((b) => overlap(a, b))).length,
    cutOff: all('g').filter(isCutOff).length,
    images: all('img').length,
  };
});
