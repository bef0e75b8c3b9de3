// Decides what is wrong with the cluster, most urgent first.

/** @import { Status } from "./status.js" */
/** @import { Cluster, Sandbox } from "./types.js" */
import { ApiError, isLimit } from "./api.js";
import { count, message, sentence, some, words } from "./format.js";
import { listLink, sandboxLink } from "./links.js";

/** @typedef {{ critical?: boolean, title: string, detail: string, href?: string }} Problem */

const STALE = "This page shows the last known state, and keeps trying.";

const LIMIT = "A limit is reached";

/** @param {Status} status @param {string} feedLimit The limit that blocks the event stream, if any. @returns {Problem[]} */
export function problemsOf(status, feedLimit) {
    /** @type {Problem[]} */
    const all = [
        ...(feedLimit ? [{ title: "A limit blocks live updates", detail: `${feedLimit}. ${STALE}` }] : []),
        ...connection(status),
        ...members(status),
        ...agents(status),
        ...sandboxes(status),
        ...templates(status),
    ];
    return all.sort((a, b) => Number(b.critical ?? false) - Number(a.critical ?? false));
}

/** @param {Status} status @returns {Problem[]} */
function connection({ errors, cluster }) {
    const error = errors.get("cluster");
    if (error instanceof ApiError && error.status === 0) {
        return [{ critical: true, title: "The gateway is unreachable", detail: STALE }];
    }
    if (isLimit(error)) return [{ title: LIMIT, detail: `${message(error)}. ${STALE}` }];
    if (error)
        return [
            { critical: true, title: "The cluster is unavailable", detail: `${message(error)}. ${STALE}` },
        ];
    // A missing quorum explains why the other parts cannot be read.
    if (!cluster?.has_quorum) return [];
    return [...errors].map(([part, why]) => ({
        title: `Cannot read the ${part}`,
        detail: `${message(why)}. ${STALE}`,
    }));
}

/** @param {Status} status @returns {Problem[]} */
function members({ cluster, lagging, errors }) {
    if (!cluster || errors.has("cluster")) return [];
    const behind = cluster.members.filter((member) => lagging.includes(member.name));
    return [
        ...cluster.problems.map((problem) => reported(problem, cluster)),
        ...behind.map(({ name, lag }) => ({
            title: `Control node ${name} is lagging`,
            detail: `It is ${count(lag ?? 0, "revision")} behind. Check its disk and its network.`,
        })),
    ];
}

/** @param {Cluster["problems"][number]} problem @param {Cluster} cluster @returns {Problem} */
function reported({ kind, node, message: text }, cluster) {
    switch (kind) {
        case "no_quorum":
            return {
                critical: true,
                title: "The cluster has no leader",
                detail: `Sandboxes cannot be created or changed until a majority of the nodes is up. ${STALE}`,
            };
        case "diverged":
            return { critical: true, title: "The members' digests differ", detail: text };
        case "unreachable": {
            const up = cluster.members.filter((member) => member.status).length;
            const effect =
                cluster.has_quorum && up
                    ? ` The cluster keeps working with ${up} of ${cluster.members.length} nodes.`
                    : "";
            return {
                title: node ? `Control node ${node} is down` : "A control node is down",
                detail: `The gateway gets no response from it.${effect}`,
            };
        }
        case "not_ready":
            return { title: `Control node ${node} is not ready`, detail: text };
        case "disk_low":
            return { title: `Control node ${node} is low on disk space`, detail: text };
        default:
            return { title: words(kind), detail: text };
    }
}

/** @param {Status} status @returns {Problem[]} */
function agents({ capacity }) {
    if (!capacity) return [];
    const { agents: shown, agent_count: total, lost_agent_count: lost } = capacity;
    if (total === 0)
        return [
            {
                title: "There are no agents",
                detail: "Sandboxes cannot run until an agent joins the cluster.",
            },
        ];
    if (lost === 0) return [];
    const names = shown.filter((agent) => agent.status === "lost").map((agent) => agent.id);
    const title = lost === 1 ? `Agent ${names[0]} is lost` : `${count(lost, "agent")} are lost`;
    return [{ critical: lost === total, title, detail: `No heartbeats arrive from ${some(names, lost)}.` }];
}

/** @param {Status} status @returns {Problem[]} */
function sandboxes({ troubled, overdue }) {
    /** @param {Sandbox[]} found @param {string} phase @param {[string, string]} verbs @returns {Problem[]} */
    const describe = (found, phase, [singular, plural]) => {
        const [first] = found;
        if (!first) return [];
        if (found.length === 1 && !troubled?.next_page_token) {
            return [
                {
                    title: `Sandbox ${first.name} ${singular}`,
                    detail: sentence(first.reason),
                    href: sandboxLink(first.id),
                },
            ];
        }
        const title = `${troubled?.next_page_token ? "At least " : ""}${count(found.length, "sandbox")} ${found.length === 1 ? singular : plural}`;
        return [{ title, detail: some(found.map((sandbox) => sandbox.name)), href: listLink({ phase }) }];
    };
    /** @param {string} phase */
    const inPhase = (phase) => troubled?.sandboxes.filter((sandbox) => sandbox.phase === phase) ?? [];
    return [
        ...describe(inPhase("lost"), "lost", ["is lost", "are lost"]),
        ...describe(inPhase("failed"), "failed", ["has failed", "have failed"]),
        ...describe(overdue, "pending", [
            "has been pending for over a minute",
            "have been pending for over a minute",
        ]),
    ];
}

/** @param {Status} status @returns {Problem[]} */
function templates({ templates: all = [] }) {
    const stuck = all.filter((template) => template.pool.problem);
    if (stuck.length > 2) {
        return [
            {
                title: `${stuck.length} templates are backing off`,
                detail: some(stuck.map((template) => template.name)),
                href: "#/templates",
            },
        ];
    }
    return stuck.map(({ name, pool }) => ({
        title: `Template ${name} is backing off`,
        detail: sentence(pool.problem),
    }));
}
