// Boxes and arrows, as SVG whose parts are links. Panning shifts the finished picture without redrawing it.

import { useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";
import { HEIGHT, NARROW_PX, WIDTH, around, arrange, course, isCrowded, keyOf, line } from "./layout.js";
import { cut, html } from "./parts.js";

const READABLE_SCALE = 0.8;
const room = () => document.getElementById("main").clientWidth - 56;
const KEYS = { ArrowLeft: [60, 0], ArrowRight: [-60, 0], ArrowUp: [0, 60], ArrowDown: [0, -60] };

/** Moves and scales the only child of `frame`, by pointer, wheel and keys. */
function camera(frame) {
  const sheet = frame.firstElementChild;
  let [x, y, scale, drawnAt, dragged, timer] = [0, 0, 1, 1, 0, undefined];
  function move(right, down) {
    [x, y] = [x + right, y + down];
    sheet.style.transform = `translate(${Math.round(x)}px, ${Math.round(y)}px) scale(${scale / drawnAt})`;
  }
  function sharpen() {
    drawnAt = scale;
    sheet.firstElementChild.style.transform = `scale(${scale})`;
    move(0, 0);
  }
  function zoom(by, atX = frame.clientWidth / 2, atY = frame.clientHeight / 2) {
    const factor = Math.min(2.5, Math.max(0.03, scale * by)) / scale;
    scale *= factor;
    move((atX - x) * (1 - factor), (atY - y) * (1 - factor));
    clearTimeout(timer);
    timer = setTimeout(sharpen, 200);
  }
  function fit() {
    const box = sheet.firstElementChild.getBBox();
    const margin = Math.min(48, frame.clientWidth / 24);
    scale = Math.min(1.2, (frame.clientWidth - margin) / box.width, (frame.clientHeight - margin) / box.height);
    x = frame.clientWidth / 2 - (box.x + box.width / 2) * scale;
    y = Math.max(margin / 2, (frame.clientHeight - box.height * scale) / 2) - box.y * scale;
    sharpen();
  }
  frame.onpointerdown = () => (dragged = 0);
  frame.ondragstart = () => false;
  frame.onpointermove = (event) => {
    if (!event.buttons) return;
    dragged += Math.hypot(event.movementX, event.movementY);
    if (dragged > 4) frame.setPointerCapture(event.pointerId); // then its end is no click on a link
    move(event.movementX, event.movementY);
  };
  frame.onwheel = (event) => {
    if (!event.ctrlKey && !frame.contains(document.activeElement)) return; // the reader scrolls the page
    event.preventDefault();
    const { left, top } = frame.getBoundingClientRect();
    zoom(Math.exp(-event.deltaY / 400), event.clientX - left, event.clientY - top);
  };
  frame.onkeydown = (event) => {
    if (event.key in KEYS) move(...KEYS[event.key]);
    else if ("+-".includes(event.key) && !event.ctrlKey) zoom(event.key === "+" ? 1.3 : 1 / 1.3);
    else return;
    event.preventDefault();
  };
  return { fit, zoom };
}

function arrow(edge, layout, isOneOfMany) {
  const { d, x, y } = course(edge, layout);
  const { tone = "plain", label = "", note, href, said } = edge;
  const [width, height] = [Math.min(132, 14 + 6.6 * Math.max(label.length, note?.length ?? 0)), note ? 33 : 20];
  return html`
    <${href ? "a" : "g"} key=${keyOf(edge)} class="edge ${tone}" href=${href} aria-label=${said}>
      <path class="grip" d=${d} />
      <path d=${d} stroke-width=${isOneOfMany ? 6 : (edge.width ?? 1.5)} marker-end="url(#tip-${tone})" />
      <rect x=${x - width / 2} y=${y - height / 2} width=${width} height=${height} rx="7" />
      <text x=${x} y=${y - height / 2 + 14}>${`${cut(label, 20)} `}</text>
      ${note && html`<text class="small" x=${x} y=${y + 11}>${note}</text>`}
    <//>`;
}

function box({ id, title = id, note = "", tone = "plain", href, isChosen }, { x, y }, isOneOfMany) {
  return html`
    <${href ? "a" : "g"} key=${id} class="box ${tone} ${isChosen ? "chosen" : ""}" href=${href}
      tabindex=${isOneOfMany ? -1 : null} transform="translate(${x - WIDTH / 2} ${y - HEIGHT / 2})">
      <title>${`${title}: ${note}`}</title>
      <rect width=${WIDTH} height=${HEIGHT} rx="9" /><circle cx="16" cy="24" r="5" />
      <text x="29" y="21">${cut(title, 16)}</text><text class="small" x="29" y="37">${cut(note, 22)}</text>
    <//>`;
}

function frameOf(group, members, layout) {
  const area = around(members, layout);
  return html`
    <g key=${group} class="group">
      <rect ...${area} rx="12" /><text class="small" x=${area.x + 12} y=${area.y + 17}>${cut(group, 26)}</text>
    </g>`;
}

function picture(nodes, edges, layout) {
  const crowded = isCrowded(nodes, edges);
  // In a crowd only the edges with a problem have a label and a link. The table below has them all.
  const marked = (tone) => edges.filter((edge) => edge.tone === tone);
  const told = new Set(crowded ? [...marked("bad"), ...marked("warn")].slice(0, 100) : edges);
  const rest = Map.groupBy(
    edges.filter((edge) => !told.has(edge)),
    (edge) => edge.tone,
  );
  const groups = Map.groupBy(
    nodes.filter((node) => node.group),
    (node) => node.group,
  );
  return html`
    <g>${[...groups].map(([group, members]) => frameOf(group, members, layout))}</g>
    <g>${[...rest].map(
      ([tone, some]) => html`
      <path key=${tone} class="crowd ${tone}" d=${some.map((edge) => line(edge, layout)).join("")} />`,
    )}
    </g>
    <g>${[...told].map((edge) => arrow(edge, layout, crowded))}</g>
    <g>${nodes.map((node) => box(node, layout.places.get(node.id), crowded))}</g>`;
}

/** A node is {id, title, note, tone, href, group}; an edge is {from, to, label, note, tone, width, href, said}. */
export function Graph({ label, nodes, edges, isLow, children }) {
  const frame = useRef();
  const view = useRef();
  const kept = useRef();
  const [round, setRound] = useState(0);
  const [held, hold] = useState(); // the picture being dragged; new metrics wait until the drag ends
  const drawn = useMemo(() => {
    if (held) return held;
    kept.current = arrange(nodes, edges, kept.current, room());
    return html`<g>${picture(nodes, edges, kept.current)}</g>`;
    // eslint-disable-next-line react-hooks/exhaustive-deps -- a new round arranges the nodes again
  }, [nodes, edges, round, held]);
  useLayoutEffect(() => {
    const wasNarrow = room() < NARROW_PX;
    let width;
    function fit() {
      if (width === room()) return; // a phone's address bar changes only the height
      width = room();
      if (wasNarrow !== width < NARROW_PX) return rearrange();
      // On a phone the frame grows with the graph.
      const box = frame.current.querySelector("svg").getBBox();
      const height = box.height * Math.min(READABLE_SCALE, frame.current.clientWidth / box.width) + 24;
      const limited = Math.max(160, Math.min(height, 0.9 * innerHeight));
      frame.current.style.height = kept.current.isUpright ? `${limited}px` : "";
      (view.current ??= camera(frame.current)).fit();
    }
    fit();
    addEventListener("resize", fit);
    return () => removeEventListener("resize", fit);
    // eslint-disable-next-line react-hooks/exhaustive-deps -- only a new arrangement is fitted into the frame
  }, [kept.current]);
  function rearrange() {
    kept.current = null;
    setRound((last) => last + 1);
  }
  return html`
    <div class="graph ${isLow ? "low" : ""}" ref=${frame} tabindex="0" role="group"
      onGotPointerCapture=${() => hold(drawn)} onLostPointerCapture=${() => hold()}
      aria-label="${label}. Use the arrow keys to pan, and plus and minus to zoom.">
      <div><svg>
        <defs>${["plain", "warn", "bad"].map(
          (tone) => html`
          <marker id="tip-${tone}" class=${tone} markerUnits="userSpaceOnUse" markerWidth="10" markerHeight="10"
            refX="9" refY="5" orient="auto"><path d="M0 0l10 5-10 5z" /></marker>`,
        )}
        </defs>
        ${drawn}
      </svg></div>
    </div>
    <div class="row pages">
      <span class="row">${children}</span>
      <button aria-label="Zoom in" onClick=${() => view.current.zoom(1.4)}>+</button>
      <button aria-label="Zoom out" onClick=${() => view.current.zoom(1 / 1.4)}>−</button>
      <button onClick=${() => view.current.fit()}>Fit</button>
      <button onClick=${rearrange}>Reset layout</button>
    </div>`;
}
