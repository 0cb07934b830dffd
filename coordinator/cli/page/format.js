// Figures as text. What is not known is a dash.

/** @typedef {number | null | undefined} Figure */

/** @param {number} value @param {number} base @param {string[]} units */
function scaled(value, base, units) {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / Math.log2(base) + 1e-9), units.length - 1);
  return `${Number((value / base ** power).toFixed(1))} ${units[power]}`;
}

/** @param {Figure} count */
export const bytes = (count) => (count == null ? "–" : scaled(count, 1024, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]));

/** @param {Figure} bytesPerSecond */
export const rate = (bytesPerSecond) =>
  bytesPerSecond == null ? "–" : scaled(bytesPerSecond * 8, 1000, ["bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"]);

/** @param {Figure} ms */
export function duration(ms) {
  if (ms == null) return "–";
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60_000) return `${(Math.floor(ms / 100) / 10).toFixed(1)} s`;
  const minutes = Math.floor(ms / 60_000);
  return minutes < 60 ? `${minutes} min ${Math.floor(ms / 1000) % 60} s` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

/** In UTC, like the command line. @param {Figure} unixMs */
export const date = (unixMs) => (unixMs ? `${new Date(unixMs).toISOString().slice(0, 19).replace("T", " ")} UTC` : "–");

/** @param {number} number @param {string} noun */
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

/**
 * Against stock QEMU, with disks if its bytes for them are known. Greetings alone are no loss.
 * @param {{stock_bytes: number, memory_wire_bytes: number, disk_stock_bytes: number, disk_wire_bytes: number} | null} saving
 */
export function saved(saving) {
  if (!saving) return "–";
  const stock = saving.stock_bytes + saving.disk_stock_bytes;
  const sent = saving.memory_wire_bytes + (saving.disk_stock_bytes ? saving.disk_wire_bytes : 0);
  return stock && stock >= Math.min(sent, 2 ** 20) ? `${Math.round(100 * (1 - sent / stock))} %` : "–";
}

/** @param {{deduplication_bytes: number, compression_bytes: number}} saving */
export const savedBy = (saving) => `${bytes(saving.deduplication_bytes)} by deduplication, ${bytes(saving.compression_bytes)} by compression`;
