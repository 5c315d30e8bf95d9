/** Where each server of a cluster stands in the picture of its replication tree; pure. */

import { byName, shorten } from './fleet.js';

const FOLD_FROM = 9;

const CARD = { width: 252, height: 66 };
/** A card grows with the longest name: by so much for each character, beside its shape and its role. */
const NAME = { character: 9, beside: 116 };
const GAP = 64;
const ROW = 82;
const OUTLINE = { x: 20, y: 76 };

/**
 * Return the picture.
 *
 * @param {Map<string, object>} servers - By endpoint.
 * @param {string} primary - The published primary: the first root.
 * @param {string[]} routers - Their names; they stand before the primary.
 * @param {number} room - Width of the page; too little for columns gives an outline.
 * @param {number} scale - Of everything, for larger fonts.
 * @param {(name: string) => string} kindOf - What many replicas must have in common to be folded; empty = it is shown.
 * @param {Set<string>} open - Sources whose replicas are all shown.
 */
export function layout(servers, primary, routers, room, scale, kindOf, open) {
  const sourcesOf = (name) => (servers.get(name)?.sources ?? []).map((each) => each.at).filter((at) => servers.has(at));
  const replicas = new Map();
  const placed = new Set();
  const roots = [...servers.keys()].filter((name) => !sourcesOf(name).length || name === primary);
  roots.sort((one, other) => (other === primary) - (one === primary) || byName(one, other));
  for (const name of servers.keys()) {
    const source = sourcesOf(name)[0];
    if (source && !roots.includes(name)) replicas.set(source, [...(replicas.get(source) ?? []), name]);
  }

  const tree = (name, depth) => {
    placed.add(name);
    const below = (replicas.get(name) ?? []).filter((each) => !placed.has(each)).sort(byName);
    const kinds = Map.groupBy(below.filter((each) => !replicas.has(each)), kindOf);
    const alike = [...kinds].filter(([kind, leaves]) => kind && leaves.length >= FOLD_FROM);
    const isOpen = open.has(name);
    const folded = new Set(isOpen ? [] : alike.flatMap(([, leaves]) => leaves));
    const children = below.filter((each) => !folded.has(each)).map((each) => tree(each, depth + 1));
    folded.forEach((each) => placed.add(each));
    for (const [kind, leaves] of alike) children.push({ name: `${name}/${kind}`, folded: leaves, isOpen, of: name, depth: depth + 1, children: [] });
    return { name, depth, children };
  };
  const trees = roots.map((name) => tree(name, 0));
  // Servers that replicate in a ring have no root.
  for (const name of servers.keys()) if (!placed.has(name)) trees.push(tree(name, 0));

  const width = room / scale;
  const nodes = [];
  const list = (node, parent) => {
    nodes.push({ ...node, parent });
    node.children.forEach((child) => list(child, node.name));
  };
  trees.forEach((each) => list(each, null));
  const routerColumns = routers.length ? 1 : 0;
  const columns = routerColumns + 1 + Math.max(0, ...nodes.map((node) => node.depth));
  const cardWidth = Math.max(CARD.width, ...[...servers.keys()].map((name) => shorten(name).length * NAME.character + NAME.beside));
  const fullWidth = columns * (cardWidth + GAP) - GAP;
  const isOutline = fullWidth > width;
  const at = isOutline ? outline(nodes, width, routers.length) : inColumns(trees, cardWidth, routerColumns);
  const firstRouterY = Math.max(0, (at.get(primary)?.y ?? 0) - (ROW * (routers.length - 1)) / 2);
  const routerPlaces = routers.map((name, row) => (isOutline ? { name, x: 0, y: row * OUTLINE.y, width } : { name, x: 0, y: firstRouterY + row * ROW, width: cardWidth }));
  const routes = isOutline || !at.has(primary) ? [] : routerPlaces.map((place) => ({ key: `route ${place.name}`, isExtra: true, path: path(place, at.get(primary), false) }));
  const edges = nodes.flatMap((node) =>
    node.folded ? [[node.of, node.name, 0, node.folded[0]]] : sourcesOf(node.name).map((source, index) => [source, node.name, index]),
  );
  const scaled = ({ x, y, width: wide }) => ({ x: x * scale, y: y * scale, width: wide * scale });
  return {
    isOutline,
    nodes: nodes.map((node) => ({ ...node, ...scaled(at.get(node.name)) })),
    routers: routerPlaces.map((place) => ({ ...place, ...scaled(place) })),
    edges: edges
      .filter(([source]) => at.has(source))
      .map(([source, name, index, leaf]) => ({ key: `${source} ${name}`, name: leaf ?? name, isExtra: index > 0, path: path(at.get(source), at.get(name), isOutline) }))
      .concat(routes),
    width: scale * (isOutline ? width : fullWidth),
    height: scale * (Math.max(0, ...[...at.values(), ...routerPlaces].map((place) => place.y)) + CARD.height),
  };
}

function outline(nodes, width, firstRow) {
  return new Map(
    nodes.map((node, row) => {
      const x = Math.min(node.depth, 5) * OUTLINE.x;
      return [node.name, { x, y: (firstRow + row) * OUTLINE.y, width: width - x }];
    }),
  );
}

function inColumns(trees, width, firstColumn) {
  const at = new Map();
  let row = 0;
  const put = (node) => {
    const rows = node.children.map(put);
    // In the middle of its replicas, but in sight together with the first ones.
    const y = rows.length ? Math.min((rows[0] + rows.at(-1)) / 2, rows[0] + 3 * ROW) : row++ * ROW;
    at.set(node.name, { x: (firstColumn + node.depth) * (width + GAP), y, width });
    return y;
  };
  trees.forEach(put);
  return at;
}

function path(source, replica, isOutline) {
  const middle = CARD.height / 2;
  if (isOutline) {
    const x = source.x + OUTLINE.x / 2;
    return `M${x} ${source.y + CARD.height} L${x} ${replica.y + middle} L${replica.x} ${replica.y + middle}`;
  }
  const [x1, y1, x2, y2] = [source.x + source.width, source.y + middle, replica.x, replica.y + middle];
  const bend = Math.max(24, (x2 - x1) / 2);
  return `M${x1} ${y1} C${x1 + bend} ${y1} ${x2 - bend} ${y2} ${x2} ${y2}`;
}
