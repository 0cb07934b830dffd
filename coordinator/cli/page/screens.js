// A screen fetches its data, and returns a function that draws it.

import { action, button, download, limit, recover, session } from "./actions.js";
import { get } from "./api.js";
import { box, chart, h } from "./dom.js";
import { bytes, count, date, duration, saved, savedBy } from "./format.js";
import * as parts from "./parts.js";
import { ROWS, filter, note, pager, table } from "./table.js";

/** @import { Schemas } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Query } from "./table.js" */
/** @typedef {(query: Query, name: string) => Promise<() => Child[]>} Screen */

const { section, tile } = parts;
const CHARTS = 12;

/** @param {{warnings?: string[]}} list */
const warningsOf = ({ warnings = [] }) => h("p", { className: "no", hidden: !warnings.length }, warnings.join(". "));

/** @param {{total: number, rows: unknown[]}} list @param {string} path */
const more = (list, path) => list.total > list.rows.length && h("a", { href: `#/${path}` }, "All ", list.total);

/** @type {Screen} */
async function overview() {
  /** @type {[Schemas["Overview"], Schemas["LinkRowRows"], Schemas["Readiness"][]]} */
  const [site, links, prepared] = await Promise.all([get("/site"), get("/links", { limit: "2" }), get("/preparations")]);
  const { hosts, problems, moving, waits, protections } = site;
  const away = hosts.filter((host) => !host.connected).length;
  const detail = site.evacuations.length === 1 ? `evacuations/${site.evacuations[0].id}` : "evacuations";
  return () => [
    box("cards",
      tile("Hosts", hosts.length, `${away} away, ${hosts.filter((host) => host.cordoned).length} cordoned`),
      tile("VMs", hosts.reduce((sum, host) => sum + host.vms, 0), `${moving.total} moving, ${protections.total} to protect`),
      tile("Saved against stock QEMU", saved(site.saving), site.saving.stock_bytes ? savedBy(site.saving) : "nothing counted yet"),
      tile("Problems", problems?.total ?? "–", problems ? h("a", { href: "#/problems" }, "causes and fixes") : "checking")),
    site.evacuations.length > 0 && section("Evacuations", [], site.evacuations.map(parts.evacuation)),
    prepared.length > 0 && section("Preparations", [], parts.preparations(prepared)),
    problems && problems.total > 0 && section("Problems", [more(problems, "problems")], parts.problems(problems.rows)),
    box("pair",
      box("",
        section("Moving", [more(moving, detail)], parts.moving(moving.rows)),
        section("Waiting", [more(waits, detail)], parts.waits(waits.rows))),
      section("Links", [more(links, "links")], parts.links(links.rows))),
    section("Racks", [], parts.racks(hosts)),
    protections.total > 0 && section("Protected VMs", [more(protections, "protections")], parts.protections(protections.rows, "protections")),
    section("Events", [h("a", { href: "#/events" }, "Search")], parts.events(site.events, "events")),
  ];
}

/** Returns what to show of a silent host's recovery. @param {Schemas["Host"]} host */
async function recoveryOf(host) {
  /** @type {Schemas["Recovery"] | null} */
  const last = await get(`/hosts/${encodeURIComponent(host.name)}/recovery`);
  // A host that has come back since is no longer declared dead.
  if (last && (host.declared_dead || !last.over || last.not_fenced)) return parts.recovery(last);
  return host.vms > 0 && note("If only its agent is down, its VMs still run: start the agent. If the host is dead, an admin can restart them elsewhere.");
}

/** @type {Screen} */
async function host(query, name) {
  /** @type {Schemas["HostDetail"]} */
  const { host, vms, problems } = await get(`/hosts/${encodeURIComponent(name)}`, query);
  const recovery = !host.connected && await recoveryOf(host).catch((error) => note(`Its recovery is unknown: ${error.message}`));
  const { cordon } = host;
  const agent = host.connected ? "connected" : "away";
  return () => [
    box("row", h("h1", {}, `${name} `, parts.state(host.declared_dead ? "dead" : agent)), parts.placeActions(name, [host])),
    recovery && section("Recovery", [session.may_administer && host.vms > 0 && button("Restart its VMs…", name, recover)], recovery),
    host.cordoned && h("figure", { className: "problem" },
      h("p", {}, h("strong", {}, "Cordoned"), cordon?.reason && `: ${cordon.reason}`),
      cordon && h("p", { className: "note" }, cordon.by && `by ${cordon.by} `, `since ${date(cordon.since_unix_ms)}`)),
    box("cards",
      tile("Rack", host.rack, host.manager_note ?? host.page_addr),
      tile("Free memory", bytes(host.connected ? host.memory_free_bytes : null), `of ${bytes(host.memory_bytes)}`),
      tile("VMs", host.vms, `${host.outgoing} leaving, ${host.incoming} arriving`),
      tile("Agent", host.agent_version || "–", h("a", { href: `#/events?${new URLSearchParams({ host: name })}` }, "events of this host"))),
    problems.length > 0 && section("Problems", [], parts.problems(problems)),
    section("VMs", [filter(query, "search", "Name, label=value")], warningsOf(vms), parts.vms(vms.rows), pager(query, vms.total)),
  ];
}

