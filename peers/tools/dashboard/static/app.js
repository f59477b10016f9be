// Draws the view that the server streams. The only state is the last view; everything on the page follows from it.

import { bars, lines, smoothed } from "./charts.js";
import { ago, bytes, clock, countries, fixed, number, seconds, shortened, signed } from "./words.js";

const $ = (id) => document.getElementById(id);
const COLOURS = 6;
const TABLE_ROUNDS = 40;
const SCORE_CHARTS = 12;
const SCORE_ROWS = 256;
let last = null;
let told = -1;

/** An element; children that are text are set as text, never as HTML. */
function h(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) if (value !== null) node.setAttribute(key, value);
  node.append(...children.map((child) => (child instanceof Node ? child : String(child))));
  return node;
}

const uses = (name) => !last.unused.includes(name.toLowerCase());

/** Shows a box's card only if it has something to show, and returns that. */
function card(id, content) {
  $(id).closest("section").hidden = !content;
  return content;
}

/** A table: columns [{name, n}] and rows of cells. A stacked one is a list of its rows where the page is narrow. */
function table(caption, columns, rows, isStacked = false) {
  const head = h("tr", {}, ...columns.filter((each) => uses(each.name)).map((each) => h("th", { scope: "col", class: each.n ? "n" : null }, each.name)));
  const body = rows.map((row) =>
    h("tr", {}, ...row.map((cell, at) => {
      const { name, n } = columns[at];
      return uses(name) ? h(at ? "td" : "th", { class: n ? "n" : null, scope: at ? null : "row", "data-name": name }, cell) : "";
    })),
  );
  return h("table", { class: isStacked ? "stack" : null }, h("caption", { class: "sr" }, caption), h("thead", {}, head), h("tbody", {}, ...body));
}

/** Replaces a scrolling box's content and keeps where the reader was. */
function fill(box, node) {
  const { scrollLeft, scrollTop } = box;
  box.replaceChildren(node);
  box.scrollLeft = scrollLeft;
  box.scrollTop = scrollTop;
}

function key(entries) {
  return h("ul", { class: "key" }, ...entries.map(([css, text]) => h("li", { class: css }, h("i"), text)));
}

/** A member's colour in every chart and table. Whatever belongs to no member has the colour of the text. */
function colourOf(member) {
  const at = last.members.indexOf(member);
  return at < 0 ? "all" : `s${at % COLOURS}`;
}

/** A member's name with its colour, or plain text for anybody else. */
function named(member, text = member) {
  return last.members.includes(member) ? h("span", { class: colourOf(member) }, h("span", { class: "sw" }), text) : text;
}

const isTraining = (view) => view.status[0] === "Training";

function crossing(run) {
  if (run.min_contributors === 1) return "single updates may cross a border";
  return `aggregates of ${run.min_contributors} members cross a border`;
}

function masthead(view) {
  const run = view.run;
  $("name").textContent = run ? run.name : "Tapestry";
  document.title = run ? `${run.name} · round ${view.head}` : "Tapestry";
  $("facts").textContent = run
    ? [
        `run ${run.run_id.slice(0, 12)}`,
        run.frozen_parameters
          ? `an adapter of ${number(run.parameters)} parameters on ${number(run.frozen_parameters)} frozen ones`
          : `${number(run.parameters)} parameters`,
        run.admission === "member" ? "members only" : `${run.admission} admission`,
        uses("regions") && crossing(run),
      ].filter(Boolean).join(" · ")
    : "";
  $("remarks").replaceChildren(...view.remarks.map((text) => h("li", text.startsWith("alarm:") ? { class: "alarm" } : {}, text)));
}

