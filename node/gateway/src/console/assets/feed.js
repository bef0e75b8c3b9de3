// Follows the cluster's events, and resumes after an interruption.

/** @import { Api } from "./api.js" */
/** @import { ClusterEvent, SandboxPage } from "./types.js" */
import { ApiError, isLimit, serverSentEvents } from "./api.js";
import { message } from "./format.js";
import { Changes, Repeater } from "./tasks.js";

export const KEPT_EVENTS = 500;
/** The feed begins this many revisions in the past. */
const BACKLOG = 200;
/** The stream counts as broken after this many milliseconds without a keepalive. */
const SILENCE = 45_000;

export class Feed {
    /** The oldest event is first. @type {ClusterEvent[]} */
    events = [];
    /** @type {"connecting" | "live" | "reconnecting"} */
    state = "connecting";
    /** The limit that keeps the feed from connecting, if any. */
    limit = "";
    changes = new Changes(500);
    #api;
    #lastId = "";
    #wantsBacklog = true;
    #repeater;

    /** @param {Api} api @param {AbortSignal} signal */
    constructor(api, signal) {
        this.#api = api;
        this.#repeater = new Repeater((run) => this.#follow(run), {
            pause: 1000,
            signal,
            failed: (error) => this.#fail(error),
        });
    }

    /** @param {AbortSignal} signal */
    async #follow(signal) {
        const from_revision = this.#lastId || !this.#wantsBacklog ? "" : await this.#backlogStart(signal);
        /** @type {Record<string, string>} */
        const headers = this.#lastId ? { "Last-Event-ID": this.#lastId } : {};
        const watch = () => setTimeout(() => this.#repeater.restart(), SILENCE);
        let watchdog = watch();
        try {
            const chunks = await this.#api.stream("events", {
                query: { namespace: "*", from_revision },
                headers,
                signal,
            });
            this.limit = "";
            this.#setState("live");
            for await (const { id, data } of serverSentEvents(chunks)) {
                clearTimeout(watchdog);
                watchdog = watch();
                this.#lastId = id || this.#lastId;
                if (data) this.#add(JSON.parse(data));
            }
        } finally {
            clearTimeout(watchdog);
            this.#setState("reconnecting");
        }
    }

    /** @param {AbortSignal} signal */
    async #backlogStart(signal) {
        /** @type {SandboxPage} */
        const page = await this.#api.call("sandboxes", { query: { page_size: 1 }, signal });
        return Math.max(1, page.revision - BACKLOG);
    }

    /** @param {ClusterEvent} event */
    #add(event) {
        if (this.events.push(event) > KEPT_EVENTS) this.events.shift();
        this.changes.notify();
    }

    /** @param {unknown} error */
    #fail(error) {
        this.limit = isLimit(error) ? message(error) : "";
        if (error instanceof ApiError && error.status === 410) {
            // The history was compacted or restored. Start again, rather than show a list with a gap.
            this.#wantsBacklog = Boolean(this.#lastId);
            this.#lastId = "";
            this.events = [];
        }
        this.#setState("reconnecting");
    }

    /** @param {Feed["state"]} state */
    #setState(state) {
        this.state = state;
        this.changes.notify();
    }
}
