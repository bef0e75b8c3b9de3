// The job queue, and the page of one job with its result.

/** @import { Session } from "../session.js" */
/** @import { Job, JobCase, JobQueue, JobRun } from "../types.js" */
/** @import { Column, Tone } from "../widgets.js" */
import { h, update } from "../dom.js";
import { age, bytes, clock, message, number, words } from "../format.js";
import { jobLink } from "../links.js";
import { Repeater, listPause } from "../tasks.js";
import { badge, card, definitions, empty, muted, table, total } from "../widgets.js";
import { collectionView } from "./collection.js";

/** The routes of jobs are beside /v1. */
const ROUTES = "../sandbox";
const LOADED_JOBS = 500;

/** Other outcomes are bad. @type {Record<string, Tone>} */
const TONES = {
    waiting: "warning",
    running: "busy",
    exited: "neutral",
    accepted: "good",
    partially_accepted: "warning",
    skipped: "neutral",
};

/** @param {string} status */
const statusBadge = (status) => badge(TONES[status] ?? "bad", words(status));
/** @param {Job} job */
const outcomeOf = ({ status, summary }) => (status === "exited" && summary ? summary.verdict : status);
/** @param {Job} job */
const scoreOf = ({ summary }) => summary && `${number(summary.accepted)} of ${number(summary.total)}`;
/** @param {number | null} time */
const seconds = (time) => time !== null && `${time.toFixed(3)} s`;
/** @param {JobRun} run */
const memoryOf = ({ peak_memory_bytes }) => peak_memory_bytes !== null && bytes(peak_memory_bytes);
/** @param {JobRun} run */
const exitOf = ({ signal, exit_code }) => (signal ? `Signal ${signal}` : exit_code?.toString());

/** @type {Column<JobRun>[]} */
const RUN_COLUMNS = [
    ["Exit", (run) => exitOf(run) || "–", "number optional"],
    ["CPU time", ({ cpu_time }) => seconds(cpu_time) || "–", "number optional"],
    ["Wall time", ({ wall_time }) => seconds(wall_time) || "–", "number optional"],
    ["Memory", (run) => memoryOf(run) || "–", "number optional"],
];

/** @param {Session} session @param {AbortSignal} signal */
export function jobsPage({ api, seesFleet, mayAct }, signal) {
    const totals = h("dl", { class: "totals" });
    const { elements, show, failed } = collectionView({
        title: "Jobs",
        command: "judge",
        key: (/** @type {Job} */ { id }) => id,
        searched: (job) => [job.id, job.namespace, job.tag, words(outcomeOf(job))],
        columns: [
            ["ID", ({ id }) => h("a", { href: jobLink(id), title: id }, h("code", {}, id.slice(-8)))],
            seesFleet && ["Namespace", ({ namespace }) => namespace, "optional"],
            ["Status", (job) => statusBadge(outcomeOf(job))],
            ["Tag", ({ tag }) => tag, "wrap optional"],
            ["Accepted", (job) => scoreOf(job) || "–", "number optional"],
            ...RUN_COLUMNS,
            ["Age", ({ create_time }) => age(create_time), "number"],
        ],
    });
    let size = 0;
    /** @param {AbortSignal} run */
    const load = async (run) => {
        /** @type {JobQueue} */
        const queue = await api.call(`${ROUTES}/status`, { query: { namespace: "*" }, signal: run });
        const query = { namespace: "*", limit: LOADED_JOBS };
        /** @type {{ jobs: Job[], total: number } | undefined} */
        const list = mayAct ? await api.call(`${ROUTES}/jobs`, { query, signal: run }) : undefined;
        update(
            totals,
            total("Waiting", queue.waiting_count),
            total("Running", queue.processing_count),
            total("Free slots", queue.available_count, `of ${number(queue.capacity)}`),
            total("All jobs", list?.total),
        );
        size = list?.jobs.length ?? 0;
        show(list?.jobs, list && list.total > size);
    };
    new Repeater(load, { pause: () => listPause(size), signal, failed });
    const [header, jobs] = elements;
    return [header, totals, mayAct ? jobs : h("div", { class: "card" }, empty("A viewer cannot read jobs."))];
}

