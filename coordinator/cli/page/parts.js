// The cards and tables that screens are made of.

import { action, cancel, cancelMigration, cordon, evacuate, forceSwitchover, limit, migrate, pause, restore, resume, uncordon } from "./actions.js";
import { box, chart, h } from "./dom.js";
import { bytes, count, date, duration, rate, saved, savedBy } from "./format.js";
import { naturally, note, sorted, table } from "./table.js";

/** @import { Schemas } from "./api.js" */
/** @import { Child } from "./dom.js" */

const KINDS = {
  good: ["done", "moved", "protected", "connected", "live", "started", "ready"],
  busy: ["running", "preparing", "copying", "verifying", "switching", "post_copy", "announcing", "seeding", "failing_over", "starting", "sending"],
  held: ["paused", "cancelling", "cancelled", "cordoned", "unknown", "waiting"],
  bad: ["incomplete", "rolled_back", "failed", "paused_recoverable", "post_copy_paused", "owner_unknown", "dead", "away", "unprotected", "refused"],
};

/** @param {string} word @param {string} text */
export function state(word, text = word.replaceAll("_", " ")) {
  const kind = Object.entries(KINDS).find(([, words]) => words.includes(word))?.[0] ?? "";
  return h("span", { className: `state ${kind}` }, text);
}

/** @param {string} kind @param {string} name */
export const link = (kind, name) => h("a", { href: `#/${kind}/${encodeURIComponent(name)}` }, name);

/** @param {string} title @param {Child[]} tools @param {...(Child | Child[])} content */
export const section = (title, tools, ...content) => h("section", {}, box("row", h("h2", {}, title), tools), ...content);

/** @param {string} label @param {Child} value @param {Child} remark */
export const tile = (label, value, remark) => box("card", h("span", {}, label), h("b", {}, value), h("span", {}, remark));

/** @param {string[]} names */
const some = (names) => (names.length > 5 ? `${names.slice(0, 4).join(", ")} and ${names.length - 4} more` : names.join(", "));

/** @param {Schemas["EvacuationRow"]} one */
export const route = (one) => `${some(one.sources)} → ${some(one.targets) || "anywhere"}${one.restores ? `, undoes ${one.restores}` : ""}`;

/** @param {Schemas["EvacuationRow"]} one */
export function evacuation(one) {
  const { id, totals, ended_unix_ms: ended } = one;
  const { saving } = totals;
  const canSteer = one.state === "running" || one.state === "paused";
  const [moving, leftBehind] = [totals.copying + totals.switching, totals.failed];
  const time = ended ? `took ${duration(ended - one.created_unix_ms)}` : `time left: ${one.time_left ?? "unknown"}`;
  return h("figure", {},
    box("row",
      h("h3", {}, link("evacuations", id), ` ${route(one)} `, state(one.state)),
      Boolean(ended) && totals.done > 0 && !one.restores && action("Bring back…", id, restore),
      canSteer && [one.state === "paused" ? action("Resume", id, resume) : action("Pause", id, pause), action("Cancel…", id, cancel)]),
    h("progress", { value: one.progress, ariaLabel: "memory moved" }),
    box("row", h("strong", {}, totals.done, ` of ${count(totals.vms, "VM")} moved`), h("strong", {}, time)),
    h("p", { className: "note" },
      !ended && `${moving} moving · ${totals.queued} queued · `, leftBehind > 0 && `${leftBehind} not moved · `,
      totals.ended > 0 && `${totals.ended} ended · `,
      `sent ${bytes(totals.wire_bytes)} · started ${date(one.created_unix_ms)}`),
    saving && h("p", { className: "note" }, `Saved ${saved(saving)} against stock QEMU; of memory ${savedBy(saving)}`),
    saving && saving.disk_wire_bytes > 0 && h("p", { className: "note" }, `Disks: sent ${bytes(saving.disk_wire_bytes)}`,
      saving.disk_stock_bytes > 0 && `; stock QEMU would send ${bytes(saving.disk_stock_bytes)}`),
    saving && saving.storage_bytes > 0 && h("p", { className: "note" }, `Storage: the targets found ${bytes(saving.storage_bytes)} in images`),
    totals.uncertain > 0 && h("p", {}, state("failed", `operator needed for ${count(totals.uncertain, "VM")}`)),
    one.overdue && h("p", {}, state("failed", "deadline passed")),
    one.state === "done" && !one.restores && h("p", {}, "Switch the sources off only after ",
      h("code", {}, `rackferry status ${one.id}`), " has exited with 0: it asks them what runs there now."),
    Boolean(ended) && one.state !== "done" && !one.restores && h("p", { className: "no" }, "VMs may be left on the sources: do not switch them off yet."));
}

/** @param {Schemas["MigrationRow"]} one */
const way = (one) => [link("hosts", one.source_host), " → ", link("hosts", one.target_host)];

