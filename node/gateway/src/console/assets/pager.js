// A long list, which the browser searches and splits into pages.

/** @import { Child } from "./dom.js" */
import { h, update } from "./dom.js";
import { message, number } from "./format.js";
import { button, empty, field } from "./widgets.js";

const PAGE_SIZE = 25;

/**
 * @template Row
 * @param {object} list
 * @param {string} list.name What the rows are, in the plural.
 * @param {() => Child} list.none Stands for an empty list.
 * @param {(row: Row) => string[]} list.searched
 * @param {(rows: Row[]) => Child | Child[]} list.render
 */
export function pager({ name, none, searched, render }) {
    /** @type {Row[] | undefined} */
    let all;
    let [page, note] = [0, ""];
    const search = h("input", { type: "search" });
    const body = h("div", {}, empty("Loading…"));
    const error = h("p", { class: "error", role: "alert" });
    const position = h("span", { class: "muted", role: "status" });
    const previous = button("Previous", () => draw(page - 1));
    const next = button("Next", () => draw(page + 1));

    /** @param {number} wantedPage */
    const draw = (wantedPage) => {
        if (!all) return;
        const wanted = search.value.trim().toLowerCase();
        const found = all.filter((row) => !wanted || searched(row).join(" ").toLowerCase().includes(wanted));
        const lastPage = Math.max(0, Math.ceil(found.length / PAGE_SIZE) - 1);
        page = Math.min(wantedPage, lastPage);
        const first = page * PAGE_SIZE;
        const rows = found.slice(first, first + PAGE_SIZE);
        update(body, rows.length ? render(rows) : wanted ? empty(`No ${name} match this search.`) : none());
        update(
            position,
            rows.length > 0 &&
                `${number(first + 1)}–${number(first + rows.length)} of ${number(found.length)}`,
            note && ` (${note})`,
        );
        previous.disabled = page === 0;
        next.disabled = page === lastPage;
    };
    search.addEventListener("input", () => draw(0));
    const filters = h("div", { class: "filters", role: "search" }, field("Search", search));
    return {
        elements: [filters, error, body, h("footer", {}, position, previous, next)],
        filters,
        search,
        /** @param {Row[] | undefined} rows @param {string} missing Says which rows are left out. */
        show(rows, missing = "") {
            [all, note] = [rows, missing];
            update(error);
            draw(page);
        },
        /** Prepares for another list. */
        reset() {
            [all, page, search.value] = [undefined, 0, ""];
            update(body, empty("Loading…"));
            update(position);
        },
        /** @param {unknown} why */
        failed(why) {
            if (!all) update(body);
            update(error, message(why));
        },
    };
}
