// An OpenID Connect provider with new keys. Any password works, and the account NAME.GROUP is in that group.
//
//   node provider.mjs PORT CONSOLE_URL [PROXY_PORT CERTIFICATE KEY]
//
// With a certificate it is https://id.company.test, which only its proxy reaches.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import net from "node:net";

import Provider from "oidc-provider";

const [port, consoleUrl, proxyPort, certificate, key] = process.argv.slice(2);
const HOST = "id.company.test";

const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
const provider = new Provider(certificate ? `https://${HOST}` : `http://127.0.0.1:${port}`, {
  clients: [
    {
      client_id: "sandkeeper",
      application_type: "native",
      token_endpoint_auth_method: "none",
      redirect_uris: ["http://127.0.0.1/callback", consoleUrl],
      grant_types: ["authorization_code", "refresh_token", "urn:ietf:params:oauth:grant-type:device_code"],
    },
  ],
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  cookies: { keys: [randomUUID()] },
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  conformIdTokenClaims: false,
  features: { deviceFlow: { enabled: true } },
  findAccount(_, sub) {
    const [name, group] = sub.split(".");
    return { accountId: sub, claims: () => ({ sub, email: `${name}@example.com`, email_verified: true, groups: [group] }) };
  },
});
provider.on("grant.success", ({ oidc }) => console.log(`granted ${oidc.params.grant_type}`));
provider.use((context, next) => {
  console.log(`${context.method} ${context.path}`);
  return next();
});

let server = http.createServer(provider.callback());
if (certificate) {
  server = https.createServer({ cert: readFileSync(certificate), key: readFileSync(key) }, provider.callback());
  const proxy = http.createServer((_, response) => response.writeHead(403).end());
  proxy.on("connect", (request, client) => {
    client.on("error", () => client.destroy());
    if (request.url !== `${HOST}:443`) return client.end("HTTP/1.1 403 Forbidden\r\n\r\n");
    client.write("HTTP/1.1 200 OK\r\n\r\n");
    const upstream = net.connect(Number(port), "127.0.0.1").on("error", () => client.destroy());
    client.pipe(upstream).pipe(client);
  });
  proxy.listen(Number(proxyPort), "127.0.0.1");
}
server.listen(Number(port), "127.0.0.1", () => console.log("listening"));
