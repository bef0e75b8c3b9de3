// The usage of namespaces over time, as a chart and a table.

/** @import { Session } from "../session.js" */
/** @import { Measure, UsageRecord, UsageReport } from "../types.js" */
/** @import { Column } from "../widgets.js" */
import { MAX_SERIES, stackedColumns } from "../chart.js";
import { h, update } from "../dom.js";
import { amount, message, number, ownerName } from "../format.js";
import { Repeater } from "../tasks.js";
import { empty, field, rowName, table } from "../widgets.js";

const HOUR = 3_600_000;
const DAY = 24 * HOUR;
const GIB_HOUR = 3600 * 2 ** 30;
const PAUSE = 30_000;
/** No further page is read after this many records. */
const MAX_RECORDS = 100_000;
const MAX_ROWS = 100;

/** @type {{ key: Measure, title: string, unit: number }[]} */
const MEASURES = [
    { key: "sandbox_seconds", title: "Sandbox hours", unit: 3600 },
    { key: "cpu_seconds", title: "CPU hours", unit: 3600 },
    { key: "memory_byte_seconds", title: "Memory GiB-hours", unit: GIB_HOUR },
    { key: "storage_byte_seconds", title: "Storage GiB-hours", unit: GIB_HOUR },
];

/** @typedef {{ start: number, end: number, step: number }} Period In milliseconds. */
/** @typedef {(typeof MEASURES)[number]} Shown */
/** @typedef {[name: string, records: UsageRecord[]]} Group */

/** @type {Record<string, () => Period>} */
const PERIODS = {
    "This month": () => month(0),
    "Last month": () => month(-1),
    "Last 24 hours": () => latest(24, HOUR),
    "Last 7 days": () => latest(7, DAY),
    "Last 90 days": () => latest(90, DAY),
};

/** @param {number} offset */
function month(offset) {
    const now = new Date();
    const [start, end] = [0, 1].map((next) =>
        Date.UTC(now.getUTCFullYear(), now.getUTCMonth() + offset + next),
    );
    return { start, end, step: DAY };
}

/** @param {number} count @param {number} step */
function latest(count, step) {
    const end = Math.ceil(Date.now() / step) * step;
    return { start: end - count * step, end, step };
}

/** @param {string[]} titles */
const choice = (titles) => h("select", {}, ...titles.map((title) => h("option", {}, title)));
/** @param {number | string} time */
const utc = (time) => new Date(time).toISOString();
/** @param {string} time */
const minute = (time) => utc(time).slice(0, 16).replace("T", " ");
/** @param {UsageRecord[]} records @param {Shown} measure */
const sum = (records, { key, unit }) => records.reduce((total, record) => total + record[key], 0) / unit;

