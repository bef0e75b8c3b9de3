// The list of sandboxes. The cluster applies all filters but the name, and returns the matches in batches.

/** @import { Session } from "../session.js" */
/** @import { ClusterEvent, Sandbox, SandboxPage } from "../types.js" */
import { h, update } from "../dom.js";
import { age, message, number, ownerName, words } from "../format.js";
import { listLink, sandboxLink } from "../links.js";
import { Repeater } from "../tasks.js";
import {
    PHASES,
    button,
    card,
    chips,
    empty,
    field,
    muted,
    phaseBadge,
    table,
    textInput,
} from "../widgets.js";
import { createButton, firstCommandCard } from "./create.js";

const BATCH_SIZE = 1000;
const PAGE_SIZE = 25;
/** A list up to this size is reloaded after events. A larger one is only polled. */
const LIVE_SIZE = 200;
const SHOWN_ENDED = 10;

/** A shorter text would match by chance. @param {string} id @param {string} wanted */
const hasId = (id, wanted) => wanted.length >= 6 && id.startsWith(wanted);

/** @param {Session} session @param {URLSearchParams} query @param {AbortSignal} signal */
export function listPage(session, query, signal) {
    const { api, feed, seesFleet } = session;
    const form = filterForm(query, seesFleet);
    const filters = () =>
        Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()]));
    let applied = filters();
    /** The tokens of the batches up to the current one. */
    let tokens = [""];
    /** @type {SandboxPage | undefined} */
    let batch;
    let page = 0;

    const body = h("div");
    const ended = h("div", { class: "page" });
    const error = h("p", { class: "error", role: "alert" });
    const position = h("span", { class: "muted", role: "status" });
    const matches = () => {
        const wanted = filters().name.toLowerCase();
        const found =
            batch?.sandboxes.filter(({ name, id }) => name.includes(wanted) || hasId(id, wanted)) ?? [];
        return found.sort(
            (a, b) =>
                Date.parse(b.create_time ?? "") - Date.parse(a.create_time ?? "") ||
                a.name.localeCompare(b.name),
        );
    };
    const lastPage = () => Math.max(0, Math.ceil(matches().length / PAGE_SIZE) - 1);
    const draw = () => {
        if (!batch) return;
        const found = matches();
        page = Math.min(page, lastPage());
        const rows = found.slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE);
        const none = Object.values(filters()).some(Boolean)
            ? `No sandboxes ${batch.next_page_token ? "of this batch " : ""}match these filters.`
            : "No sandboxes.";
        const { name } = filters();
        const lookUp =
            /^[\w-]+$/.test(name) &&
            h("a", { href: sandboxLink(name, applied.namespace) }, `Look for ${name} in the history.`);
        update(body, rows.length ? sandboxTable(rows, seesFleet) : empty(none, " ", lookUp));
        update(ended, endedCard(feed.events, filters()));
        const range = rows.length
            ? `${number(page * PAGE_SIZE + 1)}–${number(page * PAGE_SIZE + rows.length)} of ${number(found.length)}`
            : "";
        const isPartial = tokens.length > 1 || batch.next_page_token;
        update(
            position,
            range,
            isPartial &&
                ` in batch ${tokens.length}. The order and the name filter apply within a batch of up to ${number(BATCH_SIZE)}.`,
        );
        previous.disabled = page === 0 && tokens.length === 1;
        next.disabled = page === lastPage() && !batch.next_page_token;
    };

    /** @param {AbortSignal} run */
    const load = async (run) => {
        const { namespace, phase, agent_id, selector, mine } = applied;
        const page_token = tokens.at(-1) ?? "";
        const wanted = {
            namespace: namespace || "*",
            phase,
            agent_id,
            selector,
            mine: mine === "true" || "",
            page_token,
            page_size: BATCH_SIZE,
        };
        batch = await api.call("sandboxes", { query: wanted, signal: run });
        update(error);
        draw();
    };
    /** @param {unknown} why */
    const failed = (why) => {
        // A page token expires.
        tokens = [""];
        if (!batch) for (const part of [body, position]) update(part);
        update(error, message(why));
    };
    const loader = new Repeater(load, { pause: 5000, signal, failed });
    /** @param {string[]} wanted @param {number} first The page to show. */
    const loadBatch = (wanted, first) => {
        [tokens, page, batch] = [wanted, first, undefined];
        previous.disabled = next.disabled = true;
        loader.restart();
    };
    /** @param {number} step */
    const turn = (step) => {
        page += step;
        draw();
    };
    const previous = button("Previous", () =>
        page > 0 ? turn(-1) : loadBatch(tokens.slice(0, -1), Infinity),
    );
    const next = button("Next", () =>
        page < lastPage() ? turn(1) : loadBatch([...tokens, batch?.next_page_token ?? ""], 0),
    );

    /** @param {EventTarget | null} control */
    const isName = (control) => control === form.elements.namedItem("name");
    form.addEventListener("input", ({ target }) => {
        history.replaceState(null, "", listLink(filters()));
        if (isName(target)) turn(-page);
    });
    form.addEventListener("change", ({ target }) => {
        if (isName(target)) return;
        applied = filters();
        loadBatch([""], 0);
    });
    feed.changes.listen(() => (batch?.sandboxes.length ?? Infinity) <= LIVE_SIZE && loader.hurry(), signal);
    update(body, empty("Loading…"));
    return [
        h("header", {}, h("h1", {}, "Sandboxes"), createButton(session, signal)),
        firstCommandCard(session, signal),
        h("div", { class: "card" }, form, error, body, h("footer", {}, position, previous, next)),
        ended,
    ];
}

