// A page with a long table.

/** @import { Api } from "../api.js" */
/** @import { Column } from "../widgets.js" */
import { h } from "../dom.js";
import { number } from "../format.js";
import { currentRoute, searchLink } from "../links.js";
import { pager } from "../pager.js";
import { Repeater, listPause } from "../tasks.js";
import { empty, field, table, textInput } from "../widgets.js";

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
    const { elements, filters, search, show, failed } = pager({
        name,
        none: () => empty(`No ${name}. Create one with `, h("code", {}, `sandkeeper ${command}`), "."),
        searched,
        render: (rows) => table(rows, key, columns),
    });
    search.value = currentRoute().query.get("search") ?? "";
    search.addEventListener("input", () => history.replaceState(null, "", searchLink(name, search.value)));
    return {
        elements: [h("header", {}, h("h1", {}, title)), h("div", { class: "card" }, elements)],
        /** @param {Row[] | undefined} rows @param {boolean} hasMore */
        show: (rows, hasMore = false) =>
            show(rows, rows && hasMore ? `only the first ${number(rows.length)} are loaded` : ""),
        failed,
        filters,
    };
}

/**
 * The page of a collection that it polls.
 * @template Row
 * @param {Api} api
 * @param {AbortSignal} signal
 * @param {Collection<Row> & { batchSize?: number, filtersNamespace?: boolean, isClusterWide?: boolean }} collection
 *     The route of a cluster-wide collection takes no namespace.
 */
export function collectionPage(api, signal, collection) {
    const name = collection.title.toLowerCase();
    const { elements, filters, show, failed } = collectionView(collection);
    // The cluster applies this filter, so it reaches the rows that are not loaded.
    const namespace = textInput({ name: "namespace", placeholder: "All" });
    if (collection.filtersNamespace) filters.append(field("Namespace", namespace));
    let size = 0;
    /** @param {AbortSignal} run */
    const load = async (run) => {
        const page_size = collection.batchSize ?? "";
        const scope = collection.isClusterWide ? "" : namespace.value.trim() || "*";
        const query = { namespace: scope, page_size, page_token: "" };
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
    const loader = new Repeater(load, { pause: () => listPause(size), signal, failed });
    namespace.addEventListener("change", () => loader.restart());
    return elements;
}
