"""Pydantic AI's suite for workspace backends, with every optional rule that holds on E2B."""

import pytest
from pydantic_ai.workspaces.conformance import WorkspaceBackendSuite
from pydantic_ai_harness.e2b_sandbox import E2BSandboxBackend

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


async def destroy(backend):
    await (await backend.get_sandbox()).kill()


class TestE2BBackend(WorkspaceBackendSuite):
    @pytest.fixture
    async def fresh_backend(self):
        made = []

        def make():
            made.append(E2BSandboxBackend())
            return made[-1]

        yield make
        for backend in made:
            if backend.ref:
                await backend._sandbox.kill()

    @pytest.fixture
    def backend(self, fresh_backend):
        return fresh_backend()

    @pytest.fixture
    def attach_backend(self):
        return lambda ref: E2BSandboxBackend(ref=ref)

    @pytest.fixture
    def destroy_environment(self):
        return destroy

    @pytest.fixture
    def filesystem_honors_shell_permissions(self):
        """The suite prescribes this for E2B, whose file calls have root's permissions."""
        return False
