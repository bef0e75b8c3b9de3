// The card with a sandbox's activity, terminal, files and processes.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox } from "../../types.js" */
import { h, update } from "../../dom.js";
import { button, empty } from "../../widgets.js";
import { activityPanel } from "./activity.js";
import { filesPanel } from "./files.js";
import { whyClosed } from "./phase.js";
import { processesPanel } from "./processes.js";
import { terminalPanel } from "./terminal.js";

/** The sandbox and the tab that were shown when the page was reloaded. */
const CHOSEN_KEY = "sandkeeper.tab";

/**
 * A panel calls the sandbox only once its tab is chosen, so that the page does not wake an idle sandbox.
 * @param {Api} api @param {string} id @param {AbortSignal} signal
 */
export function tabsCard(api, id, signal) {
    const activity = activityPanel(api, id, signal);
    const terminal = terminalPanel(api, id, signal);
    const panels = {
        Activity: activity,
        Terminal: terminal,
        Files: filesPanel(api, id, signal),
        Processes: processesPanel(api, id, signal),
    };
    const tabs = Object.entries(panels).map(([title, { elements, opened }], index) => ({
        control: Object.assign(
            button(title, () => choose(index)),
            { role: "tab" },
        ),
        body: h("div", { role: "tabpanel", class: "card", "aria-label": title }, elements),
        opened,
    }));
    const notice = empty();
    const stored = sessionStorage.getItem(CHOSEN_KEY);
    sessionStorage.removeItem(CHOSEN_KEY);
    let chosen = Math.max(0, tabs.findIndex((_, index) => stored === `${id} ${index}`));
    addEventListener("pagehide", () => sessionStorage.setItem(CHOSEN_KEY, `${id} ${chosen}`), { signal });
    /** @type {string | undefined} Unset until the sandbox is loaded. */
    let closed;

    const draw = () => {
        notice.hidden = chosen === 0 || !closed;
        update(notice, `${closed}.`);
        for (const [index, { control, body }] of tabs.entries()) {
            control.ariaSelected = String(index === chosen);
            body.hidden = index !== chosen || !notice.hidden;
        }
    };
    /** @param {number} index */
    const choose = (index) => {
        chosen = index;
        draw();
        if (notice.hidden) tabs[chosen].opened();
    };
    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        const before = closed;
        closed = whyClosed(sandbox);
        activity.show(sandbox);
        terminal.show(sandbox);
        if (closed !== before) choose(chosen);
    };
    draw();
    const list = h("div", { role: "tablist" }, ...tabs.map(({ control }) => control));
    return { element: h("div", { class: "card" }, list, notice, ...tabs.map(({ body }) => body)), show };
}
