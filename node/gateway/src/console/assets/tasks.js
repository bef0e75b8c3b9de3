// Repeated work. It pauses while the tab is hidden, because a browser has only six HTTP/1.1 connections for all tabs.

/**
 * Waits until the time has passed, or the signal is aborted.
 * @param {number} milliseconds
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
function sleep(milliseconds, signal) {
    return new Promise((resolve) => {
        const wake = () => {
            clearTimeout(timer);
            signal.removeEventListener("abort", wake);
            resolve();
        };
        const timer = setTimeout(wake, signal.aborted ? 0 : milliseconds);
        signal.addEventListener("abort", wake);
    });
}

/** The milliseconds between two reads of a list. A long list is read less often. @param {number} rows */
export const listPause = (rows) => Math.min(2000 + 10 * rows, 30_000);

/** Runs work again and again, with a pause after each run, until a signal is aborted. */
export class Repeater {
    #run = new AbortController();
    #pause = new AbortController();

    /**
     * @param {(signal: AbortSignal) => Promise<void>} work
     * @param {{ pause: number | (() => number), signal: AbortSignal, failed: (error: unknown) => void }} options
     */
    constructor(work, { pause, signal, failed }) {
        document.addEventListener("visibilitychange", () => this.restart(), { signal });
        signal.addEventListener("abort", () => this.restart());
        void (async () => {
            while (!signal.aborted) {
                this.#run = new AbortController();
                this.#pause = new AbortController();
                try {
                    if (!document.hidden) await work(this.#run.signal);
                } catch (error) {
                    if (!this.#run.signal.aborted) failed(error);
                }
                await sleep(typeof pause === "number" ? pause : pause(), this.#pause.signal);
            }
        })();
    }

    /** Skips the current pause, or else the next one. */
    hurry() {
        this.#pause.abort();
    }

    /** Abandons the current run, and starts the next. */
    restart() {
        this.#run.abort();
        this.hurry();
    }
}

/** Tells listeners that something has changed, at most once in an interval. */
export class Changes {
    #target = new EventTarget();
    #isScheduled = false;
    #last = 0;
    #interval;

    /** @param {number} interval In milliseconds. */
    constructor(interval) {
        this.#interval = interval;
    }

    /** @param {() => void} listener @param {AbortSignal} signal */
    listen(listener, signal) {
        this.#target.addEventListener("change", listener, { signal });
    }

    notify() {
        if (this.#isScheduled) return;
        this.#isScheduled = true;
        const send = () => {
            this.#isScheduled = false;
            this.#last = performance.now();
            this.#target.dispatchEvent(new Event("change"));
        };
        setTimeout(send, this.#last + this.#interval - performance.now());
    }
}
