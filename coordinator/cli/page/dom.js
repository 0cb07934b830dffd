// Builds elements. Strings always become text, never markup.

/** @typedef {Node | string | number | false | null | undefined} Child */

/**
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {NoInfer<Partial<HTMLElementTagNameMap[K]>>} properties
 * @param {...(Child | Child[])} children
 * @returns {HTMLElementTagNameMap[K]}
 */
export function h(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  for (const child of children.flat()) {
    if (child || child === 0) element.append(typeof child === "number" ? child.toLocaleString("en") : child);
  }
  return element;
}

/** @param {string} className @param {...(Child | Child[])} children */
export const box = (className, ...children) => h("div", { className }, ...children);

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** A chart that the server has drawn and escaped. @param {string} html */
export const chart = (html) => new DOMParser().parseFromString(html, "text/html").body.firstChild;

/**
 * Gives an element these children, and keeps its focus, selection, typed text and scroll position.
 * An element with another id is replaced: a focused button must not come to act on another host.
 * @param {Node} parent
 * @param {Node[]} wanted
 */
export function patch(parent, wanted) {
  const present = [...parent.childNodes];
  wanted.forEach((next, index) => {
    const old = present[index];
    if (!old) {
      parent.appendChild(next);
    } else if (old instanceof Element && next instanceof Element && old.tagName === next.tagName && old.id === next.id) {
      if (old.isEqualNode(next)) return;
      for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      patch(old, [...next.childNodes]);
    } else if (!old.isEqualNode(next)) {
      old.replaceWith(next);
    }
  });
  present.slice(wanted.length).forEach((old) => old.remove());
}