function tiles(view) {
  const t = view.totals;
  const crosses = t.telling && uses("across");
  const some = t.telling && t.telling < t.peers ? `from ${t.telling} of ${t.peers} machines` : "";
  const tile = (name, value, more = "", css = null) =>
    h("div", { class: css }, h("dt", {}, name), h("dd", {}, value, more ? h("small", {}, ` ${more}`) : ""));
  $("progress").replaceChildren(...view.tiles.map(([name, value, more, share]) => {
    const made = tile(name, value, more);
    if (share !== null) made.lastChild.append(h("meter", { value: share, "aria-label": name }));
    return made;
  }));
  $("tiles").replaceChildren(
    tile("latest round", view.head.toLocaleString("en")),
    tile("peers live", t.live_trainers, `of ${t.trainers}`),
    t.lost_trainers ? tile("peers lost", t.lost_trainers, "", "bad") : "",
    t.left_trainers ? tile("paused or stopped", t.left_trainers) : "",
    t.live_servers ? tile("servers", t.live_servers) : "",
    tile("tokens per second", number(Math.round(t.tokens_per_s))),
    crosses ? tile("inside regions", bytes(t.inside_bytes), some) : "",
    crosses ? tile("across borders", bytes(t.across_bytes), some) : "",
    t.refused ? tile("frames refused", number(t.refused), "", "bad") : "",
    t.denied ? tile("updates kept back", number(t.denied)) : "",
    uses("ε") ? tile("ε spent, at most", fixed(t.epsilon, 2)) : "",
  );
}

/** The held-out loss on record. A run without one shows what peers report: that loss, and each member's training loss. */
function losses(view) {
  const series = view.losses.map(({ kind, member, points }) => ({
    name: member || kind,
    css: kind === "training" && !member ? "half" : colourOf(member),
    points,
  }));
  if (!card("loss", series.length)) return;
  const ends = series.map(({ name, points }) => `${name} ${fixed(points.at(-1)[1])} in round ${points.at(-1)[0]}`).join(", ");
  const weight = Number($("smoothing").value);
  const drawn = weight ? series.map((each) => ({ ...each, raw: each.points, points: smoothed(each.points, weight) })) : series;
  lines($("loss"), `Loss by round: ${ends}`, drawn, (value) => String(+value.toFixed(4)), [0, view.head]);
  const rounds = [...new Set(series.flatMap((each) => each.points.map(([round]) => round)))].sort((a, b) => b - a);
  const rows = rounds.slice(0, TABLE_ROUNDS).map((round) => [round, ...series.map((each) => fixed(new Map(each.points).get(round)))]);
  fill($("loss-table"), table("Loss by round", [{ name: "Round" }, ...series.map(({ name }) => ({ name, n: 1 }))], rows));
}

/** The schedule up to the open round, and the rest of the plan in a paler colour. */
function rates(view) {
  if (!card("rate", view.rates.length)) return;
  const past = view.rates.filter(([round]) => round <= view.head + 1);
  const ahead = view.rates.slice(Math.max(past.length - 1, 0));
  const series = [
    { name: "planned", css: "rest", points: ahead.length > 1 ? ahead : [] },
    { name: "so far", css: "all", points: past },
  ].filter((each) => each.points.length);
  const [round, rate] = ahead[0];
  lines($("rate"), `Learning rate: ${rate} in round ${round}`, series, (value) => (value ? value.toExponential(1) : "0"), [0]);
}

const TRENDS = { better: "good", worse: "bad", "past its best": "warn", unclear: "" };

/** A member's losses on several data sets of one language are numbered, but belong in one chart. */
const chartName = (row) => (row.kind === "loss" ? row.name.replace(/ \d+$/, "") : row.name);

/** Groups the scores for the charts: those of one name together, but no more than there are colours. */
function scoreGroups(scores) {
  const groups = [];
  const open = new Map();
  for (const row of scores) {
    const title = `${row.higher_is_better} ${chartName(row)}`;
    if (!open.has(title) || open.get(title).length === COLOURS) {
      open.set(title, []);
      groups.push(open.get(title));
    }
    open.get(title).push(row);
  }
  // If there are too many to draw, those with an alarm matter most, and then those that compare the most members.
  const hasAlarm = (rows) => rows.some((row) => row.is_worse);
  return groups.sort((a, b) => hasAlarm(b) - hasAlarm(a) || b.length - a.length);
}

