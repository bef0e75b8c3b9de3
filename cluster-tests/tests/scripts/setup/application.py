"""The E2B program of `lifetime`: application.py read|write NOTE GATEWAY...

Creates a sandbox at each gateway, and uses it through the next one, as behind a load balancer.
"""

import sys

from e2b import Sandbox, Volume

mode, note, *gateways = sys.argv[1:]
if mode == "write":
    Volume.create("data")
for index, gateway in enumerate(gateways):
    following = gateways[(index + 1) % len(gateways)]
    with Sandbox.create(
        volume_mounts={"/data": "data"},
        api_url=f"https://{gateway}",
        sandbox_url=f"https://{following}",
    ) as sandbox:
        if mode == "write":
            sandbox.files.write("/data/note", note, user="root")
        assert sandbox.files.read("/data/note", user="root") == note
        host_user = sandbox.commands.run(
            "read _ host _ </proc/self/uid_map; echo $host"
        ).stdout
        assert int(host_user) > 0, "the sandbox has the host's root"
print("the application works through", *gateways)
