// The frame of the console: navigation, theme and login. The part of the address behind `#` chooses the page.

import { connect, logIn, logOut, session } from "./api.js";
import { showCluster } from "./cluster.js";
import { badge, button, fill, h, note, problem, route } from "./dom.js";
import { showKeys } from "./keys.js";
import { showLeases } from "./leases.js";
import { showLoad } from "./load.js";
import { showSpace } from "./space.js";
import { showUsers } from "./users.js";

/** @type {{ name: string, title: string, show: Page }[]} */
const PAGES = [
  { name: "cluster", title: "Cluster", show: showCluster },
  { name: "keys", title: "Keys", show: showKeys },
  { name: "space", title: "Space", show: showSpace },
  { name: "load", title: "Load", show: showLoad },
  { name: "leases", title: "Leases", show: showLeases },
  { name: "users", title: "Users", show: showUsers },
];

const links = PAGES.map(({ name, title }) => h("a", { href: route(name) }, title));
const account = h("div", "row account");
const main = h("main");
/** @type {{ name: string, end: AbortController, update?: PageUpdate }} */
let shown = { name: "", end: new AbortController() };

/** Ends the present page, and shows another. @param {string} name @param {Page} show */
function turnTo(name, show, params = new URLSearchParams()) {
  shown.end.abort();
  const end = new AbortController();
  const { view, update } = show(params, end.signal);
  shown = { name, end, update };
  view.classList.add(`page-${name}`);
  fill(main, view);
  const canLogOut = session.user !== "" && !session.endpoints.length;
  const leave = () => {
    logOut();
    location.reload();
  };
  fill(
    account,
    h("span", "muted", session.endpoints.join(", ")),
    h("strong", "", session.user),
    session.isReadOnly && badge("read only", "accent"),
    canLogOut && button("Log out", leave),
  );
}

function navigate() {
  // A new start of `decklog ui` has a new secret.
  if (location.hash.startsWith("#secret=")) return location.reload();
  const [, name, query] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
  const at = Math.max(
    PAGES.findIndex((page) => page.name === name),
    0,
  );
  const [page, params] = [PAGES[at], new URLSearchParams(query)];
  if (shown.name === page.name && shown.update) return shown.update(params);
  links.forEach((link, place) => {
    link.ariaCurrent = place === at ? "page" : null;
  });
  document.querySelector("dialog")?.dispatchEvent(new Event("cancel"));
  document.title = `${page.title} · Decklog`;
  turnTo(page.name, page.show, params);
}

function showLogin() {
  // `decklog ui` renews its own login.
  if (document.querySelector(".login") || (session.endpoints.length && session.user)) return;
  logOut();
  const dialog = document.querySelector("dialog");
  if (dialog?.open && !session.endpoints.length) return logInWithin(dialog);
  const hint = "This cluster requires authentication. Restart decklog ui with --user or --cert.";
  turnTo("login", () => ({ view: session.endpoints.length ? h("div", "login", problem(hint)) : loginForm(navigate) }));
  main.querySelector("input")?.focus();
}

/** The dialog keeps what the user has typed. @param {HTMLElement} dialog */
function logInWithin(dialog) {
  // Without a login, each call of the page would be a refusal in the audit log.
  turnTo("login", () => ({ view: h("div") }));
  const form = loginForm(() => {
    form.replaceWith(note("You are logged in again. Retry the operation."));
    dialog.querySelector(".fault")?.replaceChildren();
  });
  dialog.prepend(form);
  form.scrollIntoView({ block: "nearest" });
  dialog.addEventListener("close", navigate);
}

/** @param {() => void} done */
function loginForm(done) {
  const name = h("input", { name: "user", autocomplete: "username", required: true });
  const password = h("input", { name: "password", type: "password", autocomplete: "current-password" });
  const fault = h("div", "fault");
  const fields = [h("label", "", "User", name), h("label", "", "Password", password)];
  const form = h("form", "card stack login", h("h1", "", "Log in"), ...fields, fault, h("button", "primary", "Log in"));
  form.onsubmit = (event) => {
    event.preventDefault();
    logIn(name.value, password.value).then(done, (error) => fill(fault, problem(error)));
  };
  return form;
}

/** The theme follows the system, until the user chooses the other one. */
function themeButton() {
  const { style } = document.documentElement;
  style.colorScheme = localStorage.getItem("theme") ?? "";
  const change = () => {
    const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
    const other = (style.colorScheme || system) === "dark" ? "light" : "dark";
    style.colorScheme = other === system ? "" : other;
    localStorage.setItem("theme", style.colorScheme);
  };
  const label = "Switch between light and dark";
  return h("button", { className: "theme", title: label, ariaLabel: label, onclick: change });
}

const brand = h("div", "brand", h("img", { src: "icon.svg", alt: "" }), "Decklog");
document.body.append(h("header", "", brand, h("nav", "", ...links), account, themeButton()), main);
session.onRefused = showLogin;
addEventListener("hashchange", navigate);
connect().then(navigate, (error) => fill(main, problem(error)));
