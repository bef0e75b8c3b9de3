// Polls the state of the cluster. Each part keeps its last value while it cannot be read.

/** @import { Api, Query } from "./api.js" */
/** @import { Capacity, Cluster, Sandbox, SandboxPage, Template } from "./types.js" */
import { Changes, Repeater, listPause } from "./tasks.js";

const POLL_PAUSE = 2000;
/** A sandbox is overdue once it has waited this many milliseconds for capacity. */
const PENDING_LIMIT = 60_000;
/** A member lags if it is this many revisions behind, or if it is behind and makes no progress. */
const LAG_LIMIT = 1000;
/** Of a larger fleet, the cluster returns the agents with a problem first. */
const SHOWN_AGENTS = 100;

export class Status {
    /** @type {Cluster | undefined} */
    cluster;
    /** The names of the members that lag. @type {string[]} */
    lagging = [];
    /** @type {Capacity | undefined} */
    capacity;
    /** @type {Template[] | undefined} */
    templates;
    /** The templates that other namespaces share. @type {Template[]} */
    sharedTemplates = [];
    /** One page of the sandboxes that are failed, lost or pending. @type {SandboxPage | undefined} */
    troubled;
    /** @type {Sandbox[]} */
    overdue = [];
    /** Why a part could not be read, by its path. @type {Map<string, unknown>} */
    errors = new Map();
    changes = new Changes(100);
    /** @type {Map<string, number>} */
    #pendingSince = new Map();

    /** @param {Api} api @param {boolean} seesFleet @param {AbortSignal} signal */
    constructor(api, seesFleet, signal) {
        /** @template T @param {string} path @param {Query} query @param {(response: T) => void} store */
        const poll = (path, query, store, pause = () => POLL_PAUSE) => {
            /** @param {AbortSignal} run */
            const read = async (run) => {
                // Without a quorum, these reads would only occupy the browser's connections until their deadline.
                if (path !== "cluster" && this.cluster?.has_quorum === false) return;
                store(await api.call(path, { query, signal: run }));
                this.errors.delete(path);
                this.changes.notify();
            };
            /** @param {unknown} error */
            const failed = (error) => {
                this.errors.set(path, error);
                this.changes.notify();
            };
            return new Repeater(read, { pause, signal, failed });
        };
        poll("cluster", {}, (/** @type {Cluster} */ cluster) => this.#setCluster(cluster));
        poll(
            "sandboxes",
            { namespace: "*", phase: "failed,lost,pending" },
            (/** @type {SandboxPage} */ page) => this.#setTroubled(page),
        );
        poll(
            "templates",
            { namespace: "*" },
            (/** @type {{ templates: Template[], shared_templates?: Template[] }} */ list) => {
                this.templates = list.templates;
                this.sharedTemplates = list.shared_templates ?? [];
            },
            () => listPause(this.templates?.length ?? 0),
        );
        if (seesFleet) {
            const query = { max_agents: SHOWN_AGENTS };
            poll("capacity", query, (/** @type {Capacity} */ capacity) => (this.capacity = capacity));
        }
    }

    /** Whether the first read of everything that problems come from has ended. */
    get isLoaded() {
        return this.errors.size > 0 || Boolean(this.cluster && this.troubled && this.templates);
    }

    /** @param {Cluster} cluster */
    #setCluster(cluster) {
        const lagging = cluster.members.filter(({ name, lag, status }) => {
            const before = this.cluster?.members.find((member) => member.name === name);
            return lag && (lag >= LAG_LIMIT || (before?.lag && before.status?.revision === status?.revision));
        });
        this.lagging = lagging.map((member) => member.name);
        this.cluster = cluster;
    }

    /** @param {SandboxPage} page */
    #setTroubled(page) {
        const pending = page.sandboxes.filter((sandbox) => sandbox.phase === "pending");
        // A sandbox that has run before does not record since when it waits, so count from when it was first seen.
        /** @param {Sandbox} sandbox */
        const since = ({ id, generation, create_time }) =>
            generation === 0 && create_time
                ? Date.parse(create_time)
                : (this.#pendingSince.get(id) ?? Date.now());
        this.#pendingSince = new Map(pending.map((sandbox) => [sandbox.id, since(sandbox)]));
        this.overdue = pending.filter((sandbox) => Date.now() - since(sandbox) >= PENDING_LIMIT);
        this.troubled = page;
    }
}
