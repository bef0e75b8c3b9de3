"""The SSH server with a client that is not OpenSSH's."""

import asyncio
import os

import asyncssh
from asyncssh.packet import String


def with_connection(check):
    async def run():
        port, key = int(os.environ["SANDKEEPER_TEST_SSH_PORT"]), os.environ["SANDKEEPER_TEST_SSH_KEY"]
        options = {"client_keys": [key], "known_hosts": None, "agent_path": None, "config": None}
        async with asyncssh.connect("127.0.0.1", port, **options) as ssh:
            await asyncio.wait_for(check(ssh), 60)

    asyncio.run(run())


def test_a_link_points_to_its_target():
    async def check(ssh):
        sftp = await ssh.start_sftp_client()
        await sftp.symlink("target", "link")
        assert await sftp.readlink("link") == "target"

    with_connection(check)


def test_a_late_request_fails_and_the_session_continues():
    async def check(ssh):
        process = await ssh.create_process("cat")
        late = {b"env": [String("LANG"), String("C")], b"exec": [String("true")], b"shell": []}
        for name, fields in late.items():
            # The library has no public call that breaks the order.
            assert not await process.channel._make_request(name, *fields)
        assert await process.communicate("alive") == ("alive", "")

    with_connection(check)