/** @param {Session} session @param {string} id @param {AbortSignal} signal */
export function jobPage({ api }, id, signal) {
    const heading = h("h1", {}, h("a", { href: "#/jobs" }, "Jobs"), muted(" / "), id.slice(-8));
    const status = h("span");
    const error = h("p", { class: "error", role: "alert" });
    const body = h("div", { class: "page" });
    let isFinished = false;
    /** @param {AbortSignal} run */
    const load = async (run) => {
        if (isFinished) return;
        /** @type {Job} */
        const job = await api.call(`${ROUTES}/jobs/${id}`, { query: { brief: true }, signal: run });
        isFinished = job.finish_time !== null;
        const outputs = [...(job.compile ? outputsOf(job.compile, "Compiler's ") : []), ...outputsOf(job)];
        update(status, statusBadge(outcomeOf(job)));
        update(error);
        update(
            body,
            h("p", { class: "summary lines" }, job.reason || job.compile?.message),
            h(
                "div",
                { class: "split" },
                card("Details", h("dl", { class: "details" }, detailsOf(job))),
                card("Output", outputs.length > 0 ? outputs : empty(`No output${isFinished ? "" : " yet"}.`)),
            ),
            job.cases.length > 0 && card("Cases", caseTable(job.cases)),
        );
    };
    new Repeater(load, { pause: 1000, signal, failed: (why) => update(error, message(why)) });
    return [h("header", {}, h("div", { class: "title" }, heading, status)), error, body];
}

/** @param {Job} job */
function detailsOf(job) {
    return definitions([
        ["ID", h("code", {}, job.id)],
        ["Namespace", job.namespace],
        ["Tag", job.tag],
        ["Accepted", scoreOf(job)],
        [
            "Score",
            [job.summary?.score, job.summary?.max_score]
                .filter((points) => points !== undefined)
                .join(" of "),
        ],
        ["Exit", exitOf(job)],
        ["Compile time", job.compile && seconds(job.compile.wall_time)],
        ["CPU time", seconds(job.cpu_time)],
        ["Wall time", seconds(job.wall_time)],
        ["Memory", memoryOf(job)],
        ["Created", clock(job.create_time)],
        ["Expires", job.expire_time && clock(job.expire_time)],
    ]);
}

/** The streams that are not empty, and the collected files. @param {JobRun} run */
function outputsOf(run, prefix = "") {
    const streams = [
        { name: "stdout", text: run.stdout, truncated: run.stdout_truncated },
        { name: "stderr", text: run.stderr, truncated: run.stderr_truncated },
    ].filter(({ text, truncated }) => text || truncated);
    const files = Object.entries(run.files).map(([path, file]) => ({ name: `File ${path}`, ...file }));
    return [...streams, ...files].map(({ name, text = "[binary data]", truncated }) =>
        h(
            "figure",
            { class: "stream" },
            h("figcaption", { class: "muted" }, prefix, name, truncated && " (truncated)"),
            h("pre", { class: "output", tabindex: 0 }, text),
        ),
    );
}

/** @param {JobCase[]} cases */
function caseTable(cases) {
    /** @param {JobCase} run */
    const details = (run) => {
        const outputs = outputsOf(run);
        if (outputs.length === 0) return run.message;
        return h("details", {}, h("summary", {}, run.message || muted("Output")), outputs);
    };
    const rows = cases.map((run, index) => ({ ...run, position: number(index + 1) }));
    return table(rows, ({ position }) => position, [
        ["Case", ({ position }) => position],
        ["Status", ({ status }) => statusBadge(status)],
        ["Details", details, "wrap"],
        ...RUN_COLUMNS,
    ]);
}
