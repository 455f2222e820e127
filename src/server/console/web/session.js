// Signs in and out with an access token. The token is masked in an HttpOnly cookie, which scripts cannot read.
// Without an account, users give a name for their actions instead.
import { ApiError, setSession } from "./api.js";
import { h } from "./dom.js";
import { isLoopback } from "./format.js";
import { notifyAccountChanged } from "./live.js";
import { state } from "./store.js";

const NAME_STORAGE_KEY = "remuda-actor";
let savedName = "";

/**
 * Returns the `actor` for this user's requests, or an empty string if they have yet to give a name. The replica adds
 * the account of a signed-in user.
 */
export function ownActor() {
  if (state.account) return "console";
  try {
    return localStorage.getItem(NAME_STORAGE_KEY) ?? savedName;
  } catch {
    return savedName;
  }
}

/** Creates a dialog's field for the user's name, which a signed-in user does not get. @param {() => void} [oninput] */
export function actorField(oninput) {
  const rules = { required: true, pattern: ".*\\S.*", maxlength: "64" };
  const input = h("input", { type: "text", name: "actor", value: ownActor(), autocomplete: "off", oninput, ...rules });
  const hint = h("span", { class: "dim" }, "visible to others, remembered in this browser");
  return {
    element: state.account ? null : h("label", { class: "field" }, "Your name ", hint, input),
    value: () => input.value.trim(),
    remember() {
      if (state.account) return;
      savedName = input.value.trim();
      try {
        localStorage.setItem(NAME_STORAGE_KEY, savedName);
      } catch {
        // If storage is unavailable, the name lasts until the page is closed.
      }
    },
  };
}

/** Returns true if a call failed because the user is not signed in. @param {unknown} error */
export const isUnauthenticated = (error) => error instanceof ApiError && error.code === "unauthenticated";

/**
 * Returns true if the browser stores cookies for this page. `navigator.cookieEnabled` misses some ways of blocking
 * them.
 */
function keepsCookies() {
  document.cookie = "remuda-trial=1; SameSite=Strict";
  const isKept = document.cookie.includes("remuda-trial=1");
  document.cookie = "remuda-trial=; SameSite=Strict; Max-Age=0";
  return isKept;
}

/**
 * Signs in, or signs out if the token is empty. Then notifies the other tabs and reloads the page.
 * @param {string} token
 */
async function switchAccount(token) {
  if (token && !keepsCookies()) throw new Error("This browser blocks cookies here. Allow them, to sign in.");
  await setSession(token);
  notifyAccountChanged();
  location.reload();
}

/**
 * Signs in with the token of a link such as `#/sign-in?token=..`, which `remuda dev` prints, and reloads the page.
 * @returns {Promise<boolean>} false if the URL is not such a link
 */
export async function followSignInLink() {
  const token = /^#\/sign-in\?token=(.+)$/.exec(location.hash)?.[1];
  if (!token) return false;
  // Keep the token out of the address bar and the history.
  history.replaceState(null, "", "#/jobs");
  // On a shared console, a link could sign its reader in to someone else's account.
  if (!isLoopback(location.host)) throw new Error("Sign-in links work only on the replica's own machine.");
  await switchAccount(token);
  return true;
}

/** Signs out. */
export const signOut = () => switchAccount("").catch(() => {});

/**
 * Shows the sign-in form in `container`.
 * @param {Element} container @param {boolean} [isOptional] whether the user can continue without signing in
 */
export function signIn(container, isOptional = false) {
  if (container.querySelector("input[name=token]")) return;
  const token = h("input", {
    type: "password",
    name: "token",
    autocomplete: "current-password",
    required: true,
    "aria-label": "Access token",
  });
  // Password managers need a user name to tell several tokens apart, so fill in the account name that the token
  // contains.
  const account = h("input", {
    type: "text",
    name: "username",
    autocomplete: "username",
    class: "unseen",
    tabindex: "-1",
    "aria-hidden": "true",
  });
  token.addEventListener("input", () => {
    account.value = /^remuda_(.+)_/.exec(token.value.trim())?.[1] ?? "";
  });
  const errorMessage = h("p", { class: "wrong", role: "alert" });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    switchAccount(token.value.trim()).catch((error) => {
      errorMessage.textContent = error.message;
      token.select();
    });
  };
  const about = h("p", {}, "Enter your account's access token. An admin creates one with ");
  about.append(h("code", {}, "remuda account create"), ".");
  const form = h("form", { onsubmit }, account, token, h("button", {}, "Sign in"));
  // Over plain HTTP, others on the network could read the token.
  const insecureNotice = h("p", {}, "Open this page by https, or on the replica's own machine, to sign in.");
  const onclick = () => container.dispatchEvent(new Event("again"));
  const back = isOptional
    ? h("button", { type: "button", class: "quiet", onclick }, "Continue without signing in")
    : null;
  const content = isSecureContext ? [about, form, errorMessage] : [insecureNotice];
  container.replaceChildren(h("section", { class: "blank" }, h("h1", {}, "Sign in"), content, back));
  token.focus();
}
