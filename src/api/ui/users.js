// The page "Users": users, roles and permissions. Without the role root, users see only their own.

import { call, DENIED, session, unless } from "./api.js";
import { ALL_KEYS, END, prefixRange, quote } from "./bytes.js";
import { badge, card, h, heading, load, note, paged, table } from "./dom.js";
import { ownRights, rangeOf } from "./rights.js";

const ACCESS = { READ: "read", WRITE: "write", READWRITE: "read, write" };

/** @type {Page} */
export function showUsers(params, signal) {
  const rolesOf = async (/** @type {string} */ name) => (await call("auth/user/get", { name }, signal)).roles ?? [];
  const userRow = async (/** @type {string} */ name) => {
    const roles = (await rolesOf(name)).map((role) => badge(role, role === "root" ? "accent" : ""));
    return [h("strong", "", name), h("div", "row", ...roles)];
  };
  const roleRow = async (/** @type {string} */ role) => {
    // Users can have the role root although it was never added.
    if (role === "root") return [h("strong", "", role), "everything"];
    const { perm = [] } = await call("auth/role/get", { role }, signal);
    return [h("strong", "", role), h("div", "lines", ...perm.map(permission))];
  };
  const draw = async () => {
    const { isRoot } = await ownRights(signal);
    const [status, allUsers, allRoles] = await Promise.all([
      call("auth/status", {}, signal).catch(unless(DENIED)),
      isRoot && call("auth/user/list", {}, signal).catch(unless(DENIED)),
      isRoot && call("auth/role/list", {}, signal).catch(unless(DENIED)),
    ]);
    const users = paged(allUsers ? (allUsers.users ?? []) : [session.user], "users", params, "users");
    const roles = paged(allRoles ? (allRoles.roles ?? []) : await rolesOf(session.user), "users", params, "roles");
    const [userRows, roleRows] = await Promise.all([
      Promise.all(users.items.map(userRow)),
      Promise.all(roles.items.map(roleRow)),
    ]);
    const isOff = status !== undefined && !status.enabled;
    return [
      heading("Users", isOff ? badge("authentication is off", "warn") : badge("authentication is on", "good")),
      isOff && note("All clients have full access until you run etcdctl auth enable."),
      !allUsers && note("Viewing other users requires the root role."),
      h(
        "div",
        "halves",
        card("Users", table(["Name", "Roles"], userRows, "No users."), users.links),
        card("Roles", table(["Name", "Permissions"], roleRows, "No roles."), roles.links),
      ),
    ];
  };
  return { view: load(h("div", "stack"), draw()) };
}

/** @param {Permission} granted */
function permission(granted) {
  const { from, to } = rangeOf(granted);
  const key = (/** @type {Bytes} */ bytes) => h("span", "mono", quote(bytes));
  /** @type {Content[]} */
  let keys = to === END ? ["from ", key(from)] : ["from ", key(from), " until ", key(to)];
  if (to === `${from}\0`) keys = ["key ", key(from)];
  if (to === prefixRange(from).to) keys = ["prefix ", key(from)];
  if (from === ALL_KEYS.from && to === END) keys = ["all keys"];
  return h("div", "row", badge(ACCESS[granted.permType ?? "READ"]), h("span", "", ...keys));
}