/** @param {ClusterEvent[]} events @param {Record<string, string>} filters */
function endedCard(events, { name, namespace, ...others }) {
    const wanted = name.toLowerCase();
    const items = events
        .filter((event) => event.type === "sandbox_removed" && (!namespace || event.namespace === namespace))
        .filter((event) => event.name.includes(wanted) || hasId(event.sandbox_id, wanted))
        .slice(-SHOWN_ENDED)
        .map(({ sandbox_id: id, name, time }) =>
            h(
                "li",
                { "data-key": id },
                h("a", { href: sandboxLink(id) }, name),
                h("code", { class: "optional" }, id),
                muted(`${age(time)} ago`),
            ),
        );
    const isShown = items.length > 0 && !Object.values(others).some(Boolean);
    return isShown && card("Recently ended", h("ul", { class: "ended" }, items.reverse()));
}

/** @param {URLSearchParams} query @param {boolean} withNamespace */
function filterForm(query, withNamespace) {
    /** @param {string} name @param {string} placeholder */
    const text = (name, placeholder) => textInput({ name, placeholder, value: query.get(name) ?? "" });
    const phases = Object.keys(PHASES).map((phase) =>
        h("option", { value: phase, selected: phase === query.get("phase") }, words(phase)),
    );
    const mine = h("option", { value: "true", selected: query.get("mine") === "true" }, "Mine");
    return h(
        "form",
        { class: "filters", role: "search" },
        field("Name", text("name", "Part of a name, or an ID")),
        field("Phase", h("select", { name: "phase" }, h("option", { value: "" }, "All"), phases)),
        withNamespace && field("Namespace", text("namespace", "All")),
        field("Agent", text("agent_id", "All")),
        field("Owner", h("select", { name: "mine" }, h("option", { value: "" }, "All"), mine)),
        field("Labels", text("selector", "A selector, such as team=web")),
    );
}

/** @param {Sandbox[]} sandboxes @param {boolean} withNamespace */
function sandboxTable(sandboxes, withNamespace) {
    /** @param {Sandbox["labels"]} labels */
    const ofUser = (labels) =>
        Object.fromEntries(Object.entries(labels).filter(([key]) => !key.startsWith("sandkeeper/")));
    return table(sandboxes, ({ id }) => id, [
        [
            "Name and ID",
            ({ id, name }) => [
                h("a", { href: sandboxLink(id) }, h("strong", {}, name)),
                h("code", { class: "line muted" }, id),
            ],
        ],
        withNamespace && ["Namespace", ({ namespace }) => namespace, "optional"],
        ["Phase", ({ phase, reason }) => h("span", { title: reason }, phaseBadge(phase))],
        [
            "Template or image",
            ({ template, image, command }) =>
                h("span", { class: "clip" }, template || image.split("@")[0] || muted(command.join(" "))),
            "optional",
        ],
        ["Agent", ({ agent_id }) => agent_id || "–", "optional"],
        ["Labels", ({ labels }) => chips(ofUser(labels)), "wrap optional"],
        sandboxes.some(({ owner }) => owner) && ["Owner", ({ owner }) => ownerName(owner) || "–", "optional"],
        ["Age", ({ create_time }) => age(create_time), "number"],
    ]);
}
