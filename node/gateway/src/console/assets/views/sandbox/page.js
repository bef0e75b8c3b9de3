// The page of one sandbox.

/** @import { Session } from "../../session.js" */
/** @import { ClusterEvent, Explanation, Sandbox } from "../../types.js" */
import { sandboxPath } from "../../api.js";
import { h, update } from "../../dom.js";
import { age, bytes, clock, commandLine, cpus, message, number, ownerName } from "../../format.js";
import { currentRoute, listLink, sandboxLink } from "../../links.js";
import { Repeater } from "../../tasks.js";
import { card, chips, definitions, digest, empty, lines, muted, phaseBadge } from "../../widgets.js";
import { eventTable } from "../events.js";
import { actions } from "./actions.js";
import { commandCard } from "./command.js";
import { egressCard } from "./egress.js";
import { graphsCard } from "./graphs.js";
import { logsCard } from "./logs.js";
import { previewsCard } from "./previews.js";
import { tabsCard } from "./tabs.js";

const HISTORY_EVENTS = 100;

/** @param {Session} session @param {string} id @param {AbortSignal} signal */
export function sandboxPage({ api, feed, mayAct }, id, signal) {
    const namespace = currentRoute().query.get("namespace") ?? "";
    const title = h("div", { class: "title" }, h("h1", {}, id));
    const error = h("p", { class: "error", role: "alert" });
    const summary = h("div", { class: "summary" });
    const details = h("dl", { class: "details" });
    const history = h("div", {}, empty("Loading…"));
    const controls = mayAct ? actions(api, () => loader.restart()) : undefined;
    const panels = mayAct ? [tabsCard, logsCard, commandCard].map((part) => part(api, id, signal)) : [];
    const graphs = graphsCard(api, id, signal);
    const previews = mayAct ? previewsCard(api, id) : undefined;
    const egress = egressCard(api, id, signal);
    const viewerNote =
        !mayAct && card("Logs", empty("A viewer cannot read logs, activity or files, or run commands."));
    const body = h(
        "div",
        { class: "page", hidden: true },
        h(
            "div",
            { class: "split workspace" },
            h("div", { class: "page" }, viewerNote, ...panels.map(({ element }) => element)),
            h("div", { class: "page" }, graphs.element, previews?.element, card("Details", details)),
        ),
        egress.element,
        card("History", history),
    );

    /** @param {AbortSignal} run */
    const load = async (run) => {
        // Unlike the sandbox itself, its explanation and its history can still be read once it is gone.
        /** @type {Explanation} */
        const {
            sandbox,
            summary: text,
            advice,
        } = await api.call(sandboxPath(id, "explain"), { query: { namespace }, signal: run });
        // A name may later belong to another sandbox.
        if (sandbox.id !== id) return location.replace(sandboxLink(sandbox.id));
        document.title = `${sandbox.name} · Sandkeeper`;
        update(
            title,
            h("h1", {}, h("a", { href: listLink() }, "Sandboxes"), muted(" / "), sandbox.name),
            phaseBadge(sandbox.phase),
        );
        update(
            summary,
            h("p", {}, text),
            advice.length > 0 &&
                h(
                    "ul",
                    { class: "muted" },
                    advice.map((line) => h("li", {}, line)),
                ),
        );
        update(details, detailsOf(sandbox));
        update(error);
        body.hidden = false;
        for (const part of [controls, graphs, previews, egress, ...panels]) part?.show(sandbox);

        /** @type {{ events: ClusterEvent[], truncated: boolean }} */
        const past = await api.call(sandboxPath(id, "history"), {
            query: { limit: HISTORY_EVENTS },
            signal: run,
        });
        update(
            history,
            eventTable(past.events, "history"),
            past.truncated && empty("Earlier events are not shown."),
        );
    };
    const loader = new Repeater(load, { pause: 5000, signal, failed: (why) => update(error, message(why)) });
    let seen = feed.events.at(-1)?.revision ?? 0;
    const reloadIfChanged = () => {
        if (feed.events.some((event) => event.revision > seen && event.sandbox_id === id)) loader.hurry();
        seen = feed.events.at(-1)?.revision ?? 0;
    };
    feed.changes.listen(reloadIfChanged, signal);
    return [h("header", {}, title, controls?.element), error, summary, body];
}

/** @param {Sandbox} sandbox */
function detailsOf(sandbox) {
    const { agent_id, create_time, expire_time, exit_code, resources, labels, generation, restart_count } =
        sandbox;
    const command = commandLine([...sandbox.command, ...sandbox.args]);
    return definitions([
        ["ID", h("code", {}, sandbox.id)],
        ["Namespace", sandbox.namespace],
        ["Owner", sandbox.owner && h("span", { title: sandbox.owner.id }, ownerName(sandbox.owner))],
        ["Agent", agent_id && h("a", { href: listLink({ agent_id }) }, agent_id)],
        ["Template", sandbox.template && `${sandbox.template}${sandbox.warm ? " (warm instance)" : ""}`],
        ["Image", sandbox.image],
        ["Image digest", sandbox.image_digest && digest(sandbox.image_digest)],
        ["Command", command && h("code", { class: "line" }, command)],
        ["Exit code", exit_code !== null && String(exit_code)],
        ["CPUs", limit(resources.cpu_millis, sandbox.reservation?.cpu_millis, cpus)],
        ["Memory", limit(resources.memory_bytes, sandbox.reservation?.memory_bytes, bytes)],
        ["Devices", lines(sandbox.options?.devices ?? [])],
        ["Assigned devices", lines(sandbox.assigned_devices)],
        ["Endpoints", lines(sandbox.endpoints)],
        ["Volumes", lines(sandbox.volumes.map(({ volume, path }) => `${volume} at ${path}`))],
        // Values are left out, because they often are credentials and screens are shared.
        ["Variables", lines(Object.keys(sandbox.envs))],
        ["Labels", Object.keys(labels).length > 0 && chips(labels)],
        ["Generation", generation > 0 && number(generation)],
        ["Restarts", restart_count > 0 && number(restart_count)],
        ["Created", create_time && [clock(create_time), muted(` · ${age(create_time)} ago`)]],
        ["Expires", expire_time && clock(expire_time)],
    ]);
}

/**
 * A limit, with its reservation if that is smaller.
 * @param {number | null} value @param {number | null | undefined} reserved
 * @param {(value: number) => string} format
 */
function limit(value, reserved, format) {
    if (!value) return "";
    if (!reserved || reserved >= value) return format(value);
    return [format(value), muted(` · reserves ${format(reserved)}`)];
}
