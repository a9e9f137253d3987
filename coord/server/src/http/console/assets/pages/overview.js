// The overview: leadership, members, traffic, storage, certificates and health checks.

import { call } from "../api.js";
import { visible } from "../bytes.js";
import { cluster } from "../cluster.js";
import { h, update } from "../dom.js";
import { count, duration, size } from "../format.js";
import { trafficCharts } from "../traffic.js";
import { placeholder } from "../view.js";
import { badge, card, muted, row, statistic, table } from "../widgets.js";

/** @import { Status, Usage } from "../cluster.js" */
/** @import { Child } from "../dom.js" */
/** @import { Counters } from "../traffic.js" */
/** @import { View } from "../view.js" */

/**
 * @typedef {object} Member
 * @property {string} id
 * @property {string} name
 * @property {boolean} learner
 * @property {string[]} clientUrls
 * @property {string[]} peerUrls
 * @property {number | null} lag Null if the member does not answer, or this node cannot ask it.
 * @property {string | null} error
 *
 * @typedef {{ level: "ok" | "note" | "problem", what: string, advice: string | null }} Finding
 */

/** @param {View} view */
export function overviewPage(view) {
  const summary = h("div", { class: "columns four" });
  const charts = h("div", { class: "columns" });
  const [members, findings] = [placeholder(), placeholder()];
  const resources = h("div", { class: "stack" });
  view.show(
    "Overview",
    `Cluster ${cluster.status?.cluster}`,
    summary,
    charts,
    card("Members", members),
    h("div", { class: "columns" }, card("Health checks", findings), resources),
  );

  /** @type {Member[]} */
  let list = [];
  const render = () => {
    const { status } = cluster;
    if (!status) return;
    update(summary, ...statistics(status, list));
    update(resources, storage(status), certificates(status));
    if (list.length) update(members, ...memberTable(status, list));
  };
  view.poll(500, async () => render());

  /** @type {() => Promise<Member[]>} */
  const fetchMembers = () => call("/ui/api/members");
  const loadMembers = view.loader(fetchMembers, (found) => {
    list = found;
    render();
  });
  view.poll(1000, loadMembers);

  /** @type {() => Promise<Counters>} */
  const fetchCounters = () => call("/ui/api/traffic");
  const loadCharts = view.loader(fetchCounters, (counters) => update(charts, ...trafficCharts(counters)));
  view.poll(1000, loadCharts);

  /** @type {() => Promise<Finding[]>} */
  const fetchFindings = () => call("/ui/api/findings");
  const loadFindings = view.loader(fetchFindings, (found) => update(findings, findingList(found)));
  view.poll(4000, loadFindings);
}

/** @type {(member: Member) => string} */
const nameOf = (member) => visible(member.name) || `Member ${member.id}`;

/**
 * @param {Status} status
 * @param {Member[]} members
 * @returns {HTMLElement[]}
 */
function statistics(status, members) {
  const leader = members.find((member) => member.id === status.leader);
  const voters = members.filter((member) => !member.learner).length;
  const alarms = status.alarms.map((alarm) => `${alarm.name} on member ${alarm.member}`);
  const compacted = BigInt(status.compacted) > 0n;
  return [
    statistic("Leader", leader ? nameOf(leader) : (status.leader ?? "None"), `Term ${count(status.term)}`),
    statistic(
      "Voters",
      voters ? count(voters) : "–",
      voters > 0 && `Quorum of ${Math.floor(voters / 2) + 1}`,
    ),
    statistic(
      "Revision",
      count(status.revision),
      compacted ? `Compacted at ${count(status.compacted)}` : "Not compacted",
    ),
    statistic(
      "Alarms",
      alarms.length ? h("span", { class: "alarm" }, count(alarms.length)) : "None",
      alarms.join(", ") || "No space or corruption alarm",
    ),
  ];
}

/**
 * @param {Status} status
 * @param {Member[]} members
 * @returns {Child[]}
 */
