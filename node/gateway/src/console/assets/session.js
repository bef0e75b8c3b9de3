// What all pages share while somebody is signed in.

/** @import { Api } from "./api.js" */
/** @import { Identity } from "./types.js" */
import { Feed } from "./feed.js";
import { Status } from "./status.js";

export class Session {
    /** @param {Api} api @param {Identity} identity @param {AbortSignal} signal Ends the session. */
    constructor(api, identity, signal) {
        this.api = api;
        this.identity = identity;
        /** Whether the token may read members, agents and all namespaces. */
        this.seesFleet = !identity.namespace;
        /** Whether the token may change sandboxes, read their logs and run commands. */
        this.mayAct = identity.role !== "viewer";
        this.status = new Status(api, this.seesFleet, signal);
        this.feed = new Feed(api, signal);
    }
}
