// statsd 0.9.0, its latest release, calls util.log, which Node.js 23 removed.
require("node:util").log = console.log;
