// The page "Cluster": health, members, and charts of the member that answers.

import { call, DENIED, metricsText, survey, UNIMPLEMENTED, unless } from "./api.js";
import { chart, MAX_SPAN_MS } from "./chart.js";
import { badge, card, h, heading, messageOf, meter, note, polled, problem, table, tile } from "./dom.js";
import { count, duration, hexId, number, percent, plural, rounded, size } from "./format.js";
import { Scrape } from "./metrics.js";

/**
 * @typedef {object} Cluster
 * @property {Member[]} members Without the standbys, which do not affect the health of the cluster.
 * @property {Member[]} standbys
 * @property {MemberStatus} own The status of the member that answers.
 * @property {MoveStatus | undefined} move Missing for etcd.
 * @property {Survey} answers
 * @property {Scrape} scrape
 */

// The limits of the alert rules in deploy/.
const QUOTA_WARNING = 0.8;
const BACKUP_WARNING_SECONDS = 60;
const STANDBY_WARNING_SECONDS = 30;
const CERTIFICATE_WARNING_SECONDS = 14 * 86400;

const REQUEST_SECONDS = "etcd_server_request_duration_seconds";
const ALARMS = new Map([
  ["NOSPACE", "Writes are rejected. Delete keys, compact, and run etcdctl alarm disarm."],
  ["CORRUPT", "Members have inconsistent data. See docs/cluster.md#compare-the-data."],
]);
const DIVERGED = `has diverged from the voters and stopped its backup. See "If its data diverges" in docs/standby.md.`;

/** The charts keep their points while other pages are shown. @type {import("./chart.js").Point[]} */
let points = [];
/** @type {Scrape | undefined} */
let previous;

/** @type {Page} */
export function showCluster(_params, signal) {
  const draw = async () => {
    // A standby refuses this call. `decklog ui` then turns to a voter, which also gets the calls below.
    const list = await call("cluster/member/list", {}, signal).catch((error) => new Error(messageOf(error)));
    if (list instanceof Error) return standbyPage(list, signal);
    const [own, move, answers, text] = await Promise.all([
      call("maintenance/status", {}, signal).catch(unless(DENIED)),
      call("move/status", {}, signal).catch(unless(UNIMPLEMENTED)),
      survey(signal),
      metricsText(signal).catch((error) => new Error(`No metrics: ${messageOf(error)}`)),
    ]);
    if (!own)
      return [heading("Cluster"), note("etcd requires the root role to show cluster status. Other pages still work.")];
    const scrape = new Scrape(typeof text === "string" ? text : "");
    const ownId = own.header.member_id ?? "";
    answers[ownId] = { lags: answers[ownId]?.lags, status: own, move };
    const all = (list.members ?? []).toSorted((a, b) => (a.name ?? "").localeCompare(b.name ?? ""));
    const [members, standbys] = [all.filter((member) => !isStandby(member)), all.filter(isStandby)];
    const cluster = { members, standbys, own, move, answers, scrape };
    const name = nameOf(cluster, own.header.member_id);
    const diverged = standbys.filter((member) => hasDiverged(answers[member.ID]));
    const problems = [...faults(cluster), ...diverged.map(({ name }) => `Standby ${name} ${DIVERGED}`)];
    return [
      heading("Cluster", h("span", "muted", `${hexId(own.header.cluster_id)}, as seen by member ${name}`)),
      h("div", "stack fault", ...problems.map(problem)),
      h("div", "tiles", ...[health, keys, quota, backup, certificate, moving].map((draw) => draw(cluster))),
      typeof text === "string" ? charts(scrape) : note(text.message),
      memberTable(cluster),
    ];
  };
  return { view: polled(signal, 2000, draw) };
}

/** @param {Member} member */
const isStandby = ({ isLearner, name, clientURLs }) => Boolean(isLearner && name && !clientURLs?.length);

/** @param {Survey[string] | undefined} answer */
const hasDiverged = (answer) => Boolean(answer?.standby?.has_diverged);

