// The life cycle of sandboxes, snapshots and volumes.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { Sandbox, SandboxNotFoundError, Volume } from "e2b";

test("a sandbox is paused, resumed, forked and restored from a snapshot", async () => {
  const metadata = { run: randomUUID(), "odd key&": "a b+c=%20/ü" };
  const sandbox = await Sandbox.create("disk", { metadata, envs: { GREETING: "hello" } });
  await sandbox.commands.run("echo $GREETING > note");
  await sandbox.setTimeout(1_000_000);
  const info = await sandbox.getInfo();
  assert.deepEqual([info.templateId, info.metadata, info.state], ["disk", metadata, "running"]);
  assert.ok(info.endAt - info.startedAt >= 1_000_000);
  assert.ok((await sandbox.getMetrics())[0].memUsed > 0);

  assert.equal(await sandbox.pause(), true);
  assert.equal(await sandbox.pause(), false);
  const paused = await Sandbox.list({ query: { metadata, state: ["paused"] } }).nextItems();
  assert.deepEqual(
    paused.map((one) => one.sandboxId),
    [sandbox.sandboxId],
  );
  assert.equal(await (await Sandbox.connect(sandbox.sandboxId)).isRunning(), true);

  const [fork] = await sandbox.fork();
  assert.equal(await fork.files.read("note"), "hello\n");
  await fork.kill();
  const snapshot = await sandbox.createSnapshot();
  assert.deepEqual(await sandbox.listSnapshots().nextItems(), [snapshot]);
  assert.equal(await Sandbox.kill(sandbox.sandboxId), true);
  await assert.rejects(sandbox.getInfo(), SandboxNotFoundError);

  const restored = await Sandbox.create(snapshot.snapshotId);
  assert.equal(await restored.files.read("note"), "hello\n");
  await restored.kill();
  assert.equal(await Sandbox.deleteSnapshot(snapshot.snapshotId), true);
  await assert.rejects(Sandbox.create(snapshot.snapshotId), /sandkeeper template create/);
});

test("a volume keeps its files with and without a sandbox", async () => {
  const volume = await Volume.create(`v${randomUUID()}`);
  assert.equal((await volume.writeFile("/in", "from outside")).size, 12);
  const sandbox = await Sandbox.create({ volumeMounts: { "/data": volume } });
  await sandbox.commands.run("cp /data/in /data/out");
  assert.equal(await volume.readFile("/out"), "from outside");
  assert.deepEqual(
    (await volume.list("/")).map((entry) => entry.path),
    ["/in", "/out"],
  );
  await sandbox.kill();
  assert.equal(await Volume.destroy(volume.volumeId), true);
});
