// What a sandbox's phase allows.

/** @import { Sandbox } from "../../types.js" */

/** Why no command can run in it, or "". A command wakes an idle sandbox. @param {Sandbox} sandbox */
export function whyClosed({ phase, warm, idle_timed_out }) {
    if (warm) return "A warm instance cannot be entered";
    const sleeps = idle_timed_out && !["terminating", "gone"].includes(phase);
    return phase === "running" || sleeps ? "" : "The sandbox is not running";
}

/** Whether its processes exist on an agent. @param {Sandbox} sandbox */
export const isLive = ({ phase, saved_on_machine }) =>
    phase === "running" || (phase === "suspended" && !saved_on_machine);