/** @param {Session} session @param {AbortSignal} signal */
export function usagePage({ api, seesFleet }, signal) {
    const periods = choice(Object.keys(PERIODS));
    const measures = choice(MEASURES.map(({ title }) => title));
    const grouping = choice(["Namespace", "Owner"]);
    const search = h("input", { type: "search", placeholder: "All" });
    const error = h("p", { class: "error", role: "alert" });
    const [chart, rows] = [h("div", {}, empty("Loading…")), h("div")];
    const coverage = h("span", { class: "muted", role: "status" });
    /** @type {{ period: Period, report: UsageReport } | undefined} */
    let loaded;

    const draw = () => {
        if (!loaded) return;
        const { period, report } = loaded;
        const [measure, wanted] = [MEASURES[measures.selectedIndex], search.value.trim().toLowerCase()];
        const groups = largestFirst(report.records, measure).filter(([name]) =>
            name.toLowerCase().includes(wanted),
        );
        chart.replaceChildren(
            groups.length ? chartOf(groups, period, measure) : empty("No usage in this period."),
        );
        update(rows, groups.length > 0 && tableOf(groups.slice(0, MAX_ROWS), measure));
        update(
            coverage,
            report.since !== report.until && `From ${minute(report.since)} to ${minute(report.until)} UTC.`,
            groups.length > MAX_ROWS && ` The largest ${MAX_ROWS} of ${number(groups.length)} are listed.`,
            report.next_page_token && ` Only the first ${number(report.records.length)} records are loaded.`,
        );
    };
    /** @param {AbortSignal} run */
    const load = async (run) => {
        const period = PERIODS[periods.value]();
        const [since, until] = [utc(period.start), period.end > Date.now() ? "" : utc(period.end)];
        const step = period.step === HOUR ? "hour" : "day";
        const by_owner = grouping.value === "Owner" || "";
        const query = { namespace: "*", since, until, step, by_owner };
        /** @param {string} page_token @returns {Promise<UsageReport>} */
        const read = (page_token) => api.call("usage", { query: { ...query, page_token }, signal: run });
        let report = await read("");
        while (report.next_page_token && report.records.length < MAX_RECORDS) {
            const next = await read(report.next_page_token);
            report = { ...next, records: report.records.concat(next.records) };
        }
        loaded = { period, report };
        update(error);
        draw();
    };
    /** @param {unknown} why */
    const failed = (why) => {
        if (!loaded) update(chart);
        update(error, message(why));
    };
    const loader = new Repeater(load, { pause: PAUSE, signal, failed });
    for (const control of [periods, grouping]) control.addEventListener("change", () => loader.restart());
    for (const control of [measures, search]) control.addEventListener("input", draw);
    const fields = [
        field("Period", periods),
        field("Measure", measures),
        field("Group by", grouping),
        seesFleet && field("Namespace", search),
    ];
    const filters = h("div", { class: "filters", role: "search" }, fields);
    return [
        h("header", {}, h("h1", {}, "Usage")),
        h("div", { class: "card" }, filters, error, chart, rows, h("footer", {}, coverage)),
    ];
}

/** The records of each namespace or owner. @param {UsageRecord[]} records @param {Shown} measure */
function largestFirst(records, measure) {
    /** @param {UsageRecord} record */
    const nameOf = ({ namespace, owner }) => (owner ? `${namespace} / ${ownerName(owner)}` : namespace);
    const groups = [...Map.groupBy(records, nameOf)];
    return groups.sort(([, a], [, b]) => sum(b, measure) - sum(a, measure));
}

/** @param {Group[]} groups @param {Period} period @param {Shown} measure */
function chartOf(groups, { start, end, step }, measure) {
    const shown = [...groups];
    if (shown.length > MAX_SERIES) {
        const rest = shown.splice(MAX_SERIES - 1);
        shown.push([`${number(rest.length)} others`, rest.flatMap(([, records]) => records)]);
    }
    const times = Array.from({ length: (end - start) / step }, (_, index) => start + index * step);
    const series = shown.map(([name, records]) => {
        const byTime = Map.groupBy(
            records,
            ({ start_time }) => Math.floor(Date.parse(start_time) / step) * step,
        );
        return { name, values: times.map((time) => sum(byTime.get(time) ?? [], measure)) };
    });
    const days = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", timeZone: "UTC" });
    const labels = times.map((time) => (step === HOUR ? utc(time).slice(11, 16) : days.format(time)));
    return stackedColumns(`${measure.title} per ${step === HOUR ? "hour" : "day"}`, labels, series);
}

/** @param {Group[]} groups @param {Shown} chosen */
function tableOf(groups, chosen) {
    /** @type {Column<Group>[]} */
    const amounts = MEASURES.map((measure) => [
        measure.title,
        ([, records]) => amount(sum(records, measure)),
        measure === chosen ? "number" : "number optional",
    ]);
    const title = groups[0][1][0].owner ? "Namespace and owner" : "Namespace";
    return table(groups, ([name]) => name, [[title, ([name]) => rowName(name), "wrap"], ...amounts]);
}
