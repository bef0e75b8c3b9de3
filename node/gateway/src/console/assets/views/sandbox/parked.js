// The shells whose pages were reloaded or closed. The next terminal for the same sandbox in this browser takes one over, so
// closed tabs leave no more shells than were open at once.

const PREFIX = "sandkeeper.shell.";
/** A shell is killed after this many hours. */
export const LIFETIME_HOURS = 24;

/**
 * @typedef {object} Parked
 * @property {string} sandbox
 * @property {string} name The name of its process.
 * @property {number} shown How many bytes of its output a terminal has shown.
 * @property {number} time When it was parked.
 */

/** Each has a key of its own, because all tabs of a window close at once. @param {Omit<Parked, "time">} shell */
export function park(shell) {
    localStorage.setItem(PREFIX + shell.name, JSON.stringify({ ...shell, time: Date.now() }));
}

/** Takes the sandbox's shell that was parked last, and forgets all that have expired. @param {string} sandbox */
export function unpark(sandbox) {
    /** @type {Parked | undefined} */
    let last;
    for (const [key, value] of Object.entries(localStorage)) {
        if (!key.startsWith(PREFIX)) continue;
        /** @type {Parked} */
        const shell = JSON.parse(value);
        if (Date.now() - shell.time > LIFETIME_HOURS * 3_600_000) localStorage.removeItem(key);
        else if (shell.sandbox === sandbox && shell.time > (last?.time ?? 0)) last = shell;
    }
    if (last) localStorage.removeItem(PREFIX + last.name);
    return last;
}