/** The curves show changes, because the scores of different texts have different levels. */
function scoreCharts(scores) {
  const groups = scoreGroups(scores);
  const charts = groups.slice(0, SCORE_CHARTS).map((rows) => ({ rows, box: h("div", { class: "chart" }) }));
  const figures = charts.map(({ rows: [first], box }) => {
    const hint = ` change since the start, by round; ${first.higher_is_better ? "higher" : "lower"} is better`;
    return h("figure", {}, h("figcaption", {}, h("b", {}, h("bdi", {}, chartName(first))), h("span", { class: "quiet" }, hint)), box);
  });
  // A chart takes its width from its box, so all the boxes must be on the page first.
  $("score-charts").replaceChildren(...figures);
  for (const { rows, box } of charts) {
    const series = rows.map((row) => ({
      name: `${shortened(row.member, 10)} ${shortened(row.language + row.name.slice(chartName(row).length), 6)}`,
      css: `${colourOf(row.member)} ${row.is_worse ? "worse" : ""}`,
      points: row.curve.map(([round, value]) => [round, value - row.start]),
    }));
    const ends = rows.map((row) => `${row.label} ${row.language} ${signed(row.now - row.start)}`).join(", ");
    lines(box, `Change of ${rows[0].name}: ${ends}`, series, (value) => String(+value.toFixed(4)));
  }
  if (groups.length > SCORE_CHARTS || scores.length > SCORE_ROWS) {
    $("score-charts").append(h("p", { class: "quiet" }, `Not all of the ${scores.length} scores fit here. "tapestry watch --json" prints them all.`));
  }
}

function scoreboard(view) {
  if (!card("scores", view.scores.length)) return;
  scoreCharts(view.scores);

  const figures = ["Rounds", "Start", "Now", "Change", "95 % interval", "Best"].map((name) => ({ name, n: 1 }));
  const columns = [{ name: "Reported by" }, { name: "Score" }, { name: "Trend" }, ...figures];
  const rows = view.scores.slice(0, SCORE_ROWS).map((row) => [
    named(row.member, row.label),
    h("bdi", {}, row.language ? `${row.name} (${row.language})` : row.name),
    h("span", { class: `tag ${TRENDS[row.trend]}` }, row.trend),
    `${row.start_round} to ${row.round}`,
    fixed(row.start),
    fixed(row.now),
    signed(row.now - row.start),
    row.interval ? row.interval.map(signed).join(" to ") : "–",
    `${fixed(row.best)} in round ${row.best_round}`,
  ]);
  fill($("scores"), table("Scores by member and language", columns, rows, true));
}

const newest = (view) => view.rounds.slice(-TABLE_ROUNDS).reverse();

function timeline(view) {
  const rows = view.rounds.filter((row) => row.committed && row.seconds !== null);
  if (!card("time", rows.length)) return;
  const parts = rows.map((row) => {
    const form = row.form_s || 0;
    const reduce = row.reduce_s || 0;
    return { round: row.round, parts: [form, reduce, Math.max(0, row.seconds - form - reduce)] };
  });
  const middle = rows.map((row) => row.seconds).sort((a, b) => a - b)[rows.length >> 1];
  bars($("time"), `Seconds per round, median ${seconds(middle)}`, parts, ["all", "half", "rest"], (value) => seconds(value).replace(" s", ""));
  $("time").prepend(key([["all", "forming"], ["half", "averaging"], ["rest", `voting and the step · median ${seconds(middle)}`]]));
  const columns = ["Form", "Average", "All"].map((name) => ({ name, n: 1 }));
  const cells = newest(view).map((row) => [row.round, seconds(row.form_s), seconds(row.reduce_s), seconds(row.seconds)]);
  fill($("time-table"), table("Seconds by round", [{ name: "Round" }, ...columns], cells));
}

