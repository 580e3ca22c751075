// An OpenID Connect provider on loopback, for tests. Its pages load nothing, unlike those of `oidc-provider` itself.
//
//   NODE_PACKAGES=DIR node provider.js [PORT [CERTIFICATE KEY]]
//
// It prints its URL. The clients are `weft`, `web`, which has no device flow, and `public`. POST /control changes `state`.
import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { createRequire } from "node:module";
import { json, text } from "node:stream/consumers";

const require = createRequire(`${process.env.NODE_PACKAGES}/`);
const { default: Provider } = await import(require.resolve("oidc-provider"));

const state = {
  // Claims by subject. A person who is null or missing cannot sign in.
  people: {},
  // Claims that replace those of each ID token.
  forged: {},
  // Whether a key that is not published signs the ID tokens.
  is_misigned: false,
  is_down: false,
  key_fetches: 0,
};

function newKey() {
  const { privateKey, publicKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const header = { kid: randomUUID(), alg: "RS256" };
  return { privateKey, header, published: { ...publicKey.export({ format: "jwk" }), ...header } };
}

let key = newKey();
const stranger = newKey();
const page = (body) => `<!DOCTYPE html><title>Provider</title><link rel="icon" href="data:,">${body}`;
const submit = (form, label) => `<button form="${form}">${label}</button>`;

const [port, certificate, privateKey] = process.argv.slice(2);
const server = certificate
  ? https.createServer({ cert: readFileSync(certificate), key: readFileSync(privateKey) })
  : http.createServer();
await new Promise((done) => server.listen(Number(port ?? 0), "127.0.0.1", done));
const issuer = `${certificate ? "https" : "http"}://127.0.0.1:${server.address().port}`;

// A native client may be sent back to any port of loopback.
const client = {
  application_type: "native",
  redirect_uris: ["http://127.0.0.1/sign-in/oidc/callback"],
  grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
};
const provider = new Provider(issuer, {
  clients: [
    { ...client, client_id: "weft", client_secret: "a secret: 100% +plain" },
    { ...client, client_id: "web", client_secret: "a secret: 100% +plain", grant_types: ["authorization_code"] },
    { ...client, client_id: "public", token_endpoint_auth_method: "none" },
  ],
  jwks: { keys: [{ ...key.privateKey.export({ format: "jwk" }), ...key.header }] },
  cookies: { keys: [randomUUID()] },
  claims: { profile: ["preferred_username", "name", "uidNumber"], email: ["email"], groups: ["groups"] },
  pkce: { required: () => true },
  ttl: { AccessToken: 600, DeviceCode: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
  findAccount: (_, sub) => state.people[sub] && { accountId: sub, claims: () => ({ ...state.people[sub], sub }) },
  renderError: (context, out) => (context.body = page(`<h1>${out.error}</h1>`)),
  features: {
    devInteractions: { enabled: false },
    rpInitiatedLogout: { enabled: false },
    deviceFlow: {
      enabled: true,
      userCodeInputSource: (context, form) => (context.body = page(form + submit("op.deviceInputForm", "Next"))),
      userCodeConfirmSource: (context, form) => (context.body = page(form + submit("op.deviceConfirmForm", "Confirm"))),
      successSource: (context) => (context.body = page("<h1>Done</h1>")),
    },
  },
});

function resign(token) {
  const encode = (part) => Buffer.from(JSON.stringify(part)).toString("base64url");
  const claims = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
  const signed = `${encode(key.header)}.${encode({ ...claims, ...state.forged })}`;
  const signature = sign("sha256", Buffer.from(signed), (state.is_misigned ? stranger : key).privateKey);
  return `${signed}.${signature.toString("base64url")}`;
}

provider.use(async (context, next) => {
  await next();
  if (context.body?.id_token) context.body.id_token = resign(context.body.id_token);
  if (context.body?.device_code) context.body.interval = 1;
  if (context.oidc?.route === "jwks") {
    context.body = { keys: [key.published] };
    state.key_fetches += 1;
  }
});

async function control(request, response) {
  const { rotate, people, ...changes } = await json(request);
  if (rotate) key = newKey();
  Object.assign(state.people, people);
  response.end(JSON.stringify(Object.assign(state, changes)));
}

async function interact(request, response) {
  if (request.method === "GET") {
    response.setHeader("Content-Type", "text/html");
    return response.end(page('<form method="post"><label>Person <input name="sub" autofocus></label></form>'));
  }

  const accountId = new URLSearchParams(await text(request)).get("sub");
  if (!state.people[accountId]) {
    const refusal = { error: "access_denied", error_description: "the account is disabled" };
    return provider.interactionFinished(request, response, refusal);
  }

  const { params } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const consent = { grantId: await grant.save() };
  return provider.interactionFinished(request, response, { login: { accountId }, consent });
}

const serve = provider.callback();
server.on("request", (request, response) => {
  if (request.url === "/control") return control(request, response);
  if (state.is_down) return request.socket.destroy();
  if (!request.url.startsWith("/interaction/")) return serve(request, response);
  return interact(request, response).catch((error) => response.end(`${error}`));
});
console.log(issuer);
