// The lists of images and volumes.

/** @import { Session } from "../session.js" */
/** @import { Image, Volume } from "../types.js" */
import { h } from "../dom.js";
import { age, bytes, ownerName, words } from "../format.js";
import { sandboxLink } from "../links.js";
import { digest, muted, rowName } from "../widgets.js";
import { collectionPage } from "./collection.js";

/** @param {Session} session @param {AbortSignal} signal */
export const imagesPage = ({ api, seesFleet }, signal) =>
    collectionPage(api, signal, {
        title: "Images",
        command: "image build",
        batchSize: 500,
        key: (/** @type {Image} */ { shared, namespace, name }) => `${shared}/${namespace}/${name}`,
        searched: (image) => [image.namespace, image.name, image.digest],
        columns: [
            ["Name", ({ name, shared }) => [rowName(name), shared && muted(" · shared")], "wrap"],
            seesFleet && ["Namespace", ({ namespace }) => namespace, "optional"],
            ["Digest", (image) => digest(image.digest), "optional"],
            ["Size", ({ size_bytes }) => bytes(size_bytes), "number"],
            ["Age", ({ create_time }) => age(create_time), "number"],
        ],
    });

/** @param {Session} session @param {AbortSignal} signal */
export const volumesPage = ({ api, seesFleet }, signal) =>
    collectionPage(api, signal, {
        title: "Volumes",
        command: "volume create",
        batchSize: 500,
        filtersNamespace: seesFleet,
        key: (/** @type {Volume} */ { id }) => id,
        searched: ({ namespace, name, holder, agent_id }) => [namespace, name, holder, agent_id],
        columns: [
            ["Name", ({ name }) => rowName(name), "wrap"],
            seesFleet && ["Namespace", ({ namespace }) => namespace, "optional"],
            ["Kind", ({ kind }) => words(kind ?? ""), "optional"],
            ["Owner", ({ owner }) => ownerName(owner) || "–", "optional"],
            [
                "Sandbox",
                ({ holder, holder_id }) => (holder ? h("a", { href: sandboxLink(holder_id) }, holder) : "–"),
            ],
            ["Agent", ({ agent_id, pinned }) => [agent_id || "–", pinned && muted(" · pinned")], "optional"],
            ["Used", ({ used_bytes, size_bytes }) => bytes(used_bytes, size_bytes), "number"],
            ["Checkpoint age", ({ checkpoint_time }) => age(checkpoint_time) || "–", "number optional"],
            ["Age", ({ create_time }) => age(create_time), "number optional"],
        ],
    });
