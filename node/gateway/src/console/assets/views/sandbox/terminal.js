// Shows a shell with xterm.js, which is loaded on first use.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox } from "../../types.js" */
/** @import { Parked } from "./parked.js" */
/** @import { Terminal } from "../../xterm/xterm.mjs" */
import { h, update } from "../../dom.js";
import { message, words } from "../../format.js";
import { badge, button } from "../../widgets.js";
import { unpark } from "./parked.js";
import { whyClosed } from "./phase.js";
import { Shell } from "./shell.js";

const SCROLLBACK_LINES = 5000;
/** Reading pauses while this many characters wait to be drawn. */
const MAX_BACKLOG = 64_000;
const TONES = /** @type {const} */ ({ connected: "good", reconnecting: "warning", ended: "neutral" });

/** @param {Api} api @param {string} id @param {AbortSignal} signal Going to another page of the console hangs up. */
export function terminalPanel(api, id, signal) {
    const screen = h("div", { class: "screen" });
    const state = h("span", { role: "status" });
    const warning = h("span", { class: "error", role: "alert" });
    const hint = h("span", { class: "muted", id: "terminal-hint", tabindex: "-1" }, "Shift+Esc leaves the terminal.");
    const again = button("New shell", () => connect());
    /** @type {Terminal | undefined} */
    let terminal;
    /** @type {Shell | undefined} */
    let shell;
    /** How many pieces of replayed output wait to be drawn. */
    const replay = { pending: 0 };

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
        letKeyboardLeave(loaded, hint);
        loaded.onData((text) => {
            // An earlier page has responded to the queries in replayed output.
            if (replay.pending === 0 || !text.startsWith("\x1b")) shell?.type(text);
        });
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
    /** @param {() => Parked | undefined} [takeParked] */
    const connect = async (takeParked) => {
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
            write: writerOf(terminal, replay),
            lost: () => reconnect(),
            changed,
            warn: (text) => update(warning, text),
        });
        const size = { rows: terminal.rows, columns: terminal.cols };
        const parked = takeParked?.();
        if (parked) shell.resume(parked, size, signal);
        else await shell.start(size, signal);
    };
    const reconnect = () => void connect(() => unpark(id));
    // The browser has restored this page from its cache.
    addEventListener("pageshow", ({ persisted }) => persisted && screen.checkVisibility() && reconnect(), { signal });
    return {
        elements: [screen, h("footer", {}, state, warning, hint, again)],
        opened: () => (again.hidden ? terminal?.focus() : reconnect()),
        /** @param {Sandbox} sandbox */
        show(sandbox) {
            if (shell) shell.isPaused = whyClosed(sandbox) !== "";
        },
    };
}

/**
 * Programs need Tab and Esc, so Shift+Esc moves the focus to `hint`. Tab then skips the terminal, until it has the focus again.
 * @param {Terminal} terminal @param {HTMLElement} hint
 */
function letKeyboardLeave(terminal, hint) {
    const input = terminal.textarea;
    input?.setAttribute("aria-describedby", hint.id);
    input?.addEventListener("focus", () => input.setAttribute("tabindex", "0"));
    terminal.attachCustomKeyEventHandler((event) => {
        if (event.key !== "Escape" || !event.shiftKey) return true;
        event.preventDefault();
        input?.setAttribute("tabindex", "-1");
        hint.focus();
        return false;
    });
}

/**
 * @param {Terminal} terminal @param {{ pending: number }} replay
 * @returns {(text: string, isReplay: boolean) => Promise<void>}
 */
function writerOf(terminal, replay) {
    let backlog = 0;
    return (text, isReplay) =>
        new Promise((resolve) => {
            replay.pending += Number(isReplay);
            backlog += text.length;
            if (backlog < MAX_BACKLOG) resolve();
            terminal.write(text, () => {
                replay.pending -= Number(isReplay);
                backlog -= text.length;
                resolve();
            });
        });
}
