// Where the boxes of a graph stand. A box that has a place keeps it, so the picture does not jump as traffic changes.

import dagre from "./vendor/dagre.js";

export const [WIDTH, HEIGHT] = [156, 48];
const [STEP_X, STEP_Y] = [WIDTH + 160, HEIGHT + 28];
/** Beyond so many boxes or edges, untangling takes seconds and labels cover each other. */
export const isCrowded = (nodes, edges) => Math.max(nodes.length, edges.length) > 120;
export const keyOf = (edge) => JSON.stringify([edge.from, edge.to]);

/** {places, bends}: the middle of each box by its id, and the points that each edge passes. */
export function arrange(nodes, edges, before) {
  const ids = nodes.map((node) => node.id).sort();
  const fresh = ids.filter((id) => !before?.places.has(id));
  if (before && 2 * fresh.length <= ids.length) {
    for (const id of fresh) before.places.set(id, freePlace(id, edges, before.places));
    return before;
  }
  return (isCrowded(nodes, edges) ? inColumns : untangled)(ids, edges);
}

function untangled(ids, edges) {
  const graph = new dagre.graphlib.Graph().setGraph({ rankdir: "LR", nodesep: 70, edgesep: 64, ranksep: 160 });
  const alias = (id) => `n${ids.indexOf(id)}`; // a service may be called __proto__
  const between = edges.filter((edge) => edge.from !== edge.to).sort((a, b) => (keyOf(a) < keyOf(b) ? -1 : 1));
  for (const id of ids) graph.setNode(alias(id), { width: WIDTH, height: HEIGHT });
  for (const edge of between) graph.setEdge(alias(edge.from), alias(edge.to), {});
  dagre.layout(graph);
  const bendsOf = (edge) => graph.edge(alias(edge.from), alias(edge.to)).points.slice(1, -1);
  return {
    places: new Map(ids.map((id) => [id, graph.node(alias(id))])),
    bends: new Map(between.map((edge) => [keyOf(edge), bendsOf(edge)])),
  };
}

/** Callers first, and behind them whom they call. */
function inColumns(ids, edges) {
  const calls = Map.groupBy(edges, (edge) => edge.from);
  const called = new Set(edges.map((edge) => edge.to));
  const order = new Set(ids.filter((id) => calls.has(id) && !called.has(id)));
  for (const id of order) for (const edge of calls.get(id) ?? []) order.add(edge.to);
  const rows = Math.ceil(Math.sqrt(2 * ids.length));
  const place = (i) => ({ x: Math.floor(i / rows) * STEP_X, y: (i % rows) * STEP_Y });
  return { places: new Map([...new Set([...order, ...ids])].map((id, i) => [id, place(i)])), bends: new Map() };
}

function freePlace(id, edges, places) {
  const edge = edges.find(({ from, to }) => (from === id && places.has(to)) || (to === id && places.has(from)));
  const near = edge && places.get(edge.from === id ? edge.to : edge.from);
  const place = near ? { x: near.x + (edge.from === id ? -STEP_X : STEP_X), y: near.y } : { x: WIDTH / 2, y: 0 };
  const column = [...places.values()].filter(({ x }) => Math.abs(x - place.x) < WIDTH);
  while (column.some(({ y }) => Math.abs(y - place.y) < STEP_Y)) place.y += STEP_Y;
  return place;
}

/** The path of one edge among thousands. */
export function line(edge, { places }) {
  const [from, to] = [places.get(edge.from), places.get(edge.to)];
  return `M${from.x + WIDTH / 2} ${from.y}L${to.x - WIDTH / 2} ${to.y}`;
}

/** The path of an edge, and the place of its label. */
export function course(edge, { places, bends }) {
  const [from, to] = [places.get(edge.from), places.get(edge.to)];
  if (from === to) return { d: `M${from.x - 20} ${from.y - HEIGHT / 2}c0-26 40-26 40 0`, x: from.x, y: from.y - 50 };
  const [side, shift] = to.x >= from.x ? [WIDTH / 2, 0] : [-WIDTH / 2, 18]; // the way back runs below the way there
  const points = [
    { x: from.x + side, y: from.y + shift },
    ...(bends.get(keyOf(edge)) ?? []),
    { x: to.x - side, y: to.y + shift },
  ];
  // An edge leaves and enters a box level, and passes a bend in the direction of its neighbours.
  const slope = (before, after) => (before && after ? (after.y - before.y) / (after.x - before.x) : 0);
  const curves = points.slice(1).map((end, i) => {
    const [start, reach] = [points[i], 0.4 * (end.x - points[i].x)];
    const [rises, arrives] = [reach * slope(points[i - 1], end), reach * slope(start, points[i + 2])];
    return `C${start.x + reach} ${start.y + rises} ${end.x - reach} ${end.y - arrives} ${end.x} ${end.y}`;
  });
  const [a, b] = [Math.floor, Math.ceil].map((round) => points[round((points.length - 1) / 2)]);
  return { d: `M${points[0].x} ${points[0].y}${curves.join("")}`, x: (a.x + b.x) / 2, y: (a.y + b.y) / 2 };
}
