// The application of deployed.py for Node.js.
const http = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");

const { AGENT, SERVICE, UPSTREAM } = process.env;
const { ID, Port } = JSON.parse(SERVICE);
const tellAgent = (path, body) => fetch(`${AGENT}/v1/agent/service/${path}`, { method: "PUT", body });

const server = http.createServer(async (request, response) => {
  if (request.url.includes("slow")) await sleep(2000);
  if (request.url.includes("upstream")) {
    const reply = await fetch(UPSTREAM, { method: "POST" });
    await reply.text();
    response.statusCode = reply.status;
  }
  response.setHeader("x-app", ID);
  response.end();
});
server.listen(Port, "127.0.0.1", () => tellAgent("register", SERVICE));
process.on("SIGTERM", async () => {
  await tellAgent(`deregister/${ID}`);
  server.close(() => process.exit());
});
