// The list of namespaces, with their quotas and overcommit ratios.

/** @import { Session } from "../session.js" */
/** @import { Namespace, QuotaTotal } from "../types.js" */
import { bytes, cpus, number } from "../format.js";
import { muted, rowName } from "../widgets.js";
import { collectionPage } from "./collection.js";

/** @param {Session} session @param {AbortSignal} signal */
export const namespacesPage = ({ api }, signal) =>
    collectionPage(api, signal, {
        title: "Namespaces",
        command: "quota set -n NAME",
        isClusterWide: true,
        key: (/** @type {Namespace} */ { name }) => name,
        searched: ({ name }) => [name],
        columns: [
            [
                "Name",
                (namespace) => [
                    rowName(namespace.name),
                    namespace.private && muted(" · private"),
                    namespace.quota.inherited && muted(" · default quota"),
                ],
                "wrap",
            ],
            ["Sandboxes", ({ quota }) => usage(quota.sandboxes, number), "number"],
            ["Waiting", ({ waiting }) => number(waiting), "number optional"],
            ["CPU limits", ({ quota }) => usage(quota.cpu_millis, cpus), "number optional"],
            ["Memory limits", ({ quota }) => usage(quota.memory_bytes, bytes), "number optional"],
            ["Storage", ({ quota }) => usage(quota.storage_bytes, bytes), "number optional"],
            ["Devices", ({ quota }) => usage(quota.devices, number), "number"],
            ["CPU overcommit", ({ quota }) => `${number(quota.cpu_overcommit)}×`, "number"],
            ["Memory overcommit", ({ quota }) => `${number(quota.memory_overcommit)}×`, "number"],
        ],
    });

/** @param {QuotaTotal} total @param {(value: number) => string} format */
const usage = ({ used, limit }, format) => [format(used), limit !== null && muted(` of ${format(limit)}`)];
