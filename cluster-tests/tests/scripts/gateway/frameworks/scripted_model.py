"""A model behind OpenAI's Responses and Chat Completions APIs that follows a script."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def text_of(content):
    return content if isinstance(content, str) else "".join(part["text"] for part in content)


def call_tool(name, **arguments):
    """A script for the Responses API. Its final message is the tool's output."""

    def respond(request):
        assert name in [tool.get("name") for tool in request["tools"]], request["tools"]
        results = [item for item in request["input"] if item.get("type") == "function_call_output"]
        if results:
            content = [{"type": "output_text", "text": text_of(results[-1]["output"]), "annotations": []}]
            item = {"type": "message", "id": "msg_1", "role": "assistant", "content": content}
        else:
            item = {"type": "function_call", "id": "fc_1", "call_id": "call_1", "name": name}
            item["arguments"] = json.dumps(arguments)
        return {
            "object": "response",
            "id": f"resp_{len(results)}",
            "created_at": 0,
            "status": "completed",
            "output": [{**item, "status": "completed"}],
            "parallel_tool_calls": False,
            "tool_choice": "auto",
            "tools": [],
        }

    return respond


def say(*messages):
    """A script for the Chat Completions API, which sends these messages in turn."""
    remaining = list(messages)

    def respond(_request):
        message = {"role": "assistant", "content": remaining.pop(0)}
        return {
            "object": "chat.completion",
            "id": "chat_1",
            "created": 0,
            "choices": [{"index": 0, "finish_reason": "stop", "message": message}],
            "usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2},
        }

    return respond


@contextmanager
def serve(script):
    """Serves a script on loopback, and yields the variables that point OpenAI's client at it."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            body = json.dumps({"model": request["model"], **script(request)}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield {"OPENAI_BASE_URL": f"http://127.0.0.1:{server.server_port}/v1", "OPENAI_API_KEY": "none"}
        finally:
            server.shutdown()
