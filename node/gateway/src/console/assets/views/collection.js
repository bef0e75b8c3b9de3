// A page with a long table, which the browser searches and splits into pages.

/** @import { Api } from "../api.js" */
/** @import { Column } from "../widgets.js" */
import { h, update } from "../dom.js";
import { message, number } from "../format.js";
import { currentRoute, searchLink } from "../links.js";
import { Repeater, listPause } from "../tasks.js";
import { button, empty, field, table } from "../widgets.js";

const PAGE_SIZE = 25;
/** How many responses of a paged list are read. */
const MAX_BATCHES = 20;

/**
 * @template Row
 * @typedef {object} Collection
 * @property {string} title In lower case, it is also the page, the route and the field of the response.
 * @property {string} command Creates the first row.
 * @property {(row: Row) => string} key
 * @property {(row: Row) => string[]} searched
 * @property {(Column<Row> | false)[]} columns
 */

/** @template Row @param {Collection<Row>} collection */
export function collectionView({ title, command, key, searched, columns }) {
    const name = title.toLowerCase();
    /** @type {Row[] | undefined} */
    let all;
    let [page, isPartial] = [0, false];
    const search = h("input", { type: "search", value: currentRoute().query.get("search") ?? "" });
    const body = h("div", {}, empty("Loading…"));
    const error = h("p", { class: "error", role: "alert" });
    const position = h("span", { class: "muted", role: "status" });
    const previous = button("Previous", () => draw(page - 1));
    const next = button("Next", () => draw(page + 1));

    /** @param {number} wantedPage */
    const draw = (wantedPage) => {
        if (!all) return;
        const wanted = search.value.trim().toLowerCase();
        const found = all.filter((row) => searched(row).join(" ").toLowerCase().includes(wanted));
        const lastPage = Math.max(0, Math.ceil(found.length / PAGE_SIZE) - 1);
        page = Math.min(wantedPage, lastPage);
        const first = page * PAGE_SIZE;
        const rows = found.slice(first, first + PAGE_SIZE);
        const none = wanted
            ? empty(`No ${name} match this search.`)
            : empty(`No ${name}. Create one with `, h("code", {}, `sandkeeper ${command}`), ".");
        update(body, rows.length ? table(rows, key, columns) : none);
        update(
            position,
            rows.length > 0 &&
                `${number(first + 1)}–${number(first + rows.length)} of ${number(found.length)}`,
            isPartial && ` (only the first ${number(all.length)} are loaded)`,
        );
        previous.disabled = page === 0;
        next.disabled = page === lastPage;
    };
    search.addEventListener("input", () => {
        history.replaceState(null, "", searchLink(name, search.value));
        draw(0);
    });
    const filters = h("div", { class: "filters", role: "search" }, field("Search", search));
    return {
        elements: [
            h("header", {}, h("h1", {}, title)),
            h("div", { class: "card" }, filters, error, body, h("footer", {}, position, previous, next)),
        ],
        /** @param {Row[] | undefined} rows @param {boolean} hasMore */
        show(rows, hasMore = false) {
            [all, isPartial] = [rows, hasMore];
            update(error);
            draw(page);
        },
        /** @param {unknown} why */
        failed(why) {
            if (!all) update(body);
            update(error, message(why));
        },
    };
}

/**
 * The page of a collection that it polls.
 * @template Row
 * @param {Api} api
 * @param {AbortSignal} signal
 * @param {Collection<Row> & { batchSize?: number }} collection
 */
export function collectionPage(api, signal, collection) {
    const name = collection.title.toLowerCase();
    const { elements, show, failed } = collectionView(collection);
    let size = 0;
    /** @param {AbortSignal} run */
    const load = async (run) => {
        const query = { namespace: "*", page_size: collection.batchSize ?? "", page_token: "" };
        const batches = [];
        do {
            /** @type {Record<string, Row[]> & { next_page_token?: string }} */
            const batch = await api.call(name, { query, signal: run });
            batches.push(batch[name]);
            query.page_token = batch.next_page_token ?? "";
        } while (query.page_token && batches.length < MAX_BATCHES);
        const rows = batches.flat();
        size = rows.length;
        show(rows, query.page_token !== "");
    };
    new Repeater(load, { pause: () => listPause(size), signal, failed });
    return elements;
}
