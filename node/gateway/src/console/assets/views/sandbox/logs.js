// The output of a sandbox's main command.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox } from "../../types.js" */
import { ApiError, sandboxPath } from "../../api.js";
import { h, update } from "../../dom.js";
import { message } from "../../format.js";
import { Output } from "../../output.js";
import { Repeater } from "../../tasks.js";
import { badge, card, muted } from "../../widgets.js";
import { isLive } from "./phase.js";

const TAIL_LINES = 1000;
/** The agent has the log, or its end, in these phases. */
const FINAL_PHASES = ["failed", "exited", "stopped", "suspended", "gone"];

/** @param {Api} api @param {string} id @param {AbortSignal} signal */
export function logsCard(api, id, signal) {
    const output = new Output("Log output");
    const state = h("span", { role: "status" });
    let [phase, generation, follow, isComplete] = ["", 0, false, false];

    /** @param {AbortSignal} run */
    const read = async (run) => {
        if (isComplete) return;
        if (!follow && !FINAL_PHASES.includes(phase))
            return update(state, muted("The sandbox is not running."));
        const chunks = await api.stream(sandboxPath(id, "logs"), {
            query: { follow, tail_lines: TAIL_LINES },
            signal: run,
        });
        // Each connection begins with the tail again, so nothing is shown twice or missed.
        output.clear();
        update(state, follow && badge("good", "Following"));
        for await (const chunk of chunks) output.append(chunk);
        isComplete = !follow;
        update(state, muted("End of the log"));
    };
    /** @param {unknown} why */
    const failed = (why) => {
        isComplete = !follow && why instanceof ApiError && [404, 409].includes(why.status);
        update(state, isComplete ? muted("No log is kept.") : h("span", { class: "error" }, message(why)));
    };
    const reader = new Repeater(read, { pause: 3000, signal, failed });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        if (sandbox.phase === phase && sandbox.generation === generation && isLive(sandbox) === follow)
            return;
        [phase, generation, follow, isComplete] = [sandbox.phase, sandbox.generation, isLive(sandbox), false];
        reader.restart();
    };
    output.element.dataset.empty = "No output of the main command.";
    return { element: card("Logs", output.element, state), show };
}
