// Template builds.

import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";

import { Sandbox, Template, waitForFile } from "e2b";

const base = () => Template({ fileContextPath: "." }).fromImage(process.env.SANDKEEPER_TEST_IMAGE);

test("a template is built, tagged and started", async () => {
  const template = base()
    .setEnvs({ GREETING: "hello" })
    .setWorkdir("/app")
    .copy("templates.test.mjs", "copied")
    .runCmd("head -n 1 copied > note")
    .setStartCmd("echo $GREETING > started", waitForFile("started"));
  const build = await Template.build(template, "from_js:v1");
  assert.equal((await Template.getBuildStatus(build)).status, "ready");
  await Template.assignTags("from_js:v1", "default");
  await Template.removeTags("from_js", "v1");
  const tags = await Template.getTags(build.templateId);
  assert.deepEqual(tags.map(({ tag, buildId }) => [tag, buildId]), [["default", build.buildId]]);

  const sandbox = await Sandbox.create("from_js");
  assert.equal((await sandbox.commands.run("cat note started")).stdout, "// Template builds.\nhello\n");
  await sandbox.kill();
});

test("a failed build names its step and leaves no template", async () => {
  await assert.rejects(Template.build(base().runCmd("exit 5"), "failed-js"), /step 1.*code 5/);
  assert.equal(await Template.exists("failed-js"), false);
});
