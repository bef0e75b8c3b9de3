// Charts: stacked columns, and a value over time.

import { h } from "./dom.js";
import { amount, clock } from "./format.js";

/** How many series the style sheet has colours for. The last one is grey. */
export const MAX_SERIES = 6;
const MAX_LABELS = 8;

/**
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

/**
 * Each value holds since the time before its own.
 * @param {string} title
 * @param {string} current
 * @param {string[]} times In ascending order.
 * @param {number[]} values
 */
export function timeline(title, current, times, values) {
    const ticks = ticksUpTo(Math.max(...values, 0.1)).filter((_, index) => index % 2 === 0);
    const ends = [times[0], times[times.length - 1]];
    const [first, last] = ends.map(Date.parse);
    const xs = [
        0,
        ...times.map((time) => (last > first ? (100 * (Date.parse(time) - first)) / (last - first) : 100)),
    ];
    const points = values.flatMap((value, index) =>
        [xs[index], xs[index + 1]].map((x) => `${x}% ${100 - (100 * value) / ticks[0]}%`),
    );
    const area = h("div", { style: `clip-path: polygon(0 100%, ${points.join()}, 100% 100%)` });
    return h(
        "figure",
        { class: "chart timeline" },
        h(
            "div",
            { class: "scale", "aria-hidden": "true" },
            ...ticks.map((tick) => h("span", {}, amount(tick))),
        ),
        h(
            "div",
            { class: "columns", role: "img", "aria-label": title },
            area,
            ...ends.map((time) => h("span", {}, clock(time))),
        ),
        h("figcaption", {}, h("strong", {}, title), current),
    );
}

/** Five round values from at least `most` down to 0. @param {number} most */
function ticksUpTo(most) {
    const power = 10 ** Math.floor(Math.log10(most / 4));
    const step = power * ([1, 1.5, 2, 2.5, 3, 4, 5, 6, 8].find((factor) => 4 * factor * power >= most) ?? 10);
    return [4, 3, 2, 1, 0].map((count) => count * step);
}
