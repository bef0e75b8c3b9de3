// The box that runs a command in a sandbox.

/** @import { Api } from "../../api.js" */
/** @import { Exit, Sandbox } from "../../types.js" */
import { sandboxPath, serverSentEvents } from "../../api.js";
import { h, update } from "../../dom.js";
import { duration, message } from "../../format.js";
import { Output } from "../../output.js";
import { badge, button, card, muted, textInput } from "../../widgets.js";
import { whyClosed } from "./phase.js";

const TIMEOUT_SECONDS = 600;

/** @param {Api} api @param {string} id @param {AbortSignal} signal Leaving the page stops the command. */
export function commandCard(api, id, signal) {
    /** @type {AbortController | undefined} */
    let running;
    const output = new Output("Command output");
    const state = h("span", { role: "status" });
    const line = textInput({ "aria-label": "Command", required: true });
    const run = h("button", { class: "primary" }, "Run");
    const cancel = button("Cancel", () => running?.abort());
    const form = h("form", { class: "prompt" }, line, run, cancel);
    const element = card("Run a command", [form, output.element], state);
    output.element.hidden = cancel.hidden = true;

    /** @param {string} script @param {AbortSignal} stop */
    const execute = async (script, stop) => {
        const body = { command: ["sh", "-c", script], timeout: TIMEOUT_SECONDS };
        const chunks = await api.stream(sandboxPath(id, "exec/stream"), {
            method: "POST",
            body,
            signal: stop,
        });
        for await (const { event, data } of serverSentEvents(chunks)) {
            if (data && event === "exit") return exitBadge(JSON.parse(data));
            if (data) output.append(JSON.parse(data).data ?? "");
        }
        throw new Error("the connection closed before the command exited");
    };
    form.addEventListener("submit", async (event) => {
        event.preventDefault();
        if (running) return;
        running = new AbortController();
        [run.hidden, cancel.hidden, output.element.hidden] = [true, false, false];
        output.clear();
        output.append(`$ ${line.value}\n`);
        update(state, badge("busy", "Running"));
        line.select();
        try {
            update(state, await execute(line.value, AbortSignal.any([signal, running.signal])));
        } catch (why) {
            update(
                state,
                running.signal.aborted ? muted("Cancelled") : h("span", { class: "error" }, message(why)),
            );
        }
        if (document.activeElement === cancel) line.focus();
        [running, run.hidden, cancel.hidden] = [undefined, false, true];
    });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        line.disabled = run.disabled = whyClosed(sandbox) !== "";
        line.placeholder = whyClosed(sandbox) || "A shell command, such as ls -l";
        element.hidden = sandbox.phase === "gone" && output.element.hidden;
    };
    return { element, show };
}

/** @param {Exit} exit */
function exitBadge({ exit_code, usage }) {
    if (usage?.limit === "timeout") return badge("bad", `Timed out after ${duration(TIMEOUT_SECONDS)}`);
    if (usage?.limit === "memory") return badge("bad", "Out of memory");
    if (usage?.sandbox_end) return badge("bad", `Sandbox ${usage.sandbox_end}`);
    return badge(exit_code === 0 ? "good" : "bad", `Exit code ${exit_code}`);
}
