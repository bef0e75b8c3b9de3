// Commands and terminals through E2B's JavaScript SDK.

import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { after, test } from "node:test";

import { Sandbox } from "e2b";

const sandbox = await Sandbox.create("base", { envs: { FROM: "sandbox" } });
const { commands, pty } = sandbox;
after(() => sandbox.kill());

test("a command reports its output, environment and exit code", async () => {
  const result = await commands.run("echo $USER $PWD $FROM; echo oops >&2", { user: "root", cwd: "~" });
  assert.deepEqual([result.stdout, result.stderr], ["root /root sandbox\n", "oops\n"]);
  await assert.rejects(commands.run("exit 3"), { name: "CommandExitError", exitCode: 3 });
});

test("a failed start keeps its type and its message", async () => {
  await assert.rejects(commands.run("true", { cwd: "/missing" }), { name: "InvalidArgumentError", message: /missing/ });
  await assert.rejects(commands.connect(999999), { name: "NotFoundError", message: /999999/ });
});

test("a background command outlives its connection", async () => {
  const started = await commands.run("cat", { background: true, stdin: true, timeoutMs: 0 });
  await started.disconnect();
  assert.deepEqual(
    (await commands.list()).map(({ pid }) => pid),
    [started.pid],
  );
  const connected = await commands.connect(started.pid);
  await connected.sendStdin("typed");
  await connected.closeStdin();
  assert.equal((await connected.wait()).stdout, "typed");
  assert.equal(await started.kill(), false);
});

test("a terminal is resized", async () => {
  const shown = [];
  const terminal = await pty.create({ rows: 24, cols: 80, onData: (data) => shown.push(data) });
  await pty.resize(terminal.pid, { rows: 31, cols: 97 });
  await pty.sendInput(terminal.pid, Buffer.from("stty size; exit\n"));
  await terminal.wait();
  assert.match(Buffer.concat(shown).toString(), /31 97/);
});

test("a killed sandbox is reported as not running", async () => {
  const command = await commands.run("sleep 600", { background: true });
  assert.equal(await sandbox.isRunning(), true);
  await sandbox.kill();
  assert.equal(await sandbox.isRunning(), false);
  await assert.rejects(command.wait(), { name: "SandboxNotRunningError" });
  await assert.rejects(commands.run("true"), { name: "SandboxNotRunningError" });
});
