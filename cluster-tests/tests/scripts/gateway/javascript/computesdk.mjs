// ComputeSDK's provider for E2B, in a namespace with public traffic. It passes no option for that.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { e2b } from "@computesdk/e2b";

test("the preview URL of a server opens without a token", { timeout: 300_000 }, async () => {
  const sandbox = await e2b({}).sandbox.create();
  try {
    await sandbox.filesystem.writeFile("/tmp/site/index.html", "served");
    await sandbox.runCommand("python3 -m http.server 8000 --directory /tmp/site", { background: true });
    const url = await sandbox.getUrl({ port: 8000 });
    let response;
    while ((response = await fetch(url)).status === 502) await setTimeout(200);
    assert.deepEqual([response.status, await response.text()], [200, "served"]);
  } finally {
    await sandbox.destroy();
  }
});
