// Shows what /ui/data says. Every text is set as text: names, addresses and causes are never taken for HTML.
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
const HEADLINES = { no_leader: "No node accepts writes", commits_waiting: "Commits wait", data_differs: "The nodes hold different data" };
// In ms: the pause between two requests, and the time after which a request has failed.
const [PAUSE, TIMEOUT] = [500, 3000];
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

function member(item, [node, role, address, term, lag, replay, heard], cluster) {
  const [text, color] = MEANING[item.state] ?? [item.state, "wait"];
  set(node, String(item.id));
  set(role, text, `role ${color}`);
  set(address, `${item.host}:${item.port}${item.site ? `, site ${item.site}` : ""}`);
  const leads = item.id === cluster.leader;
  set(term, String(item.timeline ?? (item.has_data ? "unknown" : "–")));
  set(lag, leads || (!item.has_data && item.lag === null) ? "–" : size(item.lag));
  set(replay, leads || !item.has_data ? "–" : size(item.replay_lag));
  const silence = item.silence_ms === null ? "never" : `${span(item.silence_ms)} ago`;
  set(heard, item.id === cluster.node ? "this node" : silence);
}

function event(item, [at, node, term, kind, why]) {
  set(at, time(item.at));
  set(node, String(item.node));
  set(term, String(item.term));
  set(kind, item.follows_start ? "ELECTION" : item.event);
  set(why, item.cause);
}

function change(item) {
  const list = byId("steps");
  if (!item) {
    set(byId("change"), "None in this node's history.", "quiet");
    list.dataset.key = "";
    return list.replaceChildren();
  }
  const total = item.steps.find((step) => step.name === "total")?.ms ?? 0;
  let kind = item.event === "SWITCHOVER" ? "Switchover to" : "Failover to";
  if (item.follows_start) kind = "Election of";
  set(byId("change"), `${kind} node ${item.node}, term ${item.term}, ${time(item.at)}: ${span(total)}. Cause: ${item.cause}.`, "quiet");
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

function job({ task, at, has_begun }) {
  return has_begun ? `${task}, in progress` : `${task} at ${time(at)}`;
}

function headline(text, color, name) {
  set(byId("summary"), text, color);
  document.title = `${text} – ${name ?? "biha"}`;
}

// The page judges nothing: each verdict and color comes from the list of problems, in which the most severe is first.
function verdicts({ problems, leader, durability, failover_estimate, archive, verification, schedule, name }) {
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
  set(byId("schedule"), schedule?.map(job).join("; ") || "nothing");

  const count = problems.filter((item) => item.severity !== "notice").length;
  let [text, color] = [`Node ${leader} is the leader`, count > 0 ? "wait" : "good"];
  if (problems.some(isCritical)) [text, color] = [HEADLINES[problems[0].code] ?? "Clients cannot write", "bad"];
  if (count > 0) text += `; ${count} ${count === 1 ? "problem" : "problems"}`;
  headline(text, color, name);
  byId("problems-section").hidden = problems.length === 0;
  rows(byId("problems"), problems, ["Severity", "Code", "Node", "Since", "Problem", "Remedy"], problem);
}

function show(cluster) {
  set(byId("name"), cluster.name ? `biha cluster ${cluster.name}` : "biha");
  set(byId("notice"), cluster.removal ? `Open the page of a member: ${cluster.removal}.` : "");
  set(byId("age"), "");
  byId("data").className = "";
  // A removed node hears nothing from the members, so it would report a healthy cluster as down.
  byId("data").hidden = Boolean(cluster.removal);
  if (cluster.removal) return headline(`Removed: node ${cluster.node} is no longer a member`, "quiet", cluster.name);
  verdicts(cluster);
  set(byId("view"), `As seen by node ${cluster.node}, in term ${cluster.term}.`, "quiet");
  const names = ["Node", "Role", "Address", "Term", "Lag", "Replay lag", "Last heard"];
  rows(byId("members"), cluster.members, names, (item, cells) => member(item, cells, cluster));
  rows(byId("events"), cluster.events, ["Time", "Node", "Term", "Event", "Cause"], event);
  change(cluster.change);
}

// The last data, and when it arrived.
let [last, shownAt] = [null, 0];

function markStale(text, reason = "") {
  headline(text, "bad", last?.name);
  set(byId("notice"), reason && `${reason[0].toUpperCase()}${reason.slice(1)}.`);
  set(byId("age"), last && !last.removal ? `The data below is stale: it is from ${time(shownAt * 1000)}.` : "");
  byId("data").className = "stale";
}

// A node that is repaired, or whose controller hangs, answers with the reason. A proxy's error page is not JSON.
async function refresh() {
  try {
    const response = await fetch("ui/data", { signal: AbortSignal.timeout(TIMEOUT) });
    const data = await response.json();
    if (response.ok) {
      show(data);
      [last, shownAt] = [data, Date.now()];
    } else {
      markStale("This node cannot tell the cluster's state", data.reason);
    }
  } catch {
    markStale("This node is not responding");
  }
  setTimeout(refresh, PAUSE);
}

// A browser delays the timers of a hidden tab by up to a minute, and those of a suspended machine for longer.
document.addEventListener("visibilitychange", () => {
  if (last && Date.now() > shownAt + PAUSE + TIMEOUT && !byId("data").className) markStale("Updating …");
});
refresh();
