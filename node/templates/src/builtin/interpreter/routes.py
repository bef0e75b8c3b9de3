"""The HTTP API that E2B's SDKs call."""

import asyncio
import json
import os
from typing import Any

from tornado.http1connection import HTTP1Connection
from tornado.ioloop import PeriodicCallback
from tornado.web import Application, HTTPError, RequestHandler

from .contexts import DEFAULT_CWD, Context, Contexts
from .events import Json
from .kernel import Cell, KernelLost
from .languages import LANGUAGES, canonical

KEEPALIVE_SECONDS = 5
MAX_CONTEXTS = 64
# How many cells of one context may run or wait.
MAX_CELLS = 128


class Refusal(HTTPError):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(status)
        self.message = message


class Handler(RequestHandler):
    def initialize(self, contexts: Contexts) -> None:
        self.contexts = contexts

    def write_error(self, status_code: int, **kwargs: Any) -> None:
        error = kwargs["exc_info"][1]
        self.set_header("Content-Type", "text/plain; charset=utf-8")
        self.finish(error.message if isinstance(error, Refusal) else f"{type(error).__name__}: {error}")

    def reply(self, value: object) -> None:
        self.set_header("Content-Type", "application/json")
        self.finish(json.dumps(value))

    def fields(self, **types: type) -> Json:
        """Parses the body. Each named field is null, absent, or of its type."""
        try:
            body = json.loads(self.request.body or b"{}")
            # JSON can hold unpaired surrogates, which no kernel accepts.
            json.dumps(body, ensure_ascii=False).encode()
        except (ValueError, RecursionError) as error:
            raise Refusal(400, f"the body is not valid JSON: {error}") from error
        if not isinstance(body, dict):
            raise Refusal(400, "the body must be a JSON object")
        for name, kind in types.items():
            if not isinstance(body.setdefault(name, None), kind | None):
                raise Refusal(400, f"{name} must be {'an object' if kind is dict else 'a string'}")
        return body

    def context(self, context_id: str) -> Context:
        if context_id not in self.contexts.all:
            raise Refusal(404, f"context {context_id} not found")
        return self.contexts.all[context_id]

    def language(self, name: str | None) -> str:
        if canonical(name) not in LANGUAGES:
            # E2B responds with this status too.
            raise Refusal(500, f"the language {name} is not installed; use {', '.join(LANGUAGES)}")
        return canonical(name)


class Health(Handler):
    def get(self) -> None:
        self.reply("OK")


class AllContexts(Handler):
    def get(self) -> None:
        self.reply([context.describe() for context in self.contexts.all.values()])

    async def post(self) -> None:
        body = self.fields(language=str, cwd=str)
        language, cwd = self.language(body["language"]), os.path.join(DEFAULT_CWD, body["cwd"] or DEFAULT_CWD)
        if not os.path.isdir(cwd):
            raise Refusal(400, f"cwd {cwd} is not a directory")
        if len(self.contexts.all) >= MAX_CONTEXTS:
            raise Refusal(429, f"the sandbox has {MAX_CONTEXTS} contexts; remove one")
        context = self.contexts.add(language, cwd)
        try:
            await context.start()
        except KernelLost as lost:
            await self.contexts.remove(context)
            raise Refusal(500, str(lost)) from lost
        self.reply(context.describe())


class OneContext(Handler):
    async def delete(self, context_id: str) -> None:
        await self.contexts.remove(self.context(context_id))
        self.reply(None)


class Restart(Handler):
    async def post(self, context_id: str) -> None:
        await self.context(context_id).stop()
        self.reply(None)


class Execute(Handler):
    cell: Cell | None = None

    async def post(self) -> None:
        body = self.fields(code=str, context_id=str, language=str, env_vars=dict)
        variables = body["env_vars"] or {}
        if body["code"] is None:
            raise Refusal(400, "code is required")
        if body["context_id"] and body["language"]:
            raise Refusal(400, "set either context_id or language, not both")
        for name, value in variables.items():
            if not name or "=" in name or not isinstance(value, str) or "\0" in name + value:
                raise Refusal(400, f"env_vars: {name!r} needs a name without = and a string without NUL")
        if body["context_id"]:
            context = self.context(body["context_id"])
        else:
            context = self.contexts.default(self.language(body["language"]))
        if context.cells >= MAX_CELLS:
            raise Refusal(429, f"{MAX_CELLS} cells are waiting for this context")

        if isinstance(self.request.connection, HTTP1Connection):
            self.request.connection.stream.set_nodelay(True)
        self.set_header("Content-Type", "application/x-ndjson")
        self.cell = Cell(body["code"], self.emit)
        keepalive = PeriodicCallback(lambda: self.emit({"type": "keepalive"}), KEEPALIVE_SECONDS * 1000)
        keepalive.start()
        context.cells += 1
        try:
            await context.run(self.cell, variables)
        finally:
            context.cells -= 1
            keepalive.stop()
        self.write(b'{"type": "end_of_execution"}\n')

    def emit(self, event: Json) -> None:
        # The limit on a cell's output bounds what a slow client leaves in the buffer.
        if self.cell and not self.cell.abandoned:
            self.write(json.dumps(event) + "\n")
            self.flush().add_done_callback(asyncio.Future.exception)

    def on_connection_close(self) -> None:
        if self.cell:
            self.cell.abandon()


def application(contexts: Contexts) -> Application:
    routes = {
        "/health": Health,
        "/execute": Execute,
        "/contexts": AllContexts,
        "/contexts/([^/]+)": OneContext,
        "/contexts/([^/]+)/restart": Restart,
    }
    return Application(
        [(path, handler, {"contexts": contexts}) for path, handler in routes.items()],
        log_function=lambda _: None,
    )
