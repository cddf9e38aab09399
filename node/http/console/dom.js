// Builds and updates elements. A string only ever becomes a text node or the value of an attribute, never markup.

/** @import { Child } from "./types.js" */
/** @typedef {Record<string, string | number | boolean | undefined>} Attributes */

// Control, bidirectional and invisible characters. The two joiners are allowed, because scripts and emoji need them.
const INVISIBLE = /(?![\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/**
 * Spells out the characters that could hide or reorder text, such as `\u{202e}`.
 * @param {string} text
 */
export function escapeInvisible(text) {
  return text.replace(INVISIBLE, (character) => `\\u{${character.codePointAt(0)?.toString(16)}}`);
}

/**
 * @param {Element} element
 * @param {Attributes} attributes
 * @param {Child} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  if (Array.isArray(children)) children.forEach((child) => fill(element, {}, child));
  else if (children) element.append(typeof children === "string" ? escapeInvisible(children) : children);
  return element;
}

/** @type {(tag: string, attributes?: Attributes, ...children: Child[]) => Element} */
export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes?: Attributes, ...children: Child[]) => Element} */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`The page has no element ${id}.`);
  return element;
}

/**
 * Gives `target` new content. Only the differences are applied, which keeps the focus, the selection, scroll positions
 * and typed text. If the focused link has moved to another row, the focus follows it.
 * @param {Element} target
 * @param {Child} content
 */
export function update(target, content) {
  const focused = document.activeElement;
  const href = target.contains(focused) && focused?.getAttribute("href");
  patchChildren(target, html("div", {}, content));
  if (href && document.activeElement?.getAttribute("href") !== href) {
    [...target.querySelectorAll("a")].find((link) => link.getAttribute("href") === href)?.focus();
  }
}

/**
 * @param {Element} target
 * @param {Element} source
 */
function patchChildren(target, source) {
  const [present, wanted] = [[...target.childNodes], [...source.childNodes]];
  present.slice(wanted.length).forEach((node) => node.remove());
  wanted.forEach((node, index) => {
    const old = present[index];
    if (!old) {
      target.append(node);
    } else if (old.nodeName !== node.nodeName) {
      old.replaceWith(node);
    } else if (old instanceof Element && node instanceof Element) {
      old.getAttributeNames().forEach((name) => node.hasAttribute(name) || old.removeAttribute(name));
      for (const { name, value } of node.attributes) {
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      patchChildren(old, node);
    } else if (old.nodeValue !== node.nodeValue) {
      old.nodeValue = node.nodeValue;
    }
  });
}
