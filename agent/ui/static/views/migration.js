// The status of a live migration from Consul. The overview shows it while one is in progress.

import { Card, Loaded, Tile, counted, html, lines, nodeLink, number, tags, text, toned } from "../parts.js";
import { Table } from "../table.js";

/** For each phase: its name, and where writes go. */
const PHASES = {
  following: ["Following", "Writes go to Consul"],
  "cutting-over": ["Cutting over", "Writes wait"],
  "writing-behind": ["Writing behind", "Writes go to Rostra"],
  "going-back": ["Going back", "Writes wait"],
  final: ["Final", "Writes go only to Rostra"],
};
const PROBLEMS_SHOWN = 5;

function stateOf(host) {
  if (!host.Attached) return "not attached";
  if (!host.Reporting) return "not reporting";
  return host.Fronted ? "fronted" : "attached";
}

const orDash = (render) => (all) => (all.length ? render(all) : text(""));
const HOSTS = [
  ["Node", "Node", nodeLink],
  ["State", stateOf, (state) => toned({ fronted: "good", "not reporting": "bad" }[state] ?? "warn", state)],
  ["Sidecars to move", "ConsulSidecars", orDash(tags)],
  ["Responses compared", "Compared"],
  ["Differences", "Differences", orDash(lines)],
  ["Problems", "Problems", orDash(lines)],
];

/** The servers put commands between backticks. */
const withCommands = (sentence) =>
  sentence
    .split("`")
    .map((piece, at) => (at % 2 ? html`<code class="mono">${piece}</code>` : html`<bdi>${piece}</bdi>`));

function lagOf({ Phase, Home, LagSeconds }) {
  if (Phase === "final") return { value: "–", note: "Copying has ended" };
  if (LagSeconds === null) return { value: "unknown", note: "No complete copy yet", tone: "warn" };
  const note = Home === "consul" ? "From Consul to Rostra" : "From Rostra to Consul";
  return { value: `${number(LagSeconds)} s`, note };
}

function shown(status) {
  const [phase, writes] = PHASES[status.Phase] ?? [status.Phase];
  const more = status.Problems.length - PROBLEMS_SHOWN;
  return html`<div class="stack">
    <div class="tiles">
      <${Tile} label="Phase" value=${phase} note=${writes} />
      <${Tile} label="Lag" ...${lagOf(status)} />
      <${Tile} label="Hosts left" value=${status.HostsLeft.length}
        note=${status.Phase === "final" ? "To retire" : "To front"} />
    </div>
    ${status.Problems.slice(0, PROBLEMS_SHOWN).map((one) => html`<p class="note bad">${withCommands(one)}</p>`)}
    ${more > 0 && html`<p>${withCommands(`\`rostra migrate status\` lists ${counted(more, "more problem")}.`)}</p>`}
    <p><strong>Next step:</strong> ${withCommands(status.NextStep)}</p>
  </div>`;
}

export function Migration({ found }) {
  const left = new Set(found.data.HostsLeft);
  const hosts = found.data.Hosts.filter(
    (host) =>
      left.has(host.Node) ||
      !host.Reporting ||
      [host.ConsulSidecars, host.Differences, host.Problems].some((all) => all.length),
  );
  return html`
    <${Card} title="Migration from Consul"><${Loaded} of=${found}>${shown}<//><//>
    ${
      hosts.length > 0 &&
      html`
      <${Table} title="Hosts that need attention" rows=${hosts} columns=${HOSTS} size=${10} />`
    }`;
}
