// The same scenarios with two clients, against sshd and against a box of the same image. `gateway::ssh::parity` runs this.
import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import net from "node:net";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";

import { OpenSsh, Ssh2, startAgent, until } from "./ssh-clients.mjs";

const { SANDKEEPER_TEST_SSH_KEY: KEY, SANDKEEPER_TEST_DIRECTORY: DIRECTORY } = process.env;
const parse = (text) => ({ host: text.split(":")[0], port: Number(text.split(":")[1]) });
const SERVERS = { sshd: parse(process.env.SANDKEEPER_TEST_SSHD_ADDRESS), box: parse(process.env.SANDKEEPER_TEST_GATEWAY_SSH) };
const ANY_PORT = { host: "localhost", port: 0 };

// The image's git needs Perl, so the server's ends of the connections are written in it.
const COPY = "sub copy { while (sysread $_[0], $b, 65536) { print { $_[1] } $b; $_[1]->flush } }";
// By default, Perl refuses ::1 on a machine without another IPv6 address.
const IP = "IP->new(GetAddrInfoFlags => 0";
const perl = (program) => `perl -MIO::Socket::IP -MIO::Socket::UNIX -e '${COPY} ${program}'`;

/** A command that connects its standard streams to an address. */
function connector({ host, port, path }) {
  const socket = path ? `UNIX->new("${path}")` : `${IP}, PeerHost => "${host}", PeerPort => ${port})`;
  return perl(`$s = IO::Socket::${socket} or exit 7; if (fork) { copy($s, STDOUT) } else { copy(STDIN, $s); shutdown $s, 1 }`);
}

/** Starts a server that echoes, until the connection closes its input. Returns its address. */
async function startEcho(client, { host, path }) {
  const socket = path ? `UNIX->new(Local => "${path}"` : `${IP}, LocalHost => "${host}"`;
  const serve = "while ($c = $s->accept) { fork or copy($c, $c), exit; close $c }";
  const port = path ? "0" : "$s->sockport";
  const program = `$s = IO::Socket::${socket}, Listen => 64) or die $!; syswrite STDOUT, ${port};
    if ($child = fork) { <STDIN>; kill 9, $child } else { ${serve} }`;
  const { stream, exit } = await client.start(perl(program));
  const [printed] = await Promise.race([once(stream, "data"), exit.then(() => [])]);
  assert.ok(printed, `cannot listen on ${path ?? host}`);
  return { host, path, port: Number(printed) };
}

const echo = (stream) => stream.on("error", () => {}).pipe(stream);
const newPath = () => ({ path: `/tmp/${randomUUID()}` });

/** Reads to the end, and leaves the other direction open. */
async function readAll(stream) {
  const chunks = [];
  await once(stream.on("data", (chunk) => chunks.push(chunk)).resume(), "end");
  return Buffer.concat(chunks);
}

async function attempt(client, command) {
  const { stream, exit } = await client.start(command);
  const output = await readAll(stream.end());
  return { output: output.toString().trim(), code: await exit };
}

async function output(client, command) {
  const { output, code } = await attempt(client, command);
  assert.equal(code, 0, `${command}: ${output}`);
  return output;
}

/** Checks that a connection is open. */
async function ping(stream) {
  stream.write("x");
  const [data] = await once(stream.resume(), "data");
  stream.pause();
  assert.equal(data.toString(), "x");
}

/** Sends more than all windows hold, closes that direction, and expects all of it back. */
async function echoes(stream, bytes = 5_000_000) {
  const sent = randomBytes(bytes);
  assert.ok((await readAll(stream.end(sent))).equals(sent));
}

const dialInside = async (client, address) => (await client.start(connector(address))).stream;
const isClosed = async (client, address) => (await attempt(client, connector(address))).code === 7;

/** Signs a commit, and pushes it to sshd through a remote forward. The server has no private key. */
async function signAndPush(client) {
  const { address } = await client.listen(ANY_PORT, (stream) => {
    const sshd = net.connect({ ...SERVERS.sshd, allowHalfOpen: true }).on("error", () => {});
    stream.on("error", () => {}).pipe(sshd).pipe(stream);
  });
  const key = readFileSync(`${KEY}.pub`, "utf8").trim();
  const name = randomUUID();
  const script = `set -e
    export GIT_SSH_COMMAND='ssh -p ${address.port} -oBatchMode=yes -oStrictHostKeyChecking=no -oLogLevel=ERROR'
    $GIT_SSH_COMMAND -n dev@localhost git init -q --bare -b main ${name}.git
    git init -q -b main ${name}; cd ${name}
    git -c user.name=dev -c user.email=dev@example.com -c gpg.format=ssh -c 'user.signingkey=key::${key}' commit -qS --allow-empty -m first
    git push -q dev@localhost:${name}.git main
    echo 'dev@example.com ${key}' | $GIT_SSH_COMMAND dev@localhost 'cd ${name}.git; cat >signers
      git -c gpg.ssh.allowedSignersFile=signers log --format="%G? %s"'`;
  assert.equal(await output(client, script), "G first");
}

