// The processes that were started in a sandbox through the API. They are not polled, which would keep the sandbox awake.

/** @import { Api } from "../../api.js" */
/** @import { Process } from "../../types.js" */
import { sandboxPath } from "../../api.js";
import { confirm } from "../../dialog.js";
import { h } from "../../dom.js";
import { clock, commandLine } from "../../format.js";
import { pager } from "../../pager.js";
import { badge, button, empty, muted, onChoice, table } from "../../widgets.js";

const SIGKILL = 9;
/** A killed process gets this many milliseconds to exit before the list is read again. */
const EXIT_TIME = 500;

/** @param {Api} api @param {string} id @param {AbortSignal} signal */
export function processesPanel(api, id, signal) {
    const list = pager({
        name: "processes",
        none: () => empty("No commands or terminals run beside the sandbox's main command."),
        searched: (/** @type {Process} */ { name, pid, command }) => [name, String(pid), ...command],
        render: processTable,
    });
    const load = async () => {
        /** @type {{ processes: Process[] }} */
        const { processes } = await api.call(sandboxPath(id, "processes"), { signal, isLong: true });
        list.show(processes.reverse());
    };
    const refresh = () => load().catch(list.failed);
    const [filters, , body] = list.elements;
    filters.append(button("Refresh", refresh));
    onChoice(body, async (process) => {
        if (
            !(await confirm(
                filters,
                "Kill",
                `process ${process}`,
                "It ends at once, with all processes that it has started.",
            ))
        )
            return;
        const options = { method: "POST", body: { signal: SIGKILL, tree: true } };
        await api
            .call(sandboxPath(id, `processes/${process}/signal`), options)
            .then(() => setTimeout(refresh, EXIT_TIME), list.failed);
    });
    return { elements: list.elements, opened: refresh };
}

/** @param {Process[]} processes */
function processTable(processes) {
    /** @param {Process} process */
    const state = ({ exit_code }) =>
        exit_code === null ? badge("good", "Running") : badge("neutral", `Exit code ${exit_code}`);
    return table(processes, ({ id }) => String(id), [
        ["ID", ({ id }) => String(id)],
        ["PID", ({ pid }) => String(pid), "optional"],
        [
            "Command",
            ({ name, command }) => [name && muted(name), h("code", { class: "line" }, commandLine(command))],
            "wrap",
        ],
        ["State", state],
        ["Started", ({ start_time }) => start_time && muted(clock(start_time)), "optional"],
        [
            "",
            ({ id, exit_code }) =>
                exit_code === null && h("button", { class: "link danger", value: id }, "Kill"),
        ],
    ]);
}