/** What a standby says about itself. For any other member, the error stands. @param {Error} error @param {AbortSignal} signal */
async function standbyPage(error, signal) {
  const scrape = new Scrape(await metricsText(signal).catch(() => ""));
  if (!scrape.sum("decklog_standby")) throw error;
  const [own, move] = await Promise.all([call("maintenance/status", {}, signal), call("move/status", {}, signal)]);
  const cluster = { members: [], standbys: [], own, move, answers: {}, scrape };
  const seconds = scrape.sum("decklog_standby_lag_seconds") ?? 0;
  const isBehind = !own.leader || seconds > STANDBY_WARNING_SECONDS;
  const isDiverged = scrape.sum("decklog_standby_diverged");
  const advice = isDiverged
    ? "Do not fail over to this standby."
    : 'If they are permanently lost, see "Fail over" in docs/standby.md.';
  const steps = `Check that the voters are running and reachable. ${advice}`;
  const problems = [
    isDiverged && `This standby ${DIVERGED}`,
    scrape.sum("decklog_disk_full") && "This standby's disk is full. See docs/full-disk.md.",
    isBehind && `This standby ${own.leader ? "is not keeping up with the" : "has no"} leader. ${steps}`,
  ];
  const lagTile = tile("Standby lag", h("span", isBehind ? "bad" : "", duration(seconds)), "behind the leader");
  return [
    heading("Cluster", h("span", "muted", `${hexId(own.header.cluster_id)}, as seen by a standby`)),
    h("div", "stack fault", ...problems.filter(Boolean).map(problem)),
    h("div", "tiles", lagTile, ...[keys, quota, backup, certificate].map((draw) => draw(cluster))),
    note("A standby cannot list members. Connect to a voter to see them."),
  ];
}

/** The next step for a member without a leader. It cannot tell an outage from a partition. @param {Cluster} cluster */
function quorumAdvice(cluster) {
  const voters = cluster.members.filter((member) => !member.isLearner);
  const missing = voters.filter((member) => !isReachable(cluster, member) || isOnlyConnected(cluster, member));
  const [up, quorum] = [voters.length - missing.length, Math.floor(voters.length / 2) + 1];
  if (up >= quorum) return "This member has no leader. If this persists, run decklog doctor with all endpoints.";
  const names = missing.map(({ ID }) => nameOf(cluster, ID)).join(", ");
  return (
    `This member has no quorum: only ${up} of ${voters.length} voters responded, and writes require ${quorum}. ` +
    `Start the missing voters (${names}) with their data, or repair the network. ` +
    "If they are permanently lost, see docs/quorum-loss.md."
  );
}

/** @param {Cluster} cluster @param {string | undefined} id */
function nameOf({ members, standbys }, id) {
  return [...members, ...standbys].find((member) => member.ID === id)?.name || hexId(id);
}

/** The status has the alarms, too. On etcd, each request for the list of alarms would write to the log. @param {Cluster} cluster */
function faults(cluster) {
  const found = (cluster.own.errors ?? []).map((error) => {
    if (error.endsWith(": no leader")) return quorumAdvice(cluster);
    const alarm = error.match(/alarm:\s*(\w+)/)?.[1];
    const member = nameOf(cluster, error.match(/memberID:\s*(\d+)/)?.[1]);
    return alarm ? `Alarm ${alarm} on member ${member}. ${ALARMS.get(alarm) ?? ""}` : error;
  });
  return cluster.scrape.sum("decklog_disk_full") ? [...found, "The disk is full. Writes are rejected."] : found;
}

/** By the member's own answer, or else by the connection to it. @param {Cluster} cluster @param {Member} member */
function isReachable({ answers, scrape }, { ID }) {
  return Boolean(answers[ID]?.status || scrape.sum("etcd_network_active_peers", ({ Remote }) => Remote === hexId(ID)));
}

/** A connection proves little: etcd keeps the one to a member that hangs. @param {Cluster} cluster @param {Member} member */
const isOnlyConnected = (cluster, member) => Boolean(cluster.answers[member.ID]?.error) && isReachable(cluster, member);

