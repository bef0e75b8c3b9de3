// Runs cells in Node.js. Each line of one pipe is a cell, and gets one line on the other pipe as its reply.
const { spawnSync } = require("node:child_process");
const { randomUUID } = require("node:crypto");
const fs = require("node:fs");
const inspector = require("node:inspector");
const net = require("node:net");
const readline = require("node:readline");
const util = require("node:util");
const vm = require("node:vm");
const acorn = require("/usr/share/nodejs/acorn");

const session = new inspector.Session();
session.connect();
// What cells and the inspector can reach of this module.
const bridge = {};
Object.defineProperty(globalThis, "$kernel", { value: bridge });

function withoutTypes(input) {
  // A later cell may use an import. Old and new versions of esbuild each know one of these options.
  const options = { compilerOptions: { preserveValueImports: true, verbatimModuleSyntax: true } };
  const flags = ["--loader=ts", "--color=false", "--log-level=error", `--tsconfig-raw=${JSON.stringify(options)}`];
  const { status, stdout, stderr, error } = spawnSync("esbuild", flags, { input, encoding: "utf8", maxBuffer: 2 ** 28 });
  if (status !== 0) throw error ?? new SyntaxError(stderr.trim());
  return stdout;
}

function importStatement({ source, specifiers }) {
  const module = `await $kernel.load(${source.raw})`;
  const declarations = specifiers.map(({ type, local, imported }) => {
    if (type === "ImportNamespaceSpecifier") return `var ${local.name} = ${module};`;
    return `var { ${imported?.name ?? imported?.raw ?? "default"}: ${local.name} } = ${module};`;
  });
  return declarations.join(" ") || `void ${module};`;
}

// Rewrites the syntax of modules, because only a script can declare globals.
function asScript(code) {
  const tokens = [];
  const options = { ecmaVersion: "latest", allowImportExportEverywhere: true, allowAwaitOutsideFunction: true };
  const edits = acorn.parse(code, { ...options, onToken: tokens }).body.flatMap((node) => {
    if (node.type === "ImportDeclaration") return [[node.start, node.end, importStatement(node)]];
    return node.type.startsWith("Export") ? [[node.start, node.declaration?.start ?? node.end, ";"]] : [];
  });
  tokens.forEach(({ type, start, end }, index) => {
    const isCall = type.keyword === "import" && tokens[index + 1].type.label === "(";
    if (isCall && tokens[index - 1]?.type.label !== ".") edits.push([start, end, "$kernel.load"]);
  });
  edits.sort(([a], [b]) => b - a);
  return edits.reduce((text, [start, end, edit]) => text.slice(0, start) + edit + text.slice(end), code);
}

// Returns the value behind one of the inspector's references, in an array, because it may be a promise.
function dereference({ objectId, value, unserializableValue }, objectGroup) {
  session.post("Runtime.evaluate", { expression: "$kernel" }, (_, { result }) => {
    session.post("Runtime.callFunctionOn", {
      objectId: result.objectId,
      functionDeclaration: "function (value) { this.value = [value]; }",
      arguments: [{ objectId, value, unserializableValue }],
    });
  });
  session.post("Runtime.releaseObjectGroup", { objectGroup });
  return bridge.value;
}

// The inspector's REPL mode allows `await` at the top level, and a second `const` of the same name.
function evaluate(expression) {
  // Each cell has its own group, which keeps the promise of an interrupted cell alive. If that promise
  // were collected, the inspector would reply in the middle of the collection, and Node.js 26 would crash.
  const objectGroup = randomUUID();
  return new Promise((resolve, reject) => {
    bridge.interrupt = () => reject(new Error("the cell was interrupted"));
    bridge.start = () => {
      session.post("Runtime.evaluate", { expression, replMode: true, objectGroup }, (error, reply) => {
        setImmediate(() => {
          if (error) reject(error);
          else if (reply.exceptionDetails) reject(dereference(reply.result, objectGroup)[0]);
          else resolve(dereference(reply.result, objectGroup)[0]);
        });
      });
    };
    vm.runInThisContext("$kernel.start()", { breakOnSigint: true });
  });
}

function formats(value) {
  const data = { "text/plain": util.inspect(value, { maxStringLength: null }) };
  if (Array.isArray(value) || value?.constructor === Object) {
    try {
      data["application/json"] = JSON.parse(JSON.stringify(value));
    } catch {
      // A cycle or a BigInt has only the text.
    }
  }
  return data;
}

async function run({ code, typescript }) {
  try {
    const value = await evaluate(asScript(typescript ? withoutTypes(code) : code));
    return value === undefined ? {} : { data: formats(value) };
  } catch (thrown) {
    const error = thrown instanceof Error ? thrown : { name: "Error", message: util.inspect(thrown) };
    const traceback = String(error.stack ?? "").split("\n").filter((line) => !line.includes(__filename));
    return { ename: String(error.name), evalue: String(error.message), traceback };
  }
}

// A stream would queue output without a limit, and an interrupt in the middle of a write would leave that queue stuck.
function writeDirectly(stream) {
  stream.write = (chunk, ...rest) => {
    const encoding = rest.find((argument) => typeof argument === "string");
    const bytes = typeof chunk === "string" ? Buffer.from(chunk, encoding) : chunk;
    let written = 0;
    do {
      try {
        written += fs.writeSync(stream.fd, bytes, written);
      } catch (error) {
        if (error.code !== "EAGAIN") throw error;
        stream._handle.setBlocking(true);
      }
    } while (written < bytes.byteLength);
    if (typeof rest.at(-1) === "function") process.nextTick(rest.at(-1));
    return true;
  };
  stream._handle.setBlocking(true);
}

module.exports = async (load, cells, replies) => {
  bridge.load = load;
  process.on("SIGINT", () => bridge.interrupt?.());
  // An error in a background task must not cost the state.
  process.on("uncaughtException", (error) => console.error(error));
  [process.stdout, process.stderr].forEach(writeDirectly);
  for await (const line of readline.createInterface({ input: new net.Socket({ fd: cells, writable: false }) })) {
    const wellFormed = (_, value) => (typeof value === "string" ? Buffer.from(value).toString() : value);
    fs.writeFileSync(replies, `${JSON.stringify(await run(JSON.parse(line)), wellFormed)}\n`);
  }
  process.exit();
};
