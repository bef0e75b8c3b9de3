// A sandbox's commands, cells, file operations and refused connections, the newest first.

/** @import { Api } from "../../api.js" */
/** @import { Activity, ActivityEntry, Sandbox } from "../../types.js" */
/** @import { Tone } from "../../widgets.js" */
import { sandboxPath } from "../../api.js";
import { h } from "../../dom.js";
import { amount, bytes, clock, duration, words } from "../../format.js";
import { pager } from "../../pager.js";
import { Repeater, listPause } from "../../tasks.js";
import { badge, checkbox, empty, muted } from "../../widgets.js";

/** @type {Record<string, Tone>} */
const TONES = { running: "busy", succeeded: "good", failed: "bad", interrupted: "warning" };
/** The milliseconds between two reads for a sandbox that does not run. */
const QUIET_PAUSE = 30_000;

/** @param {Api} api @param {string} id @param {AbortSignal} signal */
export function activityPanel(api, id, signal) {
    /** @type {Activity} */
    let activity = { entries: [], truncated: false, warnings: [] };
    let phase = "";
    const onlyFailures = h("input");
    const list = pager({
        name: "entries",
        none: () =>
            empty(
                onlyFailures.checked ? "No failures." : "No commands, cells or file operations are recorded.",
            ),
        searched: (/** @type {ActivityEntry} */ { kind, subject, output, error }) => [
            kind ?? "",
            subject,
            output,
            error,
        ],
        render: (entries) => entries.map(entryOf),
    });
    list.filters.append(checkbox("Only failures", onlyFailures));

    const draw = () => {
        const entries = activity.entries.filter(({ status }) => !onlyFailures.checked || status === "failed");
        list.show(entries.reverse(), activity.truncated ? "older entries may have been dropped" : "");
        if (activity.warnings.length > 0) list.failed(activity.warnings.join("; "));
    };
    onlyFailures.addEventListener("change", draw);

    /** @param {AbortSignal} run */
    const read = async (run) => {
        if (!phase || !list.filters.checkVisibility()) return;
        activity = await api.call(sandboxPath(id, "activity"), { signal: run });
        draw();
    };
    const pause = () => (phase === "running" ? listPause(activity.entries.length) : QUIET_PAUSE);
    const reader = new Repeater(read, { pause, signal, failed: list.failed });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        if (sandbox.phase !== phase) reader.hurry();
        phase = sandbox.phase;
    };
    return { elements: list.elements, opened: () => reader.hurry(), show };
}

/** A failure has another key, so that it opens. @param {ActivityEntry} entry */
function entryOf(entry) {
    const { id, kind, status, start_time, subject, output, output_truncated, error } = entry;
    const hasFailed = status === "failed";
    const summary = h(
        "summary",
        {},
        h("time", { datetime: start_time, title: start_time, class: "muted" }, clock(start_time)),
        muted(kind === "sftp" ? "SFTP" : words(kind ?? "")),
        h("code", {}, subject.trim()),
        badge(TONES[status ?? ""] ?? "neutral", resultOf(entry)),
        h("span", { class: "muted number" }, entry.duration !== null && took(entry.duration)),
    );
    return h(
        "details",
        { class: "entry", "data-key": `${id} ${hasFailed}`, open: hasFailed },
        summary,
        output &&
            h(
                "pre",
                { class: "output" },
                h("span", {}, output_truncated && "[earlier output is omitted]\n", output),
            ),
        error && h("p", { class: "error" }, error),
        !output &&
            !error &&
            h(
                "p",
                { class: "muted" },
                status === "running" || status === "detached"
                    ? "Its output appears when it ends."
                    : "No output is recorded.",
            ),
    );
}

/** @param {ActivityEntry} entry */
function resultOf({ kind, status, exit_code, size_bytes }) {
    if (exit_code !== null) return `Exit code ${exit_code}`;
    if (kind === "connection") return "Refused";
    const isTransfer = ["upload", "download", "sftp"].includes(kind ?? "");
    return status === "succeeded" && isTransfer ? bytes(size_bytes) : words(status ?? "");
}

/** @param {number} seconds */
function took(seconds) {
    if (seconds >= 3600) return duration(seconds);
    return seconds < 1 ? `${Math.ceil(seconds * 1000)} ms` : `${amount(seconds)} s`;
}
