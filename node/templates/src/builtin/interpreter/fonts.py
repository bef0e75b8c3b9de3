"""Gives matplotlib a fallback font for Chinese, Japanese and Korean, in cells and in scripts.

A matplotlibrc cannot do that: styles, seaborn and programs replace its font families. Python imports this
module when it starts, so it loads matplotlib only when a program does.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

FALLBACK = "Noto Sans CJK JP"
# Programs ask for these fonts, which are not installed or which matplotlib does not list.
ALIASES = (
    "AppleGothic",
    "Arial Unicode MS",
    "Malgun Gothic",
    "Microsoft JhengHei",
    "Microsoft YaHei",
    "MS Gothic",
    "NanumGothic",
    "Noto Sans CJK KR",
    "Noto Sans CJK SC",
    "Noto Sans CJK TC",
    "PingFang SC",
    "SimHei",
    "SimSun",
    "WenQuanYi Micro Hei",
    "WenQuanYi Zen Hei",
)


def add_fallback(font_manager: ModuleType) -> None:
    from dataclasses import replace

    manager = font_manager.fontManager
    fonts = [font for font in manager.ttflist if font.name == FALLBACK]
    find = getattr(font_manager.FontManager, "_find_fonts_by_props", None)
    if not fonts or not find:
        return
    missing = set(ALIASES) - {font.name for font in manager.ttflist}
    manager.ttflist += [replace(font, name=name) for name in missing for font in fonts]

    def find_with_fallback(
        self: object, prop: object, fontext: str = "ttf", *args: object, **kwargs: object
    ) -> list[str]:
        paths: list[str] = find(self, prop, fontext, *args, **kwargs)
        if fontext != "ttf":
            return paths
        fallback = font_manager.FontProperties._from_any(prop).copy()
        # The default font has symbols that an alias lacks.
        fallback.set_family([manager.defaultFamily["ttf"], FALLBACK])
        return list(dict.fromkeys(paths + find(self, fallback)))

    font_manager.FontManager._find_fonts_by_props = find_with_fallback


class Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        add_fallback(module)


class Finder:
    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != "matplotlib.font_manager":
            return None
        spec = PathFinder.find_spec(name, sys.modules["matplotlib"].__path__)
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = Loader(name, spec.loader.path)
        return spec


sys.meta_path.insert(0, Finder())