/** @param {Cluster} cluster */
function health(cluster) {
  const { members, own } = cluster;
  const reachable = members.filter((member) => isReachable(cluster, member)).length;
  const silent = members.filter((member) => isOnlyConnected(cluster, member)).length;
  let [text, tone] = silent ? ["Unknown", "warn"] : ["Healthy", "good"];
  if (reachable < members.length) [text, tone] = ["Degraded", "warn"];
  if (faults(cluster).length) [text, tone] = ["Alarm", "bad"];
  if (!own.leader) [text, tone] = ["No leader", "bad"];
  const alarms = tone === "bad" ? "" : ", no alarms";
  const up = `${reachable - silent} of ${plural(members.length, "member")}`;
  const lost = cluster.standbys.filter((member) => !isReachable(cluster, member));
  const remarks = lost.map(({ name }) => h("div", "warn", `standby ${name} is unreachable`));
  const details = `${up}${silent ? `, ${silent} connected without status` : ""}${alarms}`;
  return tile("Health", h("span", tone, text), details, ...remarks);
}

/** @param {Cluster} cluster */
function keys({ own, scrape }) {
  const total = scrape.sum("etcd_debugging_mvcc_keys_total");
  return tile("Keys", total === undefined ? "–" : count(total), `revision ${own.header.revision}`);
}

/** Decklog's quota counts the bytes in use, and etcd's the whole file. @param {Cluster} cluster */
function quota({ own, move, scrape }) {
  const used = number(move ? own.dbSizeInUse : own.dbSize);
  const limit = scrape.sum("etcd_server_quota_backend_bytes") ?? 0;
  if (limit <= 0) return tile("Quota", size(used), "no known limit");
  const tone = used > QUOTA_WARNING * limit ? "warn" : "";
  return tile(
    "Quota",
    h("span", tone, percent(used / limit)),
    `${size(used)} of ${size(limit)}`,
    meter(used / limit, tone),
  );
}

/** @param {Cluster} cluster */
function backup({ move, scrape }) {
  const seconds = scrape.sum("decklog_backup_unsaved_seconds");
  if (seconds === undefined) return tile("Backup", "–", move ? "unknown" : "etcd has no continuous backup");
  if (!seconds && !scrape.sum("decklog_backup_enabled")) return tile("Backup", "–", "the members write none");
  const age = h(
    "span",
    seconds > BACKUP_WARNING_SECONDS ? "bad" : "",
    seconds ? `${duration(seconds)} behind` : "Current",
  );
  return tile("Backup", age, seconds ? "oldest write not backed up" : "less than a second behind");
}

/** @param {Cluster} cluster */
function certificate({ move, scrape }) {
  const [first] = scrape.all("decklog_certificate_not_after_timestamp_seconds").sort((a, b) => a.value - b.value);
  if (!first) return tile("Certificate", "–", move ? "this member reports none" : "etcd does not report it");
  const left = first.value - Date.now() / 1000;
  const figure = h("span", left < CERTIFICATE_WARNING_SECONDS ? "bad" : "", left > 0 ? duration(left) : "Expired");
  return tile(
    "Certificate",
    figure,
    `${first.labels.certificate}, expires ${new Date(first.value * 1000).toISOString().slice(0, 10)}`,
  );
}

/** @param {Cluster} cluster */
function moving({ members, own, move, answers }) {
  const ofMembers = members.map(({ ID }) => answers[ID] ?? {});
  const mixed = ofMembers.find((answer) => answer.move?.mixed)?.move?.mixed;
  if (mixed) return tile("Migration", h("span", "warn", "In progress"), `members may run etcd ${mixed}`);
  if (move) return tile("Server", "Decklog", "on all members");
  // etcd does not know of a move, so only a member of Decklog could report one.
  const isUnknown = ofMembers.some((answer) => answer.error);
  return tile("Migration", isUnknown ? "–" : "None", `this member runs etcd ${own.version}`);
}

