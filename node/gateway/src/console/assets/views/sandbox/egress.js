// The egress rules of a sandbox, and what it was allowed and refused to reach.

/** @import { Api } from "../../api.js" */
/** @import { EgressLog, EgressPolicy, Sandbox } from "../../types.js" */
/** @import { Tone } from "../../widgets.js" */
import { sandboxPath } from "../../api.js";
import { h, update } from "../../dom.js";
import { clock, count, message, number, words } from "../../format.js";
import { Repeater } from "../../tasks.js";
import { badge, card, clipped, definitions, empty, lines, table } from "../../widgets.js";

/** The agent has the log in these phases. */
const LOGGED_PHASES = ["running", "suspended", "failed", "exited"];
/** @type {Record<string, Tone>} */
const OUTCOMES = { allowed: "good", refused: "bad", failed: "warning" };

/**
 * The card is hidden while neither the sandbox nor its namespace has rules.
 * @param {Api} api
 * @param {string} id
 * @param {AbortSignal} signal
 */
export function egressCard(api, id, signal) {
    const rules = h("dl", { class: "details" });
    const log = h("div", {}, empty("Loading…"));
    const element = card("Egress", [rules, log]);
    element.hidden = true;
    /** @type {Sandbox | undefined} */
    let current;

    /** @param {AbortSignal} run */
    const read = async (run) => {
        const sandbox = current;
        if (!sandbox || sandbox.network === "none") return;
        /** @type {{ policies: EgressPolicy[] }} */
        const { policies } = await api.call("egress/policies", {
            query: { namespace: sandbox.namespace },
            signal: run,
        });
        const rows = rulesOf(sandbox, policies.at(0));
        update(rules, rows);
        element.hidden = rows.length === 0;
        if (element.hidden) return;
        if (!LOGGED_PHASES.includes(sandbox.phase) || sandbox.saved_on_machine)
            return update(log, empty("The sandbox is not running."));
        update(log, logOf(await api.call(sandboxPath(id, "egress/log"), { signal: run })));
    };
    const reader = new Repeater(read, {
        pause: 3000,
        signal,
        failed: (why) => update(log, empty(h("span", { class: "error" }, message(why)))),
    });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        const hasChanged = sandbox.revision !== current?.revision;
        current = sandbox;
        if (hasChanged) reader.hurry();
    };
    return { element, show };
}

/** @param {Sandbox} sandbox @param {EgressPolicy | undefined} policy */
function rulesOf({ egress, options }, policy) {
    /** @param {Sandbox["egress"] | undefined} list */
    const allowed = (list) => list && (lines(list.allow) || "Nothing");
    // Values are left out, because they often are credentials and screens are shared.
    const headers = (options?.egress_headers ?? []).map((rule) => rule.replace(/=([^:]*):.*/s, ": $1"));
    return definitions([
        ["Allowed", allowed(egress)],
        ["Denied", lines(options?.egress_deny ?? [])],
        ["Headers", lines(headers)],
        ["Policy allows", allowed(policy?.rules.egress)],
        ["Policy denies", lines(policy?.rules.deny ?? [])],
    ]);
}

/** @param {EgressLog} log */
function logOf({ entries, dropped, recording }) {
    if (entries.length === 0)
        return empty(recording ? "No connections yet." : "Only rules with names or headers are logged.");
    /** @param {EgressLog["entries"][number]} entry */
    const destination = ({ host, port }) => (port ? `${host}:${port}` : host);
    return [
        table(
            entries.toReversed(),
            (entry) => [entry.outcome, entry.protocol, destination(entry), entry.reason].join(" "),
            [
                ["Time", ({ time }) => time && clock(time)],
                [
                    "Outcome",
                    ({ outcome }) => outcome && badge(OUTCOMES[outcome] ?? "neutral", words(outcome)),
                ],
                ["Protocol", ({ protocol }) => protocol?.toUpperCase(), "optional"],
                ["Destination", (entry) => clipped(destination(entry))],
                ["Count", (entry) => number(entry.count), "number"],
                ["Reason", ({ reason }) => reason, "wrap"],
            ],
        ),
        dropped > 0 && empty(`${count(dropped, "older entry is", "older entries are")} not shown.`),
    ];
}
