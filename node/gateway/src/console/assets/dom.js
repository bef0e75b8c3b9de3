// Builds and updates elements. Strings always become text nodes, never markup.

/** @typedef {Node | string | false | null | undefined} Child */

/** The characters that are invisible or reorder the text around them, except line feeds and tabs. */
const CONTROL = /(?![\n\t])[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu;
/** The attributes that are shown or read aloud. */
const SHOWN_ATTRIBUTES = ["title", "aria-label"];

/**
 * Escapes control characters as the command line does, because labels, commands and reasons come from other users.
 * @param {string} text
 */
const printable = (text) => text.replace(CONTROL, (control) => `\\u{${control.charCodeAt(0).toString(16)}}`);

/**
 * Creates an element. An attribute whose value is false or undefined is left out.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Record<string, string | number | boolean | undefined>} attributes
 * @param {(Child | Child[])[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, attributes = {}, ...children) {
    const element = document.createElement(tag);
    for (const [name, value] of Object.entries(attributes)) {
        if (value === false || value === undefined) continue;
        const text = value === true ? "" : String(value);
        element.setAttribute(name, SHOWN_ATTRIBUTES.includes(name) ? printable(text) : text);
    }
    for (const child of children.flat())
        if (child) element.append(typeof child === "string" ? printable(child) : child);
    return element;
}

/**
 * Gives an element new children, but keeps the nodes that are still there, and with them focus, selection, open details
 * and scroll positions. `data-key` identifies a child that may move. The children must not have event listeners.
 * @param {Element} element
 * @param {(Child | Child[])[]} children
 */
export function update(element, ...children) {
    updateChildren(element, h("div", {}, ...children));
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof HTMLElement ? node.dataset.key : undefined);

/** @param {Element} element @param {Element} model */
function updateChildren(element, model) {
    const wanted = [...model.childNodes];
    const wantedKeys = new Set(wanted.map(keyOf));
    const byKey = new Map();
    for (const child of [...element.children]) {
        const key = keyOf(child);
        if (key && wantedKeys.has(key)) byKey.set(key, child);
        else if (key) child.remove();
    }
    let next = element.firstChild;
    for (const child of wanted) {
        const key = keyOf(child);
        const kept = key ? byKey.get(key) : next && !keyOf(next) && next.nodeName === child.nodeName && next;
        byKey.delete(key);
        if (next && kept === next) next = next.nextSibling;
        else element.insertBefore(kept || child, next);
        if (kept) updateNode(kept, child);
    }
    while (element.childNodes.length > wanted.length) element.lastChild?.remove();
}

/** @param {Node} node @param {Node} model */
function updateNode(node, model) {
    if (node.isEqualNode(model)) return;
    if (!(node instanceof Element && model instanceof Element)) {
        node.nodeValue = model.nodeValue;
        return;
    }
    if (node instanceof HTMLDetailsElement) model.toggleAttribute("open", node.open);
    for (const name of node.getAttributeNames()) if (!model.hasAttribute(name)) node.removeAttribute(name);
    for (const { name, value } of model.attributes) node.setAttribute(name, value);
    updateChildren(node, model);
}
