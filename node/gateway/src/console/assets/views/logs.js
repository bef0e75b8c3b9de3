// The live log of a sandbox.

/** @import { Api } from "../api.js" */
/** @import { Sandbox } from "../types.js" */
import { sandboxPath } from "../api.js";
import { h, update } from "../dom.js";
import { message } from "../format.js";
import { Output } from "../output.js";
import { Repeater } from "../tasks.js";
import { badge, card, muted } from "../widgets.js";

const TAIL_LINES = 1000;
const LIVE_PHASES = ["running", "suspended"];
/** The agent still has the log in these phases. */
const FINAL_PHASES = ["failed", "exited"];

/** @param {Api} api @param {string} id @param {AbortSignal} signal */
export function logsCard(api, id, signal) {
    const output = new Output("Log output");
    const state = h("span", { role: "status" });
    let [phase, generation, isComplete] = ["", 0, false];

    /** @param {AbortSignal} run */
    const read = async (run) => {
        const follow = LIVE_PHASES.includes(phase);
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
    const reader = new Repeater(read, {
        pause: 3000,
        signal,
        failed: (why) => update(state, h("span", { class: "error" }, message(why))),
    });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        if (sandbox.phase === phase && sandbox.generation === generation) return;
        [phase, generation, isComplete] = [sandbox.phase, sandbox.generation, false];
        reader.restart();
    };
    output.element.classList.add("tall");
    return { element: card("Logs", output.element, state), show };
}
