// The flow log as a table.

import { amend, site } from "../address.js";
import { cli } from "../api.js";
import { CopyText, Field, Heading, Switch, badge, html, link, nodeLink, time } from "../parts.js";
import { TimeRange } from "../range.js";
import { Table } from "../table.js";
import { ENDS, Gaps, MARKS, SIGNALS, edgeAddress, useFlows } from "../traffic.js";

/** What tells the rows of one pair apart. Each title is also a word of `?by`. */
const DETAILS = new Map([
  ["pairs", [["Protocol"]]],
  ["routes", [["Method"], ["Route"]]],
  ["decisions", [["Decision", "Decision", badge], ["Rule"]]],
  ["answers", [["Class"]]],
  ["subsets", [["Subset"]]],
  ["nodes", [["Node", "Node", nodeLink]]],
]);

const GROUPS = [...DETAILS.keys()].map((by) => [by, by === "answers" ? "status classes" : by]);

export default function Flows({ query: { since = "5m", until, by = "pairs", source, destination, denied } }) {
  const keys = [...ENDS, ...(DETAILS.get(by) ?? [])];
  const words = keys.map(([key]) => key.toLowerCase()).join();
  const flows = useFlows({ since, source, destination, denied, by: words });
  const ends = [source && `-src=${source}`, destination && `-dst=${destination}`];
  const flags = [`-since=${since}`, until && `-until=${until}`, ...ends, denied && "-denied", `-by=${words}`];
  return html`
    <${Heading} title="Flows">
      <${TimeRange} since=${since} />
      <${Switch} label="Denied only" on=${denied} set=${(denied) => amend({ denied })} />
      ${!site && html`<${CopyText} text=${cli(by === "routes" ? "mesh routes" : "mesh edges", ...flags)} />`}
    <//>
    <div class="fields">
      <${Field} label="Source" placeholder="any" value=${source} set=${(source) => amend({ source })} />
      <${Field} label="Destination" placeholder="any" value=${destination}
        set=${(destination) => amend({ destination })} />
      <${Field} label="Group by" options=${GROUPS} value=${by} set=${(by) => amend({ by })} />
    </div>
    <${Gaps} of=${flows.data} />
    <${Table} title="Flows" of=${flows} rows=${flows.rows} empty="No matching traffic in this time range."
      columns=${[...keys, ["Requests"], ...SIGNALS, ...MARKS, ["Last seen", "Last", time]]}
      actions=${(flow) => link(edgeAddress(flow, since), "Why?")} />`;
}