/** @param {Schemas["MigrationRow"]} one */
function phase(one) {
  const pass = one.round > 1 ? `pass ${one.round}, ${bytes(one.remaining_bytes)} left` : `${Math.floor(one.pass1_ratio * 100)} %`;
  const diverges = one.round > 1 && one.dirty_bytes_per_second > one.send_bytes_per_second;
  const progress = one.phase === "copying" && [` ${pass}`, diverges && h("small", {}, "writes faster than it is copied")];
  return [state(one.phase, one.outcome), progress, one.attempt > 1 && h("small", {}, `attempt ${one.attempt}`)].flat();
}

/** @param {{id: string, vm: string}} migration */
const cancelButton = ({ id, vm }) => action("Cancel…", id, () => cancelMigration(id, vm));

/** @param {Schemas["MigrationRow"]} migration */
const steerButtons = (migration) => [
  migration.phase === "copying" && !migration.forced && action("Force…", migration.id, () => forceSwitchover(migration.id, migration.vm)),
  " ", cancelButton(migration)];

/** @param {Schemas["MigrationRow"][]} rows */
export const moving = (rows) => table(rows, "No VM is moving.", [
  ["VM", "", (one) => link("vms", one.vm)], ["State", "", phase], ["Hosts", "", way], ["Rate", "", (one) => rate(one.send_bytes_per_second), "number"],
  ["", "", steerButtons, "number"],
]);

/** @param {string} actual @param {string | null | undefined} planned */
const beside = (actual, planned) => [actual, planned && h("small", {}, `plan ${planned}`)];

/** @param {Schemas["MigrationRow"][]} rows */
export const migrations = (rows, hasOneVm = false) => table(rows, "No migration.", [
  hasOneVm ? ["Requested", "requested", (one) => [date(one.created_unix_ms), h("small", {}, `${one.id} `, one.evacuation_id && link("evacuations", one.evacuation_id))]]
    : ["VM", "vm", (one) => link("vms", one.vm)],
  ["State", "state", phase], ["Hosts", "host", way], ["Memory", "memory", (one) => bytes(one.memory_bytes), "number"],
  ["Time", "time", ({ started_unix_ms: start, ended_unix_ms: end, forecast }) =>
    beside(duration(start && end && end - start), forecast && duration(forecast.seconds.expected * 1000)), "number"],
  ["Downtime", "downtime", (one) => beside(duration(one.blackout_ms || null), one.forecast && duration(one.forecast.stop_ms.expected || null)), "number"],
  ["Sent", "sent", (one) => beside(bytes(one.wire_bytes || null), one.forecast && bytes(one.forecast.core_bytes.expected)), "number"],
  ["Wait or reason", "reason", (one) => one.why, "long"],
  ["", "", (one) => !hasOneVm && !one.ended_unix_ms && steerButtons(one), "number"],
]);

/** @param {Schemas["Wait"][]} rows */
export const waits = (rows) => table(rows, "No VM is waiting.", [
  ["Reason", "", (one) => (one.is_turn ? one.reason : h("strong", { className: "perhaps" }, one.reason)), "long"],
  ["VMs", "", (one) => [one.vms.join(", "), one.count > one.vms.length && ` and ${one.count - one.vms.length} more`], "long"],
]);

/** @param {Schemas["Vm"][]} rows */
export const vms = (rows) => table(rows, "No VM.", [
  ["VM", "vm", (vm) => link("vms", vm.name)], ["State", "state", (vm) => [state(vm.condition), vm.migration_id && ` ${vm.migration_id}`]],
  ["Host", "host", (vm) => link("hosts", vm.host)], ["Rack", "rack", (vm) => vm.rack], ["Memory", "memory", (vm) => bytes(vm.memory_bytes), "number"],
  ["Labels", "labels", (vm) => Object.entries(vm.labels ?? {}).map((label) => label.join("=")).join(", "), "long"],
  ["", "", (vm) => (vm.migration_id ? cancelButton({ id: vm.migration_id, vm: vm.name }) : action("Migrate…", vm.name, migrate)), "number"],
]);

/** @param {Schemas["Protection"][]} rows */
export const protections = (rows, list = "") => table(rows, "No VM is protected.", [
  ["VM", "vm", (one) => link("vms", one.vm)], ["State", "state", (one) => state(one.state)], ["Age of backup", "age", (one) => duration(one.checkpoint_age_ms), "number"],
  ["Mode", "mode", (one) => one.mode], ["Host", "host", (one) => link("hosts", one.host)],
  ["Backup", "backup", (one) => one.backup_host && link("hosts", one.backup_host)], ["Reason", "reason", (one) => one.reason, "long"],
], list);

/** @param {Schemas["Readiness"][]} rows */
export const preparations = (rows) => table(rows, "", [
  ["Id", "", (one) => one.id], ["Sources", "", (one) => one.sources], ["State", "", (one) => state(one.state)],
  ["Can leave", "", (one) => one.leaves, "long"], ["VMs", "", (one) => one.vms, "long"],
  ["Age", "", (one) => one.age, "long"], ["Space", "", (one) => one.space, "long"],
]);

