// Browses a sandbox's files, and uploads and downloads them.

/** @import { Api } from "../../api.js" */
/** @import { FileInfo } from "../../types.js" */
import { sandboxPath } from "../../api.js";
import { confirm } from "../../dialog.js";
import { h } from "../../dom.js";
import { bytes, clock, message, number, some } from "../../format.js";
import { pager } from "../../pager.js";
import { badge, button, empty, field, muted, onChoice, table, textInput } from "../../widgets.js";

/** The browser has this many milliseconds to begin saving a download. */
const SAVE_TIME = 60_000;

/** @param {Api} api @param {string} id @param {AbortSignal} signal Leaving the page cancels transfers. */
export function filesPanel(api, id, signal) {
    /** @type {FileInfo[]} */
    let files = [];
    let [directory, listing] = [".", new AbortController()];
    const list = pager({
        name: "files",
        none: () => empty("This directory is empty."),
        searched: (/** @type {FileInfo} */ { name }) => [name],
        render: fileTable,
    });
    const address = textInput({});
    const chooser = h("input", { type: "file", multiple: true, hidden: true });
    const transfers = h("div", { class: "transfers", role: "status" });
    const upload = button("Upload", () => chooser.click());

    /** Lists a directory, or downloads a file. @param {string} path @returns {Promise<void>} */
    const open = async (path) => {
        listing.abort();
        listing = new AbortController();
        const options = { signal: AbortSignal.any([signal, listing.signal]), isLong: true };
        try {
            /** @type {FileInfo} */
            const found = await api.call(sandboxPath(id, "files/stat"), {
                query: { path, follow_links: true },
                ...options,
            });
            // Without a working directory, the SDKs work in the home.
            if (directory === "." && found.path === "/") {
                directory = "/";
                const home = api.call(sandboxPath(id, "files/stat"), { query: { path: "~" }, ...options });
                return open(
                    await home.then(
                        () => "~",
                        () => "/",
                    ),
                );
            }
            if (found.type !== "directory") return download(found);
            if (found.path !== directory) list.reset();
            address.value = directory = found.path;
            upload.disabled = true;
            /** @type {{ files: FileInfo[], truncated: boolean }} */
            const listed = await api.call(sandboxPath(id, "files/list"), { query: { path }, ...options });
            files = listed.files.sort(
                (a, b) =>
                    Number(b.type === "directory") - Number(a.type === "directory") ||
                    (a.name < b.name ? -1 : 1),
            );
            list.show(files, listed.truncated ? `only the first ${number(files.length)} are loaded` : "");
            upload.disabled = false;
        } catch (why) {
            if (!options.signal.aborted) list.failed(why);
        }
    };

    /**
     * Shows a line while a transfer runs, which stays if it fails.
     * @param {"Upload" | "Download"} verb @param {string} name @param {number} size
     * @param {(signal: AbortSignal) => Promise<unknown>} work
     */
    const transfer = async (verb, name, size, work) => {
        const cancelled = new AbortController();
        const line = h(
            "p",
            {},
            badge("busy", `${verb}ing`),
            `${name} (${bytes(size)})`,
            button("Cancel", () => cancelled.abort(), "link"),
        );
        transfers.append(line);
        try {
            await work(AbortSignal.any([signal, cancelled.signal]));
        } catch (why) {
            const error = h(
                "span",
                { class: "error" },
                `Cannot ${verb.toLowerCase()} ${name}. ${message(why)}`,
            );
            if (!cancelled.signal.aborted)
                return line.replaceChildren(
                    error,
                    button("Dismiss", () => line.remove(), "link"),
                );
        }
        line.remove();
    };
    /** @param {FileInfo} file */
    const download = ({ path, name, size_bytes }) =>
        transfer("Download", name, size_bytes, async (signal) => {
            const href = URL.createObjectURL(
                await api.download(sandboxPath(id, "files"), { query: { path }, signal }),
            );
            h("a", { href, download: name }).click();
            setTimeout(() => URL.revokeObjectURL(href), SAVE_TIME);
        });

    chooser.addEventListener("change", async () => {
        const [chosen, target] = [[...(chooser.files ?? [])], directory.replace(/\/$/, "")];
        chooser.value = "";
        const existing = new Set(files.map(({ name }) => name));
        const replaced = chosen.map(({ name }) => name).filter((name) => existing.has(name));
        if (
            replaced.length > 0 &&
            !(await confirm(list.filters, "Replace", some(replaced), "The content in the sandbox is lost."))
        )
            return;
        for (const body of chosen) {
            const options = { method: "PUT", query: { path: `${target}/${body.name}` }, body, isLong: true };
            await transfer("Upload", body.name, body.size, (signal) =>
                api.call(sandboxPath(id, "files"), { ...options, signal }),
            );
        }
        await open(directory);
    });
    address.addEventListener("keydown", ({ key }) => key === "Enter" && open(address.value || "."));
    const [filters, error, body, footer] = list.elements;
    filters.prepend(
        button("Up", () => open(directory.replace(/\/[^/]*\/?$/, "") || "/")),
        field("Path", address),
    );
    filters.append(
        button("Refresh", () => open(directory)),
        upload,
        chooser,
    );
    onChoice(body, open);
    return { elements: [filters, error, transfers, body, footer], opened: () => open(directory) };
}

/** @param {FileInfo[]} files */
function fileTable(files) {
    /** @param {FileInfo} file */
    const link = ({ path, name, type, link_target }) => [
        h(
            "button",
            { class: "link", value: path, title: type === "file" && "Download", disabled: type === "other" },
            name,
            type === "directory" && "/",
        ),
        link_target && muted(` → ${link_target}`),
    ];
    return table(files, ({ path }) => path, [
        ["Name", link, "wrap"],
        ["Size", ({ type, size_bytes }) => type === "file" && bytes(size_bytes), "number"],
        ["Owner", ({ owner, uid }) => owner || String(uid), "optional"],
        ["Mode", ({ mode }) => h("code", {}, mode), "optional"],
        ["Modified", ({ modify_time }) => muted(clock(modify_time)), "optional"],
    ]);
}
