// A Gym server on Node's http, written from specs/wire.md, hold.md and openapi.json alone. It keeps
// one number, and is what the suite for servers is tried on.
//
//     node server.mjs KIND NAME ROOT TOKEN OPENAPI     prints its port

import { createHash, timingSafeEqual } from "node:crypto";
import fs from "node:fs";
import http from "node:http";
import path from "node:path";

const [kind, name, root, token, openapi] = process.argv.slice(2);
const spec = JSON.parse(fs.readFileSync(openapi, "utf8"));
const prefix = "/ng-control/v1";
const secret = Buffer.from(`Bearer ${token}`);
const place = `gym/${kind}/${name}`;
const folderName = /^(tmp_[0-9]{6,12}-[0-9]{6,12}_[0-9a-f]{8}|snapshot_[0-9]{6,12}-[0-9]{6,12})$/;
const table = {
  open: { prepare: "closing", fence: "fencing", resume: "open", rollback: "open" },
  closing: { quiet: "held", resume: "open" },
  held: { commit: "committed", resume: "open" },
  committed: { resume: "open" },
  fencing: { quiet: "fenced", rollback: "open" },
  fenced: { restore: "staged", rollback: "open" },
  staged: { resume: "open", rollback: "open" },
};

let phase = "open", fence = null, ended = null, endedRestore = false, lease = null;
let answers = new Map(), number = 0, staged = null;

class Refused extends Error {
  constructor(status, code, detail) { super(detail); Object.assign(this, { status, code }); }
}
const bad = (detail) => new Refused(400, "bad_request", detail);
const no = (code, detail) => new Refused(409, code, detail);

// -- messages: openapi.json says what they are ------------------------------------------------------

function check(value, schema, at) {
  if (schema.$ref) schema = spec.components.schemas[schema.$ref.split("/").pop()];
  if (schema.anyOf) {
    if (schema.anyOf.some((one) => fits(value, one, at))) return;
    throw bad(`${at} fits nothing that is allowed`);
  }
  const is = { object: isObject, array: Array.isArray, integer: Number.isSafeInteger,
    number: Number.isFinite, null: (v) => v === null };
  const fitting = is[schema.type] ?? ((v) => typeof v === schema.type);
  if (schema.type && !fitting(value)) throw bad(`${at} is not of type ${schema.type}`);
  if (schema.enum && !schema.enum.includes(value)) throw bad(`${at} is not one of ${schema.enum}`);
  if (schema.items) value.forEach((one, n) => check(one, schema.items, `${at}[${n}]`));
  if (schema.properties) checkKeys(value, schema, at);
}

function checkKeys(value, schema, at) {
  for (const key of schema.required ?? []) if (!(key in value)) throw bad(`${at}.${key} is missing`);
  for (const [key, one] of Object.entries(value)) {
    if (!Object.hasOwn(schema.properties, key)) throw bad(`${at}.${key} is unknown`);
    check(one, schema.properties[key], `${at}.${key}`);
  }
}

const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
const fits = (value, schema, at) => {
  try { check(value, schema, at); return true; } catch { return false; }
};

function read(text, route) {
  let message;
  try { message = JSON.parse(text); } catch { throw bad("not JSON"); }
  check(message, route.requestBody.content["application/json"].schema, "the message");
  if ((message.schema_version ?? 1) !== 1) throw bad("this server speaks version 1");
  for (const key of ["timeout_s", "lease_s"]) {
    if (key in message && !(message[key] >= 0 && message[key] <= 86400)) throw bad(`${key}: range`);
  }
  return message;
}

// -- the hold ---------------------------------------------------------------------------------------

const older = (a, b) => a.incarnation - b.incarnation || a.sequence - b.sequence;

function letGo(event) {
  endedRestore = ["fencing", "fenced", "staged"].includes(phase);
  [ended, phase] = [event, "open"];
  if (event !== "resume") staged = null;
  clearTimeout(lease);
}

function admit(operation, message) {
  const order = fence === null ? 1 : older(message.fence, fence);
  if (order < 0) throw no("stale_fence", "a newer fence is known");
  if (order > 0) {
    if (phase !== "open") letGo("newer");
    [fence, ended, endedRestore, answers] = [message.fence, null, false, new Map()];
  } else if (ended !== null && !mayRepeat(operation)) {
    throw no(ended === "lapse" ? "lease_expired" : "stale_fence", `this hold has ended: ${ended}`);
  }
}

const mayRepeat = (operation) => ["resume", "rollback"].includes(operation) &&
  (!endedRestore || (ended === "resume") === (operation === "resume"));

function renew(seconds) {
  clearTimeout(lease);
  lease = setTimeout(() => letGo("lapse"), seconds * 1000);
}