/** @param {Schemas["Recovery"]} recovery */
export function recovery({ over, not_fenced, restarts }) {
  if (not_fenced) return note(state("failed", "not fenced"), ` Nothing was restarted: ${not_fenced}`);
  return table(sorted(restarts), over ? "The host had no VM to restart." : "The host is being fenced.", [
    ["VM", "vm", (one) => link("vms", one.vm)], ["State", "state", (one) => state(one.state)],
    ["New host", "host", (one) => one.host && link("hosts", one.host)], ["Reason", "", (one) => one.reason, "long"],
  ]);
}

/** Stands above every screen. @param {Schemas["Host"][]} hosts */
export function silentHosts(hosts) {
  const named = hosts.slice(0, 3).map((host) => h("p", {},
    h("strong", {}, link("hosts", host.name), host.declared_dead ? " is dead" : " does not answer"),
    `: ${count(host.vms, "VM")} ${host.declared_dead ? "not restarted" : "may be down"}.`));
  const others = hosts.length - named.length;
  return hosts.length > 0 && h("figure", { className: "problem alarm", role: "alert" },
    named, others > 0 && h("a", { href: "#/problems" }, `and ${count(others, "more host")}`));
}

/** @param {Schemas["Event"][]} rows */
export const events = (rows, list = "") => table(sorted(rows.map((one) => ({ ...one, name: one.name ?? one.role }))), "No event.", [
  ["Time", "last_unix_ms", (one) => date(one.last_unix_ms)], ["Caller", "name", (one) => one.name], ["Action", "action", (one) => one.action],
  ["Subject", "subject", (one) => one.subject, "long"],
  ["Outcome", "outcome", (one) => [one.outcome === "refused" && state("refused"), ` ${one.detail ?? one.outcome}`, one.count > 1 && ` (${one.count} times)`], "long"],
], list);

/** @param {Schemas["Problem"][]} rows */
export const problems = (rows) => (rows.length ? rows.map((one) => h("figure", { className: "problem" },
  h("p", {}, h("strong", {}, one.vm && `${one.vm} on `, one.host ? link("hosts", one.host) : "Coordinator"), `: ${one.cause}`),
  h("p", { className: "note" }, `Fix: ${one.fix}`))) : note("No problem."));

/** @param {Schemas["LinkRow"][]} rows */
export function links(rows) {
  if (!rows.length) return note("No link. They come from the inventory: rackferry inventory import FILE");
  return box("pair", rows.map((one) => {
    const sent = Math.max(one.forth.sent_bytes_per_second ?? 0, one.back.sent_bytes_per_second ?? 0);
    const allowed = one.allowed_bytes_per_second ? `limit ${rate(one.allowed_bytes_per_second)}` : "no limit";
    return h("figure", {},
      box("row", h("h3", {}, one.name, h("small", {}, ` ${one.a} ↔ ${one.b}`)), action("Limit…", one.name, limit)),
      h("p", { className: "note" }, `migrations ${rate(sent)} · ${allowed} · capacity ${rate(one.bytes_per_second)}`),
      one.limit_note && h("p", { className: "note" }, one.limit_note),
      chart(one.chart_html));
  }));
}

/** @param {string} place @param {Schemas["Host"][]} hosts */
export const placeActions = (place, hosts) => [
  action("Evacuate…", place, evacuate),
  action("Cordon…", place, cordon),
  hosts.some((host) => host.cordoned) && action("Uncordon", place, uncordon),
];

/** @param {Schemas["Host"]} host */
function hostCell(host) {
  const flags = [!host.connected && (host.declared_dead ? "dead" : "away"), host.cordoned && "cordoned"].filter(Boolean).join(" ");
  const moves = `${host.outgoing ? ` ↑${host.outgoing}` : ""}${host.incoming ? ` ↓${host.incoming}` : ""}`;
  const cell = Object.assign(link("hosts", host.name), { className: `host ${flags} ${host.vms ? "" : "empty"}` });
  cell.append(h("small", {}, `${count(host.vms, "VM")}${moves}`), h("small", {}, flags));
  return cell;
}

/** @param {Schemas["Host"][]} all */
export function racks(all) {
  if (!all.length) return note("No host. rackferry setup prints the line that adds one.");
  const names = [...new Set(all.map((host) => host.rack))].sort(naturally);
  return box("racks", names.map((rack) => {
    const hosts = all.filter((host) => host.rack === rack);
    const free = hosts.reduce((sum, host) => sum + (host.connected ? host.memory_free_bytes : 0), 0);
    return box("card rack",
      box("row", h("h3", {}, rack), placeActions(rack, hosts)),
      h("span", {}, `${count(hosts.reduce((sum, host) => sum + host.vms, 0), "VM")} · ${bytes(free)} free`),
      box("hosts", hosts.map(hostCell)));
  }));
}
