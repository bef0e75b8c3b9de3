// Signs in and out. The token is kept in sessionStorage, so it stays in one tab and ends with it.

/** @import { Cluster, Identity } from "./types.js" */
import { Api, ApiError } from "./api.js";
import { message } from "./format.js";
import { completeSignIn, isRedirect } from "./providers.js";
import { Session } from "./session.js";
import { Repeater } from "./tasks.js";
import { shell } from "./views/shell.js";
import { signInPage } from "./views/sign-in.js";

const TOKEN_KEY = "sandkeeper.token";
const RETRY_AFTER = 3000;
/** A sign-in that takes this many milliseconds may lack a quorum. */
const OUTAGE_AFTER = 500;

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
function signIn(token) {
    if (!/^[!-~]+$/.test(token))
        return signOut("This is not a token: it has a space or an unusual character.");
    const signal = nextLifetime();
    const api = new Api(token, (error) => signal.aborted || signOut(`${message(error)}.`));
    let isOpen = false;

    /** @param {Identity} identity @param {AbortSignal} until */
    const open = (identity, until) => {
        isOpen = true;
        sessionStorage.setItem(TOKEN_KEY, token);
        shell(new Session(api, identity, until), () => signOut(), until);
    };
    const identified = new AbortController();
    const untilIdentified = AbortSignal.any([signal, identified.signal]);

    /** @param {AbortSignal} run */
    const identify = async (run) => {
        /** @type {Identity} */
        const identity = await api.call("whoami", { signal: run });
        identified.abort();
        if (identity.role === "gateway")
            signOut("A gateway's token cannot sign in. Use an admin, operator, user or viewer token.");
        else open(identity, signal);
    };
    /** @param {unknown} error */
    const failed = (error) => {
        if (error instanceof ApiError && error.status === 403) signOut(`${message(error)}.`);
        else if (!isOpen) signInPage(signIn, `${message(error)}. Trying again…`);
    };
    new Repeater(identify, { pause: RETRY_AFTER, signal: untilIdentified, failed });

    // Without a quorum, the cluster does not say whose the token is, but still reports its members.
    const showOutage = async () => {
        /** @type {Cluster} */
        const { has_quorum, members } = await api.call("cluster", { signal: untilIdentified });
        const namespace = members.length > 0 ? "" : "one namespace";
        if (!has_quorum && !untilIdentified.aborted)
            open({ name: "No quorum", role: "viewer", namespace }, untilIdentified);
    };
    setTimeout(() => showOutage().catch(() => undefined), OUTAGE_AFTER);
}

/** Signs in with `#token=TOKEN`, and removes that from the address. Returns whether it was there. */
function signInFromAddress() {
    const token = new URLSearchParams(location.hash.slice(1)).get("token");
    if (token === null) return false;
    history.replaceState(null, "", location.pathname);
    signIn(token);
    return true;
}

addEventListener("hashchange", signInFromAddress);
if (isRedirect()) {
    completeSignIn().then(signIn, (error) => signOut(`${message(error)}.`));
} else if (!signInFromAddress()) {
    const stored = sessionStorage.getItem(TOKEN_KEY);
    if (stored) signIn(stored);
    else signOut();
}