function memberTable(status, members) {
  const voter = status.leader ? "Follower" : "Voter";
  const rows = members.map((member) => [
    row(h("strong", {}, nameOf(member)), member.id === status.member && muted("this node")),
    h("code", {}, member.id),
    member.id === status.leader
      ? badge("info", "Leader")
      : badge("plain", member.learner ? "Learner" : voter),
    health(member),
    row(...member.clientUrls.map(consoleLink)),
    h("code", {}, member.peerUrls.map(visible).join(", ")),
    member.lag === null ? "–" : `${count(member.lag)} ${member.lag === 1 ? "entry" : "entries"}`,
  ]);
  const unknown = members.some((member) => member.lag === null && !member.error);
  return [
    table(["Name", "ID", "Role", "State", "Client URL", "Peer URL", ">Replication lag"], rows),
    unknown &&
      h(
        "p",
        { class: "footnote" },
        "With authentication or TLS, only the leader knows the state of other members. Open its console to see them.",
      ),
  ];
}

/**
 * @param {Member} member
 * @returns {HTMLElement}
 */
function health(member) {
  if (member.error) return h("span", { title: member.error }, badge("bad", "Not responding"));
  return member.lag === null ? badge("plain", "Unknown") : badge("good", "Responding");
}

/**
 * Links to another member's console, if its URL is a plain HTTP origin.
 * @param {string} url
 * @returns {HTMLElement}
 */
function consoleLink(url) {
  if (!/^https?:\/\/[\w.:[\]-]+$/.test(url)) return h("code", {}, visible(url));
  return h("a", { class: "code", href: `${url}/ui` }, url);
}

/**
 * @param {Status} status
 * @returns {HTMLElement}
 */
function storage(status) {
  /** @type {(label: string, usage: Usage) => HTMLElement} */
  const gauge = (label, { used, quota }) =>
    h(
      "div",
      { class: "item" },
      label,
      muted(quota === null ? `${size(used)}, no quota` : `${size(used)} of ${size(quota)}`),
      quota !== null &&
        h("progress", { value: used, max: quota, "aria-label": label, class: used > 0.8 * quota && "full" }),
    );
  return card(
    "Storage quotas",
    gauge("Keys and history", status.keys),
    gauge("Queues and streams", status.messages),
  );
}

/**
 * @param {Status} status
 * @returns {HTMLElement}
 */
function certificates(status) {
  const items = status.certificates.map(({ name, expires }) => {
    const left = expires - Date.now() / 1000;
    const date = new Date(expires * 1000).toISOString().slice(0, 10);
    const label = name.charAt(0).toUpperCase() + name.slice(1);
    return h(
      "div",
      { class: "item" },
      label,
      left > 0 ? muted(`${date}, in ${duration(left)}`) : badge("bad", `Expired ${date}`),
    );
  });
  const none = !items.length && h("div", { class: "item" }, muted("This node reports no certificates."));
  return card("Certificate expiry on this node", ...items, none);
}

/**
 * @param {Finding[]} findings
 * @returns {HTMLElement}
 */
function findingList(findings) {
  const levels = /** @type {const} */ ([
    ["problem", "bad", "Problem"],
    ["note", "warn", "Note"],
    ["ok", "good", "OK"],
  ]);
  const items = levels.flatMap(([level, tone, label]) =>
    findings
      .filter((finding) => finding.level === level)
      .map(({ what, advice }) =>
        h(
          "li",
          {},
          badge(tone, label),
          h("div", {}, h("p", {}, visible(what)), advice && adviceText(advice)),
        ),
      ),
  );
  return h("ul", { class: "findings" }, ...items);
}

/**
 * Shows the parts in backticks as code.
 * @param {string} advice
 * @returns {HTMLElement}
 */
function adviceText(advice) {
  const parts = advice.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
  return h("span", { class: "muted" }, ...parts);
}
