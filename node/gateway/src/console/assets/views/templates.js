// The list of templates.

/** @import { Session } from "../session.js" */
/** @import { Template } from "../types.js" */
/** @import { Column } from "../widgets.js" */
import { age, number } from "../format.js";
import { badge, clipped, digest, rowName } from "../widgets.js";
import { collectionView } from "./collection.js";
import { createButton } from "./create.js";

/** @type {Column<Template>[]} */
export const POOL_COLUMNS = [
    ["Pool", ({ pool }) => poolBadge(pool)],
    ["Ready", ({ pool }) => `${pool.ready} / ${pool.target}`, "number"],
    ["Hits", ({ pool }) => number(pool.hits), "number optional"],
    ["Misses", ({ pool }) => number(pool.misses), "number optional"],
];

/** Puts pools with a problem first, and then the other warm ones. @param {Template[]} templates */
export function byUrgency(templates) {
    /** @param {Template} template */
    const rank = ({ pool }) => (pool.problem ? 2 : Math.sign(pool.target));
    return templates.toSorted((a, b) => rank(b) - rank(a));
}

/** @param {Session} session @param {AbortSignal} signal */
export function templatesPage(session, signal) {
    const { status, seesFleet } = session;
    const { elements, show, failed } = collectionView({
        title: "Templates",
        command: "template create",
        key: (/** @type {Template} */ { namespace, name }) => `${namespace}/${name}`,
        searched: ({ namespace, name, spec, image_digest }) => [
            namespace,
            name,
            spec.image,
            image_digest,
            ...Object.values(spec.labels),
        ],
        columns: [
            ["Name", ({ name }) => rowName(name), "wrap"],
            seesFleet && ["Namespace", ({ namespace }) => namespace, "optional"],
            ["Image", ({ spec }) => clipped(spec.image.split("@")[0] || "–"), "optional"],
            ["Digest", ({ image_digest }) => digest(image_digest), "optional"],
            ...POOL_COLUMNS,
            ["Age", ({ create_time }) => age(create_time), "number optional"],
        ],
    });
    const draw = () => {
        // A create names the template of another namespace in this way.
        const shared = status.sharedTemplates.map((one) => ({ ...one, name: `${one.namespace}/${one.name}` }));
        show(status.templates && [...byUrgency(status.templates), ...shared]);
        if (status.errors.has("templates")) failed(status.errors.get("templates"));
    };
    status.changes.listen(draw, signal);
    draw();
    elements[0].append(createButton(session, signal) || "");
    return elements;
}

/** @param {Template["pool"]} pool */
function poolBadge({ problem, ready, target }) {
    if (problem) return badge("warning", "Backing off");
    if (target === 0) return badge("neutral", "Cold");
    return ready < target ? badge("busy", "Filling") : badge("good", "Warm");
}
