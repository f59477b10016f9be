// Charts as inline SVG, drawn from plain arrays. Every chart has a title for readers that cannot see it; the table with
// the same figures stands beside it on the page.

const SVG = "http://www.w3.org/2000/svg";

function make(name, attributes, parent) {
  const node = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  if (parent) parent.append(node);
  return node;
}

function words(parent, x, y, text, css, anchor = "start") {
  const node = make("text", { x, y, class: css, "text-anchor": anchor }, parent);
  node.textContent = text;
  return node;
}

/** Two to five round figures that span the values. */
export function ticks(low, high, most = 4) {
  // A step below the precision of the values would never reach `high`.
  const span = Math.max(high - low || Math.abs(high) || 1, Math.abs(high) * 1e-9, 1e-12);
  let step = 10 ** Math.floor(Math.log10(span / most));
  for (const factor of [1, 2, 2.5, 5, 10]) {
    if (span / (step * factor) <= most) {
      step *= factor;
      break;
    }
  }
  const marks = [];
  for (let at = Math.ceil(low / step - 1e-9) * step; at <= high + step * 1e-9; at += step) marks.push(at);
  return marks;
}

/** Frame, grid and axes; returns the drawing and its scales. Rounds run along x. */
function frame(box, title, [first, last], low, high, label, right) {
  const width = Math.max(box.clientWidth || 320, 260);
  const height = width < 420 ? 170 : 200;
  const edge = { left: 52, right, top: 10, bottom: 24 };
  const svg = make("svg", { viewBox: `0 0 ${width} ${height}`, width, height, role: "img" });
  make("title", {}, svg).textContent = title;
  const y = (value) =>
    edge.top + (height - edge.top - edge.bottom) * (1 - (value - low) / (high - low || 1));
  const inner = width - edge.left - edge.right;
  const x = (round) => edge.left + (last === first ? inner / 2 : (inner * (round - first)) / (last - first));
  for (const mark of ticks(low, high)) {
    make("line", { x1: edge.left, x2: width - edge.right, y1: y(mark), y2: y(mark), class: "grid" }, svg);
    words(svg, edge.left - 7, y(mark) + 4, label(mark), "axis", "end");
  }
  for (const mark of last === first ? [first] : ticks(first, last, width < 420 ? 4 : 8).filter(Number.isInteger)) {
    words(svg, x(mark), height - 7, mark, "axis", "middle");
  }
  return { svg, x, y, width, edge };
}

/** An exponential moving average of [round, value] points, without a bias towards its start. A weight of 0 changes nothing. */
export function smoothed(points, weight) {
  let sum = 0;
  let total = 0;
  return points.map(([round, value]) => {
    sum = weight * sum + value;
    total = weight * total + 1;
    return [round, sum / total];
  });
}

/**
 * Lines, one per series: {name, css, points: [[round, value]]}; named at their ends. A series may also have `raw`
 * points, which are drawn faintly. The axis covers the `span` of rounds even if the points do not.
 */
export function lines(box, title, series, label, span = []) {
  const points = series.flatMap((each) => each.raw ?? each.points);
  const rounds = [...span, ...points.map(([round]) => round)];
  const values = points.map(([, value]) => value);
  const low = Math.min(...values);
  const high = Math.max(...values);
  const pad = (high - low || Math.abs(high) || 1) * 0.08;
  const longest = Math.max(...series.map((each) => each.name.length));
  const right = Math.min(14 + longest * 7, 124);
  const { svg, x, y, width } = frame(box, title, [Math.min(...rounds), Math.max(...rounds)], low - pad, high + pad, label, right);
  const ends = [];
  const path = (through) => through.map(([round, value], at) => `${at ? "L" : "M"}${x(round).toFixed(1)} ${y(value).toFixed(1)}`).join("");
  for (const each of series) {
    if (each.raw) make("path", { d: path(each.raw), class: `line raw ${each.css}` }, svg);
    make("path", { d: path(each.points), class: `line ${each.css}` }, svg);
    const [round, value] = each.points[each.points.length - 1];
    make("circle", { cx: x(round), cy: y(value), r: 3.5, class: `dot ${each.css}` }, svg);
    ends.push({ at: y(value), each });
  }
  // Names stand beside the lines' ends, pushed apart where they would cover each other.
  ends.sort((a, b) => a.at - b.at);
  for (let i = 1; i < ends.length; i += 1) ends[i].at = Math.max(ends[i].at, ends[i - 1].at + 14);
  // That may push the lowest names out of the chart, so they move back up.
  ends.forEach((end, i) => (end.at = Math.min(end.at, y(low - pad) - 14 * (ends.length - 1 - i))));
  for (const { at, each } of ends) words(svg, width - right + 9, at + 4, each.name, `name ${each.css}`);
  box.replaceChildren(svg);
}

/** Stacked bars over rounds: rows [{round, parts: [..]}], one css class per part. */
export function bars(box, title, rows, css, label) {
  const high = Math.max(...rows.map((row) => row.parts.reduce((a, b) => a + b, 0)), 1e-9);
  const { svg, x, y, width, edge } = frame(box, title, [rows[0].round - 0.5, rows.at(-1).round + 0.5], 0, high * 1.06, label, 12);
  const bar = Math.max(1, Math.min((x(1) - x(0)) * 0.72, 26));
  for (const row of rows) {
    let base = 0;
    row.parts.forEach((part, at) => {
      if (part <= 0) return;
      const top = y(base + part);
      const rect = make(
        "rect",
        { x: x(row.round) - bar / 2, y: top, width: bar, height: Math.max(y(base) - top, 0.8), rx: 1.5, class: css[at] },
        svg,
      );
      make("title", {}, rect).textContent = `round ${row.round}: ${label(part)}`;
      base += part;
    });
  }
  make("line", { x1: edge.left, x2: width - edge.right, y1: y(0), y2: y(0), class: "base" }, svg);
  box.replaceChildren(svg);
}