let agent;
before(async () => (agent = await startAgent()));
after(() => agent.stop());

for (const [name, server] of Object.entries(SERVERS)) {
  for (const Client of [OpenSsh, Ssh2]) {
    describe(`${Client.name} with ${name}`, { timeout: 120_000 }, () => {
      let client;
      before(async () => (client = await Client.connect(server, agent.path)));
      after(() => client.close());

      test("signs and pushes through the agent", () => signAndPush(client));

      test("gives the user's sockets to nobody else", async () => {
        const { address } = await client.listen(newPath(), echo);
        const modes = await output(client, `stat -c '%U %a' ${address.path} "$(dirname "$SSH_AUTH_SOCK")"`);
        assert.equal(modes, "dev 600\ndev 700");
        await assert.rejects(client.listen({ path: "/etc/socket" }, echo));
      });

      test("forwards to each of the server's names", async () => {
        const hostName = await output(client, "hostname");
        const [own] = (await output(client, "hostname -I")).split(" ");
        for (const host of ["localhost", "127.0.0.1", "127.0.0.2", "::1", hostName, own]) {
          const address = await startEcho(client, { host });
          await echoes(await client.dial(address), 100_000);
          await echoes(await client.dialDynamic(address), 100_000);
        }
      });

      test("forwards to a Unix socket", async () => echoes(await client.dial(await startEcho(client, newPath()))));

      for (const [kind, wanted] of Object.entries({ port: { host: "localhost", port: 9000 }, socket: newPath() })) {
        test(`forwards a ${kind} to the client until that is cancelled`, async () => {
          const { address, cancel } = await client.listen(wanted, echo);
          await assert.rejects(client.listen(wanted, echo));
          await echoes(await dialInside(client, address));
          const open = await dialInside(client, address);
          await ping(open);
          await cancel();
          await until("nothing listens", () => isClosed(client, address));
          await echoes(open, 1000);
        });
      }

      test("listens on a free port, and only on the loopback interface", async () => {
        const { port } = (await client.listen({ host: "0.0.0.0", port: 0 }, echo)).address;
        for (const host of ["127.0.0.1", "::1"]) await echoes(await dialInside(client, { host, port }), 1000);
        const [host] = (await output(client, "hostname -I")).split(" ");
        assert.ok(await isClosed(client, { host, port }));
      });

      test("ends listeners with their connection", async () => {
        const other = await Client.connect(server, agent.path);
        const { address } = await other.listen(ANY_PORT, echo);
        const socket = await output(other, 'test -S "$SSH_AUTH_SOCK" && echo "$SSH_AUTH_SOCK"');
        other.close();
        await until("nothing listens", () => isClosed(client, address));
        await until("the agent's directory is gone", async () => (await attempt(client, `test -e $(dirname ${socket})`)).code === 1);
      });

      test("applies terminal modes", async () => {
        const modes = await client.modes();
        for (const mode of ["erase = ^H;", " susp = <undef>;", "-ixon", "-echoctl"]) assert.ok(modes.includes(mode), modes);
      });
    });
  }
}

test("a box's forwards survive the loss of control nodes", { timeout: 180_000 }, async (context) => {
  const checks = [];
  for (const Client of [OpenSsh, Ssh2]) {
    const client = await Client.connect(SERVERS.box, agent.path);
    context.after(() => client.close());
    const dials = [];
    for (const wanted of [{ host: "localhost" }, { host: "127.0.0.2" }, newPath()]) {
      const address = await startEcho(client, wanted);
      dials.push(() => client.dial(address));
    }
    for (const wanted of [ANY_PORT, newPath()]) {
      const { address } = await client.listen(wanted, echo);
      dials.push(() => dialInside(client, address));
    }
    for (const dial of dials) {
      const open = await dial();
      await ping(open);
      checks.push(async () => {
        await echoes(open, 100_000);
        await echoes(await dial(), 1000);
      });
    }
    const socket = await output(client, 'echo "$SSH_AUTH_SOCK"');
    checks.push(async () => {
      assert.equal(await output(client, 'echo "$SSH_AUTH_SOCK"'), socket);
      await signAndPush(client);
    });
  }
  writeFileSync(join(DIRECTORY, "forwarding"), "");
  await until("the control nodes were killed", () => existsSync(join(DIRECTORY, "killed")));
  for (const check of checks) await check();
});
