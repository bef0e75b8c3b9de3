// A shell in a sandbox. It is a detached process, so it outlives a broken connection or page, and its output resumes at an offset.

/** @import { Api } from "../../api.js" */
/** @import { Parked } from "./parked.js" */
import { ApiError, sandboxPath, serverSentEvents } from "../../api.js";
import { message } from "../../format.js";
import { Repeater } from "../../tasks.js";
import { LIFETIME_HOURS, park } from "./parked.js";

const COMMAND = ["sh", "-c", '[ "$PWD" = / ] && cd; command -v bash >/dev/null && exec bash || exec sh'];
const SIGHUP = 1;
/** How many characters may wait to be sent, and how many a request carries. */
const MAX_INPUT = 1_000_000;
const INPUT_PART = /^.{0,16000}/su;

/** @typedef {{ rows: number, columns: number }} Size */
/**
 * @typedef {object} Display
 * @property {(text: string, isReplay: boolean) => Promise<void>} write
 * @property {() => void} lost The parked shell no longer exists.
 * @property {(state: "connected" | "reconnecting" | "ended", detail?: string) => void} changed
 * @property {(text: string) => void} warn
 */

export class Shell {
    /** Set while the sandbox takes no calls. */
    isPaused = false;
    #api;
    #id;
    #display;
    /** A process's id could name another one after a restart of the sandbox. */
    #name = `console-${crypto.getRandomValues(new Uint32Array(1))[0].toString(16)}`;
    #ended = new AbortController();
    #offset = "0";
    /** The output up to this offset was shown by an earlier page. */
    #shown = 0;
    #input = "";
    /** @type {Size | undefined} */
    #size;
    /** Whether a request is under way that input must wait for. The first is the one for the output. */
    #isBusy = true;
    #hasConnected = false;

    /** @param {Api} api @param {string} id @param {Display} display */
    constructor(api, id, display) {
        this.#api = api;
        this.#id = id;
        this.#display = display;
    }

    /** @param {Size} terminal @param {AbortSignal} signal Hangs up. */
    async start(terminal, signal) {
        const envs = { TERM: "xterm-256color" };
        const body = { command: COMMAND, name: this.#name, envs, terminal, timeout: `${LIFETIME_HOURS}h` };
        this.#parkWithPage();
        try {
            await this.#api.call(sandboxPath(this.#id, "processes"), { method: "POST", body, isLong: true });
        } catch (why) {
            return this.#end(message(why));
        }
        this.#follow(signal, () => this.#end("The shell has ended."));
    }

    /** Continues a parked shell. @param {Parked} parked @param {Size} size @param {AbortSignal} signal Hangs up. */
    resume({ name, shown }, size, signal) {
        this.#name = name;
        this.#shown = shown;
        this.#size = size;
        this.#parkWithPage();
        this.#follow(signal, () => {
            this.#end("The shell has ended.");
            if (!this.#hasConnected) this.#display.lost();
        });
    }

    #parkWithPage() {
        const leave = () => {
            this.#end("The shell continues in the background.");
            park({ sandbox: this.#id, name: this.#name, shown: Math.max(this.#shown, Number(this.#offset)) });
        };
        addEventListener("pagehide", leave, { signal: this.#ended.signal });
    }

    /** @param {AbortSignal} signal Hangs up. @param {() => void} notFound */
    #follow(signal, notFound) {
        if (signal.aborted) return this.#hangUp();
        const untilEnd = { signal: this.#ended.signal };
        signal.addEventListener("abort", () => this.#hangUp(), untilEnd);
        /** @param {unknown} why */
        const failed = (why) => {
            if (why instanceof ApiError && why.status === 404) notFound();
            else this.#display.changed("reconnecting", message(why));
        };
        new Repeater((run) => this.#read(run), { pause: 1000, failed, ...untilEnd });
    }

    /** @param {string} text */
    type(text) {
        if (this.#input.length + text.length > MAX_INPUT)
            return this.#display.warn(
                "Input of more than a million characters was not sent. Upload a file instead.",
            );
        this.#input += text;
        if (!this.#isBusy) void this.#send();
    }

    /** @param {Size} size */
    resize(size) {
        this.#size = size;
        this.type("");
    }

    /** @param {string} operation */
    #path = (operation) => sandboxPath(this.#id, `processes/${this.#name}/${operation}`);

    /** One request at a time keeps the order. None is repeated, because it may have been delivered. */
    async #send() {
        this.#isBusy = true;
        while ((this.#input || this.#size) && !this.#ended.signal.aborted) {
            const body = { data: INPUT_PART.exec(this.#input)?.[0] ?? "", terminal: this.#size };
            [this.#input, this.#size] = [this.#input.slice(body.data.length), undefined];
            try {
                await this.#api.call(this.#path("input"), { method: "POST", body, isLong: true });
            } catch (why) {
                // The rest of a command must not run without its beginning.
                this.#input = "";
                if (body.data && !this.#ended.signal.aborted)
                    this.#display.warn(`Input may have been lost. ${message(why)}`);
            }
        }
        this.#isBusy = false;
    }

    /** @param {AbortSignal} signal */
    async #read(signal) {
        if (this.isPaused) return;
        const chunks = await this.#api.stream(this.#path("output"), {
            query: { offset: this.#offset },
            signal,
        });
        this.#display.changed("connected");
        if (!this.#hasConnected) void this.#send();
        this.#hasConnected = true;
        for await (const { event, id, data } of serverSentEvents(chunks)) {
            const fields = JSON.parse(data ?? "{}");
            if (event === "exit") return this.#end(`The shell has exited with code ${fields.exit_code}.`);
            const isReplay = Number(this.#offset) < this.#shown;
            this.#offset = id ?? this.#offset;
            if (event === "skipped") await this.#display.write("\r\n[some output is omitted]\r\n", isReplay);
            else if (fields.data) await this.#display.write(fields.data, isReplay);
        }
    }

    #hangUp() {
        this.#end("The shell has ended.");
        const options = { method: "POST", body: { signal: SIGHUP }, keepalive: true };
        if (!this.isPaused) this.#api.call(this.#path("signal"), options).catch(() => undefined);
    }

    /** @param {string} why */
    #end(why) {
        this.#ended.abort();
        this.#display.changed("ended", why);
    }
}
