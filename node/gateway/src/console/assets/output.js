// A box with the most recent text of a stream.

import { h } from "./dom.js";

const KEPT_CHARACTERS = 200_000;
/** Colours and cursor movements. */
const TERMINAL_SEQUENCE = new RegExp(`${String.fromCharCode(27)}\\[[0-9;?]*[A-Za-z]`, "g");

export class Output {
    #text = "";
    #isTruncated = false;
    #isScheduled = false;
    #shown = document.createTextNode("");

    /** @param {string} label */
    constructor(label) {
        this.element = h(
            "pre",
            { class: "output", role: "log", "aria-live": "off", "aria-label": label, tabindex: 0 },
            this.#shown,
        );
    }

    /** @param {string} text */
    append(text) {
        this.#text += text;
        if (this.#text.length > KEPT_CHARACTERS) {
            this.#text = this.#text.slice(-KEPT_CHARACTERS);
            this.#isTruncated = true;
        }
        if (this.#isScheduled) return;
        this.#isScheduled = true;
        setTimeout(() => this.#draw(), 100);
    }

    clear() {
        this.#text = "";
        this.#isTruncated = false;
        this.append("");
    }

    /** Follows the end, unless the reader has scrolled up. */
    #draw() {
        this.#isScheduled = false;
        const { element } = this;
        const isAtEnd = element.scrollTop + element.clientHeight >= element.scrollHeight - 8;
        const text =
            (this.#isTruncated ? "[earlier output is omitted]\n" : "") +
            this.#text.replace(TERMINAL_SEQUENCE, "");
        // Appending keeps the reader's selection.
        if (text.startsWith(this.#shown.data)) this.#shown.appendData(text.slice(this.#shown.length));
        else this.#shown.data = text;
        if (text) delete element.dataset.empty;
        if (isAtEnd) element.scrollTop = element.scrollHeight;
    }
}
