// Signs in with an identity provider. The gateway redeems the code, so the page talks to no other origin.

import { Api } from "./api.js";

const PENDING_KEY = "sandkeeper.sign-in";

/** @typedef {{ provider: string, redirect_uri: string, state: string, verifier: string, hash: string }} Pending */

const anonymous = new Api("", () => undefined);

/** The names of the providers. */
export async function listProviders() {
    /** @type {{ providers: string[] }} */
    const { providers } = await anonymous.call("login/providers");
    return providers;
}

/** Leaves for the provider's page. @param {string} provider */
export async function beginSignIn(provider) {
    const redirect_uri = location.origin + location.pathname;
    /** @type {{ url: string, state: string, verifier: string }} */
    const { url, state, verifier } = await anonymous.call("login/authorizations", {
        method: "POST",
        body: { provider, redirect_uri },
    });
    /** @type {Pending} */
    const pending = { provider, redirect_uri, state, verifier, hash: location.hash };
    sessionStorage.setItem(PENDING_KEY, JSON.stringify(pending));
    location.assign(url);
}

/** Whether a provider has sent the browser here. */
export const isRedirect = () => new URLSearchParams(location.search).has("state");

/** Removes the provider's response from the address, and returns the token. */
export async function completeSignIn() {
    const response = new URLSearchParams(location.search);
    /** @type {Pending | null} */
    const pending = JSON.parse(sessionStorage.getItem(PENDING_KEY) ?? "null");
    sessionStorage.removeItem(PENDING_KEY);
    history.replaceState(null, "", location.pathname + (pending?.hash ?? ""));
    // Otherwise a link could sign the tab in as somebody else.
    if (pending?.state !== response.get("state")) throw new Error("this tab has not begun that sign-in");
    const code = response.get("code");
    if (code === null) {
        const why = response.get("error_description") ?? response.get("error");
        throw new Error(`the identity provider refused the sign-in: ${why}`);
    }
    const { provider, redirect_uri, verifier } = pending;
    /** @type {{ token: string }} */
    const { token } = await anonymous.call("login", {
        method: "POST",
        body: { authorization: { provider, redirect_uri, code, verifier } },
    });
    return token;
}
