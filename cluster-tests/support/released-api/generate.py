"""Prints a Rust program that uses the public items of a release.

Usage: generate.py DIRECTORY [EARLIER_PROGRAM...]

DIRECTORY has rustdoc's JSON for the release. What an earlier release's program checks is left out.
docs/develop/testing/compatibility.md has the commands.
"""

import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Item = dict[str, Any]
# A macro of released_api/mod.rs, the path that it checks, and one of its arguments.
Fact = tuple[str, str, str]

TRAITS = {
    *("Clone", "Copy", "Debug", "Default", "Display", "Eq", "Error", "FromStr", "Hash", "Iterator"),
    *("Ord", "PartialEq", "PartialOrd", "Send", "Serialize", "Stream", "Sync"),
}
IMPLIED = {"Copy": "Clone", "Eq": "PartialEq", "Ord": "PartialOrd", "Error": "Display"}
# Hidden modules that only the `sandkeeper` program uses. Any release may change them.
INTERNAL_MODULES = {"sandkeeper_agent::internal", "sandkeeper_control::internal"}
MACRO_CALL = re.compile(r"^(\w+)!\(([\w:]+): (.*?)\);", re.MULTILINE | re.DOTALL)


def is_generic(item: Item) -> bool:
    return any("lifetime" not in parameter["kind"] for parameter in item["generics"]["params"])


def messages(node: object) -> Iterator[str]:
    """The protobuf messages and the streams in a signature of a server trait, in order."""
    if isinstance(node, list):
        for child in node:
            yield from messages(child)
    elif isinstance(node, dict):
        if "qualified_path" in node:
            yield f"Self::{node['qualified_path']['name']}"
        elif str(node.get("path")).startswith("super::"):
            yield node["path"].replace("super", "v1")
        elif node.get("path") == "tonic::Streaming":
            yield f"Streaming<{next(messages(node['args']))}>"
        else:
            yield from messages(list(node.values()))


class Crate:
    def __init__(self, file: Path, workspace: dict[str, "Crate"]) -> None:
        document = json.loads(file.read_text())
        self.index: dict[str, Item] = document["index"]
        self.root = self.index[str(document["root"])]
        self.is_internal = "Internal to Sandkeeper" in (self.root["docs"] or "")
        self.workspace = workspace
        # Ids differ between crates, but an item's path of definition and its kind do not.
        self.definitions = {int(key): (*one["path"], one["kind"]) for key, one in document["paths"].items()}
        self.ids = {definition: key for key, definition in self.definitions.items()}
        self.seen: set[int] = set()

    def items(self, ids: list[int]) -> list[Item]:
        return [self.index[str(one)] for one in ids if str(one) in self.index]

    def resolve(self, item_id: int) -> Iterator[tuple["Crate", Item]]:
        """The item and its crate, if that is this one or an internal one. Public crates check their own."""
        if str(item_id) in self.index:
            yield self, self.index[str(item_id)]
        elif definition := self.definitions.get(item_id):
            owner = self.workspace.get(definition[0])
            if owner and owner.is_internal:
                yield owner, owner.index[str(owner.ids[definition])]

    def module(self, path: str, module: Item) -> Iterator[Fact]:
        for item in self.items(module["inner"]["module"]["items"]):
            use = item["inner"].get("use")
            targets = self.resolve((use or item)["id"])
            if use and use["is_glob"]:
                for crate, target in targets:
                    yield from crate.module(path, target)
                continue
            name = (use or item)["name"]
            if f"{path}::{name}" in INTERNAL_MODULES:
                continue
            yield "paths", path, name
            for crate, target in targets:
                yield from crate.item(f"{path}::{name}", target)

    def item(self, path: str, item: Item) -> Iterator[Fact]:
        [(kind, inner)] = item["inner"].items()
        if kind == "module":
            yield from self.module(path, item)
        elif kind == "trait" and path.startswith("sandkeeper_proto::v1::"):
            yield from self.server(path, inner)
        elif kind in ("struct", "enum") and not is_generic(inner) and item["id"] not in self.seen:
            self.seen.add(item["id"])
            yield from self.members(path, inner)

    def members(self, path: str, inner: Item) -> Iterator[Fact]:
        impls = [item["inner"]["impl"] for item in self.items(inner["impls"])]
        own = [one["trait"] for one in impls if not one["is_negative"] and not one["blanket_impl"]]
        traits = TRAITS & {trait["path"].split("::")[-1] for trait in own if trait and not trait["args"]}
        traits -= {IMPLIED.get(trait) for trait in traits}
        # All messages have the other traits, and their descriptors are compared elsewhere.
        is_message = path.startswith(("sandkeeper_proto::v1", "sandkeeper_proto::internal"))
        yield from (("traits", path, trait) for trait in traits if not is_message or trait in IMPLIED)
        if is_message:
            yield from (("traits", path, trait) for trait in traits & {"Hash"})
            return
        yield from (("paths", path, variant["name"]) for variant in self.items(inner.get("variants", [])))
        if "plain" in inner.get("kind", ""):
            yield from (("fields", path, one["name"]) for one in self.items(inner["kind"]["plain"]["fields"]))
        for item in self.items([item for one in impls if not one["trait"] for item in one["items"]]):
            if "function" not in item["inner"] or not is_generic(item["inner"]["function"]):
                yield "methods", path, item["name"]

    def server(self, path: str, trait: Item) -> Iterator[Fact]:
        streams, methods = "", ""
        for item in self.items(trait["items"]):
            if "function" in item["inner"]:
                request, response = messages(item["inner"]["function"]["sig"])
                methods += f"\n    {item['name']}({request}) -> {response};"
            else:
                streams += f"\n    {item['name']} = {next(messages(item['inner']))};"
        yield "server", path, f"[{streams}]{methods}\n"


def facts(directory: str) -> set[Fact]:
    workspace: dict[str, Crate] = {}
    for file in sorted(Path(directory).glob("sandkeeper_*.json")):
        workspace[file.stem] = Crate(file, workspace)
    if not workspace:
        sys.exit(f"{directory} has no sandkeeper_*.json; run rustdoc first")
    public = (crate for crate in workspace.values() if not crate.is_internal)
    return {fact for crate in public for fact in crate.module(crate.root["name"], crate.root)}


def checked_by(program: str) -> Iterator[Fact]:
    for macro, path, arguments in MACRO_CALL.findall(Path(program).read_text()):
        for argument in [arguments] if macro == "server" else arguments.split():
            yield macro, path, argument


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    calls = defaultdict(list)
    for macro, path, argument in sorted(facts(sys.argv[1]).difference(*map(checked_by, sys.argv[2:]))):
        calls[path, macro].append(argument)
    print("// @generated by cluster-tests/support/released-api/generate.py. Never remove anything.")
    for (path, macro), arguments in sorted(calls.items()):
        print(f"{macro}!({path}: {' '.join(arguments)});")


if __name__ == "__main__":
    main()
