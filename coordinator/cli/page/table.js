// Tables. Their order, search and page are in the address, so they outlast updates and reloads.

import { box, h } from "./dom.js";

/** @import { Child } from "./dom.js" */
/** @typedef {Record<string, string>} Query */

export const ROWS = 100;
export const naturally = new Intl.Collator("en", { numeric: true }).compare;

const order = () => new URLSearchParams(location.hash.split("?")[1]).get("sort") ?? "";

/** @param {...(Child | Child[])} text */
export const note = (...text) => h("figure", {}, h("p", { className: "note" }, ...text));

/** The present address with another query. @param {Query} changes */
function withQuery(changes) {
  const [path, query] = location.hash.split("?");
  const entries = Object.entries({ ...Object.fromEntries(new URLSearchParams(query)), ...changes });
  return `${path}?${new URLSearchParams(entries.filter(([, value]) => value))}`;
}

/** @param {Query} query @param {string} name @param {string} label @param {"oninput" | "onchange"} when */
export function filter(query, name, label, when = "oninput") {
  const input = h("input", { id: name, type: "search", placeholder: label, ariaLabel: label, defaultValue: query[name] ?? "" });
  input[when] = () => location.replace(withQuery({ [name]: input.value.trim(), offset: "" }));
  return input;
}

/** @param {Query} query @param {number} total @param {number} size */
export function pager(query, total, size = ROWS) {
  const at = Number(query.offset ?? 0);
  return (total > size || at > 0) && box("row",
    h("small", {}, at + 1, " to ", Math.min(at + size, total), " of ", total),
    at > 0 && h("a", { href: withQuery({ offset: String(Math.max(at - size, 0)) }) }, "Previous"),
    at + size < total && h("a", { href: withQuery({ offset: String(at + size) }) }, "Next"));
}

/** For lists that arrive whole; the server sorts the others. @template {Record<string, unknown>} Row @param {Row[]} rows */
export function sorted(rows) {
  const key = order().replace(/^-/, "");
  const sign = key === order() ? 1 : -1;
  return [...rows].sort((a, b) => sign * naturally(String(a[key] ?? ""), String(b[key] ?? "")));
}

/**
 * A click sorts, the largest number first; the next reverses, and the third ends that.
 * @param {string} name @param {string} className @param {string} key @param {string} list
 */
function heading(name, className, key, list) {
  if (!key) return h("th", { scope: "col", className }, name);
  const orders = className === "number" ? [`-${key}`, key, ""] : [key, `-${key}`, ""];
  const sort = orders[(orders.indexOf(order()) + 1) % orders.length];
  const href = list ? `#/${list}?sort=${sort}` : withQuery({ sort, offset: "" });
  const ariaSort = order() === key ? "ascending" : order() === `-${key}` ? "descending" : "none";
  return h("th", { scope: "col", className, ariaSort }, h("a", { href, ariaLabel: `Sort by ${name}` }, name));
}

/**
 * @template Row
 * @param {Row[]} rows
 * @param {string} empty
 * @param {[name: string, sortKey: string, cell: (row: Row) => Child | Child[], kind?: "number" | "long"][]} columns
 * @param {string} list the screen with all rows, if these are only the first
 */
export function table(rows, empty, columns, list = "") {
  if (!rows.length) return note(empty);
  const head = columns.map(([name, key, , className = ""]) => heading(name, className, rows.length > 1 ? key : "", list));
  // Phones show a cell's title in place of the heading.
  const body = rows.map((row) => h("tr", {}, columns.map(([title, , cell, className = ""]) => h("td", { className, title }, cell(row)))));
  return h("figure", {}, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}
