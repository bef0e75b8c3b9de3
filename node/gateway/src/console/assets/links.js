// The addresses of the console's pages. They are URL fragments, so the gateway serves only one document.

/** @param {string} id Or a name, in `namespace`. */
export const sandboxLink = (id, namespace = "") =>
    `#/sandboxes/${encodeURIComponent(id)}${namespace && `?${new URLSearchParams({ namespace })}`}`;

/** @param {Record<string, string>} filters Empty filters are left out. */
export function listLink(filters = {}) {
    const query = new URLSearchParams(Object.entries(filters).filter(([, value]) => value)).toString();
    return `#/sandboxes${query && `?${query}`}`;
}

/** @param {{ id: string, namespace: string }} build */
export const buildLink = ({ id, namespace }) =>
    `#/builds/${encodeURIComponent(id)}?${new URLSearchParams({ namespace })}`;

/** @param {string} id */
export const jobLink = (id) => `#/jobs/${encodeURIComponent(id)}`;

/** @param {string} page @param {string} search */
export const searchLink = (page, search) => `#/${page}${search && `?${new URLSearchParams({ search })}`}`;

/** The parts of the current address. */
export function currentRoute() {
    const [, page = "", id = "", query] = /^#\/(\w+)(?:\/([\w-]+))?(?:\?(.*))?$/.exec(location.hash) ?? [];
    return { page, id, query: new URLSearchParams(query) };
}
