// Files and watches through E2B's JavaScript SDK.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, test } from "node:test";

import { FileNotFoundError, InvalidArgumentError, Sandbox } from "e2b";

const sandbox = await Sandbox.create("base", { timeoutMs: 600_000 });
const { files } = sandbox;
after(() => sandbox.kill());

test("every form of upload and download keeps the content", async () => {
  const data = randomBytes(1_200_000);
  for (const options of [{}, { useOctetStream: true }, { gzip: true }]) {
    const written = await files.write("data", new Blob([data]), options);
    assert.equal(written.path, "/home/user/data");
    assert.ok(data.equals(await files.read("data", { format: "bytes", gzip: options.gzip })));
  }
  const paths = ["many/empty", 'many/a "b" é'];
  const written = await files.write(paths.map((path, size) => ({ path, data: "x".repeat(size) })));
  assert.deepEqual(
    written.map((file) => file.path),
    paths.map((path) => `/home/user/${path}`),
  );
  assert.deepEqual(await Promise.all(paths.map((path) => files.read(path))), ["", "x"]);
});

test("entries are described, moved and removed", async () => {
  assert.deepEqual([await files.makeDir("tree/a"), await files.makeDir("tree/a")], [true, false]);
  await files.write("tree/file", "text", { metadata: { author: "me" } });
  const moved = await files.rename("tree/file", "tree/a/moved");
  assert.deepEqual([moved.size, moved.owner, moved.metadata], [4, "user", { author: "me" }]);
  const listed = await files.list("tree", { depth: 2 });
  assert.deepEqual(
    listed.map((entry) => `${entry.type} ${entry.name}`),
    ["dir a", "file moved"],
  );
  await assert.rejects(files.read("tree"), InvalidArgumentError);
  await files.remove("tree");
  assert.equal(await files.exists("tree"), false);
  await assert.rejects(files.read("tree"), FileNotFoundError);
});

test("a watch reports a written file", { timeout: 60_000 }, async () => {
  await assert.rejects(files.watchDir("watched", assert.fail), FileNotFoundError);
  await files.makeDir("watched");
  let report;
  const reported = new Promise((resolve) => (report = resolve));
  const options = { recursive: true, includeEntry: true };
  const watch = await files.watchDir("watched", (event) => event.type === "write" && report(event), options);
  await files.write("watched/new/file", "text");
  const event = await reported;
  assert.deepEqual([event.name, event.entry.size], ["new/file", 4]);
  await watch.stop();
});

test("signed URLs reach any directory, and a part of a file", async () => {
  const body = new FormData();
  body.append("file", new Blob(["0123456789"]));
  assert.equal((await fetch(await sandbox.uploadUrl("/app/signed"), { method: "POST", body })).status, 200);
  assert.equal((await files.getInfo("/app/signed")).owner, "user");
  const part = await fetch(await sandbox.downloadUrl("/app/signed"), { headers: { range: "bytes=2-4" } });
  assert.deepEqual([part.status, await part.text()], [206, "234"]);
});