const wrong = (operation) => no("invalid_phase", `${operation} is not possible while ${phase}`);
const instance = String(process.pid);
const report = (more = {}) => ({ phase, fence, instance, ...more });

function once(operation, message) {
  const asked = JSON.stringify({ ...message, timeout_s: 0 });
  const known = answers.get(operation);
  if (known && known.asked !== asked) throw no("checkpoint_conflict", "other arguments than before");
  if (known) return known.answer;
  const next = table[phase][operation];
  if (!next) throw wrong(operation);
  const more = work[operation](message) ?? {};
  if (["resume", "rollback"].includes(operation)) { if (ended === null) letGo(operation); }
  else phase = next;
  const answer = report(more);
  answers.set(operation, { asked, answer });
  return answer;
}

const operations = {
  status: () => report(),
  drain: (message) => {
    admit("drain", message);
    if (["open", "staged"].includes(phase)) throw wrong("drain");
    phase = table[phase].quiet ?? phase; // nothing ever moves here
    return report();
  },
  renew: (message) => {
    admit("renew", message);
    if (phase === "open") throw wrong("renew");
    renew(message.lease_s);
    return report();
  },
  discard: (message) => {
    admit("discard", message);
    if (phase !== "staged") throw wrong("discard");
    return report();
  },
};

const work = {
  prepare: (message) => renew(message.lease_s),
  fence: (message) => renew(message.lease_s),
  commit: (message) => ({ files: [write(message.folder)] }),
  restore: (message) => { staged = { number: message.snapshot ? readPart(message) : 0 }; },
  resume: (message) => {
    if (phase === "staged") number = staged.number;
    else if (message.activate) throw no("invalid_phase", "nothing is staged");
  },
  rollback: () => {},
};

for (const operation of Object.keys(work)) {
  operations[operation] = (message) => { admit(operation, message); return once(operation, message); };
}

// -- its part ---------------------------------------------------------------------------------------

const digest = (data) => createHash("sha256").update(data).digest("hex");

function write(folder) {
  if (!folderName.test(folder) || folder.includes("\n")) throw bad("not a folder of a snapshot");
  const directory = path.join(root, folder, place);
  fs.mkdirSync(directory, { recursive: true });
  const data = Buffer.from(`${JSON.stringify({ number })}\n`);
  const file = fs.openSync(path.join(directory, "number.jsonl"), "w");
  fs.writeSync(file, data);
  fs.fsyncSync(file);
  fs.closeSync(file);
  return { path: `${place}/number.jsonl`, size_bytes: data.length, sha256: digest(data) };
}

function readPart({ snapshot, files }) {
  if (!folderName.test(snapshot) || snapshot.includes("\n")) throw bad("not a snapshot");
  const entry = files.find((one) => one.path === `${place}/number.jsonl`);
  if (!entry) throw no("invalid_checkpoint_state", "number.jsonl is missing");
  const data = fs.readFileSync(path.join(root, snapshot, entry.path));
  if (digest(data) !== entry.sha256) throw no("invalid_checkpoint_state", "number.jsonl is damaged");
  return JSON.parse(data).number;
}

// -- http -------------------------------------------------------------------------------------------

const capabilities = () => ({
  schema_version: 1, kind, name, mode: "export", isolation: "per_session", num_workers: 1, phase,
  instance, live_runs: 0,
});

async function answer(request) {
  const given = Buffer.from(request.headers.authorization ?? "", "latin1");
  if (given.length !== secret.length || !timingSafeEqual(given, secret)) {
    throw new Refused(401, "unauthorized", "this route needs its bearer token");
  }
  const route = spec.paths[request.url]?.[request.method.toLowerCase()];
  if (!route?.["x-servers"].includes(kind)) throw new Refused(404, "no_route", "no such route");
  if (request.method === "GET") return capabilities();
  if (request.headers["content-type"] !== "application/json") {
    throw new Refused(415, "not_json", "send application/json");
  }
  const message = read(await bodyOf(request, route["x-body-limit-bytes"] ?? Infinity), route);
  return operations[request.url.split("/").pop()]?.(message) ?? report();
}

async function bodyOf(request, limit) {
  const pieces = [];
  let size = 0;
  for await (const piece of request) {
    size += piece.length;
    if (size <= limit) pieces.push(piece);
  }
  if (size > limit) throw new Refused(413, "too_large", "the body is too large");
  return Buffer.concat(pieces).toString("utf8");
}

const server = http.createServer(async (request, response) => {
  let status = 200, body;
  try {
    if (!request.url.startsWith(`${prefix}/`)) throw new Refused(404, "no_route", "no such route");
    body = await answer(request);
  } catch (error) {
    status = error.status ?? 500;
    body = { error: { code: error.code ?? "bug", detail: String(error.message) } };
    request.resume();
  }
  response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(body));
});
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
