// An Express application with default settings. Each response names the handler that ran. Usage: express_app.js PORT
import express from "express";

const app = express();
const named = (name) => (request, response) => response.set("x-handler", name).end();
const roles = (request) => (request.get("x-role") ?? "").split(",").map((role) => role.trim());

app.use((request, response, next) => (roles(request).includes("root") ? named("root")(request, response) : next()));
app.get("/secret", named("secret"));
app.use("/admin", express.Router().get("/", named("admin")).get("/users", named("admin")));
app.get("/users/:id/keys", named("keys"));
app.get("/report", named("report"));
app.post("/report", named("public"));
app.get(["/", "/secrets", "/administrator", "/users/:id"], named("public"));
app.listen(Number(process.argv[2]), "127.0.0.1");
