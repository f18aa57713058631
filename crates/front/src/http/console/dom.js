// Describes elements, and updates the page in place, so that focus, selection and scrolling survive a refresh.
// A string always becomes a text node.

/**
 * `key` identifies an element among its siblings, `on...` are handlers, and `--...` are CSS variables.
 * @typedef {Record<string, string | number | boolean | undefined | ((event: any) => unknown)>} Attributes
 * @typedef {{tag: string, attributes: Attributes, children: View[]}} Tag
 * @typedef {Tag | string | number | false | null | undefined | ViewList} View
 * @typedef {{length: number, [at: number]: View}} ViewList
 */

const SVG_TAGS = new Set(["svg", "path", "title"]);

/** @type {WeakMap<Node, {key: string, attributes: Attributes}>} */
const drawn = new WeakMap();

/**
 * `selector` is a tag with classes, such as `p.muted`.
 * @type {(selector: string, attributes?: Attributes, ...children: View[]) => Tag}
 */
export const h = (selector, attributes = {}, ...children) => {
  const [tag, ...classes] = selector.split(".");
  return { tag, attributes: { class: classes.join(" ") || undefined, ...attributes }, children };
};

/**
 * Without a key, the position identifies a view. An absent view keeps its position.
 * @type {(view: View, position: string) => [string, Tag | string][]}
 */
const flatten = (view, position) => {
  if (view === false || view === null || view === undefined) return [];
  if (typeof view !== "object") return [[position, String(view)]];
  if (!("tag" in view)) return Array.from(view).flatMap((child, at) => flatten(child, `${position}.${at}`));
  return [[`${view.tag} ${"key" in view.attributes ? view.attributes.key : position}`, view]];
};

/** @type {(view: Tag | string) => ChildNode} */
const create = (view) => {
  if (typeof view === "string") return document.createTextNode(view);
  return SVG_TAGS.has(view.tag) ? document.createElementNS("http://www.w3.org/2000/svg", view.tag) : document.createElement(view.tag);
};

/** @type {(element: HTMLElement, before: Attributes, after: Attributes) => void} */
const setAttributes = (element, before, after) => {
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name];
    if (name === "key" || value === before[name]) continue;
    if (name.startsWith("on")) Reflect.set(element, name, value);
    else if (name.startsWith("--")) element.style.setProperty(name, value === undefined ? null : String(value));
    else if (value === undefined || value === false) element.removeAttribute(name);
    else element.setAttribute(name, String(value));
  }
};

/**
 * Makes `content` the children of `parent`.
 * @type {(parent: Element, content: View) => void}
 */
export const patch = (parent, content) => {
  const wanted = new Map(flatten(content, ""));
  /** @type {Map<string, {node: ChildNode, attributes: Attributes}>} */
  const kept = new Map();
  for (const node of Array.from(parent.childNodes)) {
    const known = drawn.get(node);
    if (known && wanted.has(known.key)) kept.set(known.key, { node, attributes: known.attributes });
    // Other nodes belong to the browser's extensions, such as a password manager.
    else if (known) node.remove();
  }
  let next = parent.firstChild;
  for (const [key, view] of wanted) {
    const { node, attributes } = kept.get(key) || { node: create(view), attributes: {} };
    if (typeof view !== "string") {
      setAttributes(/** @type {HTMLElement} */ (node), attributes, view.attributes);
      patch(/** @type {HTMLElement} */ (node), view.children);
    } else if (node.nodeValue !== view) {
      node.nodeValue = view;
    }
    drawn.set(node, { key, attributes: typeof view === "string" ? {} : view.attributes });
    while (next && !drawn.has(next)) next = next.nextSibling;
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
};

/** @type {(selector: string) => void} */
export const focus = (selector) => {
  const element = document.querySelector(selector);
  if (element instanceof HTMLElement) element.focus();
};

/**
 * A form's `onsubmit`.
 * @type {(handle: (fields: Record<string, string>) => unknown) => (event: Event) => void}
 */
export const submitted = (handle) => (event) => {
  event.preventDefault();
  const fields = Array.from(new FormData(/** @type {HTMLFormElement} */ (event.target)));
  handle(Object.fromEntries(fields.map(([name, value]) => [name, String(value)])));
};