/** @type {Screen} */
async function vm(query, name) {
  /** @type {Schemas["VmHistory"]} */
  const { vm, protection, left_behind: left, migrations, problems } = await get(`/vms/${encodeURIComponent(name)}`, query);
  return () => [
    box("row", h("h1", {}, name), h("a", { href: `#/events?${new URLSearchParams({ vm: name })}` }, "events of this VM")),
    vm ? parts.vms([vm]) : note("It is no longer on record."),
    left && h("figure", { className: "problem" },
      h("p", {}, h("strong", {}, "Left behind by ", parts.link("evacuations", left.evacuation_id)), `: ${left.reason}`)),
    vm && section("Protection", [], protection ? parts.protections([protection]) : note("Not protected: no backup takes over if its host dies.")),
    problems.length > 0 && section("Problems", [], parts.problems(problems)),
    section("Migrations", [], parts.migrations(migrations.rows, true), pager(query, migrations.total)),
  ];
}

/** @type {Screen} */
async function evacuation(query, id) {
  /** @type {Schemas["EvacuationDetail"]} */
  const { evacuation, compared, charts_html, migrations, staying } = await get(`/evacuations/${encodeURIComponent(id)}`, query);
  const { silent_hosts: silent, definitions = [] } = evacuation;
  return () => [
    parts.evacuation(evacuation),
    section("Beside the plan",
      [button("Report", id, () => download(id, "html")), button("CSV", id, () => download(id, "csv"))],
      box("cards", compared.map((one) => tile(one.name, one.actual, `plan: ${one.planned}`))),
      chart(charts_html)),
    section("Migrations", [filter(query, "search", "VM or host")], parts.migrations(migrations.rows)),
    definitions.length > 0 && note(`${count(definitions.length, "domain")} moved while shut off.`),
    silent.length > 0 && note(`The VMs of these hosts were unknown at the end: ${silent.join(", ")}`),
    staying.total > 0 && section("Left on the sources", [], table(staying.rows, "", [
      ["VM", "vm", (one) => parts.link("vms", one.vm)], ["Host", "host", (one) => one.host], ["Reason", "reason", (one) => one.reason, "long"],
    ])),
    pager(query, Math.max(migrations.total, staying.total)),
  ];
}

/** @param {Schemas["EvacuationRow"][]} rows */
const evacuations = (rows) => table(rows, "No evacuation.", [
  ["Id", "id", (one) => parts.link("evacuations", one.id)], ["State", "state", (one) => parts.state(one.state)], ["Hosts", "sources", parts.route, "long"],
  ["Started", "started", (one) => date(one.created_unix_ms)],
  ["Time", "time", (one) => duration(one.ended_unix_ms && one.ended_unix_ms - one.created_unix_ms), "number"],
  ["Moved", "moved", (one) => `${one.totals.done} of ${one.totals.vms}`, "number"], ["Sent", "sent", (one) => bytes(one.totals.wire_bytes), "number"],
]);

/** @type {Screen} */
async function events(query) {
  const rows = await get("/events", Object.fromEntries(Object.entries(query).filter(([name]) => name !== "sort")));
  const labels = { host: "Host", vm: "VM", caller: "Caller", since: "Since: 1h, 2026-01-31", until: "Until" };
  return () => [section("The latest events", [],
    box("filters", Object.entries(labels).map(([name, label]) => filter(query, name, label, "onchange"))),
    parts.events(rows))];
}

/**
 * @param {string} title
 * @param {string} path
 * @param {(rows: any[]) => Child | Child[]} draw
 * @param {{hint?: string, size?: number, tool?: () => Child}} options
 * @returns {Screen}
 */
const list = (title, path, draw, { hint = "Search", size = ROWS, tool } = {}) => async (query) => {
  /** @type {{rows: unknown[], total: number, warnings?: string[]}} */
  const found = await get(path, { ...query, limit: String(size) });
  return () => [section(title, [filter(query, "search", hint), tool?.()],
    warningsOf(found), draw(found.rows), pager(query, found.total, size))];
};

/** By the path after `#/`; a name follows a slash. @type {Map<string, Screen>} */
export const SCREENS = new Map([
  ["", overview],
  ["hosts/", host],
  ["vms/", vm],
  ["evacuations/", evacuation],
  ["evacuations", list("Evacuations", "/evacuations", evacuations)],
  ["vms", list("VMs", "/vms", parts.vms, { hint: "Name, host, label=value" })],
  ["links", list("Links", "/links", parts.links, { size: CHARTS, tool: () => action("Limit all…", "links", () => limit("all")) })],
  ["problems", list("Problems", "/problems", parts.problems)],
  ["protections", list("Protected VMs", "/protections", parts.protections)],
  ["events", events],
]);
