// The elements that several pages use.

/** @import { Child } from "./dom.js" */
import { h } from "./dom.js";
import { number, words } from "./format.js";

/** @typedef {"good" | "busy" | "warning" | "bad" | "neutral"} Tone */

/** @type {Record<string, Tone>} */
export const PHASES = {
    running: "good",
    pending: "warning",
    allocated: "busy",
    suspended: "neutral",
    stopping: "busy",
    stopped: "neutral",
    exited: "neutral",
    failed: "bad",
    lost: "bad",
    terminating: "busy",
};

/** A state, as a word with a shape and a colour. @param {Tone} tone @param {string} text */
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

/** @param {string} phase */
export const phaseBadge = (phase) => badge(PHASES[phase] ?? "neutral", words(phase));

/** @param {string} text */
export const muted = (text) => h("span", { class: "muted" }, text);

/** @param {string} text */
export const rowName = (text) => h("strong", {}, text);

/** One line of limited width. @param {string} text */
export const clipped = (text) => h("span", { class: "clip", title: text }, text);

/** One line of code for each item, or false if there is none. @param {string[]} items */
export const lines = (items) => items.length > 0 && items.map((item) => h("code", { class: "line" }, item));

/** The first digits of a digest. @param {string} text */
export const digest = (text) =>
    text ? h("code", { title: text }, text.replace("sha256:", "").slice(0, 12)) : "–";

/** The rows of a description list that have a value. @param {[string, Child | Child[]][]} rows */
export const definitions = (rows) =>
    rows
        .filter(([, value]) => value)
        .map(([name, value]) => h("div", { "data-key": name }, h("dt", {}, name), h("dd", {}, value)));

/** @param {(Child | Child[])[]} content */
export const empty = (...content) => h("p", { class: "empty" }, ...content);

/** @param {Record<string, string>} labels */
export const chips = (labels) =>
    h(
        "span",
        { class: "chips" },
        Object.entries(labels).map(([key, value]) =>
            h("code", { title: `${key}=${value}` }, `${key}=${value}`),
        ),
    );

/** @param {string} text @param {() => void} clicked @param {string} [kind] */
export function button(text, clicked, kind) {
    const element = h("button", { type: "button", class: kind }, text);
    element.addEventListener("click", clicked);
    return element;
}

/**
 * Reports clicks on the buttons inside an element that have a `value`. Unlike `button`, those can pass through `update`.
 * @param {HTMLElement} element @param {(value: string) => void} chosen
 */
export function onChoice(element, chosen) {
    element.addEventListener("click", ({ target }) => {
        if (target instanceof HTMLButtonElement && target.value) chosen(target.value);
    });
}

/** An input that the browser does not correct. @param {Record<string, string | boolean>} attributes */
export const textInput = (attributes) =>
    h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes });

/** @param {string} label @param {HTMLInputElement} input */
export const checkbox = (label, input) =>
    h("label", { class: "check" }, Object.assign(input, { type: "checkbox" }), label);

let fields = 0;

/** @param {string} label @param {HTMLElement} control */
export function field(label, control) {
    control.id = `field-${++fields}`;
    return h("div", { class: "field" }, h("label", { for: control.id }, label), control);
}

/** @param {string} title @param {Child | Child[]} body @param {Child[]} tools Shown beside the title. */
export const card = (title, body, ...tools) =>
    h("section", { class: "card", "aria-label": title }, h("header", {}, h("h2", {}, title), tools), body);

/** A large number. @param {string} title @param {number | undefined} value */
export const total = (title, value, note = "") =>
    h(
        "div",
        { class: "card" },
        h("dt", {}, title),
        h("dd", {}, value === undefined ? "–" : number(value), " ", muted(note)),
    );

/**
 * A column's classes are `number` (aligned right), `wrap` (takes the remaining width) and `optional` (hidden on phones).
 * @template Row
 * @typedef {[title: string, cell: (row: Row) => Child | Child[], classes?: string]} Column
 */

/**
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string} key
 * @param {(Column<Row> | false)[]} columns
 */
export function table(rows, key, columns) {
    const shown = columns.filter((column) => column !== false);
    const head = h(
        "tr",
        {},
        shown.map(([title, , classes]) => h("th", { scope: "col", class: classes }, title)),
    );
    const body = rows.map((row) =>
        h(
            "tr",
            { "data-key": key(row) },
            shown.map(([, cell, classes]) => h("td", { class: classes }, cell(row))),
        ),
    );
    return h("div", { class: "scroll" }, h("table", {}, h("thead", {}, head), h("tbody", {}, body)));
}
