// The frame around every page: navigation, the connection's state, and what is wrong.

/** @import { Session } from "../session.js" */
import { h, update } from "../dom.js";
import { ownerName, words } from "../format.js";
import { currentRoute } from "../links.js";
import { problemsOf } from "../problems.js";
import { badge, button, muted } from "../widgets.js";
import { buildPage, buildsPage } from "./builds.js";
import { eventsPage } from "./events.js";
import { jobPage, jobsPage } from "./jobs.js";
import { listPage } from "./list.js";
import { namespacesPage } from "./namespaces.js";
import { overviewPage } from "./overview.js";
import { sandboxPage } from "./sandbox/page.js";
import { imagesPage, volumesPage } from "./storage.js";
import { templatesPage } from "./templates.js";
import { tokensPage } from "./tokens.js";
import { usagePage } from "./usage.js";

const TABS = {
    "": "Overview",
    sandboxes: "Sandboxes",
    jobs: "Jobs",
    templates: "Templates",
    images: "Images",
    builds: "Builds",
    volumes: "Volumes",
    namespaces: "Namespaces",
    usage: "Usage",
    events: "Events",
    tokens: "Tokens",
};

/** @param {Session} session @param {() => void} signOut @param {AbortSignal} signal */
export function shell(session, signOut, signal) {
    const { identity, feed, status } = session;
    const navigation = h("nav", { "aria-label": "Pages" });
    const connection = h("span", { role: "status", "aria-label": "Connection" });
    const problems = h("section", { class: "problems", "aria-label": "Problems", "aria-live": "polite" });
    const content = h("div", { class: "page", tabindex: -1 });
    const name = identity.signed_in ? ownerName(identity.owner) : identity.name;
    const role = identity.namespace ? `${identity.role} in ${identity.namespace}` : identity.role;
    const rights = identity.expires_soon ? `${role} · expires within a week` : role;
    document.body.replaceChildren(
        h(
            "header",
            { class: "top" },
            h(
                "a",
                { class: "brand", href: "#/" },
                h("img", { src: "console/icon.svg", alt: "" }),
                "Sandkeeper",
            ),
            navigation,
            h(
                "div",
                { class: "account" },
                connection,
                h("span", { class: "optional" }, name, muted(` · ${rights}`)),
                button("Sign out", signOut),
            ),
        ),
        h("main", {}, problems, content),
    );

    const drawConnection = () => {
        const state = status.cluster?.has_quorum === false ? "waiting" : feed.state;
        update(connection, badge(state === "live" ? "good" : "warning", words(state)));
    };
    status.changes.listen(drawConnection, signal);
    feed.changes.listen(drawConnection, signal);
    drawConnection();
    const drawProblems = () => {
        update(problems, problemList(session));
        content.classList.toggle("stale", status.errors.has("cluster"));
    };
    status.changes.listen(drawProblems, signal);
    feed.changes.listen(drawProblems, signal);

    let visit = new AbortController();
    const navigate = () => {
        visit.abort();
        visit = new AbortController();
        const { page } = currentRoute();
        const tabs = Object.entries(TABS).filter(([name]) => name !== "tokens" || identity.role === "admin");
        update(
            navigation,
            tabs.map(([name, title]) =>
                h("a", { href: `#/${name}`, "aria-current": name === page && "page" }, title),
            ),
        );
        document.title = `${tabs.find(([name]) => name === page)?.[1] ?? "Overview"} · Sandkeeper`;
        content.replaceChildren(...currentPage(session, visit.signal));
        content.focus({ preventScroll: true });
        scrollTo(0, 0);
    };
    addEventListener("hashchange", navigate, { signal });
    signal.addEventListener("abort", () => visit.abort());
    navigate();
}

/** @param {Session} session @param {AbortSignal} signal */
function currentPage(session, signal) {
    const { page, id, query } = currentRoute();
    if (page === "sandboxes") return id ? sandboxPage(session, id, signal) : listPage(session, query, signal);
    if (page === "jobs") return id ? jobPage(session, id, signal) : jobsPage(session, signal);
    if (page === "builds" && id) return buildPage(session, id, query.get("namespace") ?? "", signal);
    if (page === "builds") return buildsPage(session, signal);
    if (page === "templates") return templatesPage(session, signal);
    if (page === "images") return imagesPage(session, signal);
    if (page === "volumes") return volumesPage(session, signal);
    if (page === "namespaces") return namespacesPage(session, signal);
    if (page === "usage") return usagePage(session, signal);
    if (page === "events") return eventsPage(session, signal);
    if (page === "tokens") return tokensPage(session, signal);
    return overviewPage(session, signal);
}

/** @param {Session} session */
function problemList({ status, feed }) {
    const problems = problemsOf(status, feed.limit);
    if (problems.length === 0)
        return status.isLoaded && h("p", { class: "healthy" }, badge("good", "No problems"));
    const items = problems.map(({ critical, title, detail, href }) =>
        h(
            "li",
            { class: critical ? "bad" : "warning", "data-key": title },
            badge(critical ? "bad" : "warning", critical ? "Critical" : "Warning"),
            h("p", {}, h("strong", {}, href ? h("a", { href }, title) : title), " ", h("span", {}, detail)),
        ),
    );
    return h("ul", {}, items);
}
