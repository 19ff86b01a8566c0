// Describes elements as plain values, and changes the document to match them.
// A string always becomes a text node, so nothing that a cluster says is ever read as HTML.
// Elements that stay are changed in place: they keep their focus, selection and scroll position.

const SVG_TAGS = new Set(["svg", "path"]);
const described = new WeakMap(); // the description from which each element was last updated

/** h("p.small", {id: "x"}, "text", child). Children that are null, undefined, false or "" are left out. */
export function h(name, props, ...children) {
  const [tag, ...classes] = name.split(".");
  const all = [...classes, props.class].filter(Boolean).join(" ");
  return { tag, props: { ...props, class: all || null }, key: props.key ?? props.id ?? name, children };
}

/** Makes the children of `parent` match their descriptions. A node with the same tag and key is reused. */
export function patch(parent, children) {
  const wanted = children.flat(Infinity).filter((child) => child || child === 0);
  const unused = Map.groupBy(parent.childNodes, (node) => identity(described.get(node)));
  const nodes = wanted.map((child) => unused.get(identity(child))?.shift() ?? create(child));
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  nodes.forEach((node, index) => {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
    update(node, wanted[index]);
  });
}

function identity(child) {
  return child?.tag ? `${child.tag} ${child.key}` : "text";
}

function create({ tag }) {
  if (!tag) return document.createTextNode("");
  return SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
}

function update(node, child) {
  if (!child.tag) {
    if (node.data !== String(child)) node.data = child;
    return;
  }
  const before = described.get(node)?.props ?? {};
  for (const name of Object.keys({ ...before, ...child.props })) {
    const value = child.props[name];
    if (value === before[name] || name === "key" || name === "drawn") continue;
    if (name.startsWith("on")) node[name] = value;
    else if (name.startsWith("--")) node.style.setProperty(name, value ?? "");
    else if (value == null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
  }
  described.set(node, child);
  if (!child.props.drawn) patch(node, child.children); // a drawn element is filled later, when its size is known
}