/** The committed entries that a member lacks, if they are known. @param {Cluster} cluster @param {Member} member */
function lag({ own, answers, scrape }, { ID }) {
  if (ID === own.leader) return 0;
  const told = answers[own.leader ?? ""]?.lags?.[ID];
  const byLeader = told ? number(told) : scrape.sum("decklog_peer_lag_entries", ({ To }) => To === hexId(ID));
  const [status, leader] = [answers[ID]?.status, answers[own.leader ?? ""]?.status];
  return byLeader ?? (status && leader && Math.max(number(leader.raftIndex) - number(status.raftAppliedIndex), 0));
}

/** @param {Cluster} cluster */
function memberTable(cluster) {
  const { members, standbys, own, answers } = cluster;
  const sorted = [...members, ...standbys];
  const rows = sorted.map((member) => {
    const { status, move, standby, error } = answers[member.ID] ?? {};
    const entries = lag(cluster, member);
    const lags = [
      entries !== undefined && plural(entries, "entry", "entries"),
      standby && duration(standby.lag_seconds),
    ];
    const role = isStandby(member) ? "standby" : member.isLearner ? "learner" : "follower";
    let state = isReachable(cluster, member) ? badge("up", "good") : badge("unreachable", "bad");
    if (isOnlyConnected(cluster, member)) state = badge("connected", "warn");
    if (standby && standby.lag_seconds > STANDBY_WARNING_SECONDS) state = badge("behind", "warn");
    if (hasDiverged(answers[member.ID])) state = badge("diverged", "bad");
    return [
      h("strong", "", member.name ?? "not started"),
      h("span", "mono muted", hexId(member.ID)),
      member.ID === own.leader ? badge("leader", "accent") : badge(role),
      h("span", { title: error ?? "" }, state),
      h("span", "mono", member.clientURLs?.join(", ")),
      status ? (move ? `Decklog ${move.decklog_version}` : `etcd ${status.version}`) : "–",
      status ? size(number(status.dbSize)) : "–",
      lags.filter(Boolean).join(", ") || "–",
    ];
  });
  const titles = ["Name", "ID", "Role", "State", "Client URLs", "Version", ">Database size", ">Lag"];
  const silent = sorted.filter((member) => isOnlyConnected(cluster, member));
  const causes = silent.map(({ ID }) => note(`No details for ${nameOf(cluster, ID)}: ${answers[ID].error}`));
  return card("Members", table(titles, rows), ...causes);
}

/** @param {Scrape} now @param {Scrape} before */
function measure(now, before) {
  const rate = (/** @type {string[]} */ ...methods) =>
    (now.increase(before, "grpc_server_started_total", ({ grpc_method }) => methods.includes(grpc_method)) * 1000) /
    (now.time - before.time);
  const mean = (/** @type {string[]} */ ...types) =>
    now.mean(before, REQUEST_SECONDS, ({ type }) => types.includes(type));
  return {
    Ranges: rate("Range", "RangeStream"),
    Transactions: rate("Txn"),
    "Puts and deletes": rate("Put", "DeleteRange"),
    Reads: mean("Range", "ReadonlyTxn"),
    Writes: mean("Put", "DeleteRange", "Txn"),
    "WAL fsync": now.mean(before, "etcd_disk_wal_fsync_duration_seconds"),
  };
}

/** Latencies are means, because most requests end within the first bucket of the histogram. @param {Scrape} scrape */
function charts(scrape) {
  if (previous && scrape.continues(previous)) points.push({ time: scrape.time, values: measure(scrape, previous) });
  else points = [];
  points = points.filter(({ time }) => time > scrape.time - MAX_SPAN_MS);
  previous = scrape;
  // etcd 3.5 does not time its requests.
  const timed = scrape.all(`${REQUEST_SECONDS}_count`).length ? ["Reads", "Writes", "WAL fsync"] : ["WAL fsync"];
  return h(
    "div",
    "halves",
    chart("Requests per second", ["Ranges", "Transactions", "Puts and deletes"], points, rounded),
    chart("Mean latency", timed, points, duration),
  );
}
