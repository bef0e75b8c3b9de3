// OpenSSH's client and ssh2 behind one interface. An address is `{ host, port }` or `{ path }`.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync } from "node:fs";
import net from "node:net";
import { join } from "node:path";
import { Duplex } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import ssh2 from "ssh2";

const { SANDKEEPER_TEST_SSH_KEY: KEY, SANDKEEPER_TEST_DIRECTORY: DIRECTORY } = process.env;
const run = promisify(execFile);

export async function until(what, condition) {
  const deadline = Date.now() + 120_000;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`timed out waiting until ${what}`);
    await sleep(50);
  }
}

/** Starts an agent that holds the key. */
export async function startAgent() {
  const path = join(DIRECTORY, "agent");
  const agent = spawn("ssh-agent", ["-D", "-a", path], { stdio: "ignore" });
  await until("the agent listens", () => existsSync(path));
  await run("ssh-add", [KEY], { env: { ...process.env, SSH_AUTH_SOCK: path } });
  return { path, stop: () => agent.kill() };
}

async function connected(options) {
  const socket = net.connect({ ...options, allowHalfOpen: true });
  await once(socket, "connect");
  return socket;
}

async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await promisify(server.close.bind(server))();
  return port;
}

const specification = ({ host, port, path }) => path ?? `[${host}]:${port}`;

/** One connection, which all calls share through its control socket. */
export class OpenSsh {
  static async connect(server, agent) {
    const client = new OpenSsh();
    client.directory = mkdtempSync(join(DIRECTORY, "c"));
    client.sockets = 0;
    const control = join(client.directory, "control");
    const settings = [
      `Port=${server.port}`,
      `IdentityAgent=${agent}`,
      `ControlPath=${control}`,
      "ForwardAgent=yes",
      "StrictHostKeyChecking=no",
      "UserKnownHostsFile=/dev/null",
      "BatchMode=yes",
      "LogLevel=ERROR",
    ];
    client.options = ["-F/dev/null", ...settings.map((setting) => `-o${setting}`), `dev@${server.host}`];
    const env = { ...process.env, SSH_AUTH_SOCK: agent };
    client.master = spawn("ssh", ["-N", "-M", ...client.options], { env, stdio: ["ignore", "ignore", "inherit"] });
    await until("ssh has logged in", () => existsSync(control));
    return client;
  }

  async control(...words) {
    return (await run("ssh", ["-O", ...words, ...this.options])).stdout;
  }

  newSocket() {
    return join(this.directory, String(this.sockets++));
  }

  /** The stream of a command, with a promise of its exit code. */
  async start(command) {
    const child = spawn("ssh", [...this.options, command], { stdio: ["pipe", "pipe", "inherit"] });
    const stream = Duplex.from({ readable: child.stdout, writable: child.stdin });
    return { stream: stream.on("error", () => {}), exit: once(child, "exit").then(([code]) => code) };
  }

  /** The output of `stty -a`, with Ctrl-H to erase, and without a suspend character, IXON and ECHOCTL. */
  async modes() {
    const line = `stty erase ^H susp undef -ixon -echoctl; ssh -t ${this.options.join(" ")} stty -a`;
    return (await run("script", ["-qec", line, "/dev/null"])).stdout;
  }

  async dial(address) {
    const path = this.newSocket();
    await this.control("forward", "-L", `${path}:${specification(address)}`);
    return connected({ path });
  }

  /** Connects with SOCKS 4a, which leaves the name to the server. */
  async dialDynamic({ host, port }) {
    const proxy = await freePort();
    await this.control("forward", "-D", `127.0.0.1:${proxy}`);
    const socket = await connected({ host: "127.0.0.1", port: proxy });
    socket.write(Buffer.from([4, 1, port >> 8, port & 255, 0, 0, 0, 1, 0, ...Buffer.from(host), 0]));
    await until("the proxy responds", () => socket.read(8));
    return socket;
  }

  /** Listens on the server. Returns the address there, and a function that cancels the forward. */
  async listen(address, serve) {
    const path = this.newSocket();
    net.createServer({ allowHalfOpen: true }, serve).listen(path).unref();
    const forward = ["-R", `${specification(address)}:${path}`];
    const allocated = await this.control("forward", ...forward);
    const port = address.port === 0 ? Number(allocated) : address.port;
    return { address: { ...address, port }, cancel: () => this.control("cancel", ...forward) };
  }

  close() {
    this.master.kill();
  }
}

export class Ssh2 {
  static async connect({ host, port }, agent) {
    const client = new Ssh2();
    client.servers = new Map();
    client.ssh = new ssh2.Client();
    client.ssh.on("tcp connection", ({ destPort }, accept) => client.servers.get(destPort)(accept()));
    client.ssh.on("unix connection", ({ socketPath }, accept) => client.servers.get(socketPath)(accept()));
    client.ssh.connect({ host, port, username: "dev", privateKey: readFileSync(KEY), agent, agentForward: true });
    await once(client.ssh, "ready");
    return client;
  }

  call(method, ...parameters) {
    return promisify(this.ssh[method].bind(this.ssh))(...parameters);
  }

  async start(command, options = {}) {
    // The exit can arrive before a promise is resolved.
    return new Promise((resolve, reject) => {
      this.ssh.exec(command, options, (error, stream) => {
        if (error) return reject(error);
        stream.stderr.pipe(process.stderr);
        resolve({ stream, exit: once(stream, "exit").then(([code]) => code) });
      });
    });
  }

  async modes() {
    const modes = { VERASE: 8, VSUSP: 255, IXON: 0, ECHOCTL: 0 };
    const { stream } = await this.start("stty -a", { pty: { modes } });
    return Buffer.concat(await stream.toArray()).toString();
  }

  dial({ host, port, path }) {
    return path ? this.call("openssh_forwardOutStreamLocal", path) : this.call("forwardOut", "127.0.0.1", 1, host, port);
  }

  /** A SOCKS proxy opens the same channels. */
  dialDynamic(address) {
    return this.dial(address);
  }

  async listen({ host, port: wanted, path }, serve) {
    if (path) {
      await this.call("openssh_forwardInStreamLocal", path);
      this.servers.set(path, serve);
      return { address: { path }, cancel: () => this.call("openssh_unforwardInStreamLocal", path) };
    }
    const port = await this.call("forwardIn", host, wanted);
    this.servers.set(port, serve);
    return { address: { host, port }, cancel: () => this.call("unforwardIn", host, port) };
  }

  close() {
    this.ssh.end();
  }
}
