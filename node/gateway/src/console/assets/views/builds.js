// The list of builds, and the page of one build with its log.

/** @import { Session } from "../session.js" */
/** @import { Build, BuildLog } from "../types.js" */
/** @import { Tone } from "../widgets.js" */
import { h, update } from "../dom.js";
import { age, clock, duration, message, some, words } from "../format.js";
import { buildLink, searchLink } from "../links.js";
import { Output } from "../output.js";
import { Repeater } from "../tasks.js";
import { badge, card, chips, clipped, definitions, empty, muted, rowName } from "../widgets.js";
import { collectionPage } from "./collection.js";

/** @type {Record<string, Tone>} */
const TONES = { waiting: "warning", running: "busy", succeeded: "good", failed: "bad" };

/** @param {Build} build */
const statusBadge = ({ status }) => badge(TONES[status] ?? "neutral", words(status));
/** @param {Build} build */
const nameOf = ({ images, templates }) => some(images.length > 0 ? images : templates);
/** @param {Build} build */
const noteOf = ({ failure, reason }) =>
    failure?.message || (failure?.line ? `Line ${failure.line} failed.` : reason);
/** @param {Build} build */
const durationOf = ({ create_time, finish_time }) =>
    finish_time ? duration((Date.parse(finish_time) - Date.parse(create_time)) / 1000) : age(create_time);

/** @param {Session} session @param {AbortSignal} signal */
export const buildsPage = ({ api, seesFleet }, signal) =>
    collectionPage(api, signal, {
        title: "Builds",
        command: "image build",
        key: (/** @type {Build} */ { namespace, id }) => `${namespace}/${id}`,
        searched: ({ namespace, id, status, images, templates }) =>
            [namespace, id, status, images, templates].flat(),
        columns: [
            ["Name", (build) => h("a", { href: buildLink(build) }, rowName(nameOf(build))), "wrap"],
            seesFleet && ["Namespace", ({ namespace }) => namespace, "optional"],
            ["Status", statusBadge],
            ["Details", (build) => clipped(noteOf(build).split("\n")[0]), "optional"],
            ["Agent", ({ agent_id }) => agent_id || "–", "optional"],
            ["Duration", durationOf, "number optional"],
            ["Age", ({ create_time }) => age(create_time), "number"],
        ],
    });

/** @param {Session} session @param {string} id @param {string} namespace @param {AbortSignal} signal */
export function buildPage({ api, mayAct }, id, namespace, signal) {
    const title = h("div", { class: "title" }, h("h1", {}, id));
    const error = h("p", { class: "error", role: "alert" });
    const summary = h("p", { class: "summary lines" });
    const details = h("dl", { class: "details" });
    const state = h("span", { role: "status" });
    const output = new Output("Build log");
    output.element.classList.add("tall");
    const log = card("Log", mayAct ? output.element : empty("A viewer cannot read logs."), state);
    const body = h("div", { class: "split", hidden: true }, card("Details", details), log);
    const path = `builds/${encodeURIComponent(id)}`;
    let [offset, isComplete] = [0, false];

    /** @param {Build} build */
    const show = (build) => {
        const heading = h("h1", {}, h("a", { href: "#/builds" }, "Builds"), muted(" / "), nameOf(build));
        update(title, heading, statusBadge(build));
        update(summary, noteOf(build));
        update(details, detailsOf(build));
        update(error);
        body.hidden = false;
    };
    /** @param {AbortSignal} run */
    const load = async (run) => {
        if (isComplete) return;
        if (!mayAct || body.hidden) show(await api.call(path, { query: { namespace }, signal: run }));
        if (!mayAct) return;
        /** @type {BuildLog} */
        const part = await api.call(`${path}/log`, { query: { namespace, offset, wait: true }, signal: run });
        show(part.build);
        output.append(part.entries.map(lineOf).join(""));
        [offset, isComplete] = [part.next_offset, part.end];
        const ending = offset > 0 ? "End of the log" : "This build has no log";
        update(state, part.end ? muted(ending) : badge("good", "Following"));
        if (part.entries.length > 0) loader.hurry();
    };
    const loader = new Repeater(load, { pause: 1000, signal, failed: (why) => update(error, message(why)) });
    return [h("header", {}, title), error, summary, body];
}

/** @param {BuildLog["entries"][number]} entry */
function lineOf({ kind, text }) {
    if (kind === "output") return `    ${text}\n`;
    return `${kind === "warning" ? "Warning: " : ""}${text}${kind === "cached_step" ? " (cached)" : ""}\n`;
}

/** @param {Build} build */
function detailsOf(build) {
    /** @param {"images" | "templates"} page */
    const links = (page) =>
        build[page].length > 0 &&
        build[page].map((name) => h("a", { class: "line", href: searchLink(page, name) }, name));
    return definitions([
        ["ID", h("code", {}, build.id)],
        ["Namespace", build.namespace],
        ["Images", links("images")],
        ["Templates", links("templates")],
        ["Digest", build.digest && h("code", {}, build.digest)],
        ["Agent", build.agent_id],
        ["Exit code", build.failure?.exit_code?.toString()],
        ["Labels", Object.keys(build.labels).length > 0 && chips(build.labels)],
        ["Created", clock(build.create_time)],
        ["Duration", durationOf(build)],
    ]);
}
