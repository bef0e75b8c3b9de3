// A chart of stacked columns.

import { h } from "./dom.js";
import { amount } from "./format.js";

/** How many series the style sheet has colours for. The last one is grey. */
export const MAX_SERIES = 6;
const MAX_LABELS = 8;

/**
 * The result has styles that `update` cannot copy, because the content security policy forbids style attributes.
 * @param {string} title
 * @param {string[]} labels One for each column.
 * @param {{ name: string, values: number[] }[]} series
 */
export function stackedColumns(title, labels, series) {
    const totals = labels.map((_, column) => series.reduce((sum, { values }) => sum + values[column], 0));
    const ticks = ticksUpTo(Math.max(...totals) || 1);
    const labelEvery = Math.ceil(labels.length / MAX_LABELS);
    const columns = labels.map((label, column) => {
        const parts = series.map(({ name, values }, index) => {
            const value = values[column];
            const part = h("div", { class: `series-${index}`, title: `${name}, ${label}: ${amount(value)}` });
            part.style.height = `${(100 * value) / ticks[0]}%`;
            return value > 0 && part;
        });
        const classes = column % (2 * labelEvery) !== 0 && "optional";
        return h("div", {}, parts, column % labelEvery === 0 && h("span", { class: classes }, label));
    });
    const scale = ticks.map((tick) => h("span", {}, amount(tick)));
    const legend = series.map(({ name }, index) => h("span", { class: `series-${index}` }, name));
    return h(
        "figure",
        { class: "chart" },
        h("div", { class: "scale", "aria-hidden": "true" }, scale),
        h("div", { class: "columns", role: "img", "aria-label": title }, columns),
        h("figcaption", {}, h("strong", {}, title), legend),
    );
}

/** Five round values from at least `most` down to 0. @param {number} most */
function ticksUpTo(most) {
    const power = 10 ** Math.floor(Math.log10(most / 4));
    const step = power * ([1, 1.5, 2, 2.5, 3, 4, 5, 6, 8].find((factor) => 4 * factor * power >= most) ?? 10);
    return [4, 3, 2, 1, 0].map((count) => count * step);
}
