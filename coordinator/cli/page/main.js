// Draws the screen that the address names, once per second.

import { action, evacuate, session } from "./actions.js";
import { Refused, get, keepToken } from "./api.js";
import { box, byId, h, patch } from "./dom.js";
import { date } from "./format.js";
import { silentHosts, state } from "./parts.js";
import { SCREENS } from "./screens.js";

const PACE_MS = 1000;
const TABS = { "": "Overview", evacuations: "Evacuations", vms: "VMs", links: "Links", events: "Events" };
/** By HTTP status: why the site is unknown. */
const OUTAGES = new Map([
  [0, "The dashboard does not answer."],
  [401, "This page has no valid token."],
  [503, "No coordinator answers. Trying again."],
]);

const main = byId("main");
let [turn, timer, drawnAt, drawnPath] = [0, 0, 0, ""];

/** @param {string} kind @param {boolean} isLive */
function drawHeader(kind, isLive) {
  const tabs = Object.entries(TABS).map(([path, name]) => h("a", { href: `#/${path}`, ariaCurrent: path === kind ? "page" : null }, name));
  patch(byId("header"), [...box("",
    h("strong", {}, "Rackferry"),
    h("nav", {}, tabs),
    h("small", {}, isLive ? state("live") : state("away", "not live"), h("span", { className: "caller" }, ` ${[...new Set(session.caller?.split(" "))].join(" ")}`)),
    isLive && action("Evacuate…", "", evacuate),
  ).childNodes]);
}

/** @param {unknown} error */
function drawError(error) {
  const outage = error instanceof Refused && OUTAGES.get(error.status);
  const message = error instanceof Error ? error.message : String(error);
  const age = main.hasChildNodes() && drawnAt ? ` The grey view is from ${date(drawnAt)}.` : "";
  patch(byId("alert"), [box("", h("strong", {}, outage || message), age, outage && h("small", {}, message))]);
  main.inert = Boolean(outage);
}

async function refresh() {
  const own = ++turn;
  clearTimeout(timer);
  keepToken();
  const [path, query] = location.hash.slice(2).split("?");
  const [kind, name] = path.split("/");
  const load = async () => {
    const screen = SCREENS.get(name ? `${kind}/` : kind);
    if (!screen) throw new Error("There is no such page.");
    const parameters = Object.fromEntries(new URLSearchParams(query));
    const [draw, caller, silent] = await Promise.all([screen(parameters, decodeURIComponent(name ?? "")), get("/session"), get("/silent-hosts")]);
    Object.assign(session, caller);
    return () => [silentHosts(silent), ...draw()];
  };
  const start = performance.now();
  const [loaded] = await Promise.allSettled([load()]);
  // The answer for an earlier address may come last.
  if (own !== turn) return;
  if (!document.hidden) timer = setTimeout(refresh, PACE_MS);
  if (path !== drawnPath) {
    main.replaceChildren();
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
    drawnPath = path;
  }
  if (loaded.status === "fulfilled") {
    // Absent parts keep their place, so that those after them are not rebuilt.
    patch(main, loaded.value().map((part) => (part instanceof Node ? part : new Comment())));
    byId("alert").replaceChildren();
    [main.inert, drawnAt] = [false, Date.now()];
  } else {
    drawError(loaded.reason);
  }
  main.classList.toggle("stale", loaded.status === "rejected");
  drawHeader(kind, loaded.status === "fulfilled");
  // After the paint; the browser's profiler and the benchmark read it.
  requestAnimationFrame(() => setTimeout(() => {
    performance.clearMeasures("update");
    performance.measure("update", { start });
  }));
}

addEventListener("hashchange", refresh);
document.addEventListener("visibilitychange", refresh);
refresh();
