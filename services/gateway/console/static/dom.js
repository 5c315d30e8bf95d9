/**
 * Elements as values, and the smallest changes that make the page show them.
 *
 * `h('a', {href: '#/'}, 'Fleet')` describes an element; `render(parent, ...children)` makes the children of `parent`
 * equal to a description. Text is only ever set as text, so nothing that a server sends can become HTML.
 */

const SVG = 'http://www.w3.org/2000/svg';

/** Describe an element. `key` identifies it among its siblings, `on…` are listeners, `style` is an object,
 * `initial` is the value of a field until the user changes it, and `draw(element)` lets a library fill it. */
export function h(tag, properties, ...children) {
  const { key, ...rest } = properties ?? {};
  return { tag, key, properties: rest, children: shown(children) };
}

const shown = (children) =>
  children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false && child !== '');

/** Make the children of an element equal to the given ones, and keep what is the same: focus, scrolling, selection. */
export function render(parent, ...children) {
  const wanted = shown(children);
  const keys = new Set(wanted.map((child) => child.key).filter((key) => key !== undefined));
  const byKey = new Map();
  for (const node of [...parent.childNodes]) {
    if (node.key === undefined) continue;
    if (keys.has(node.key)) byKey.set(node.key, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const child of wanted) {
    const found = child.key === undefined ? next : byKey.get(child.key);
    const node = found && fits(found, child) ? found : create(parent, child);
    if (node === next) next = next.nextSibling;
    else place(parent, node, next);
    update(node, child);
  }
  while (next) {
    const after = next.nextSibling;
    next.remove();
    next = after;
  }
}

const fits = (node, child) =>
  typeof child === 'object' ? node.localName === child.tag && node.key === child.key : node.nodeType === Node.TEXT_NODE;

function create(parent, child) {
  if (typeof child !== 'object') return document.createTextNode('');
  const inSvg = child.tag === 'svg' || (parent.namespaceURI === SVG && parent.localName !== 'foreignObject');
  const node = inSvg ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
  node.key = child.key;
  return node;
}

/** `moveBefore` keeps focus and running transitions; browsers without it only lose those. */
function place(parent, node, next) {
  if (node.parentNode === parent && parent.moveBefore) parent.moveBefore(node, next);
  else parent.insertBefore(node, next);
}

function update(node, child) {
  if (typeof child !== 'object') {
    const text = String(child);
    if (node.data !== text) node.data = text;
    return;
  }
  const before = node.properties ?? {};
  for (const name of Object.keys(before)) if (!(name in child.properties)) set(node, name, null, before[name]);
  for (const [name, value] of Object.entries(child.properties)) set(node, name, value, before[name]);
  node.properties = child.properties;
  if (child.properties.draw) child.properties.draw(node);
  else render(node, ...child.children);
}

function set(node, name, value, before) {
  if (name === 'draw') return;
  if (name === 'style') {
    for (const property of Object.keys(before ?? {})) if (!(property in (value ?? {}))) node.style.removeProperty(property);
    for (const [property, text] of Object.entries(value ?? {})) {
      if (before?.[property] !== text) node.style.setProperty(property, text);
    }
  } else if (name.startsWith('on')) node[name] = value;
  else if (name === 'initial') node.defaultValue = value;
  else if (name === 'value' || name === 'checked') {
    if (node[name] !== value) node[name] = value ?? '';
  } else if (value === before) return;
  else if (value === null || value === undefined || value === false) node.removeAttribute(name);
  else node.setAttribute(name, value === true ? '' : value);
}
