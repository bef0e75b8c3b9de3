// Signs in and out. The token is kept in sessionStorage, so it stays in one tab and ends with it.

/** @import { Identity } from "./types.js" */
import { Api, ApiError } from "./api.js";
import { message } from "./format.js";
import { Session } from "./session.js";
import { shell } from "./views/shell.js";
import { signInPage } from "./views/sign-in.js";

const TOKEN_KEY = "sandkeeper.token";
const RETRY_AFTER = 3000;

/** Ends what the current token has started. */
let lifetime = new AbortController();

function nextLifetime() {
    lifetime.abort();
    lifetime = new AbortController();
    return lifetime.signal;
}

/** @param {string} reason */
function signOut(reason = "") {
    nextLifetime();
    sessionStorage.removeItem(TOKEN_KEY);
    signInPage(signIn, reason);
}

/** @param {string} token */
async function signIn(token) {
    if (!/^[!-~]+$/.test(token))
        return signOut("This is not a token: it has a space or an unusual character.");
    const signal = nextLifetime();
    const api = new Api(token, (error) => signal.aborted || signOut(`${message(error)}.`));
    try {
        /** @type {Identity} */
        const identity = await api.call("whoami", { signal });
        if (identity.role === "gateway")
            return signOut("A gateway's token cannot sign in. Use an admin, operator, user or viewer token.");
        sessionStorage.setItem(TOKEN_KEY, token);
        shell(new Session(api, identity, signal), () => signOut(), signal);
    } catch (error) {
        if (signal.aborted) return;
        if (error instanceof ApiError && error.status === 403) return signOut(`${message(error)}.`);
        signInPage(
            signIn,
            `The token cannot be checked, because the gateway or the cluster is unavailable. ${message(error)}. Trying again…`,
        );
        setTimeout(() => signal.aborted || signIn(token), RETRY_AFTER);
    }
}

/** Signs in with `#token=TOKEN`, and removes that from the address. Returns whether it was there. */
function signInFromAddress() {
    const token = new URLSearchParams(location.hash.slice(1)).get("token");
    if (token === null) return false;
    history.replaceState(null, "", location.pathname);
    void signIn(token);
    return true;
}

addEventListener("hashchange", signInFromAddress);
if (!signInFromAddress()) {
    const stored = sessionStorage.getItem(TOKEN_KEY);
    if (stored) void signIn(stored);
    else signOut();
}
