// The addresses of the console's pages. They are URL fragments, so the gateway serves only one document.

/** @param {string} id */
export const sandboxLink = (id) => `#/sandboxes/${encodeURIComponent(id)}`;

/** @param {Record<string, string>} filters Empty filters are left out. */
export function listLink(filters = {}) {
    const query = new URLSearchParams(Object.entries(filters).filter(([, value]) => value)).toString();
    return `#/sandboxes${query && `?${query}`}`;
}

/** The parts of the current address. */
export function currentRoute() {
    const [, page = "", id = "", query] = /^#\/(\w+)(?:\/([\w-]+))?(?:\?(.*))?$/.exec(location.hash) ?? [];
    return { page, id, query: new URLSearchParams(query) };
}
