"""Tags the wheel for one platform and any Python 3."""

import os

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class PlatformTag(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, object]) -> None:
        build_data.update(pure_python=False, tag=f"py3-none-{os.environ['WHEEL_PLATFORM']}")
