// Shows what /events says. Every text is set as text: names, addresses and causes are never taken for HTML.
"use strict";

const MEANING = {
  LEADER_RW: ["leader", "good"],
  LEADER_RO: ["leader, read-only", "bad"],
  FOLLOWER: ["follower", "good"],
  FOLLOWER_OFFERED: ["preparing to follow", "wait"],
  CANDIDATE: ["candidate", "wait"],
  CSTATE_FORMING: ["waiting for a leader", "wait"],
  PRESTARTUP: ["starting", "wait"],
  STARTUP: ["starting", "wait"],
  REFEREE: ["referee", "good"],
  NODE_ERROR: ["error: NODE_ERROR", "bad"],
  UNKNOWN: ["offline", "bad"],
};
const STEPS = {
  detect: "detected", prevote: "pre-vote", stop: "WAL stopped", fetch: "WAL fetched", vote: "vote",
  promote: "promoted", writable: "writable",
};
const COLORS = { critical: "bad", error: "bad", warning: "wait", notice: "quiet" };
const HEADLINES = {
  no_leader: "No node accepts writes", commits_waiting: "Commits wait", controller_unresponsive: "The cluster's state is unknown",
  data_differs: "The nodes hold different data",
};
const byId = (id) => document.getElementById(id);

// Changes only what differs, so that a reader's selection stays and a screen reader repeats nothing.
function set(element, text, name = "") {
  if (element.textContent !== text) element.textContent = text;
  if (element.className !== name) element.className = name;
}

function size(bytes) {
  if (bytes === null || bytes === undefined) return "unknown";
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) { bytes /= 1024; unit += 1; }
  return `${unit === 0 ? bytes : bytes.toFixed(1)} ${units[unit]}`;
}

function span(ms) {
  if (ms < 1000) return `${ms} ms`;
  return ms < 120000 ? `${(ms / 1000).toFixed(1)} s` : `${Math.round(ms / 60000)} min`;
}

function time(us) {
  const at = new Date(us / 1000);
  const day = at.toDateString() === new Date().toDateString() ? "" : `${at.toLocaleDateString()} `;
  return day + at.toLocaleTimeString();
}

// Gives a table one row for each item of the data, and fills the rows.
function rows(body, data, names, fill) {
  while (body.rows.length > data.length) body.deleteRow(-1);
  while (body.rows.length < data.length) {
    const row = body.insertRow();
    for (const name of names) {
      const cell = document.createElement(name === "Node" && body.id === "members" ? "th" : "td");
      if (cell.tagName === "TH") cell.scope = "row";
      cell.dataset.name = name;
      cell.append(document.createElement("span"));
      row.append(cell);
    }
  }
  data.forEach((item, at) => fill(item, [...body.rows[at].cells].map((cell) => cell.firstChild)));
}

function member(item, [node, role, address, term, lag, heard], cluster) {
  const [text, color] = MEANING[item.state] ?? [item.state, "wait"];
  set(node, String(item.id));
  set(role, text, `role ${color}`);
  set(address, `${item.host}:${item.port}${item.site ? `, site ${item.site}` : ""}`);
  set(term, item.timeline === null ? "unknown" : String(item.timeline));
  set(lag, item.state === "LEADER_RW" ? "–" : size(item.lag));
  const silence = item.silence_ms === null ? "never" : `${span(item.silence_ms)} ago`;
  set(heard, item.id === cluster.node ? "this node" : silence);
}

function event(item, [at, node, term, kind, why]) {
  set(at, time(item.at));
  set(node, String(item.node));
  set(term, String(item.term));
  set(kind, item.event);
  set(why, item.cause);
}