function traffic(view) {
  const rows = view.rounds.filter((row) => row.inside_bytes !== null);
  if (!card("traffic", rows.some((row) => row.inside_bytes + row.across_bytes))) return;
  const parts = rows.map((row) => ({ round: row.round, parts: [row.inside_bytes, row.across_bytes] }));
  bars($("traffic"), "Bytes per round", parts, ["rest", "half"], bytes);
  if (uses("across")) $("traffic").prepend(key([["rest", "inside regions"], ["half", "across borders"]]));
  const columns = [uses("inside") ? "Inside" : "Bytes", "Across"].map((name) => ({ name, n: 1 }));
  const cells = newest(view).map((row) => [row.round, bytes(row.inside_bytes), bytes(row.across_bytes)]);
  fill($("traffic-table"), table("Bytes by round", [{ name: "Round" }, ...columns], cells));
}

function links(view) {
  const { names, regions, bytes: cells } = view.links;
  if (!card("links", names.length)) return;
  const most = Math.max(...cells.flat(), 1);
  const members = new Map(view.peers.map((row) => [row.peer, row.member]));
  const label = (at) => named(members.get(view.links.peers[at]), view.link_labels[at]);
  const head = h("tr", {}, h("td", {}), ...names.map((_, at) => h("th", { scope: "col" }, label(at))));
  const senders = cells.map((row, from) => [row, from]).filter(([row]) => row.some((count) => count > 0));
  const body = senders.map(([row, from]) =>
    h("tr", {}, h("th", { scope: "row" }, label(from)), ...row.map((count, to) => {
      const crosses = count && regions[from] !== regions[to] && regions[to] !== "elsewhere";
      const cell = h("td", { class: crosses ? "across" : null }, count ? bytes(count) : "");
      cell.style.setProperty("--h", (0.42 * Math.sqrt(count / most)).toFixed(3));
      return cell;
    })),
  );
  fill($("links"), h("div", {}, h("table", { class: "matrix" }, h("caption", { class: "sr" }, "Bytes sent, row to column"), h("thead", {}, head), h("tbody", {}, ...body))));
  if (uses("across")) $("links").append(h("p", { class: "quiet" }, "An orange edge marks a link across a border."));
}

const STATES = { training: "good", ready: "good", auxiliary: "good", joining: "warn", leaving: "warn",
  halted: "bad", silent: "bad" };

/** No peer looks healthy in a run that makes no rounds. */
function stateTag(view, state) {
  const css = STATES[state] === "good" && !isTraining(view) ? "" : STATES[state] || "";
  return h("span", { class: `tag ${css}` }, state);
}

function peers(view) {
  const columns = [
    { name: "Peer" }, { name: "Name" }, { name: "Member" }, { name: "Region" }, { name: "State" }, { name: "Round", n: 1 }, { name: "Tokens/s", n: 1 },
    { name: "Loss", n: 1 }, { name: "Isolation" }, { name: "Reached" }, { name: "Sent", n: 1 }, { name: "Refused", n: 1 }, { name: "ε", n: 1 },
    { name: "Heard", n: 1 },
  ];
  const rows = view.peers.map((row) => [
    h("code", { title: row.peer }, row.name),
    h("bdi", {}, view.names[row.peer] || "–"),
    named(row.member || "–"),
    row.region,
    stateTag(view, row.state),
    row.round,
    number(Math.round(row.tokens_per_s)),
    fixed(row.loss),
    row.isolation || "–",
    row.reach || "–",
    row.sent_bytes ? bytes(row.sent_bytes) : "–",
    row.tells ? number(row.refused) : "–",
    row.epsilon === null ? "–" : fixed(row.epsilon, 2),
    ago(row.seen_s_ago),
  ]);
  if (!card("peers", rows.length)) return;
  fill($("peers"), table("Peers", columns, rows, true));
}

