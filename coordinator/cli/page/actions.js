// What the operator can do, and the questions before it.

import { call, post } from "./api.js";
import { box, byId, h } from "./dom.js";
import { count } from "./format.js";

/** @import { Schemas } from "./api.js" */
/** @import { Child } from "./dom.js" */

const NOTICE_MS = 8000;

/** @type {Schemas["Session"]} */
export const session = { caller: null, may_operate: false, may_administer: false };

/** @param {unknown} error */
const explain = (error) => (error instanceof Error ? error.message : String(error));

/** @param {string} text */
function notify(text) {
  const node = document.createTextNode(text);
  byId("notice").replaceChildren(node);
  setTimeout(() => node.remove(), NOTICE_MS);
}

/** @param {string} label @param {string} subject @param {(subject: string) => unknown} act */
export function button(label, subject, act) {
  const onclick = () => Promise.resolve(act(subject)).catch((error) => notify(explain(error)));
  const ariaLabel = `${label.replace("…", "")} ${subject}`.trim();
  return h("button", { id: encodeURIComponent(ariaLabel), ariaLabel, onclick }, label);
}

/** A button that viewers do not get. @param {Parameters<typeof button>} parts */
export const action = (...parts) => session.may_operate && button(...parts);

/** @param {string} label @param {string} name @param {Partial<Pick<HTMLInputElement, "value" | "required" | "placeholder" | "type" | "min">>} more */
const field = (label, name, more = {}) => h("label", {}, label, h("input", { name, ...more }));

/** @param {string} label @param {string} name */
const choice = (label, name) => h("label", {}, h("input", { name, type: "checkbox" }), ` ${label}`);

/** The first option leaves the choice to the policies. @param {string} label @param {string} name @param {[string, string][]} options */
const menu = (label, name, options) => h("label", {}, label,
  h("select", { name }, h("option", { value: "" }, "as the policies of the inventory say"), options.map(([value, text]) => h("option", { value }, text))));

/** The fields of every dialog that starts migrations. */
const howFields = () => [
  menu("If a VM writes faster than it is copied (--disruption)", "disruption", [
    ["none", "none: leave it on its host"], ["brief", "brief: slow it down, and allow 1 s of downtime"], ["allow", "allow: accept any downtime"]]),
  menu("Post-copy for such a VM (--post-copy)", "post", [["false", "never"], ["true", "allowed: the death of either host then loses the VM"]]),
  choice("Compare all memory while a VM is paused (adds downtime that the forecast omits)", "verify"),
];

/** @typedef {(name: string) => string} Value */

/** @param {Value} value */
const how = (value) => ({ disruption: value("disruption") || null, post_copy: value("post") ? value("post") === "true" : null, verify: Boolean(value("verify")) });

/** The fields that an evacuation shares with its way back. @param {string} limits */
const boundFields = (limits) => [
  field("VMs to leave in place", "exclude"),
  field("Limits of links for this evacuation", "limits", { placeholder: limits }),
  choice("Send the fewest bytes, even if that takes longer", "bytes"),
];

/** @param {Value} value */
const bounds = (value) => ({
  exclude: [value("exclude")].filter(Boolean),
  link_limits: value("limits") ? value("limits").split(",") : [],
  skip_blocked: Boolean(value("skip")),
  prefer_bytes: Boolean(value("bytes")),
});

/**
 * Opens a dialog. It stays open if `submit` fails or returns false. Without fields the focus is on
 * "Back", so that Enter declines, as it does in the terminal.
 * @param {string} title
 * @param {Child[]} content
 * @param {string | null} verb
 * @param {(value: (name: string) => string) => Promise<unknown>} submit
 */
