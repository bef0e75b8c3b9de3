"""Moves pytest into its own namespaces before it collects the tests."""

import os
import shutil

import pytest

import isolation
import proxies


def pytest_cmdline_main(config: pytest.Config) -> int | None:
    if isolation.is_isolated() or config.option.help or config.option.collectonly:
        return None
    binary = os.environ.get("SANDKEEPER_TEST_BINARY", "")
    if not shutil.which(binary):
        raise pytest.UsageError("set SANDKEEPER_TEST_BINARY to the sandkeeper program")
    missing = isolation.missing("nginx", "haproxy")
    if not missing and not proxies.nginx_stream_module().exists():
        missing.append("libnginx-mod-stream")
    if missing:
        raise pytest.UsageError(f"the proxy tests need {', '.join(missing)}")
    return isolation.rerun(binary)