function change(item) {
  const list = byId("steps");
  if (!item) return list.replaceChildren();
  const total = item.steps.find((step) => step.name === "total")?.ms ?? 0;
  const kind = item.event === "SWITCHOVER" ? "Switchover" : "Failover";
  set(byId("change"), `${kind} to node ${item.node}, term ${item.term}, ${time(item.at)}: ${span(total)}. Cause: ${item.cause}.`, "quiet");
  const key = JSON.stringify(item);
  if (list.dataset.key === key) return;
  list.dataset.key = key;
  let before = 0;
  list.replaceChildren(...item.steps.filter((step) => step.name !== "total").map((step) => {
    const part = (ms) => `${total > 0 ? Math.min(100, (100 * ms) / total) : 0}%`;
    const [line, name, took, track, bar] = ["li", "span", "span", "span", "span"].map((tag) => document.createElement(tag));
    name.textContent = STEPS[step.name] ?? step.name;
    took.textContent = span(step.ms);
    took.className = "time";
    track.className = "track";
    track.ariaHidden = "true";
    bar.className = "bar";
    bar.style.marginLeft = `min(${part(before)}, 100% - 2px)`;
    bar.style.width = part(step.ms);
    track.append(bar);
    line.append(name, took, track);
    before += step.ms;
    return line;
  }));
}

function problem(item, [severity, code, node, since, detail, remedy]) {
  set(severity, item.severity, COLORS[item.severity]);
  set(code, item.code);
  set(node, String(item.node ?? "–"));
  set(since, time(Date.parse(item.since) * 1000));
  set(detail, item.detail);
  set(remedy, item.remedy, "quiet");
}

function archiving(archive) {
  if (!archive?.is_on) return archive ? "off" : "unknown";
  if (archive.behind === null) return "on; the leader's page shows the backlog";
  return `${size(archive.behind)} waiting; ${archive.last_success ? `last file at ${time(archive.last_success)}` : "no file archived yet"}`;
}

// The page judges nothing: each verdict and color comes from the list of problems, in which the most severe is first.
function verdicts({ problems, leader, durability, failover_estimate, archive, verification, name }) {
  const fact = (id, isRelated, otherwise) => {
    const worst = problems.find(isRelated);
    set(byId(id), worst?.detail ?? otherwise, COLORS[worst?.severity]);
  };
  const isCritical = (item) => item.severity === "critical";
  fact("durability", (item) => item.code === "durability_degraded", durability?.replace(/^durability /, "") ?? "unknown");
  fact("commits", isCritical, "none waiting");
  fact("failover-time", (item) => item.code === "slow_failover", failover_estimate ?? "unknown");
  fact("archive", (item) => item.code.startsWith("archive_"), archiving(archive));
  fact("verification", (item) => item.code === "data_differs", verification ? `${verification.result}, ${time(verification.at)}` : "none");

  const count = problems.filter((item) => item.severity !== "notice").length;
  let [text, color] = [`Node ${leader} is the leader`, count > 0 ? "wait" : "good"];
  if (problems.some(isCritical)) [text, color] = [HEADLINES[problems[0].code] ?? "Clients cannot write", "bad"];
  if (count > 0) text += `; ${count} ${count === 1 ? "problem" : "problems"}`;
  set(byId("summary"), text, color);
  set(byId("name"), name ? `biha cluster ${name}` : "biha");
  document.title = `${text} – ${name ?? "biha"}`;
  byId("problems-section").hidden = problems.length === 0;
  rows(byId("problems"), problems, ["Severity", "Code", "Node", "Since", "Problem", "Remedy"], problem);
}

function show(cluster) {
  verdicts(cluster);
  set(byId("view"), `As seen by node ${cluster.node}, in term ${cluster.term}.`, "quiet");
  const names = ["Node", "Role", "Address", "Term", "Lag", "Last heard"];
  rows(byId("members"), cluster.members, names, (item, cells) => member(item, cells, cluster));
  rows(byId("events"), cluster.events, ["Time", "Node", "Term", "Event", "Cause"], event);
  change(cluster.change);
}

// A browser connects again by itself if the connection breaks. After an answer such as 503, from a node that is being rewound or from a
// proxy, it gives up for good, and only a new source helps.
function listen() {
  const source = new EventSource("events");
  source.addEventListener("cluster", (message) => show(JSON.parse(message.data)));
  source.addEventListener("error", () => {
    set(byId("summary"), "This node is not responding; the data below is stale. Retrying …", "bad");
    if (source.readyState === EventSource.CLOSED) setTimeout(listen, 2000);
  });
}
listen();
