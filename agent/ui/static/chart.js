// A line chart over time, with both axes and a legend. It is drawn at its real width, so its text keeps its size.

import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { cut, html, time } from "./parts.js";

const [HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [170, 62, 18, 10, 24];
const [MINUTE, DAY] = [60_000, 86_400_000];
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 5760, 10_080].map((n) => n * MINUTE);
const COLORS = 6;
const MARKS_MAX = 4;

/** Round values from 0 to at least `most`. */
function valueTicks(most) {
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = power * [1, 2, 5, 10].find((factor) => 4 * factor * power >= most);
  return Array.from({ length: Math.ceil(most / step - 1e-9) + 1 }, (_, i) => Number((i * step).toPrecision(6)));
}

/** Round times in the reader's time zone. */
function timeTicks(from, to, count) {
  const step = TIME_STEPS.find((one) => (to - from) / one <= count) ?? TIME_STEPS.at(-1);
  const offset = new Date(to).getTimezoneOffset() * MINUTE;
  const ticks = [];
  for (let at = Math.ceil((from - offset) / step) * step + offset; at <= to; at += step) ticks.push(at);
  return ticks;
}

const clock = (at, step) =>
  step < DAY ? new Date(at).toTimeString().slice(0, 5) : new Date(at).toLocaleDateString("sv").slice(5);

function useWidth() {
  const frame = useRef();
  const [width, setWidth] = useState(320);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([{ contentRect }]) => setWidth(contentRect.width));
    observer.observe(frame.current);
    return () => observer.disconnect();
  }, []);
  return [frame, width];
}

/**
 * `times`: the start of each interval, in milliseconds. A series is {name, values, tone}, with one value for each time;
 * null leaves a gap. `least`: the smallest top of the value axis. `marks`: events as {at, text, tone}, each of which
 * is drawn at its interval.
 */
export function Chart({ title, times, series, format, least = 1, marks = [] }) {
  const [frame, width] = useWidth();
  const [pointed, point] = useState();
  const [from, to, step] = [times[0], times.at(-1), times[1] - times[0]];
  const ticks = valueTicks(series.flatMap((one) => one.values).reduce((a, b) => Math.max(a, b ?? 0), least));
  const x = (at) => LEFT + ((at - from) / (to - from)) * (width - LEFT - RIGHT);
  const y = (value) => HEIGHT - BOTTOM - (value / ticks.at(-1)) * (HEIGHT - TOP - BOTTOM);
  const look = (one, i) => one.tone ?? `series-${i % COLORS}`;
  // "h0" makes a dot of a value without neighbours.
  const path = ({ values }) =>
    values
      .map((value, i) => (value == null ? "" : `${values[i - 1] == null ? "M" : "L"}${x(times[i])} ${y(value)}h0`))
      .join("");
  function follow({ clientX, currentTarget }) {
    const share = (clientX - currentTarget.getBoundingClientRect().left - LEFT) / (width - LEFT - RIGHT);
    const nearest = Math.round(Math.min(1, Math.max(0, share)) * (times.length - 1));
    // In a long range, an interval is narrower than a pixel.
    const isClose = (i) => Math.abs(x(times[i]) - x(times[nearest])) < 4;
    point(marked.has(nearest) ? nearest : ([...marked.keys()].find(isClose) ?? nearest));
  }
  const layers = [...series.entries()].sort(([, a], [, b]) => (b.tone === "plain") - (a.tone === "plain"));
  const at = Math.min(pointed ?? Infinity, times.length - 1);
  const intervalOf = (mark) => Math.min(times.length - 1, Math.floor((mark.at - from) / step));
  const marked = Map.groupBy(
    marks.filter((mark) => mark.at >= from),
    intervalOf,
  );
  const pointedMarks = marked.get(pointed) ?? [];
  return html`
    <figure class="chart" ref=${frame} aria-label=${title}>
      <figcaption><b>${title}</b><span>at ${clock(times[at], step)}</span></figcaption>
      <svg height=${HEIGHT} role="img" aria-label="${title}, ${clock(from, step)} to ${clock(to, step)}"
        onPointerMove=${follow} onPointerLeave=${() => point()}>
        <g class="values">${ticks.map(
          (value) => html`
          <line x1=${LEFT} x2=${width - RIGHT} y1=${y(value)} y2=${y(value)} />
          <text x=${LEFT - 8} y=${y(value) + 4}>${format(value)}</text>`,
        )}
        </g>
        <g class="times">${timeTicks(from, to, Math.max(2, (width - LEFT) / 70)).map(
          (tick) => html`
          <line x1=${x(tick)} x2=${x(tick)} y1=${y(0)} y2=${y(0) + 4} />
          <text x=${x(tick)} y=${HEIGHT - 5}>${clock(tick, step)}</text>`,
        )}
        </g>
        ${[...marked].map(
          ([i, some]) => html`
          <g class="mark ${some.some((mark) => mark.tone === "bad") ? "bad" : "info"}"
            transform="translate(${x(times[i])} 0)"><line y1="7" y2=${y(0)} /><polygon points="-5,0 5,0 0,8" /></g>`,
        )}
        ${pointed !== undefined && html`<line x1=${x(times[at])} x2=${x(times[at])} y1=${TOP} y2=${y(0)} />`}
        ${layers.map(([i, one]) => html`<path class=${look(one, i)} d=${path(one)} />`)}
        ${layers.map(
          ([i, one]) =>
            one.values[at] != null &&
            html`
          <circle class=${look(one, i)} cx=${x(times[at])} cy=${y(one.values[at])} r="3.5" />`,
        )}
      </svg>
      <ul class="legend">${series.map(
        (one, i) => html`
        <li><i class=${look(one, i)} /><bdi>${cut(one.name, 24)}</bdi> <b>${format(one.values[at])}</b></li>`,
      )}
      </ul>
      ${marked.size > 0 && !pointedMarks.length && html`<small>▼ Point at a mark to see what changed.</small>`}
      ${pointedMarks.slice(0, MARKS_MAX).map(
        (mark) => html`
        <p><small>${time(mark.at)} <bdi>${cut(mark.text, 120)}</bdi></small></p>`,
      )}
      ${pointedMarks.length > MARKS_MAX && html`<small>and ${pointedMarks.length - MARKS_MAX} more</small>`}
    </figure>`;
}
