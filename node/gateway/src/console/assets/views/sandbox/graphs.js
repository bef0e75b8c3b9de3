// The graphs of a sandbox's CPU and memory.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox, Stats } from "../../types.js" */
import { sandboxPath } from "../../api.js";
import { timeline } from "../../chart.js";
import { h, update } from "../../dom.js";
import { bytes, cpus, message } from "../../format.js";
import { Repeater } from "../../tasks.js";
import { card, empty } from "../../widgets.js";
import { isLive } from "./phase.js";

/** The card is hidden while the sandbox has no processes. @param {Api} api @param {string} id @param {AbortSignal} signal */
export function graphsCard(api, id, signal) {
    const body = h("div", {}, empty("Loading…"));
    const element = card("Resource usage", body);
    element.hidden = true;

    /** @param {AbortSignal} run */
    const read = async (run) => {
        if (element.hidden) return;
        /** @type {Stats} */
        const now = await api.call(sandboxPath(id, "stats"), { query: { history: true }, signal: run });
        const samples = [...now.history, now];
        const times = samples.map(({ time }) => time);
        const cpu = samples.map(({ cpu_millis }) => (cpu_millis ?? 0) / 1000);
        const memory = samples.map(({ memory_bytes }) => (memory_bytes ?? 0) / 2 ** 20);
        const limit = now.memory_limit_bytes ? ` of ${bytes(now.memory_limit_bytes)}` : "";
        update(
            body,
            timeline("CPUs", cpus(now.cpu_millis ?? 0), times, cpu),
            now.memory_bytes !== null &&
                timeline("Memory in MiB", bytes(now.memory_bytes) + limit, times, memory),
        );
    };
    const reader = new Repeater(read, {
        pause: 5000,
        signal,
        failed: (why) => update(body, empty(message(why))),
    });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        if (element.hidden) reader.hurry();
        element.hidden = !isLive(sandbox);
    };
    return { element, show };
}
