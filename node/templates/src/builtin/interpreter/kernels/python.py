"""IPython's kernel, with the formats that E2B's SDKs expect: JSON, tables, charts and saved images."""

import sys
from collections.abc import Callable
from typing import Any

import orjson
from ipykernel.kernelapp import IPKernelApp
from IPython.core.formatters import BaseFormatter, JSONFormatter
from IPython.display import display
from PIL import Image
from traitlets.config import Config

# Larger values are shown only as text, so that they do not exceed the limit on output.
MAX_TABLE_CELLS = 1_000_000
MAX_JSON_BYTES = 16 << 20


def plain(value: object, default: Callable[[Any], object] | None = None) -> Any:
    """Converts a value to JSON's types. Returns None if that is impossible, or the result is too large."""
    try:
        text = orjson.dumps(value, default, orjson.OPT_SERIALIZE_NUMPY | orjson.OPT_NON_STR_KEYS)
    except TypeError:
        return None
    return orjson.loads(text) if len(text) <= MAX_JSON_BYTES else None


def scalar(value: Any) -> object:
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    return value.isoformat() if hasattr(value, "isoformat") else str(value)


def table(frame: Any) -> Any:
    if frame.size > MAX_TABLE_CELLS:
        return None
    return plain({str(name): column.tolist() for name, column in frame.items()}, scalar)


def chart(figure: Any) -> Any:
    try:
        from e2b_charts import chart_figure_to_dict

        return plain(chart_figure_to_dict(figure), scalar) or None
    except Exception:
        # A figure that cannot be described still has its image.
        return None


class Json(JSONFormatter):
    def __call__(self, value: object) -> Any:
        return plain(value) if isinstance(value, list | dict) else super().__call__(value)


def add_formats(formatters: dict[str, BaseFormatter]) -> None:
    formatters["application/json"] = Json()
    for kind in ("e2b/data", "e2b/chart"):
        formatters[kind] = BaseFormatter(format_type=kind, print_method=f"_repr_{kind.replace('/', '_')}_")
        formatters[kind]._return_type = dict
    # Types are registered by name, so that neither library is imported before a cell needs it.
    for module in ("pandas", "pandas.core.frame"):
        formatters["e2b/data"].for_type_by_name(module, "DataFrame", table)
    # IPython removes all formats of the class Figure itself when matplotlib starts.
    formatters["e2b/chart"].for_type_by_name("matplotlib.figure", "FigureBase", chart)


def display_saved_images() -> None:
    save = Image.Image.save

    def save_and_display(self: Image.Image, fp: Any, format: str | None = None, **params: Any) -> None:
        save(self, fp, format, **params)
        if isinstance(fp, str):
            display(self)

    Image.Image.save = save_and_display  # type: ignore[method-assign]


def add_plotly_html(message: dict[str, Any]) -> dict[str, Any]:
    """Plotly displays only its own format, for which the SDKs have no field."""
    data = message["content"].get("data", {})
    figure, plotly = data.get("application/vnd.plotly.v1+json"), sys.modules.get("plotly.io")
    if figure and plotly and "text/html" not in data:
        data["text/html"] = plotly.to_html(figure, include_plotlyjs="cdn", full_html=False, validate=False)
        data.setdefault("text/plain", "<Plotly figure>")
    return message


def main() -> None:
    config = Config()
    config.HistoryManager.enabled = False
    config.InteractiveShell.colors = "nocolor"
    config.PlainTextFormatter.max_seq_length = 0
    app = IPKernelApp.instance(config=config)
    app.initialize()
    # Cells may import packages of these names.
    del sys.modules["debugpy"], sys.modules["interpreter"]
    assert app.shell
    add_formats(app.shell.display_formatter.formatters)
    display_saved_images()
    app.shell.display_pub.register_hook(add_plotly_html)
    # The first cell loads what all cells need.
    app.shell.run_cell("None")
    app.start()


main()
