// Calls the gateway's REST API with a token.

/** A call that does not stream fails after this many milliseconds. */
const TIMEOUT = 15_000;

export class ApiError extends Error {
    /** @param {number} status The HTTP status, or 0 if there was no response. @param {string} message */
    constructor(status, message) {
        super(message);
        this.status = status;
    }
}

/** Whether the error reports a limit, which its message names. @param {unknown} error */
export const isLimit = (error) => error instanceof ApiError && error.status === 429;

/** @typedef {Record<string, string | number | boolean>} Query Empty strings are left out. */
/**
 * @typedef {object} Options
 * @property {string} [method]
 * @property {Query} [query]
 * @property {object} [body] A blob is sent as it is, and anything else as JSON.
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal} [signal]
 * @property {boolean} [isLong] Only the gateway's deadline applies.
 * @property {boolean} [keepalive] The request outlives the page.
 */

export class Api {
    #token;
    #rejected;

    /** @param {string} token @param {(error: ApiError) => void} rejected Called if the token is not valid. */
    constructor(token, rejected) {
        this.#token = token;
        this.#rejected = rejected;
    }

    /**
     * Returns the JSON of a response.
     * @template T
     * @param {string} path Below /v1.
     * @param {Options} options
     * @returns {Promise<T>}
     */
    async call(path, options = {}) {
        const signals = [options.signal ?? [], options.isLong ? [] : AbortSignal.timeout(TIMEOUT)].flat();
        const response = await this.#fetch(path, { ...options, signal: AbortSignal.any(signals) });
        return response.status === 204 ? /** @type {T} */ (undefined) : response.json();
    }

    /** Returns the bytes of a response. @param {string} path @param {Options} options */
    async download(path, options) {
        return (await this.#fetch(path, options)).blob();
    }

    /**
     * Returns once the response has begun. The result yields its text as it arrives.
     * @param {string} path
     * @param {Options} options
     */
    async stream(path, options) {
        return chunksOf(await this.#fetch(path, options));
    }

    /** @param {string} path @param {Options} options */
    async #fetch(path, { method = "GET", query = {}, body, headers, signal, keepalive }) {
        // The URL is relative, so that a reverse proxy can serve the console below a path.
        const url = new URL(`v1/${path}`, document.baseURI);
        for (const [name, value] of Object.entries(query))
            if (value !== "") url.searchParams.set(name, String(value));
        const response = await fetch(url, {
            method,
            headers: {
                ...headers,
                ...(body && {
                    "Content-Type": body instanceof Blob ? "application/octet-stream" : "application/json",
                }),
                ...(this.#token && { Authorization: `Bearer ${this.#token}` }),
                "Sandkeeper-Interface": "console",
            },
            body: body instanceof Blob ? body : body && JSON.stringify(body),
            cache: "no-store",
            signal,
            keepalive,
        }).catch(() => {
            throw new ApiError(0, "the gateway does not respond");
        });
        if (response.ok) return response;
        // A reverse proxy's error is not JSON.
        const details = await response.json().catch(() => ({}));
        const error = new ApiError(
            response.status,
            details.message ?? `the response has status ${response.status}`,
        );
        if (error.status === 401) this.#rejected(error);
        throw error;
    }
}

/** @param {Response} response */
async function* chunksOf(response) {
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    if (!reader) return;
    try {
        for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) yield chunk.value;
    } catch {
        throw new ApiError(0, "the connection was interrupted");
    } finally {
        reader.cancel().catch(() => undefined);
    }
}

/**
 * Parses server-sent events. EventSource cannot send a token. An event named "error" is thrown.
 * @param {AsyncIterable<string>} chunks
 * @returns {AsyncGenerator<{ event?: string, id?: string, data?: string }>}
 */
export async function* serverSentEvents(chunks) {
    let rest = "";
    for await (const chunk of chunks) {
        const blocks = (rest + chunk).split("\n\n");
        rest = blocks.pop() ?? "";
        for (const block of blocks) {
            const lines = [...block.matchAll(/(?:^|\n)(\w+): ?([^\n]*)/g)];
            const fields = Object.fromEntries(lines.map(([, name, value]) => [name, value]));
            if (fields.event === "error") {
                const { code, message } = JSON.parse(fields.data);
                throw new ApiError(code, message);
            }
            yield fields;
        }
    }
}

/** @param {string} id @param {string} operation */
export const sandboxPath = (id, operation = "") =>
    `sandboxes/${encodeURIComponent(id)}${operation && `/${operation}`}`;
