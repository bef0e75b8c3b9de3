// Formats values for people.

/** @param {number} value */
export const number = (value) => value.toLocaleString("en");

/** @param {number} value @param {string} noun @param {string} plural */
export const count = (value, noun, plural = `${noun}${noun.endsWith("x") ? "es" : "s"}`) =>
    `${number(value)} ${value === 1 ? noun : plural}`;

/** @param {number} value */
const rounded = (value) => number(Math.round(value * 10) / 10);

/** Three significant digits, or all of the whole ones. @param {number} value */
export const amount = (value) =>
    value < 1000 ? value.toLocaleString("en", { maximumSignificantDigits: 3 }) : number(Math.round(value));

/** @param {number} millis */
export const cpus = (millis) => number(millis < 100 ? millis / 1000 : Math.round(millis / 10) / 100);

/**
 * One or more sizes in the unit of the last, such as "0.5 / 8 GiB".
 * @param {number[]} values
 */
export function bytes(...values) {
    const power = Math.min(4, Math.floor(Math.log2(values.at(-1) || 1) / 10));
    return `${values.map((value) => rounded(value / 1024 ** power)).join(" / ")} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
    const whole = Math.max(0, Math.floor(seconds));
    if (whole < 60) return `${whole}s`;
    if (whole < 3600) return `${Math.floor(whole / 60)}m`;
    if (whole < 86400) return `${Math.floor(whole / 3600)}h ${Math.floor(whole / 60) % 60}m`;
    return `${Math.floor(whole / 86400)}d ${Math.floor(whole / 3600) % 24}h`;
}

/** @param {string | null} time */
export const age = (time) => (time ? duration((Date.now() - Date.parse(time)) / 1000) : "");

/**
 * The local time of day, with the date unless it is today, and with the year unless it is this one.
 * @param {string} time
 */
export function clock(time) {
    const date = new Date(time);
    const ofDay = date.toLocaleTimeString("en-GB");
    if (date.toDateString() === new Date().toDateString()) return ofDay;
    const year = date.getFullYear() === new Date().getFullYear() ? undefined : "numeric";
    return `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short", year })} ${ofDay}`;
}

/**
 * Turns "sandbox_running" into "Sandbox running".
 * @param {string} name
 */
export const words = (name) => sentence(name.replace(/[_-]/g, " "));

/** @param {string} text */
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** The first three names, and how many more there are. @param {string[]} names @param {number} total */
export const some = (names, total = names.length) =>
    names.slice(0, 3).join(", ") + (total > 3 ? ` and ${number(total - 3)} more` : "");

/** @param {unknown} error */
export const message = (error) => sentence(error instanceof Error ? error.message : String(error));

/** Quotes a program and its arguments for a shell. @param {string[]} command */
export const commandLine = (command) =>
    command
        .map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`))
        .join(" ");

/** An owner's name, or else its ID. @param {{ id: string, name: string } | null | undefined} owner */
export const ownerName = (owner) => owner?.name || owner?.id || "";