function ask(title, content, verb, submit) {
  const alert = h("p", { role: "alert", className: "no" });
  const confirm = h("button", { className: "primary", hidden: !verb }, verb);
  const back = h("button", { type: /** @type {const} */ ("button"), onclick: () => dialog.close() }, "Back");
  const form = h("form", { autocomplete: "off" }, h("h2", {}, title), content, alert, box("row", back, confirm));
  const dialog = h("dialog", { ariaLabel: title, onclose: () => dialog.remove() }, form);
  back.autofocus = !form.querySelector("input");
  form.onsubmit = async (event) => {
    event.preventDefault();
    [confirm.disabled, alert.textContent] = [true, ""];
    try {
      if ((await submit((name) => String(new FormData(form).get(name) ?? "").trim())) !== false) dialog.close();
    } catch (error) {
      if (dialog.open) alert.textContent = explain(error);
      else notify(explain(error));
    }
    confirm.disabled = false;
  };
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** @param {string} source */
export function evacuate(source) {
  const fields = [
    field("Racks or hosts to empty", "sources", { value: source, required: true }),
    field("Move to", "targets", { placeholder: "all other racks" }),
    field("Only VMs with these labels", "selector", { placeholder: "tier=web,zone!=a" }),
    field("Stop after so many failures", "failures", { type: "number", min: "1", placeholder: "no limit" }),
    choice("Leave VMs behind that cannot move", "skip"),
    h("details", {}, h("summary", {}, "More options"),
      boundFields("core0=10Gbit, core1=40%"),
      field("Downtime to aim for, ms", "downtime", { type: "number", min: "1", placeholder: "by policy, else 300" }),
      howFields(),
      choice("Do not cordon the sources", "open")),
  ];
  const options = ask("Plan an evacuation", fields, "Show the plan", async (value) => {
    const [sources, targets] = ["sources", "targets"].map((name) => [value(name)].filter(Boolean));
    /** @type {Partial<Schemas["Evacuate"]>} */
    const request = {
      sources, targets, ...bounds(value), ...how(value),
      selector: value("selector") || null,
      max_failures: Number(value("failures")),
      max_downtime_ms: Number(value("downtime")) || null,
      no_cordon: Boolean(value("open")),
    };
    /** @type {Schemas["Planned"]} */
    const { text, start } = await post("/plans", request);
    if (!options.open) return true;
    const plan = h("pre", { tabIndex: 0 }, text);
    ask(start ? "Start this evacuation?" : "Some VMs cannot move", [plan], start && "Start", async () => {
      const { id } = await post("/evacuations", start ?? {});
      if (id) location.hash = `#/evacuations/${id}`;
      else notify("There was no VM to move.");
      options.close();
    });
    // The forecast and what cannot move follow the list of VMs.
    plan.scrollTop = plan.scrollHeight;
    return false;
  });
}

/** @param {string} id @param {object} options */
export async function restore(id, options = {}) {
  const [path, request_id] = [`/evacuations/${id}/restore`, crypto.randomUUID()];
  /** @type {Schemas["Planned"]} */
  const { text, blocked } = await post(path, { ...options, validate_only: true });
  const change = h("button", { type: "button", onclick: () => { plan.close(); restoreOptions(id); } }, "Options…");
  const plan = ask(`Bring the VMs of ${id} back?`, [h("pre", { tabIndex: 0 }, text), change], blocked.length ? null : "Start", async () => {
    location.hash = `#/evacuations/${(await post(path, { ...options, request_id })).evacuation.id}`;
  });
}

/** @param {string} id */
function restoreOptions(id) {
  const fields = [choice("Leave VMs behind that cannot move", "skip"), ...boundFields("those of the evacuation"), ...howFields()];
  ask(`Options for bringing the VMs of ${id} back`, fields, "Show the plan", (value) => restore(id, { ...bounds(value), ...how(value) }));
}

/** @param {string} id */
export const pause = (id) => post(`/evacuations/${id}/pause`).then(() => notify(`${id} is paused. Running migrations finish.`));

/** @param {string} id */
export const resume = (id) => post(`/evacuations/${id}/resume`);

/** @param {string} id */
export function cancel(id) {
  const effect = "VMs that have not switched over stay on their hosts, and the cordon of this evacuation is lifted.";
  ask(`Cancel ${id}?`, [h("p", {}, effect)], "Cancel the evacuation", () => post(`/evacuations/${id}/cancel`));
}

/** @param {string} place */
export function cordon(place) {
  const content = [h("p", {}, "It accepts no more VMs. Those that it has keep running."), field("Reason", "reason")];
  ask(`Cordon ${place}`, content, "Cordon", (value) => post("/cordon", { places: [place], reason: value("reason") }));
}

/** @param {string} place */
export async function uncordon(place) {
  /** @type {Schemas["Host"][]} */
  const hosts = await post("/uncordon", { places: [place] });
  const kept = hosts.filter((host) => host.cordoned).map((host) => ` ${host.name} stays cordoned: ${host.cordon?.reason}.`);
  notify(`Uncordoned ${count(hosts.length - kept.length, "host")}.${kept.join("")} An evacuation that is emptying a host goes on until you cancel it.`);
}

/** @param {string} link */
export function limit(link) {
  const input = field("What migrations may use, from now on", "limit", { required: true, placeholder: "40%, 10Gbit or off" });
  const title = link === "all" ? "Limit all links" : `Limit ${link}`;
  ask(title, [input], "Set the limit", (value) => {
    // Error messages show the command line's form, LINK=LIMIT.
    const typed = value("limit");
    return post("/limits", { limits: [typed.includes("=") ? typed : `${link}=${typed}`] });
  });
}

/** @param {string} vm */
export function migrate(vm) {
  ask(`Migrate ${vm}`, [field("Target host", "host", { required: true }), h("details", {}, h("summary", {}, "More options"), howFields())], "Migrate", async (value) => {
    /** @type {Schemas["StartedMigration"]} */
    const { uncordoned_hosts: opened, warnings = [] } = await post("/migrations", { vm, target_host: value("host"), ...how(value) });
    const notes = [...opened.map((host) => `${host} is no longer cordoned.`), ...warnings.map((warning) => `Warning: ${warning}.`)];
    if (notes.length) notify(notes.join(" "));
    location.hash = `#/vms/${encodeURIComponent(vm)}`;
  });
}

/** @param {string} id @param {string} vm */
export function cancelMigration(id, vm) {
  const effect = `${vm} stays on its host, unless it is already switching over. A manager such as Nova may mark its VM as failed.`;
  ask(`Cancel ${id} of ${vm}?`, [h("p", {}, effect)], "Cancel the migration", async () => {
    /** @type {Schemas["Migration"]} */
    const { phase, target_host } = await post(`/migrations/${id}/cancel`);
    if (["switching", "post_copy", "post_copy_paused", "announcing", "done"].includes(phase)) notify(`Too late: the migration of ${vm} to ${target_host} is ${phase}.`);
  });
}

/** @param {string} id @param {string} vm */
export function forceSwitchover(id, vm) {
  const effect = `${vm} is paused once all its memory has been copied, for as long as the rest takes. If its migration allows post-copy, that begins instead.`;
  ask(`Force the switchover of ${vm}?`, [h("p", {}, effect)], "Accept any downtime", () => post(`/migrations/${id}/force-switchover`));
}

/** @param {string} host */
export function recover(host) {
  const content = [
    h("p", {}, `This declares ${host} dead, and boots its VMs from their disks on other hosts. Protected VMs continue from their backups, however old.`),
    h("p", { className: "no" }, "A host that does not answer may still run its VMs. Unless it is off, they may run twice and damage their disks."),
    field("Restart on", "targets", { placeholder: "any rack or host" }),
    choice(`I have powered ${host} off (--force). Otherwise the site's fence program does that.`, "off"),
    field(`Type ${host} to continue`, "host", { required: true }),
    choice("I have made sure that no domain has got other disks while its agent was down (--as-saved).", "saved"),
    choice(`libvirt will not start on ${host} until I have removed its autostart links (--stays-off).`, "stays"),
  ];
  ask(`Restart the VMs of ${host} elsewhere?`, content, "Restart the VMs", async (value) => {
    if (value("host") !== host) throw new Error(`That is not ${host}. Nothing was started.`);
    const words = { force: Boolean(value("off")), as_saved: Boolean(value("saved")), stays_off: Boolean(value("stays")) };
    const asked = { targets: [value("targets")].filter(Boolean), ...words };
    await post(`/hosts/${encodeURIComponent(host)}/recovery`, asked);
  });
}

/** A link could not carry the token. @param {string} id @param {"html" | "csv"} format */
export async function download(id, format) {
  const href = URL.createObjectURL(await (await call(`/evacuations/${id}/report/${format}`)).blob());
  h("a", { href, download: `${id}.${format}` }).click();
  URL.revokeObjectURL(href);
}
