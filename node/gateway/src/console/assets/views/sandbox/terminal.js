// Shows a shell with xterm.js, which is loaded on first use.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox } from "../../types.js" */
/** @import { Terminal } from "../../xterm/xterm.mjs" */
import { h, update } from "../../dom.js";
import { message, words } from "../../format.js";
import { badge, button } from "../../widgets.js";
import { whyClosed } from "./phase.js";
import { Shell } from "./shell.js";

const SCROLLBACK_LINES = 5000;
/** Reading pauses while this many characters wait to be drawn. */
const MAX_BACKLOG = 64_000;
const TONES = /** @type {const} */ ({ connected: "good", reconnecting: "warning", ended: "neutral" });

/** @param {Api} api @param {string} id @param {AbortSignal} signal Leaving the page hangs up. */
export function terminalPanel(api, id, signal) {
    const screen = h("div", { class: "screen" });
    const state = h("span", { role: "status" });
    const warning = h("span", { class: "error", role: "alert" });
    const again = button("New shell", () => connect());
    /** @type {Terminal | undefined} */
    let terminal;
    /** @type {Shell | undefined} */
    let shell;

    const load = async () => {
        const [xterm, { FitAddon }] = await Promise.all([
            import("../../xterm/xterm.mjs"),
            import("../../xterm/addon-fit.mjs"),
        ]);
        signal.throwIfAborted();
        const { fontFamily, color, backgroundColor } = getComputedStyle(screen);
        const theme = { foreground: color, background: backgroundColor };
        const loaded = new xterm.Terminal({ fontFamily, fontSize: 13, theme, scrollback: SCROLLBACK_LINES });
        const fit = new FitAddon();
        loaded.loadAddon(fit);
        loaded.open(screen);
        fit.fit();
        loaded.onData((text) => shell?.type(text));
        loaded.onResize(({ rows, cols }) => shell?.resize({ rows, columns: cols }));
        const observer = new ResizeObserver(() => screen.clientWidth > 0 && fit.fit());
        observer.observe(screen);
        signal.addEventListener("abort", () => {
            observer.disconnect();
            loaded.dispose();
        });
        return loaded;
    };
    /** @param {keyof typeof TONES} name */
    const changed = (name, detail = "") => {
        update(state, badge(TONES[name], words(name)), " ", detail);
        again.hidden = name !== "ended";
    };
    const connect = async () => {
        again.hidden = true;
        update(state, badge("busy", "Connecting"));
        update(warning);
        try {
            terminal ??= await load();
        } catch (why) {
            return changed("ended", message(why));
        }
        terminal.reset();
        terminal.focus();
        shell = new Shell(api, id, {
            write: writerOf(terminal),
            changed,
            warn: (text) => update(warning, text),
        });
        await shell.start({ rows: terminal.rows, columns: terminal.cols }, signal);
    };
    return {
        elements: [screen, h("footer", {}, state, warning, again)],
        opened: () => (again.hidden ? terminal?.focus() : connect()),
        /** @param {Sandbox} sandbox */
        show(sandbox) {
            if (shell) shell.isPaused = whyClosed(sandbox) !== "";
        },
    };
}

/** @param {Terminal} terminal @returns {(text: string) => Promise<void>} */
function writerOf(terminal) {
    let backlog = 0;
    return (text) =>
        new Promise((resolve) => {
            backlog += text.length;
            if (backlog < MAX_BACKLOG) resolve();
            terminal.write(text, () => {
                backlog -= text.length;
                resolve();
            });
        });
}
