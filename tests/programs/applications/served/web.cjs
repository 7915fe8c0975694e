// The application of web.py for Node.js, with the responses that only Node.js can send. Usage: node web.cjs PORT
const crypto = require("node:crypto");
const fs = require("node:fs");
const http = require("node:http");

const replies = JSON.parse(fs.readFileSync("replies.json"));
const pairs = (flat) => flat.flatMap((name, i) => (i % 2 ? [] : [[name, flat[i + 1]]]));
const raw = (text) => (request) => request.socket.end(`HTTP/1.1 200 OK\r\nConnection: close\r\n${text}`);

function describe(request, response) {
  if (request.url.startsWith("/order/")) console.log(`received ${request.url}`);
  const hash = crypto.createHash("sha256");
  request.on("data", (chunk) => hash.update(chunk));
  request.on("end", () => {
    response.setHeader("Content-Type", "application/x-request");
    response.end(JSON.stringify({
      method: request.method,
      target: request.url,
      version: request.httpVersion,
      headers: pairs(request.rawHeaders),
      trailers: request.trailers,
      body: hash.digest("hex"),
    }));
  });
}

const routes = {
  "/events": (request, response) => {
    response.writeHead(200, { "Content-Type": "text/event-stream", "X-Accel-Buffering": "no" });
    response.write("data: tick\n\n");
  },
  "/early-hints": (request, response) => {
    response.writeEarlyHints({ link: "</a.css>; rel=preload" });
    response.end("page");
  },
  "/processing": (request, response) => {
    response.writeProcessing();
    response.writeProcessing();
    response.end("done");
  },
  "/trailers": (request, response) => {
    response.writeHead(200, { Trailer: "x-checksum" });
    response.addTrailers({ "x-checksum": "abc" });
    response.end("data");
  },
  "/tokens": (request, response) => {
    response.writeHead(200, { "Content-Type": "text/event-stream" });
    for (let n = 0; n < 60; n++) setTimeout(() => response.write(`data: ${n}\n\n`), n * 500);
    setTimeout(() => response.end(), 30000);
  },
  "/login": (request, response) => {
    response.end(request.socket.user ?? "anonymous");
    request.socket.user = "alice";
  },
  "/truncated": raw("Transfer-Encoding: chunked\r\n\r\n4\r\ndata\r\n"),
  "/space-in-name": raw("Bad Name: 1\r\n\r\n"),
  "/length-twice": raw(`${"Content-Length: 4\r\n".repeat(2)}\r\ndata`),
  "/identity": raw("Transfer-Encoding: identity\r\n\r\ndata"),
  "/gzip-chunked": raw("Transfer-Encoding: gzip, chunked\r\n\r\n4\r\ndata\r\n0\r\n\r\n"),
  "/location-twice": raw(`${"Location: /a\r\n".repeat(2)}Content-Length: 0\r\n\r\n`),
  "/204-with-body": (request) => request.socket.end("HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n{}"),
  "/duplex": (request, response) => request.pipe(response),
  "/crash": (request) => request.socket.destroy(),
  "/until-close": raw("\r\ndata"),
  "/chunked-twice": raw(`${"Transfer-Encoding: chunked\r\n".repeat(2)}\r\n4\r\ndata\r\n0\r\n\r\n`),
};

const server = http.createServer((request, response) => {
  const reply = replies[request.url];
  if (!reply) return (routes[request.url] ?? describe)(request, response);
  response.writeHead(reply.status, reply.reason, reply.headers.flat());
  response.end(Buffer.from(reply.body.repeat(reply.repeat), "latin1"));
});
server.on("upgrade", (request, socket) => {
  socket.on("error", () => {});
  if (request.url === "/no-upgrade") return raw("X-Shop: 1\r\nContent-Length: 4\r\n\r\ndata")(request);
  socket.write(`HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: ${request.headers.upgrade}\r\n\r\n`);
  socket.pipe(socket);
});
server.on("connect", (request, socket) => {
  socket.on("error", () => {});
  socket.end("HTTP/1.1 200 OK\r\n\r\n");
});
server.listen(process.argv[2], "127.0.0.1");