function regions(view) {
  const columns = [
    { name: "Region" }, { name: "Peers", n: 1 }, { name: "Tokens/s", n: 1 }, { name: "Loss", n: 1 }, { name: "Inside", n: 1 }, { name: "Across", n: 1 },
  ];
  const rows = view.regions.map((row) => [
    row.jurisdictions.length ? `${row.name}: ${countries(row.jurisdictions)}` : row.name,
    `${row.live_trainers} of ${row.trainers}`,
    number(Math.round(row.tokens_per_s)),
    fixed(row.loss),
    bytes(row.inside_bytes),
    bytes(row.across_bytes),
  ]);
  if (card("regions", uses("regions"))) fill($("regions"), table("Regions", columns, rows, true));
}

function kinds(view) {
  const entries = Object.entries(view.totals.by_kind).slice(0, 9);
  if (!card("kinds", entries.length)) return;
  const most = Math.max(...entries.map(([, count]) => count), 1);
  $("kinds").replaceChildren(
    ...entries.map(([kind, count]) =>
      h("div", { class: "bar" }, h("span", {}, kind), h("meter", { min: 0, max: most, value: count, "aria-label": kind }), h("span", { class: "n" }, bytes(count))),
    ),
  );
}

function recordTag(row) {
  if (row.apart) return h("span", { class: "tag bad" }, "bases differ");
  if (row.rejecting !== null) return h("span", { class: "tag warn" }, `rejected, ${row.rejecting} to ${row.accepting}`);
  if (row.is_empty) return h("span", { class: row.verified ? "tag good" : "tag" }, "no updates");
  if (row.verified) return h("span", { class: "tag good" }, "verified");
  return h("span", { class: "tag" }, row.committed ? "reported" : "open");
}

function votes(view) {
  const columns = [
    { name: "Round" }, { name: "Record" }, { name: "Votes", n: 1 }, { name: "Counted", n: 1 }, { name: "Attempt", n: 1 }, { name: "Tokens", n: 1 },
    { name: "Committed", n: 1 }, { name: "Base" },
  ];
  const rows = newest(view).map((row) => [
    row.round,
    recordTag(row),
    row.votes === null ? "–" : `${row.votes} of ${row.voters}`,
    row.peers ? `${row.counted} of ${row.trainers}` : "–",
    row.attempt || "–",
    number(row.counted_tokens),
    clock(row.at),
    row.state_digest ? h("code", { title: row.state_digest }, row.state_digest.slice(0, 12)) : "–",
  ]);
  if (!card("votes", rows.length)) return;
  fill($("votes"), table("Rounds, votes and records", columns, rows));
}

/** Says a new round to readers that cannot see the page change, and nothing more often than that. */
function news(view) {
  if (view.head === told) return;
  told = view.head;
  const row = view.rounds.find((each) => each.round === view.head);
  if (row) $("news").textContent = `Round ${row.round} is committed. Peers counted: ${row.counted}.`;
}

function draw(view) {
  masthead(view);
  status(view);
  tiles(view);
  scoreboard(view);
  losses(view);
  rates(view);
  timeline(view);
  traffic(view);
  links(view);
  peers(view);
  regions(view);
  kinds(view);
  votes(view);
  news(view);
  document.body.dataset.round = view.head;
}

/** Screen readers announce every change of these elements, so they are only touched if their text is new. */
function announce(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text;
}

function badge(text, css = "") {
  announce("connection", text);
  $("connection").className = `pill ${css}`;
}

/** The badge is green only while the run makes rounds. */
function status(view) {
  const [label, reason] = view.status;
  const isStalled = label === "Stalled";
  if (isTraining(view)) badge("live", "live");
  else badge(label.toLowerCase() || "connecting", isStalled ? "stalled" : "");
  announce("stall", isStalled ? `The run has stalled: ${reason}.` : "");
  if (reason && !isStalled) $("remarks").prepend(h("li", {}, `${label}: ${reason}`));
}

const stream = new EventSource("/events");
stream.addEventListener("view", (message) => {
  last = JSON.parse(message.data);
  draw(last);
});
stream.addEventListener("error", () => badge("reconnecting"));
$("smoothing").addEventListener("input", () => last && losses(last));

let width = window.innerWidth;
window.addEventListener("resize", () => {
  if (window.innerWidth !== width && last) draw(last);
  width = window.innerWidth;
});
