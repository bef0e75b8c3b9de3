"""Translates Jupyter's messages into the lines of a response to /execute."""

from typing import Any

Json = dict[str, Any]

FIELDS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "text/latex": "latex",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "application/json": "json",
    "application/javascript": "javascript",
    "e2b/data": "data",
    "e2b/chart": "chart",
}


def error(name: str, value: str, traceback: str = "") -> Json:
    return {"type": "error", "name": name, "value": value, "traceback": traceback}


def _result(bundle: Json, is_main: bool) -> Json:
    result = {FIELDS[kind]: value for kind, value in bundle.items() if kind in FIELDS}
    text = result.get("text")
    if isinstance(text, str) and len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        result["text"] = text[1:-1]
    extra = {kind: value for kind, value in bundle.items() if kind not in FIELDS}
    return {"type": "result", "is_main_result": is_main, "extra": extra, **result}


def translate(header: Json, content: Json) -> Json | None:
    match header["msg_type"]:
        case "stream":
            return {"type": content["name"], "text": content["text"], "timestamp": header["date"]}
        case "execute_result" | "display_data" as kind:
            return _result(content["data"], kind == "execute_result")
        case "error" | "execute_reply" if "ename" in content:
            return error(content["ename"], content["evalue"], "\n".join(content["traceback"]))
        case _:
            return None
